# Usage: sh -c "$(cat load.sh)" DIR NAME PEER
#
# Reads and writes in DIR until /tmp/stop exists, and prints the time after each round. It never
# retries: the first error or wrong byte ends it. All data is a slice of /tmp/seed, which has the
# same contents as DIR/seed. load.py computes the same slices.
set -eu -o pipefail
cd "$0"
name=$1 peer=$2
file_bytes=200000 record_bytes=4096 step=4099

slice() { dd if="$1" iflag=skip_bytes,count_bytes${4:-} skip="$2" count="$3" bs=256k status=none; }

# These descriptors stay open during every fault.
exec 3<seed 4>>"$name.log"
round=0 peer_round=0
until [ -e /tmp/stop ]; do
    # Write a new file, and publish it atomically.
    slice /tmp/seed $((round * step)) $file_bytes | dd of="$name.new" bs=256k conv=fsync status=none
    mv "$name.new" "$name.$round"

    # Read the other pod's next file.
    if [ -e "$peer.$peer_round" ]; then
        slice /tmp/seed $((peer_round * step)) $file_bytes | cmp - "$peer.$peer_round"
        peer_round=$((peer_round + 1))
    fi

    # Read from the block nodes. O_DIRECT bypasses the page cache.
    offset=$((round * 37 % 256 * 65536))
    slice seed $offset 65536 ,direct >/tmp/read
    slice /tmp/seed $offset 65536 | cmp - /tmp/read

    # Continue to read and to write through the open descriptors.
    dd bs=$record_bytes count=1 status=none <&3 >/tmp/read
    slice /tmp/seed $((round * record_bytes)) $record_bytes | cmp - /tmp/read
    dd if=/tmp/read conv=fsync bs=$record_bytes status=none >&4

    round=$((round + 1))
    echo "round $EPOCHREALTIME $peer_round"
    sleep 0.5
done
