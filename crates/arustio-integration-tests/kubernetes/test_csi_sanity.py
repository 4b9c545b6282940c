"""Runs csi-sanity against the driver and a real server. Volumes are served by child processes."""

import json
import re
import subprocess
from pathlib import Path

from cluster import Cluster
from kubernetes_api import wait_for

# The cases that must run, so that the test cannot pass by skipping a capability of the driver.
REQUIRED_CASES = (
    "CreateVolume",
    "DeleteVolume",
    "ValidateVolumeCapabilities",
    "Node Service should work",
)


def test_csi_sanity_passes(bin_dir, tmp_path, measured):
    controller, node = tmp_path / "controller.sock", tmp_path / "node.sock"
    with Cluster(bin_dir, tmp_path) as cluster:
        cluster.mount_store("/data")
        token = re.search(r"arustio_\w+", cluster.run("arustio", "admin", "user", "add", "csi"))[0]
        cluster.run("arustio", "admin", "grant", "csi", "/data", "write")
        env = {"ARUSTIO_TOKEN": token}
        cluster.start("controller", "arustio-csi", "controller", "--endpoint", controller, env=env)
        flags = "--endpoint", node, "--node-name=node", "--state-dir", tmp_path / "state"
        cluster.start("node", "arustio-csi", "node", *flags)
        wait_for("the driver's sockets", lambda: controller.exists() and node.exists())
        (tmp_path / "parameters.yaml").write_text("path: /data/volumes")
        (tmp_path / "secrets.yaml").write_text(f"NodePublishVolumeSecret: {{token: {token}}}")

        command = [
            "csi-sanity",
            f"--csi.endpoint={node}",
            f"--csi.controllerendpoint={controller}",
            f"--csi.mountdir={tmp_path}/mount",
            f"--csi.stagingdir={tmp_path}/staging",
            f"--csi.testvolumeparameters={tmp_path}/parameters.yaml",
            f"--csi.secrets={tmp_path}/secrets.yaml",
            f"--ginkgo.json-report={tmp_path}/report.json",
            "--ginkgo.no-color",
            "--ginkgo.seed=1",
        ]
        exit_code = subprocess.run(command).returncode

    assert exit_code == 0, [(tmp_path / f"{n}.log").read_text() for n in ("controller", "node")]
    passed = [
        " ".join([*case["ContainerHierarchyTexts"], case["LeafNodeText"]])
        for case in json.loads((tmp_path / "report.json").read_text())[0]["SpecReports"]
        if case["State"] == "passed"
    ]
    measured("csi-sanity", f"{len(passed)} cases passed; the others need other capabilities")
    for required in REQUIRED_CASES:
        assert any(required in name for name in passed), required
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
