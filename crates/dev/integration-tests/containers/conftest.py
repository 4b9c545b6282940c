"""Builds the images, and gives each test a host with no containers and no login."""

import os
import re
import shutil
from pathlib import Path

import pytest

import images
from compose import DEPLOY, IMAGE, STORE_URL, sh

# deploy/image-root.sh needs `ldd`, which BusyBox lacks.
LDD = """#!/bin/sh
for program; do LD_TRACE_LOADED_OBJECTS=1 "$program" --version || true; done
"""


def pytest_addoption(parser):
    parser.addoption("--context", type=Path, help="the build context of deploy/Dockerfile")


@pytest.fixture(scope="session")
def context(pytestconfig):
    # Another daemon would lose its images to the substitutes, and its volumes to `down --volumes`.
    if "ARUSTIO_TEST_CGROUP" not in os.environ:
        pytest.exit("run `cargo xtask containers`")
    return pytestconfig.getoption("context")


@pytest.fixture(scope="session", autouse=True)
def build_images(context, tmp_path_factory):
    """Builds deploy/Dockerfile. One BusyBox image replaces both Debian and MinIO."""
    files = "".join(path.read_text() for path in DEPLOY.glob("*.yml"))
    names = set(re.findall(r"image: (\S+)", files)) - {IMAGE}
    ldd = tmp_path_factory.mktemp("images") / "ldd"
    ldd.write_text(LDD)
    ldd.chmod(0o755)
    archive = ldd.with_name("substitute.tar")
    # Including our binaries adds the shared libraries that they need.
    programs = [ldd, shutil.which("minio"), *context.glob("bin/*")]
    images.build_busybox(archive, sorted(names), programs)
    sh(f"docker load --input {archive}; rm {archive}; docker build --tag {IMAGE} '{context}'")


@pytest.fixture
def host(context, tmp_path, monkeypatch):
    """Sets up the host's CLI as deploy/README.md describes, and removes the project afterward."""
    for name in list(os.environ):
        if name.startswith(("ARUSTIO_", "AWS_", "COMPOSE_", "MINIO_")) or "proxy" in name.lower():
            monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(context / "bin"), prepend=os.pathsep)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    config = tmp_path / "arustio/config.toml"
    config.parent.mkdir()
    config.write_text(f'[ufs.endpoint_map]\n"http://minio:9000" = "{STORE_URL}"\n')
    yield
    # pytest shows the logs if the test has failed.
    print(sh("docker-compose logs --no-color --tail 50; docker-compose down --volumes"))
