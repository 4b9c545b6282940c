make_tree source
cp -a source "$ONE/copy"
same source "$ONE/copy"
same source "$OTHER/copy"
[ "$("$ONE/copy/program")" = runs ]
# Copy within the mount, and then out of it.
cp -a "$ONE/copy" "$ONE/again"
same source "$ONE/again"
cp -a "$OTHER/again" back
same source back
mv "$ONE/again" moved
same source moved
rm -r "$ONE/copy"
[ -z "$(ls -A "$ONE")" ]
