"""Removes the release with the guide's commands, and checks that nothing is left."""

from environment import APP_NAMESPACE
from kubernetes_api import kubectl
from release import DRIVER

CLUSTER_KINDS = (
    "namespaces,persistentvolumes,storageclasses,csidrivers,clusterroles,clusterrolebindings,"
    "validatingadmissionpolicies,validatingadmissionpolicybindings,priorityclasses"
)


def test_uninstalling_leaves_no_object_process_mount_or_token(environment, release):
    kubectl("delete", "pods,persistentvolumeclaims", "--all", "-n", APP_NAMESPACE)
    files = environment.stored_files("data")

    environment.run_guide("Uninstalling", "Deleting all data")

    assert environment.stored_files("data") == files
    assert not release.mount_points()
    directories = "/proc/1/root/run/arustio* /proc/1/root/var/lib/kubelet/plugins*"
    for node in environment.nodes:
        assert not node.sh("pidof arustio arustio-server arustio-csi || true").strip()
        assert not node.sh(f"find {directories} -path '*arustio*' -type f")
    names = kubectl("get", CLUSTER_KINDS, "-oname").split()
    assert not [name for name in names if "arustio" in name and "/arustio-test" not in name]
    assert DRIVER not in kubectl("get", "csinodes", "-ojsonpath={.items[*].spec}")

    environment.delete()
    assert "arustio" not in kubectl("get", CLUSTER_KINDS, "-oname")
