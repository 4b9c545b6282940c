"""Uninstalls the chart, and installs it again on the same volumes and from a backup."""

import json
import random
import re

import yaml

from environment import APP_NAMESPACE, RELEASE_NAMESPACE
from kubernetes_api import kubectl, wait_for
from release import MIB, assert_same_bytes, assert_same_files, inline_volume, read_tree
from repository import guide_sections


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


def test_the_guide_restores_a_backup_after_the_loss_of_the_metadata(apps, release, environment):
    cluster, sections = release.cluster, ("Scheduling backups", "Restoring the metadata")
    [save_key], [uninstall, install, add_members] = map(guide_sections("text").get, sections)
    [backup_values], [restore_pod] = map(guide_sections("yaml").get, sections)
    image = release.pod("metadata-0").state()["spec"]["containers"][0]["image"]

    def apply_yaml(text):
        text = text.replace("IMAGE", image)
        kubectl("apply", "-n", RELEASE_NAMESPACE, "-f-", stdin=text.encode())

    def running_servers():
        labels = "app.kubernetes.io/component=metadata"
        return cluster.list("Pod", RELEASE_NAMESPACE, labels, "status.phase=Running")

    def has_backup():
        objects = environment.store.list_objects_v2(Bucket="backups").get("Contents", [])
        return any(entry["Key"].endswith(".verified") for entry in objects)

    apps.put("before", b"before")
    # The store has no modes, so only the backup can have this one.
    apps.start_pod().sh(f"chmod 604 {apps.directory}/before")
    keys = release.keys()
    values = release.values() | yaml.safe_load(backup_values)
    (environment.directory / "values.yaml").write_text(json.dumps(values))
    environment.run_commands(save_key)
    release.helm("upgrade", values)
    wait_for("a verified backup", has_backup)
    apps.put("after", b"after")
    apps.delete_pods()
    kubectl("delete", "pods", "--all", "-n", APP_NAMESPACE)

    environment.run_commands(uninstall)
    apply_yaml(restore_pod)
    output, _ = environment.run_commands(install)
    assert "kept the existing cluster key" in output
    wait_for("the metadata pods", lambda: len(running_servers()) == 3)
    environment.run_commands(add_members)

    release.wait_until_healthy()
    kubectl("rollout", "status", "-n", RELEASE_NAMESPACE, "deployment/arustio-apply")
    release.cli("fs", "sync", "-r", "/test")
    environment.run_commands("helm test arustio -n arustio --logs")
    assert release.keys() == keys
    reader = apps.start_pod("reader")
    assert_same_files(read_tree(reader, apps.directory), {"before": b"before", "after": b"after"})
    assert reader.sh(f"stat -c %a {apps.directory}/before") == "604\n"
