run() {
    fio --directory="$ONE" --verify=crc32c --verify_fatal=1 --size=64m "$@"
}
run --name=order --rw=write --bs=128k
run --name=random --rw=randwrite --bs=4k --io_size=16m --fsync=1000
run --name=mixed --rw=randrw --bs=16k --io_size=32m --numjobs=2 --ioengine=psync
run --name=mapped --rw=randwrite --bs=4k --io_size=16m --ioengine=mmap
# Verify through the second mount the data that was written through the first.
run --name=order --rw=write --bs=128k --verify_only --directory="$OTHER"
