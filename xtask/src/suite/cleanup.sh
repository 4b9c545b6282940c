#!/bin/sh
# Usage: cleanup.sh DIR
#
# Waits for the end of standard input. Then kills the processes that have XTASK_RUN_DIR=DIR in their
# environment, detaches the mounts under DIR, and removes DIR.
set -u
dir=$1
read -r _

processes() {
    grep -lsxzF "XTASK_RUN_DIR=$dir" /proc/[0-9]*/environ | cut -d/ -f3
}

# The kernel escapes white space and backslashes in this table, so a DIR with those is kept.
mounts() {
    while read -r _ target _; do
        case $target in "$dir"/*) printf '%s\n' "$target" ;; esac
    done </proc/self/mounts
}

# A process can start another one before it is killed.
for _ in 1 2 3 4 5 6 7 8 9 10; do
    pids=$(processes)
    [ -n "$pids" ] || break
    # shellcheck disable=SC2086
    kill -KILL $pids 2>/dev/null
    sleep 0.1
done

mounts | sort -r | while read -r target; do
    fusermount3 -quz "$target" 2>/dev/null || umount --lazy --no-canonicalize "$target"
done
# Removing a directory with a bind mount would delete files outside of it.
case $dir in *[[:space:]\\]*) exit ;; esac
remaining=$(mounts) && [ -z "$remaining" ] && rm -rf --one-file-system "$dir"
