"""Runs csi-sanity against the driver, a mounter and a real server."""

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from cluster import Cluster
from kubernetes_api import wait_for

# The cases that must run, so that the test cannot pass by skipping a capability of the driver.
REQUIRED_CASES = (
    "CreateVolume",
    "DeleteVolume",
    "ValidateVolumeCapabilities",
    "Node Service should work",
)


@pytest.fixture
def public_dir():
    """A directory that the users of volumes can search, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


def test_csi_sanity_passes(bin_dir, tmp_path, public_dir, measured):
    controller, node = tmp_path / "controller.sock", tmp_path / "node.sock"
    with Cluster(bin_dir, tmp_path) as cluster:
        cluster.mount_store("/data")
        token = re.search(r"arustio_\w+", cluster.run("arustio", "admin", "user", "add", "csi"))[0]
        cluster.run("arustio", "admin", "grant", "csi", "/data", "write")
        env = {"ARUSTIO_TOKEN": token}
        cluster.start("controller", "arustio-csi", "controller", "--endpoint", controller, env=env)
        mounter, state = tmp_path / "mounter.sock", f"--state-dir={tmp_path}/state"
        arustio = shutil.copy(Path(bin_dir) / "arustio", public_dir)
        flags = "--socket", mounter, "--cache-dir", public_dir / "cache", "--arustio", arustio
        cluster.start("mounter", "arustio-csi", "mounter", state, *flags)
        flags = "--endpoint", node, "--node-name=node", "--mounter", mounter
        cluster.start("node", "arustio-csi", "node", state, *flags)
        wait_for("the sockets", lambda: all(it.exists() for it in (controller, node, mounter)))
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

    logs = [(tmp_path / f"{name}.log").read_text() for name in ("controller", "node", "mounter")]
    assert exit_code == 0, logs
    passed = [
        " ".join([*case["ContainerHierarchyTexts"], case["LeafNodeText"]])
        for case in json.loads((tmp_path / "report.json").read_text())[0]["SpecReports"]
        if case["State"] == "passed"
    ]
    measured("csi-sanity", f"{len(passed)} cases passed; the others need other capabilities")
    for required in REQUIRED_CASES:
        assert any(required in name for name in passed), required
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
