"""Checks that `subPath` and `fsGroup` work as on other volumes."""

import pytest

from kubernetes_api import wait_for
from release import DRIVER, inline_volume


def test_a_non_root_pod_can_write_in_a_new_sub_path(apps):
    without_owner = {"csi": {"driver": DRIVER, "volumeAttributes": {"path": "/test"}}}
    volumes = {"owned": inline_volume(), "plain": without_owner}
    pods = [
        apps.create_pod("writer", volume, subPath=f"{apps.name}/{name}/one")
        for name, volume in volumes.items()
    ]

    for pod in pods:
        pod.wait_until_ready().write("/data/file", b"written")

    assert apps.stored_files() == {f"{name}/one/file": b"written" for name in volumes}


@pytest.mark.parametrize(("sub_path", "file"), [("dir", "/data/file"), ("dir/file", "/data")])
def test_a_container_restart_recovers_from_a_replaced_sub_path(apps, sub_path, file):
    writer = apps.start_pod()
    directory = f"{apps.directory}/dir"
    writer.sh(f"mkdir -p {directory}; echo old >{directory}/file")
    pod = apps.start_pod("reader", subPath=f"{apps.name}/{sub_path}")
    assert pod.read(file) == b"old\n"

    if sub_path == "dir":
        writer.sh(f"rm -r {directory}; mkdir {directory}")
    writer.sh(f"echo newer >{directory}/file")

    # A directory counts as deleted until its node has looked up the new one.
    errors = ["Stale", "No such file"] if sub_path == "dir" else ["Stale"]
    script = f"cat {file} 2>&1 || true"
    wait_for("the stale mount", lambda: any(error in pod.sh(script) for error in errors))
    environment = apps.release.environment
    environment.node_of(pod).sh(f"kill {environment.pid(pod, 'sh')}")
    wait_for("the restart", pod.restarts)
    assert pod.wait_until_ready().read(file) == b"newer\n"


def test_two_users_with_one_fs_group_share_a_claim(apps):
    claim = apps.create_claim("arustio-test-delete")

    def create_pod(uid, **mount):
        security = {"runAsUser": uid, "runAsGroup": uid, "fsGroup": 2000}
        return apps.create_pod("writer", claim, security=security, **mount)

    first, second = create_pod(1001), create_pod(1002)
    first.wait_until_ready().sh("""
        mkdir /data/dir; cd /data/dir
        for name in appended rewritten deleted; do echo first >$name; done
        umask 077; echo secret >private
    """)

    second.wait_until_ready().sh("""
        cd /data/dir
        echo second >>appended; echo second >rewritten; rm deleted; mkdir new
    """)
    create_pod(1003, subPath="dir/new/sub").wait_until_ready().write("/data/file", b"third\n")

    output = first.sh("cd /data/dir; cat appended rewritten new/sub/file; rm -r new; ls")
    assert output == "first\nsecond\nsecond\nthird\nappended\nprivate\nrewritten\n"
    assert second.sh("stat -c '%a %u %g' /data/dir") == "2775 1001 2000\n"
    assert "Permission denied" in second.error_of("cat /data/dir/private")
