# Shared by all scripts. The test directory exists on both mounts when a script starts.
mkdir "$ONE"

# Creates a tree with everything that a copy must preserve: modes, timestamps, symlinks, empty
# directories and files, and unusual names.
make_tree() {
    mkdir -p "$1"/{empty,deep/er/still,"with blank"}
    local i
    for i in $(seq 60); do
        head -c $((i * 997)) /dev/urandom > "$1/deep/$i"
        touch -d "2001-02-03 04:05:$((i % 60))" "$1/deep/$i"
    done
    : > "$1/nothing"
    echo blank > "$1/with blank/ünï cödé"
    printf '#!/bin/sh\necho runs\n' > "$1/program"
    head -c 20000000 /dev/urandom > "$1/large"
    chmod 755 "$1/program"
    chmod 400 "$1/deep/1"
    ln -s deep/2 "$1/link"
    ln -s /nowhere "$1/broken"
    touch -h -d '2002-03-04 05:06:07' "$1/broken"
    touch -d '2003-04-05 06:07:08' "$1/empty"
}

# Prints the metadata of every entry in a tree, sorted by path.
listing() {
    (cd "$1" && find . -printf '%P %y %m %U %G %l ' \( -type d -printf '\n' -o -printf '%s %Ts\n' \) | sort)
}

# Checks that two trees have the same contents and metadata.
same() {
    diff -r --no-dereference "$1" "$2"
    diff <(listing "$1") <(listing "$2")
}
