"""Uninstalls the chart, and installs it again on the same volumes."""

import random
import re

from environment import APP_NAMESPACE, RELEASE_NAMESPACE
from kubernetes_api import kubectl, wait_for
from release import MIB, assert_same_bytes, assert_same_files, inline_volume, read_tree


def test_a_reinstalled_release_has_the_same_keys_users_claims_and_files(apps, release, environment):
    data, claim = random.randbytes(5 * MIB), apps.create_claim("arustio-test-delete")
    writer = apps.start_pod("writer", claim)
    writer.write("/data/file", data)
    # The store has no modes, so only the old metadata can have this one.
    writer.sh("chmod 604 /data/file")
    token = re.search(r"arustio_\w+", release.cli("admin", "user", "add", apps.name, "--admin"))[0]
    apps.create_secret(apps.name, token=token)
    values, keys, nodes = release.values(), release.keys(), release.block_nodes()
    apps.delete_pods()
    kubectl("delete", "pods", "--all", "-n", APP_NAMESPACE)

    environment.run_guide("Uninstalling")
    wait_for("the pods to stop", lambda: not release.cluster.list("Pod", RELEASE_NAMESPACE))
    release.helm("install", values)

    release.wait_until_healthy()
    assert (release.keys(), release.block_nodes()) == (keys, nodes)
    reader = apps.start_pod("reader", claim)
    assert_same_bytes(reader.read("/data/file"), data)
    assert reader.sh("stat -c %a /data/file") == "604\n"
    # This includes the files of all earlier stages.
    administrator = apps.start_pod("outsider", inline_volume(secret=apps.name))
    assert_same_files(read_tree(administrator, "/data"), environment.stored_files("test"))
