export GIT_AUTHOR_NAME=n GIT_AUTHOR_EMAIL=n@m GIT_COMMITTER_NAME=n GIT_COMMITTER_EMAIL=n@m
make_tree source
git init -q -b main "$ONE/g"
rmdir source/deep/er/still source/deep/er
cp -r source/deep source/link source/program "$ONE/g"
cd "$ONE/g"
git add .
git commit -qm one
[ -z "$(git status --porcelain)" ]
git checkout -qb next
echo two >> deep/2
git mv deep/3 deep/three
git commit -qam two
git checkout -q main
[ -e deep/3 ]
git merge -q next
git gc -q
git fsck --strict
git clone -q "$ONE/g" "$ONE/h"
diff -r --exclude .git "$ONE/g" "$OTHER/h"
git -C "$OTHER/h" log --format=%s | diff - <(printf 'two\none\n')
cd "$HOME"
rm -rf "$ONE/g"
[ "$(ls -A "$ONE")" = h ]
