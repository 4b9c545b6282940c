"""Follows the guide from an empty cluster, and adds what the later stages need."""

import json
import re

from environment import APP_NAMESPACE, NODE_NAMESPACE
from kubernetes_api import wait_for
from release import MOUNT_CACHE_MIB, TOKEN_LIFETIME_SECONDS


def test_the_guide_leads_from_an_empty_cluster_to_a_pod_that_reads_a_file(environment, measured):
    environment.create()
    environment.load_provisioner_image()
    values = {
        "image": {"tag": environment.load_arustio_image()},
        "csi": {
            "tokenExpirationSeconds": TOKEN_LIFETIME_SECONDS,
            "mount": {"cacheSize": f"{MOUNT_CACHE_MIB}Mi", "memoryLimit": "1Gi"},
        },
    }
    path = environment.directory / "test-values.json"
    path.write_text(json.dumps(values))

    output, times = environment.run_guide(
        "Installing", "A first volume", helm_arguments=["-f", path]
    )

    assert "hello" in output.splitlines()
    assert environment.stored_files("data") == {"hello.txt": b"hello\n"}
    start = next(time for command, time in times.items() if command.startswith("helm install"))
    seconds = times["kubectl -n ml logs hello"] - start
    measured("from `helm install` to a pod that has read a file", f"{seconds:.1f} s", "under 90 s")

    output, _ = environment.run_guide(
        "A directory for each claim", "A static volume", helm_arguments=["-f", path]
    )

    assert re.search(r" 5 .* accuracy$", output, re.M)
    assert re.search(r" 6 .* hello.txt$", output, re.M)
    wait_for("the claim's deletion", lambda: not environment.stored_files("data", "volumes/"))


def test_an_upgrade_adds_the_declared_mounts_grants_and_storage_classes(release):
    values = release.values()
    grants = [
        {"serviceAccount": f"{APP_NAMESPACE}/writer", "access": "write"},
        {"serviceAccount": f"{APP_NAMESPACE}/reader", "access": "read"},
        {"serviceAccount": f"{NODE_NAMESPACE}/node", "access": "write"},
    ]
    guide_mount = values["mounts"][0]
    values["mounts"] += [
        guide_mount | {"path": "/test", "uri": "s3://test", "grants": grants},
        guide_mount | {"path": "/private", "uri": "s3://private", "grants": []},
    ]
    values["csi"]["storageClasses"].extend(
        {"name": f"arustio-test-{policy.lower()}", "mount": "/test", "reclaimPolicy": policy}
        for policy in ("Delete", "Retain")
    )

    release.helm("upgrade", values)

    assert {mount["path"] for mount in release.query("fs", "mount")} >= {"/test", "/private"}
    assert f"oidc:system:serviceaccount:{APP_NAMESPACE}:reader" in release.cli("admin", "grants")


def test_a_pod_opens_a_file_that_the_stage_tokens_uses_later(apps):
    pod = apps.start_pod(name="long-lived")
    pod.sh("""
        mkfifo /tmp/input
        cat <>/tmp/input >>/data/long-lived.log 2>/tmp/errors &
        echo first >/tmp/input
    """)
    assert pod.sh("echo before >/data/long-lived.txt; cat /data/long-lived.txt") == "before\n"
