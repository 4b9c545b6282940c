#!/usr/bin/env bash
# The CLI and FUSE steps of the story. story.rs sets the variables, and creates the same files in
# /data/story and in the local directory `expected`.
set -Eeuo pipefail
trap 'echo "story.sh:$LINENO failed: $BASH_COMMAND" >&2' ERR
export XDG_CONFIG_HOME=$PWD/config XDG_CACHE_HOME=$PWD/cache XDG_STATE_HOME=$PWD/state
export GIT_CONFIG_GLOBAL=/dev/null
export ARUSTIO_CONFIG=$PWD/client.toml
echo 'connect_timeout = "60s"' >"$ARUSTIO_CONFIG"
data=/data/story

fs() { "$CLI" --quiet fs "$@"; }

# Compares a directory with `expected`. MinIO lists removed directories that have retained versions.
compare() {
    if $RETAINS_MARKERS; then
        diff -r --exclude paged --exclude set expected "$1"
    else
        diff -r expected "$1"
    fi
}

# Prints the directories that the namespace has and `expected` does not.
extra_directories() {
    comm -23 <(fs find $data --type d | sed "s|^$data|expected|" | sort) <(find expected -type d | sort)
}

# Compares the namespace with `expected`, after discarding the cached metadata and data.
verify() {
    fs sync -r $data
    # SeaweedFS lists a removed directory for some seconds.
    local deadline=$((SECONDS + 180))
    until $RETAINS_MARKERS || ((SECONDS > deadline)) || [ -z "$(extra_directories)" ]; do
        sleep 1
        fs sync -r $data >/dev/null
    done
    fs free $data
    fs cp -r $data local:actual
    compare actual
    rm -r actual
}

# A listing of several pages is complete.
fs sync -r $data/paged
diff <(fs find $data/paged --type f | sed "s|^$data|expected|" | sort) <(find expected/paged -type f | sort)
fs rm -r $data/paged
rm -r expected/paged

# Small and large files are created, replaced, copied and renamed.
mkdir expected/cli
fs mkdir $data/cli
for size in 0 5 300000 9000000; do
    echo old | fs copy-from-local - $data/cli/$size
    head -c $size /dev/urandom >expected/cli/$size
    fs cp -f local:expected/cli/$size $data/cli/$size
    fs cp $data/cli/$size $data/cli/copy
    fs mv --wait $data/cli/copy $data/cli/$size.moved
    cp expected/cli/$size expected/cli/$size.moved
done
fs mv --wait $data/set $data/moved
mv expected/set expected/moved

# Directories with markers are renamed and removed, and do not reappear.
if ! $RETAINS_MARKERS; then
    fs mkdir $data/old $data/old/empty $data/removed
    fs touch $data/old/file
    fs mv --wait $data/old $data/new
    fs rm -r $data/removed
    mkdir -p expected/new/empty
    touch expected/new/file
fi

# Users who are not administrators write and read.
echo writer | tee expected/granted | ARUSTIO_TOKEN=$WRITER_TOKEN fs copy-from-local - $data/granted
fs free $data/granted
ARUSTIO_TOKEN=$READER_TOKEN fs cat $data/granted | cmp - expected/granted
verify

# The same commands have the same result in a FUSE mount and in a local directory.
mkdir mnt
trap '"$CLI" fuse unmount --lazy mnt' EXIT
"$CLI" fuse mount mnt $data
for root in expected mnt; do
    mkdir -p $root/fuse/empty
    echo one >$root/fuse/log
    echo two >$root/fuse/log
    echo three >>$root/fuse/log
    echo tail >>$root/cli/9000000
    echo replacement >$root/fuse/temporary
    mv $root/fuse/temporary $root/cli/5
    rm $root/cli/9000000.moved
    # The directory has no marker, and must outlive its last file.
    rm $root/moved/a/1
    if ! $RETAINS_MARKERS; then
        mv $root/fuse $root/renamed
        mkdir $root/fuse
        rm -r $root/new
    fi
done
compare mnt
git -C mnt/moved init --quiet --template=
git -C mnt/moved add .
git -C mnt/moved -c user.name=test -c user.email=test@example.com commit --quiet --message test
git -C mnt/moved fsck
cp -r mnt/moved/.git expected/moved/
"$CLI" fuse unmount mnt
trap - EXIT
verify
