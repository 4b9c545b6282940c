"""Uses volumes on two nodes, and drains the second one."""

import hashlib
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from environment import APP_NAMESPACE, HOSTNAME_LABEL, TOOLS_IMAGE
from kubernetes_api import Pod, is_ready, kubectl, manifest, wait_for
from release import MIB, assert_same_bytes, assert_same_files

# Each round reads a file, and appends the next number to a ledger under a lock. It prints each
# entry that it has stored, and never retries. While /tmp/hold exists, it does not release the lock.
WORKER = """
    set -eu -o pipefail
    trap 'exit 143' TERM
    cd "$0"
    until [ -e stop ]; do
        [ "$(sha256sum <model)" = "$1  -" ]
        exec 3>>lock
        flock 3
        entry="$(($(wc -l <ledger) + 1)) $HOSTNAME"
        echo "$entry" | dd of=ledger oflag=append conv=notrunc status=none
        echo "$entry"
        while [ -e /tmp/hold ]; do touch /tmp/holding; sleep 0.2; done
        exec 3>&-
        sleep 0.2
    done
"""
# Writes half of a checkpoint, and the rest only when /tmp/resume exists.
CHECKPOINTER = """
    set -eu -o pipefail
    cd "$0"
    trap 'touch /tmp/terminating' TERM
    (
        (cat model; touch /tmp/started; until [ -e /tmp/resume ]; do sleep 0.2; done; cat model) |
            dd of=checkpoint.tmp bs=1M
        mv checkpoint.tmp checkpoint
    ) &
    wait || wait
"""


@pytest.fixture(autouse=True)
def two_nodes(environment):
    if len(environment.node_names) < 2:
        pytest.skip("the cluster has only one node")


def test_a_pod_reads_what_a_pod_on_the_other_node_has_cached(apps, environment, release):
    data, path = random.randbytes(32 * MIB), f"{apps.directory}/file"
    apps.put("file", data)
    first, second = (apps.create_pod("reader", node=name) for name in environment.node_names)
    assert_same_bytes(first.wait_until_ready().read(path), data)
    usage = "fs", "du", "-s", f"/test/{apps.name}"
    wait_for("the cache", lambda: release.query(*usage)[0]["cached_bytes"] == len(data))
    store_reads = environment.store_reads()

    assert_same_bytes(second.wait_until_ready().read(path), data)

    assert environment.store_reads() == store_reads
    # Otherwise, Arustio would treat the nodes as one host.
    boot_id = "/proc/sys/kernel/random/boot_id"
    assert first.read(boot_id) != second.read(boot_id)


def test_a_job_reads_and_locks_on_both_nodes_and_survives_the_drain_of_one(
    apps, environment, release, cluster
):
    model, labels = random.randbytes(9 * MIB), f"job-name={apps.name}"
    apps.put("model", model)
    apps.put("ledger", b"")
    kept_node, drained_node = environment.node_names

    def workers(node, count):
        def ready_pods():
            pods = cluster.pods(APP_NAMESPACE, labels, node)
            return len(pods) == count and all(is_ready(pod.state()) for pod in pods) and pods

        return wait_for(f"{count} workers on {node}", ready_pods)

    def entries(pod):
        return kubectl("logs", "-n", pod.namespace, pod.name).splitlines()

    def wait_for_rounds(pods):
        goals = {pod: len(entries(pod)) + 5 for pod in pods}

        def has_progressed():
            for pod in pods:
                assert is_ready(pod.state()), f"{pod.name} has failed: {entries(pod)[-3:]}"
            return all(len(entries(pod)) >= goal for pod, goal in goals.items())

        wait_for("the workers to progress", has_progressed)

    cluster.create(job(apps, hashlib.sha256(model).hexdigest()))
    try:
        [kept], [evicted] = workers(kept_node, 1), workers(drained_node, 1)
        wait_for_rounds([kept, evicted])
        evicted.sh("touch /tmp/hold; until [ -e /tmp/holding ]; do sleep 0.2; done")
        assert kept.sh(f"flock -n -E 75 {apps.directory}/lock true || echo $?") == "75\n"
        printed = entries(evicted)

        # This evicts the holder of the lock, a metadata server and a block node.
        options = "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=5m"
        kubectl("drain", drained_node, *options)

        release.wait_until_released(evicted)
        survivors = workers(kept_node, 2)
        assert kept.uid in [pod.uid for pod in survivors]
        wait_for_rounds(survivors)
        apps.put("stop", b"")
        assert cluster.wait_for_job(APP_NAMESPACE, apps.name).get("succeeded") == 2
        printed += [entry for pod in survivors for entry in entries(pod)]
    finally:
        kubectl("uncordon", drained_node)
        kubectl("delete", "job", "-n", APP_NAMESPACE, apps.name, "--cascade=foreground")

    # No update was lost, and no number was used twice.
    ledger = apps.stored_files()["ledger"].decode().splitlines()
    assert sorted(ledger) == sorted(printed)
    assert [int(entry.split()[0]) for entry in ledger] == list(range(1, len(ledger) + 1))
    release.wait_until_released(*survivors)
    release.wait_until_healthy()
    returned = apps.start_pod("reader", node=drained_node)
    assert_same_bytes(returned.read(f"{apps.directory}/model"), model)


def test_an_evicted_pod_finishes_its_checkpoint_during_the_drain(apps, environment, release):
    model, node = random.randbytes(40 * MIB), environment.node_names[-1]
    apps.put("model", model)
    spec = apps.pod_spec(node=node)
    spec |= {"restartPolicy": "Never", "terminationGracePeriodSeconds": 600}
    spec["containers"][0]["command"] = ["sh", "-c", CHECKPOINTER, apps.directory]
    apps.cluster.create(manifest("Pod", APP_NAMESPACE, apps.name, spec=spec))
    pod = Pod(apps.cluster, APP_NAMESPACE, apps.name).wait_until_ready()
    pod.sh("until [ -e /tmp/started ]; do sleep 0.2; done")
    options = "--ignore-daemonsets", "--delete-emptydir-data", "--force", "--timeout=10m"

    def servers():
        return release.pods("metadata", node) + release.pods("block", node)

    try:
        with ThreadPoolExecutor() as pool:
            drain = pool.submit(kubectl, "drain", node, *options)
            wait_for("the eviction of the node's servers", lambda: not servers())
            pod.sh("until [ -e /tmp/terminating ]; do sleep 0.2; done; touch /tmp/resume")
            drain.result()
    finally:
        kubectl("uncordon", node)

    release.wait_until_released(pod)
    assert_same_files(apps.stored_files(), {"model": model, "checkpoint": 2 * model})
    release.wait_until_healthy()


def job(apps, checksum):
    """Returns a Job with a worker for each schedulable node. Only an eviction may stop a worker."""
    pod = apps.pod_spec()
    del pod["nodeSelector"]
    pod["containers"][0] |= {
        "image": TOOLS_IMAGE,
        "command": ["sh", "-c", WORKER, apps.directory, checksum],
    }
    spread = {
        "topologyKey": HOSTNAME_LABEL,
        "labelSelector": {"matchLabels": {"job-name": apps.name}},
        "maxSkew": 1,
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
    }
    pod |= {"restartPolicy": "Never", "topologySpreadConstraints": [spread]}
    eviction = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}
    spec = {
        "parallelism": 2,
        "completions": 2,
        "backoffLimit": 0,
        "podFailurePolicy": {"rules": [eviction]},
        "template": {"spec": pod},
    }
    return manifest("Job", APP_NAMESPACE, apps.name, spec=spec)
