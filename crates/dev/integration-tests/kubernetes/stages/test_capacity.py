"""Fills the second node with pods, drains it, and checks that its volumes work throughout."""

import contextlib
import hashlib
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from environment import APP_NAMESPACE
from kubernetes_api import Pod, apply, is_ready, kubectl, manifest, run, wait_for
from release import DRIVER, MIB, inline_volume

JOB_PODS = 120
# In seconds. It only turns a hang into a failure.
JOB_TIMEOUT = 1200
MODEL_READERS = 20
UNITS = {"m": 0.001, "Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30, "": 1}


@pytest.fixture
def node(environment):
    if len(environment.node_names) < 2:
        pytest.skip("the cluster has only one node")
    yield environment.node_names[-1]
    kubectl("uncordon", environment.node_names[-1])


@contextlib.contextmanager
def workload(apps, kind, name, pod, **spec):
    """Creates a Job or a DaemonSet, and yields a function that lists its pods."""
    labels = {"app": name}
    spec["template"] = {"metadata": {"labels": labels}, "spec": pod}
    if kind == "DaemonSet":
        spec["selector"] = {"matchLabels": labels}
    apps.cluster.create(manifest(kind, APP_NAMESPACE, name, spec=spec))
    try:
        yield lambda: apps.cluster.pods(APP_NAMESPACE, f"app={name}")
    finally:
        kubectl("delete", kind, "-n", APP_NAMESPACE, name, "--cascade=foreground")


def running_pods(cluster, node):
    return cluster.list("Pod", fields=f"spec.nodeName={node},status.phase=Running")


@contextlib.contextmanager
def undisturbed(apps, pod):
    """Checks that a file that `pod` holds open stays usable, and that no mount is replaced."""
    path, process = f"{apps.directory}/{pod.name}", apps.release.mount_pid(pod)
    pod.sh(f"""
        mkdir -p {apps.directory}
        exec 3>{path}; echo before >&3
        (until [ -e /tmp/end ]; do sleep 1; done; echo after | dd >&3) </dev/null >/tmp/log 2>&1 &
    """)
    yield
    pod.sh("touch /tmp/end")
    wait_for("the second write", lambda: pod.read("/tmp/log"))
    assert pod.read(path) == b"before\nafter\n"
    assert apps.release.mount_pid(pod) == process


def test_a_job_that_fills_a_cordoned_node_finishes_and_evicts_no_pod(apps, cluster, node, measured):
    apps.put("file", b"contents")

    def run_job(name, volume, command):
        """Returns the seconds from uncordoning the node until the Job is complete."""
        pod = apps.pod_spec("reader", volume, node) | {"restartPolicy": "Never"}
        pod["containers"][0]["command"] = command
        counts = {"parallelism": JOB_PODS, "completions": JOB_PODS, "backoffLimit": 0}

        def status():
            return cluster.get("Job", APP_NAMESPACE, name)["status"]

        kubectl("cordon", node)
        with workload(apps, "Job", name, pod, **counts):
            wait_for("the Job's pods", lambda: status().get("active") == JOB_PODS)
            start = time.monotonic()
            kubectl("uncordon", node)
            final = cluster.wait_for_job(APP_NAMESPACE, name, JOB_TIMEOUT)
            seconds = time.monotonic() - start
            assert final.get("succeeded") == JOB_PODS, final
        return seconds

    slots = int(cluster.get("Node", None, node)["status"]["allocatable"]["pods"])
    assert slots < JOB_PODS
    with undisturbed(apps, apps.start_pod(node=node)):
        before = {pod["metadata"]["uid"] for pod in running_pods(cluster, node)}
        control = run_job(f"{apps.name}-control", {"emptyDir": {}}, ["ls", "/data"])
        seconds = run_job(apps.name, inline_volume(f"/test/{apps.name}"), ["ls", "/data/file"])
        assert before <= {pod["metadata"]["uid"] for pod in running_pods(cluster, node)}

    result = f"{seconds:.0f} s, {seconds / control:.1f} times the {control:.0f} s with emptyDir"
    measured(f"a Job of {JOB_PODS} pods on {slots} slots", result, "at most 3 times")


def test_a_pod_that_requests_all_remaining_cpu_and_memory_gets_its_volume(apps, cluster, node):
    def amount(quantities, resource):
        quantity = quantities.get(resource, "0")
        number = quantity.rstrip("mKMGi")
        return int(number) * UNITS[quantity.removeprefix(number)]

    def requested(pod, resource):
        """Returns what the scheduler reserves. Init containers run before the others."""
        main, init = (
            [amount(one["resources"].get("requests", {}), resource) for one in pod.get(key, [])]
            for key in ("containers", "initContainers")
        )
        return max([sum(main), *init])

    def remaining(resource):
        total = amount(cluster.get("Node", None, node)["status"]["allocatable"], resource)
        return total - sum(requested(pod["spec"], resource) for pod in others)

    apps.put("file", b"contents")
    others = running_pods(cluster, node)
    spec = apps.pod_spec("reader", node=node)
    requests = {"cpu": f"{round(remaining('cpu') * 1000)}m", "memory": str(remaining("memory"))}
    spec["containers"][0]["resources"] = {"requests": requests}

    with workload(apps, "Job", apps.name, spec | {"restartPolicy": "Never"}) as pods:
        [pod] = wait_for("the pod", pods)
        assert pod.wait_until_ready().read(f"{apps.directory}/file") == b"contents"
        running = {one["metadata"]["uid"] for one in running_pods(cluster, node)}
        assert {one["metadata"]["uid"] for one in others} <= running


def test_a_drain_takes_no_volume_and_ends_when_only_daemon_set_pods_have_one(apps, release, node):
    drain = "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--force"
    protected = apps.start_pod(node=node)
    kubectl("label", "pod", "-n", APP_NAMESPACE, protected.name, f"budget={apps.name}")
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"budget": apps.name}}}
    budget = manifest("PodDisruptionBudget", APP_NAMESPACE, apps.name, spec=spec)
    apply(budget | {"apiVersion": "policy/v1"})

    with workload(apps, "DaemonSet", apps.name, apps.pod_spec(node=node)) as pods:
        [daemon] = wait_for("the DaemonSet's pod", pods)
        mounter = release.mounter(daemon.wait_until_ready())
        with undisturbed(apps, daemon):
            with undisturbed(apps, protected):
                with pytest.raises(AssertionError, match="disruption budget"):
                    kubectl(*drain, "--timeout=20s")
                # No grace period is running, at whose end the volumes would fail.
                assert is_ready(mounter.state())

            kubectl("delete", "pdb", "-n", APP_NAMESPACE, apps.name)
            kubectl(*drain, "--timeout=5m")
            release.wait_until_released(protected)
            assert is_ready(mounter.state())

    kubectl("uncordon", node)
    release.wait_until_healthy()


def test_a_deleted_mounter_serves_its_node_until_the_last_volume_is_unmounted(apps, release, node):
    first = apps.start_pod(node=node)
    mounter = release.mounter(first)
    with undisturbed(apps, first):
        mounter.delete()
        wait_for("SIGTERM", lambda: "exiting when the last volume" in mounter.logs())
        apps.start_pod(node=node).sh(f"echo second >{apps.directory}/second")

    apps.delete_pods()

    release.cluster.wait_until_deleted("Pod", mounter.namespace, mounter.name)
    assert apps.start_pod(node=node).read(f"{apps.directory}/second") == b"second\n"


def test_the_volumes_of_a_crashed_mounter_are_replaced_and_report_lost_writes(apps, release, node):
    apps.put("file", b"contents")
    pod = apps.start_pod(node=node, mountPropagation="HostToContainer")
    pod.sh(f"(exec >{apps.directory}/open; echo lost; touch /tmp/written; sleep 1d) <&- 2>&- &")
    pod.sh("until [ -e /tmp/written ]; do sleep 0.2; done")
    mounter, host = release.mounter(pod), release.environment.node_of(pod)
    # The mounter is the grandparent of the FUSE process.
    parent = "parent() { awk '/^PPid/ {print $2}' /proc/$1/status; }"

    host.sh(f"{parent}; kill -KILL $(parent $(parent {release.mount_pid(pod)}))")

    pod.wait_for_event("MountReplaced", "")
    assert pod.read(f"{apps.directory}/file") == b"contents"
    wait_for("the restart count", mounter.restarts)
    pod.delete()
    pod.wait_for_event("UnsavedWrites", r"1 file\(s\) may be lost")


def test_the_volumes_of_a_force_deleted_mounter_are_replaced(apps, release, node):
    apps.put("file", b"contents")
    pod = apps.start_pod(node=node, mountPropagation="HostToContainer")

    release.mounter(pod).delete(force=True)

    pod.wait_for_event("MountReplaced", "")
    assert pod.read(f"{apps.directory}/file") == b"contents"


def test_a_mount_that_exceeds_its_memory_affects_only_its_own_volume(apps, release, node):
    greedy, neighbor = apps.create_pod(node=node), apps.start_pod(node=node)
    process, host = (
        release.mount_pid(greedy.wait_until_ready()),
        release.environment.node_of(greedy),
    )
    mounter = release.mounter(greedy)
    restarts = mounter.restarts()

    with undisturbed(apps, neighbor):
        # No workload is known to exceed the limit, so the volume's next process gets a lower limit.
        records = f"/proc/1/root/run/arustio-csi/{DRIVER}/volumes/*/volume.json"
        host.sh(f"""
            sed -i 's/"memory_bytes":[0-9]*/"memory_bytes":65536/' $(grep -l {greedy.uid} {records})
            kill -KILL {process}
        """)
        wait_for("the limit", lambda: "exceed its memory limit" in mounter.logs(greedy.name))
        greedy.wait_for_event("MountReplaced", "memory limit")

    assert mounter.restarts() == restarts


@pytest.fixture
def long_node_timeout(release, node):
    """Makes the node's new volumes wait for a block node that gets no CPU time.

    By default, they would consider it dead after 2 s, and each would fetch the data itself.
    """
    [mounter] = release.pods("csi-mounter", node)
    host = release.environment.node_named(node)
    # The chart has no value for this. The container's root is writable from its node.
    tasks = "/proc/1/root/run/containerd/io.containerd.runtime.v2.task/k8s.io"
    path = f"{tasks}/{mounter.container_id()}/rootfs/etc/arustio/config.toml"
    host.sh(f"mkdir -p $(dirname {path}); echo 'read.node_timeout = \"50s\"' >{path}")
    assert 'node_timeout = "50s"' in run(*mounter.command("arustio", "--print-config")).decode()
    yield
    host.sh(f"rm {path}")


@pytest.mark.usefixtures("long_node_timeout")
@pytest.mark.parametrize("cache", ["cold", "warm"])
def test_twenty_pods_fetch_a_model_over_the_network_once(apps, release, node, measured, cache):
    model, environment = random.randbytes(64 * MIB), release.environment
    apps.put("model", model)
    if cache == "warm":
        release.cli("fs", "load", "--require-cached", f"/test/{apps.name}")
    readers = [apps.create_pod("reader", node=node) for _ in range(MODEL_READERS)]
    for pod in readers:
        pod.wait_until_ready()
    assert release.pods("block", node)
    host, store = environment.node_named(node), Pod(apps.cluster, "minio", "minio").state()
    uplink = re.search(r"dev (\S+)", host.sh(f"ip route get {store['status']['podIP']}"))[1]

    def received_bytes():
        """Returns all bytes that the node has received from the other one."""
        return int(re.search(rf" {uplink}: *(\d+)", host.sh("sed 's/^/ /' /proc/net/dev"))[1])

    before = received_bytes()
    with ThreadPoolExecutor(MODEL_READERS) as pool:
        sums = set(pool.map(lambda pod: pod.sh(f"md5sum <{apps.directory}/model"), readers))
    ratio = (received_bytes() - before) / len(model)

    assert sums == {f"{hashlib.md5(model).hexdigest()}  -\n"}
    name = f"network transfers of a model with {MODEL_READERS} readers and a {cache} cache"
    measured(name, f"{ratio:.2f}", "at most 1.1")
    assert 0 < ratio <= 1.1
    release.cli("fs", "rm", f"/test/{apps.name}/model")
