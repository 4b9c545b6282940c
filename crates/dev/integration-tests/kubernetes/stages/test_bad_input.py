"""Checks that bad input gives an error that says what to fix.

The fixture `apps` then deletes the pods, and checks that no mount point and no process is left.
"""

import json
import re
import subprocess

from environment import APP_NAMESPACE, RELEASE_NAMESPACE
from kubernetes_api import kubectl, wait_for
from release import DRIVER, UID, inline_volume


def test_an_upgrade_with_invalid_values_changes_nothing(release):
    before = release.values()
    values = json.dumps(before | {"metadata": {"replicas": 2}})

    result = subprocess.run(
        release.helm_command("upgrade"), input=values, capture_output=True, text=True
    )

    assert result.returncode != 0
    assert re.search(r"metadata.replicas.* must be one of.* 1, 3, 5", result.stderr), result.stderr
    assert release.values() == before


def test_an_upgrade_names_the_missing_secret_of_a_store_and_continues_once_it_exists(apps, cluster):
    values = apps.release.values()
    changed = values | {"mounts": [m | {"credentialsSecret": apps.name} for m in values["mounts"]]}
    path = apps.release.environment.directory / "changed.json"
    path.write_text(json.dumps(changed))

    def apply_statuses():
        pods = cluster.list("Pod", RELEASE_NAMESPACE, "app.kubernetes.io/component=apply")
        return json.dumps([pod["status"] for pod in pods])

    with path.open() as stdin:
        helm = subprocess.Popen(apps.release.helm_command("upgrade", "--wait"), stdin=stdin)
    try:
        wait_for("the error", lambda: f"cannot use the Secret {apps.name}" in apply_statuses())
    finally:
        secret = cluster.get("Secret", RELEASE_NAMESPACE, "store")
        cluster.create(secret | {"metadata": {"name": apps.name, "namespace": RELEASE_NAMESPACE}})
        exit_code = helm.wait()

    assert exit_code == 0
    apps.release.helm("upgrade", values)
    cluster.delete("Secret", RELEASE_NAMESPACE, apps.name)


def test_a_pod_names_its_missing_secret_and_starts_once_it_exists(apps, release):
    pod = apps.create_pod("outsider", inline_volume(secret=apps.name))
    pod.wait_for_event("FailedMount", f'"{apps.name}" not found')

    token = re.search(r"arustio_\w+", release.cli("admin", "user", "add", apps.name))[0]
    release.cli("admin", "grant", apps.name, "/test", "read")
    apps.create_secret(apps.name, token=token)

    pod.wait_until_ready().sh("ls /data")


def test_each_invalid_volume_gives_an_event_that_says_what_to_fix(apps):
    apps.create_secret(f"{apps.name}-key", password="x")
    apps.create_secret(f"{apps.name}-token", token="not a token")
    no_grant = f"does not exist, or .*{APP_NAMESPACE}:writer has no grant"
    cases = [
        (inline_volume("/test/../private"), r"invalid volume attribute `path`.*\.\."),
        (inline_volume("/private"), f"/private {no_grant}"),
        (inline_volume("/test/missing"), f"/test/missing {no_grant}"),
        (inline_volume(server="other:7411"), "unknown volume attribute `server`"),
        (inline_volume(cache_dir="/etc"), "unknown volume attribute `cache_dir`"),
        (inline_volume(uid="0,cache_dir=/etc"), "invalid volume attribute `uid`"),
        (inline_volume(secret=f"{apps.name}-key"), "needs the key `token`"),
        (inline_volume(secret=f"{apps.name}-token"), "the token was rejected"),
        (apps.create_static_claim("/test", mountOptions=["suid"]), "remove .* `mountOptions`"),
    ]
    pods = [(apps.create_pod("writer", volume), pattern) for volume, pattern in cases]

    for pod, pattern in pods:
        print(pod.wait_for_event("FailedMount", pattern))
        assert pod.state()["status"]["phase"] == "Pending"
        assert not apps.release.mount_points(pod.uid)
        pod.delete()


def test_a_pod_reports_that_the_metadata_servers_are_down_and_starts_when_they_return(
    apps, release
):
    apps.put("file", b"after the outage")
    servers = release.pods("metadata")
    release.scale_metadata(0)
    try:
        for server in servers:
            release.cluster.wait_until_deleted("Pod", server.namespace, server.name)
        pod = apps.create_pod()
        print(pod.wait_for_event("FailedMount", "cannot reach the metadata servers"))
        assert not release.mount_points(pod.uid)
    finally:
        release.scale_metadata(len(servers))

    assert pod.wait_until_ready().read(f"{apps.directory}/file") == b"after the outage"
    release.wait_until_healthy()


def test_a_force_deleted_pod_loses_no_written_data_and_leaves_no_mount(apps, release):
    pod = apps.start_pod()
    pod.sh(f"""
        mkdir {apps.directory}; cd {apps.directory}
        exec 3>open; echo written >&3
        sleep infinity </dev/null >/dev/null 2>&1 &
    """)
    assert len(release.mount_points(pod.uid)) == 1

    pod.delete(force=True)

    release.wait_until_released(pod)
    assert apps.stored_files() == {"open": b"written\n"}


def test_repeated_and_concurrent_calls_publish_and_unpublish_a_volume_once(apps, release):
    apps.put("file", b"published")
    # Kubelet serializes its own calls, so the test calls the driver for a second volume of a pod.
    pod, node = apps.start_pod(), release.environment.node
    parent = f"/var/lib/kubelet/pods/{pod.uid}/test/kubernetes.io~csi/{apps.name}"
    target = f"{parent}/mount"
    node.sh(f"mkdir -p /proc/1/root{parent}")
    token = kubectl("create", "token", "-n", APP_NAMESPACE, "writer", "--audience=arustio")
    context = {
        "path": f"/test/{apps.name}",
        "uid": str(UID),
        "csi.storage.k8s.io/pod.namespace": pod.namespace,
        "csi.storage.k8s.io/pod.name": pod.name,
        "csi.storage.k8s.io/pod.uid": pod.uid,
    }
    # A file system with the access mode MULTI_NODE_MULTI_WRITER.
    capability = field(2, b"") + field(3, b"\x08\x05")
    publish = field(1, "volume") + field(4, target) + field(5, capability)
    publish += map_field(7, {"token": token.strip()}) + map_field(8, context)
    publish = "NodePublishVolume", publish
    unpublish = "NodeUnpublishVolume", field(1, "volume") + field(2, target)

    try:
        for _ in range(2):
            call_concurrently(node, [publish] * 8)
            assert release.mount_points(parent) == [target]
            assert len(release.mount_pids(pod)) == 2
            assert node.read(f"/proc/1/root{target}/file") == b"published"
        call_concurrently(node, [unpublish, publish] * 3)
        assert len(release.mount_points(parent)) <= 1
    finally:
        for _ in range(2):
            call_concurrently(node, [unpublish] * 8)

    assert not release.mount_points(parent)
    node.sh(f"rmdir /proc/1/root{parent}")
    wait_for("the FUSE process to exit", lambda: len(release.mount_pids(pod)) == 1)
    assert pod.read(f"{apps.directory}/file") == b"published"


def call_concurrently(node, calls):
    """Makes gRPC calls to the node driver, each on its own connection. All must succeed."""
    for method, message in dict(calls).items():
        node.write(f"/tmp/{method}", b"\0" + len(message).to_bytes(4) + message)
    commands = [
        f"""curl --silent --show-error --http2-prior-knowledge --dump-header - --output /dev/null \
            --unix-socket /proc/1/root/var/lib/kubelet/plugins/{DRIVER}/csi.sock \
            -H content-type:application/grpc --data-binary @/tmp/{method} \
            http://localhost/csi.v1.Node/{method} &"""
        for method, _ in calls
    ]
    output = node.sh("\n".join([*commands, "wait"]))
    assert re.findall(r"grpc-status: (\d+)", output) == ["0"] * len(calls), output


def field(number, value):
    """Encodes a length-delimited field of a protobuf message."""
    value = value.encode() if isinstance(value, str) else value
    header, length = [number << 3 | 2], len(value)
    while length >= 0x80:
        header.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*header, length]) + value


def map_field(number, entries):
    return b"".join(field(number, field(1, k) + field(2, v)) for k, v in entries.items())
