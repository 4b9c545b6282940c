"""Builds container images without a container engine, as archives in the format of `docker save`.

The Arustio image has the files of deploy/image-root.sh and the settings of deploy/Dockerfile, so it
has no shell. The other images replace third-party images that the test cluster cannot pull.
"""

import hashlib
import io
import json
import platform
import re
import shlex
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

from repository import ROOT

PROGRAMS = "arustio", "arustio-server", "arustio-csi"


def build_arustio(archive, names, bin_dir):
    with tempfile.TemporaryDirectory(dir=archive.parent) as root:
        copy_programs(root, [bin_dir / name for name in PROGRAMS])
        config, owned_dirs = read_dockerfile()
        for path in owned_dirs:
            Path(root, path).mkdir(parents=True, exist_ok=True)
        write_archive(archive, names, root, config, owned_dirs)


def build_busybox(archive, names, programs=(), entrypoint=None):
    """Builds an image that has BusyBox and `programs`."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as root:
        if programs:
            copy_programs(root, programs)
        for name, mode in ("bin", 0o755), ("tmp", 0o1777):
            Path(root, name).mkdir()
            Path(root, name).chmod(mode)
        busybox = shutil.copy(shutil.which("busybox"), Path(root, "bin"))
        for name in set(subprocess.check_output([busybox, "--list"], text=True).split()):
            if name != "busybox":
                Path(root, "bin", name).symlink_to("busybox")
        config = {"Env": ["PATH=/usr/local/bin:/bin"], "Entrypoint": entrypoint}
        write_archive(archive, names, root, config)


def copy_programs(root, programs):
    # `ldd` fails for static programs, which the script tolerates.
    script = ["sh", ROOT / "deploy/image-root.sh", root, *programs]
    result = subprocess.run(script, capture_output=True, text=True, umask=0o022)
    assert result.returncode == 0, result.stderr


def read_dockerfile():
    """Returns the configuration of the final stage, and the directories that its user owns."""
    stage = (ROOT / "deploy/Dockerfile").read_text().split("FROM scratch")[1].replace("\\\n", "")

    def argument(instruction):
        return re.search(rf"^{instruction} (.*)", stage, re.M)[1]

    config = {
        "User": argument("USER"),
        "WorkingDir": argument("WORKDIR"),
        "Env": shlex.split(argument("ENV")),
        "Entrypoint": json.loads(argument("ENTRYPOINT")),
    }
    return config, re.findall(r"--chown=\S+ /empty/ /(\S+)/", stage)


def write_archive(archive, names, root, config, owned_dirs=()):
    def set_owner(entry):
        entry.uid = entry.gid = int(config["User"].split(":")[0]) if entry.name in owned_dirs else 0
        entry.uname = entry.gname = ""
        entry.mtime = 0
        return entry

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=set_owner)
    digest = hashlib.sha256(layer.getbuffer()).hexdigest()
    image = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": names, "Layers": ["layer.tar"]}]
    members = {
        "manifest.json": json.dumps(manifest).encode(),
        "config.json": json.dumps(image).encode(),
        "layer.tar": layer.getvalue(),
    }
    with tarfile.open(archive, "w") as tar:
        for name, data in members.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
