"""Uses every kind of volume from unprivileged pods, and checks caching, grants and limits."""

import json
import random
import re

from environment import APP_NAMESPACE, RELEASE_NAMESPACE
from kubernetes_api import apply, kubectl, manifest, wait_for
from release import (
    DRIVER,
    MIB,
    MOUNT_CACHE_MIB,
    MOUNT_MEMORY_MIB,
    assert_same_bytes,
    assert_same_files,
    inline_volume,
    read_tree,
)


def volume_name(cluster, volume):
    name = volume["persistentVolumeClaim"]["claimName"]
    return cluster.get("PersistentVolumeClaim", APP_NAMESPACE, name)["spec"]["volumeName"]


def test_a_pod_reads_what_another_pod_has_written_to_a_claim(apps, environment):
    claim = apps.create_claim("arustio-test-delete")
    writer, reader = apps.create_pod("writer", claim), apps.create_pod("reader", claim)
    files = {
        "empty": b"",
        "small": random.randbytes(1000),
        "a/large": random.randbytes(20 * MIB + 1),
    }
    writer.wait_until_ready().sh("mkdir /data/a")
    for name, data in files.items():
        writer.write(f"/data/{name}", data)

    assert_same_files(read_tree(reader.wait_until_ready(), "/data"), files)
    prefix = f"volumes/{volume_name(apps.cluster, claim)}/"
    assert_same_files(environment.stored_files("test", prefix), files)
    # The two identities have separate processes, and the reader gets only its own grant.
    assert apps.release.mount_pid(writer) != apps.release.mount_pid(reader)
    assert re.search("Read-only|Permission denied", reader.error_of("touch /data/new"))


def test_the_second_read_comes_from_a_block_node_on_the_same_host(apps, environment, release):
    data = random.randbytes(32 * MIB)
    apps.put("file", data)
    first = apps.create_pod("reader")
    store_reads = environment.store_reads()

    assert_same_bytes(first.wait_until_ready().read(f"{apps.directory}/file"), data)
    assert environment.store_reads() > store_reads
    # The block nodes may still be filling the cache.
    path = f"/test/{apps.name}"
    wait_for(
        "the cache", lambda: release.query("fs", "du", "-s", path)[0]["cached_bytes"] == len(data)
    )
    store_reads = environment.store_reads()

    def read_from_cache():
        """Reads the file in a new pod, and returns the number of bytes that were sent over TCP."""
        served, over_tcp = release.served_bytes(), release.served_bytes("tcp")
        assert_same_bytes(apps.start_pod("reader").read(f"{apps.directory}/file"), data)
        assert environment.store_reads() == store_reads
        assert release.served_bytes() - served >= len(data)
        return release.served_bytes("tcp") - over_tcp

    # The first of these reads may still copy blocks from the other node.
    assert any(read_from_cache() == 0 for _ in range(3))


def test_static_and_read_only_volumes(apps):
    apps.put("file", b"static")
    path = f"/test/{apps.name}"
    writer = apps.create_pod("writer", apps.create_static_claim(path))
    read_only_volumes = [
        apps.create_static_claim(path, "ReadOnlyMany"),
        {"csi": inline_volume(path)["csi"] | {"readOnly": True}},
    ]
    readers = [apps.create_pod("writer", volume) for volume in read_only_volumes]
    dynamic = apps.create_pod("writer", apps.create_claim("arustio-test-delete", "ReadOnlyMany"))

    writer.wait_until_ready().write("/data/new", b"new")
    for pod in readers:
        assert read_tree(pod.wait_until_ready(), "/data") == {"file": b"static", "new": b"new"}
    for pod in [*readers, dynamic.wait_until_ready()]:
        assert "Read-only file system" in pod.error_of("touch /data/other")


def test_deleting_a_claim_removes_only_its_directory_and_only_if_its_policy_is_delete(
    apps, environment, cluster
):
    apps.put("outside", b"outside")
    claims = [apps.create_claim(f"arustio-test-{name}") for name in ("delete", "retain", "delete")]
    for pod in [apps.create_pod("writer", claim) for claim in claims]:
        links = f"ln -s ../../{apps.name} /data/link; ln -s .. /data/parent"
        pod.wait_until_ready().sh(f"echo claim >/data/file; {links}")
    deleted, retained, neighbor = (volume_name(cluster, claim) for claim in claims)
    apps.delete_pods()

    for claim in claims[:2]:
        name = claim["persistentVolumeClaim"]["claimName"]
        cluster.delete("PersistentVolumeClaim", APP_NAMESPACE, name)
    cluster.wait_until_deleted("PersistentVolume", None, deleted)
    wait_for(
        "the release of the retained volume",
        lambda: cluster.get("PersistentVolume", None, retained)["status"]["phase"] == "Released",
    )
    cluster.delete("PersistentVolume", None, retained)
    cluster.wait_until_deleted("PersistentVolume", None, retained)

    wait_for("the deletion", lambda: not environment.stored_files("test", f"volumes/{deleted}/"))
    for name in retained, neighbor:
        assert environment.stored_files("test", f"volumes/{name}/")["file"] == b"claim\n"
    assert apps.stored_files() == {"outside": b"outside"}


def test_a_pod_without_a_grant_is_denied_a_claim_that_another_pod_uses(apps):
    claim = apps.create_claim("arustio-test-delete")
    apps.start_pod("writer", claim)

    outsider = apps.create_pod("outsider", claim)

    outsider.wait_for_event("FailedMount", f"{APP_NAMESPACE}:outsider has no grant")
    assert outsider.state()["status"]["phase"] == "Pending"


def test_a_volume_of_the_whole_namespace_shows_only_the_granted_mounts(apps):
    assert apps.start_pod("reader", inline_volume("/")).sh("ls /data") == "test\n"


def test_a_secret_gives_its_identity_and_its_new_token_replaces_a_revoked_one(apps, release):
    def token_of(*arguments):
        return re.search(r"arustio_\w+", release.cli("admin", "user", *arguments))[0]

    first_token = token_of("add", apps.name)
    release.cli("admin", "grant", apps.name, "/private", "write")
    apps.create_secret(apps.name, token=first_token)
    pod = apps.start_pod("writer", inline_volume("/", secret=apps.name))
    assert pod.sh("ls /data") == "private\n"

    new_token = token_of("rotate-token", apps.name)
    pod.error_of(f"touch /data/private/{apps.name}")
    apply(manifest("Secret", APP_NAMESPACE, apps.name, stringData={"token": new_token}))
    # An annotation makes kubelet publish the volume again now, instead of within 90 seconds.
    kubectl("annotate", "pod", "-n", APP_NAMESPACE, pod.name, "secret=changed")

    write = f"echo new | dd of=/data/private/{apps.name} 2>/dev/null && echo ok || true"
    wait_for("the new token", lambda: pod.sh(write))
    assert release.environment.stored_files("private", apps.name) == {"": b"new\n"}
    visible = release.mounter(pod).logs()
    [driver] = release.pods("csi-node", pod.node_name)
    visible += kubectl("logs", "-n", RELEASE_NAMESPACE, driver.name)
    assert first_token not in visible
    assert new_token not in visible


def test_an_unprivileged_mount_stays_within_its_memory_and_cache_limits(apps, release, measured):
    pod = apps.start_pod()
    pid, node = release.mount_pid(pod), release.environment.node
    cache = re.search(r"cache_dir=([^\0]+)", node.read(f"/proc/{pid}/cmdline").decode())[1]
    cache = f"/proc/{pid}/root{cache}"
    node.sh(f"""
        set +e
        (while [ -e /proc/{pid} ]; do du -sm {cache}; sleep 0.2; done) >/tmp/du.{pid} 2>/dev/null &
    """)

    # Together, the files are larger than either limit. The first is larger than the cache.
    pod.write("/tmp/chunk", random.randbytes(10 * MIB + 1))
    pod.sh(f"""
        mkdir {apps.directory}; cd {apps.directory}
        chunks() {{ for _ in $(seq $1); do cat /tmp/chunk; done; }}
        for count in 20 6 7 8 9 5; do chunks $count | dd of=$count bs=1M status=none; done
        for count in *; do chunks $count | cmp - $count; done
        cd; rm -r {apps.directory}
    """)

    status = dict(re.findall(r"(\w+):\s+(\w+)", node.read(f"/proc/{pid}/status").decode()))
    assert status["Uid"] != "0"
    assert int(status["CapEff"], 16) == 0
    assert release.mount_pid(pod) == pid
    cache_mib = max(map(int, re.findall(r"^\d+", node.read(f"/tmp/du.{pid}").decode(), re.M)))
    assert 0 < cache_mib <= MOUNT_CACHE_MIB
    measured("peak cache of a mount", f"{cache_mib} MiB", f"at most {MOUNT_CACHE_MIB} MiB")
    memory_mib = int(status["VmHWM"]) // 1024
    measured("peak memory of a mount", f"{memory_mib} MiB", f"at most {MOUNT_MEMORY_MIB} MiB")


def test_the_warm_up_job_of_the_guide_caches_every_file_once(environment, release):
    files = {f"warm/{index}": random.randbytes(100_000) for index in range(16)}
    for key, data in files.items():
        environment.store.put_object(Bucket="data", Key=key, Body=data)
    release.cli("fs", "sync", "/data/warm")
    release.cli("fs", "load", "/data")
    release.cli("fs", "free", "/data/warm")
    store_reads = environment.store_reads()

    environment.run_guide("Warming the cache")

    assert environment.store_reads() - store_reads == len(files)
    assert release.query("fs", "du", "-s", "/data/warm")[0]["cached_bytes"] == sum(
        map(len, files.values())
    )


def test_the_s3_endpoint_and_the_console_respond_at_their_services(apps, release):
    apps.put("file", b"through the endpoint")
    release.cli("admin", "user", "add", apps.name)
    release.cli("admin", "grant", apps.name, "/test", "read")
    [key] = release.query("s3", "credentials", "--user", apps.name)
    curl = "curl --silent --show-error --fail-with-body --insecure"
    signature = f"--aws-sigv4 aws:amz:{key['region']}:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
    user = f"--user {key['access_key_id']}:{key['secret_access_key']}"
    url, node = f"{key['endpoint']}/test/{apps.name}/file", release.environment.node

    assert node.sh(f"{curl} {signature} {user} {url}") == "through the endpoint"
    assert "403" in node.error_of(f"{curl} {url}")
    assert "Arustio" in node.sh(f"{curl} -L https://arustio-console.{RELEASE_NAMESPACE}:7413/")


def test_the_node_driver_cannot_read_secrets_or_change_any_pod_but_its_mounter(release):
    [driver] = release.pods("csi-node", release.environment.node_names[0])
    pid = release.environment.pid(driver, "arustio-csi")
    account = f"/proc/{pid}/root/var/run/secrets/kubernetes.io/serviceaccount"
    curl = f'curl -sS --cacert {account}/ca.crt -H "Authorization: Bearer $(cat {account}/token)"'
    url, node = "https://kubernetes.default.svc/api/v1/namespaces", release.environment.node

    def send(method, pod, body):
        content_type = "merge-patch+json" if method == "PATCH" else "json"
        request = f"-X {method} -H content-type:application/{content_type} -d @-"
        target = f"{url}/{RELEASE_NAMESPACE}/pods/{pod.name}?dryRun=All"
        return json.loads(node.sh(f"{curl} {request} {target}", stdin=json.dumps(body).encode()))

    # The API server ignores the query of a `DELETE` that has a body.
    delete = {"dryRun": ["All"]}
    relabel = {"metadata": {"labels": {"controller-revision-hash": "other"}}}
    mounter = release.mounter(driver)
    others = [pod for pod in release.pods("csi-mounter") if pod.uid != mounter.uid]
    for method, body in ("DELETE", delete), ("PATCH", relabel):
        assert send(method, mounter, body)["kind"] == "Pod"
        for pod in [*others, release.pod("metadata-0")]:
            assert "only the mounter pod of its own node" in send(method, pod, body)["message"]
    for change in [
        {"metadata": {"labels": {"app.kubernetes.io/component": "s3"}}},
        {"spec": {"activeDeadlineSeconds": 1}},
    ]:
        assert "only the revision labels" in send("PATCH", mounter, change)["message"]
    assert json.loads(node.sh(f"{curl} {url}/{RELEASE_NAMESPACE}/secrets"))["code"] == 403
    assert not kubectl(
        "get", "validatingadmissionpolicy", f"{DRIVER}-node", "-ojsonpath={..expressionWarnings}"
    )
