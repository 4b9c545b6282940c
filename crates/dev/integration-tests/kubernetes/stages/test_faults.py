"""Deletes servers and the driver under load, and crashes a mount."""

import subprocess

import pytest

from kubernetes_api import wait_for
from load import Load

DELETIONS = pytest.mark.parametrize("how", ["deleted", "killed"])


def remove(environment, pod, how):
    """Deletes a pod, after killing its server if `how` is "killed"."""
    if how == "killed":
        pid = environment.pid(pod, "arustio-server arustio-csi")
        environment.node_of(pod).sh(f"kill -KILL {pid}")
    pod.delete()


@DELETIONS
def test_no_operation_fails_when_the_leader_is_removed(apps, release, measured, how):
    with Load(apps) as load:
        leader = release.leader()
        term = release.query("admin", "raft", "list")[0]["term"]
        remove(release.environment, leader, how)
        leader.wait_until_replaced()
        release.wait_until_healthy()
        assert release.query("admin", "raft", "list")[0]["term"] > term
    measured(f"leader {how}", load.summary)


@DELETIONS
def test_no_operation_fails_when_a_block_node_is_removed(apps, release, measured, how):
    nodes = release.block_nodes()
    with Load(apps) as load:
        # The load's few blocks could all be on one node, so each node is removed.
        for pod in release.pods("block"):
            remove(release.environment, pod, how)
            pod.wait_until_replaced()
            release.wait_until_healthy()
    assert release.block_nodes() == nodes
    measured(f"block nodes {how}", load.summary)


@DELETIONS
def test_no_operation_fails_when_the_driver_is_removed(apps, release, measured, how):
    with Load(apps) as load:
        drivers = release.pods("csi-node")
        for driver in drivers:
            remove(release.environment, driver, how)
        release.pods("csi-controller")[0].delete()
        for driver in drivers:
            release.cluster.wait_until_deleted("Pod", driver.namespace, driver.name)
        wait_for("the new drivers", lambda: len(release.pods("csi-node")) == len(drivers))
        release.wait_until_healthy()
    measured(f"driver {how}", load.summary, "no failure")


def test_a_crashed_mount_is_replaced_and_pods_see_what_the_guide_describes(apps, release):
    apps.put("file", b"before the crash")
    following, plain = apps.create_pod(mountPropagation="HostToContainer"), apps.create_pod()
    path, node = f"{apps.directory}/file", release.environment.node
    following.wait_until_ready().sh(f"""
        exec 3>>{apps.directory}/open
        (until [ -e /tmp/crashed ]; do sleep 0.2; done; echo lost | dd >&3) >/tmp/log 2>&1 &
    """)
    plain.wait_until_ready()

    for pod in following, plain:
        node.sh(f"kill -KILL {release.mount_pid(pod)}")
    for pod in following, plain:
        pod.wait_for_event("MountReplaced", "ENOTCONN")

    # A file that was open fails. A container with mount propagation can open it again.
    following.sh("touch /tmp/crashed")
    wait_for("the write to fail", lambda: b"not connected" in following.read("/tmp/log"))
    assert following.read(path) == b"before the crash"
    # Any other container gets errors until it restarts.
    assert "not connected" in plain.error_of(f"cat {path}")
    # The exit status is ignored, because the container's exit can kill this command too.
    subprocess.run(plain.command("kill", "1"), stdin=subprocess.DEVNULL)
    wait_for("the container's restart", plain.restarts)
    assert plain.wait_until_ready().read(path) == b"before the crash"
