"""Measures the time to mount a volume, and compares its throughput with a mount on the host.

The results are printed. No test fails because of them, because they depend on the machine's load.
"""

import os
import statistics
import time

from release import MIB, MOUNT_CACHE_MIB, assert_same_bytes

ROUNDS = 7
# More than a mount's own cache, and less than the half of a block node's memory that it can share.
FILE_MIB = 192
# Prints the seconds that the first and the second read of a file take.
TIMED_READS = """
    for _ in 1 2; do
        start=$EPOCHREALTIME
        dd if={path} of=/dev/null bs=1M status=none
        echo "$start $EPOCHREALTIME"
    done
"""


def test_the_time_to_mount_a_volume(apps, release, measured):
    apps.put("file", b"mounted")
    seconds = []
    for _ in range(5):
        start = time.monotonic()
        pod = apps.create_pod()
        volumes = f"/proc/1/root/var/lib/kubelet/pods/{pod.uid}/volumes/kubernetes.io~csi"
        read = f"until cat {volumes}/data/mount/{apps.name}/file 2>/dev/null; do sleep 0.05; done"
        assert release.environment.node.sh(f"timeout 300 sh -c '{read}'") == "mounted"
        seconds.append(time.monotonic() - start)
        pod.wait_until_ready()
    result = f"median {statistics.median(seconds):.1f} s, maximum {max(seconds):.1f} s"
    measured("from creating a pod to reading from its volume", result, "under 3 s")


def test_the_throughput_of_a_claim_and_of_a_mount_on_the_host(apps, release, measured):
    data, node = os.urandom(FILE_MIB * MIB), release.environment.node
    apps.put("file", data)
    release.cli("fs", "load", "--require-cached", f"/test/{apps.name}")
    claim = apps.create_static_claim(f"/test/{apps.name}")
    # This node's block node now copies the blocks that the other one owns.
    apps.start_pod("writer", claim).sh("cat /data/file >/dev/null")
    # The host's mount has no memory limit, and the same cache size and sockets as the claim's.
    client = release.client_settings()
    settings = " ".join(f"{name}={client[name]}" for name in client if name.startswith("ARUSTIO_"))
    mount = f"""
        mkdir -p /mnt /run
        ln -sfn /proc/1/root/run/arustio-block/arustio.arustio /run/arustio-block
        {settings} arustio --token-file /token/token fuse mount /mnt /test/{apps.name} \
            -o cache_dir=/cache/$RANDOM,cache_size={MOUNT_CACHE_MIB}MiB >/dev/null
        trap 'arustio fuse unmount /mnt >/dev/null' EXIT
    """

    def rates(pod, script):
        """Returns the rate of each read in MiB/s."""
        served = release.served_bytes()
        times = [map(float, line.split()) for line in pod.sh(script).splitlines()]
        assert release.served_bytes() - served >= len(data)
        return [FILE_MIB / (end - start) for start, end in times]

    over_tcp = release.served_bytes("tcp")
    # Each round has new mounts, so that the first read comes from the block nodes.
    on_host, in_pod = [], []
    for index in range(ROUNDS):
        pod = apps.start_pod("writer", claim)
        sides = [
            (on_host, node, mount + TIMED_READS.format(path="/mnt/file")),
            (in_pod, pod, TIMED_READS.format(path="/data/file")),
        ]
        for results, reader, script in sides[:: -1 if index % 2 else 1]:
            results.append(rates(reader, script))
    share = (release.served_bytes("tcp") - over_tcp) / (2 * ROUNDS * len(data))
    measured("data that these mounts have read over TCP", f"{share:.1%}", "none")
    assert_same_bytes(pod.read("/data/file"), data)
    release.cli("fs", "rm", f"/test/{apps.name}/file")

    for index, name in enumerate(["first read", "second read"]):
        host, claimed = (statistics.median(r[index] for r in side) for side in (on_host, in_pod))
        result = f"{claimed:.0f} MiB/s, {claimed / host:.0%} of the host's {host:.0f} MiB/s"
        measured(f"{name} of a cached file through a claim", result, "at least 90%")
