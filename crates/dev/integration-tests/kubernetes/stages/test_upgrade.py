"""Scales the block nodes and upgrades the release under load, with the guide's commands."""

from environment import RELEASE_NAMESPACE
from kubernetes_api import is_ready, wait_for
from load import Load

COMPONENTS = "metadata", "block", "s3", "csi-node", "csi-controller"


def test_no_operation_fails_while_the_block_nodes_are_scaled_up_and_down(apps, release, measured):
    values, nodes = release.values(), release.block_nodes()
    with Load(apps) as load:
        release.environment.run_guide("Scaling the cache")
        [added] = wait_for("the new block node", lambda: release.block_nodes() - nodes)
        load.wait_for_progress()

        release.helm("upgrade", values)
        wait_for("the block node to stop", lambda: added in release.block_nodes("down"))
        release.cli("admin", "node", "remove", str(added))
        claim = f"cache-arustio-block-{len(nodes)}"
        release.cluster.delete("PersistentVolumeClaim", RELEASE_NAMESPACE, claim)
    assert release.block_nodes() == nodes
    measured("block nodes scaled from 2 to 3 and back", load.summary)


def test_no_operation_fails_during_a_rolling_upgrade_which_keeps_the_keys(apps, release, measured):
    keys, tag = release.keys(), release.environment.load_arustio_image()

    def is_upgraded():
        states = [pod.state() for component in COMPONENTS for pod in release.pods(component)]
        return all(one and one["spec"]["containers"][0]["image"].endswith(tag) for one in states)

    with Load(apps) as load:
        release.environment.run_guide("Upgrading", helm_arguments=[f"--set=image.tag={tag}"])
        wait_for("the new image in every pod", is_upgraded)
        release.wait_until_healthy()
    assert release.keys() == keys
    measured("rolling upgrade", load.summary, "no failure")

    # A mounter is replaced once its node has no volumes.
    def mounter_images():
        states = [pod.state() for pod in release.pods("csi-mounter", idle_node)]
        return [one["spec"]["containers"][0]["image"] for one in states if is_ready(one)]

    idle_node = release.environment.node_names[-1]
    assert mounter_images() != [f"arustio/arustio:{tag}"]
    apps.delete_pods()
    # The pod of the stage `tokens` keeps its volume on the first node.
    if len(release.environment.node_names) > 1:
        wait_for("the new mounter", lambda: mounter_images() == [f"arustio/arustio:{tag}"])
