"""Tests the installed wheel: its contents, its metadata and its platform tag."""

import json
import os
import re
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote, urlparse

import pytest

import arustio
from arustio import _native

BINARIES = ["arustio", "arustio-server"]
BIN_DIR = Path(sys.prefix, "bin")


def test_package_is_imported_from_the_virtual_environment() -> None:
    package = Path(arustio.__file__).parent
    assert package.is_relative_to(sys.prefix)
    assert (package / "py.typed").is_file()
    assert (package / "_native.pyi").is_file()


def test_wheel_is_smaller_than_50_mb() -> None:
    url = json.loads(metadata.distribution("arustio").read_text("direct_url.json"))["url"]
    # Unoptimized code is larger, and such a wheel is never published.
    limit = 70_000_000 if "WHEEL_IS_UNOPTIMIZED" in os.environ else 50_000_000
    assert Path(unquote(urlparse(url).path)).stat().st_size < limit


@pytest.mark.parametrize("name", BINARIES)
def test_native_binary_is_on_the_path_and_stripped(name: str) -> None:
    assert shutil.which(name) == str(BIN_DIR / name)
    assert metadata.version("arustio") in subprocess.check_output([name, "--version"], text=True)
    sections = subprocess.check_output(["readelf", "--sections", BIN_DIR / name], text=True)
    assert ".text" in sections
    assert ".symtab" not in sections


def test_platform_tag_covers_the_module_and_the_binaries() -> None:
    wheel = metadata.distribution("arustio").read_text("WHEEL")
    (tagged,) = re.findall(r"^Tag: cp314-abi3-manylinux_2_(\d+)_", wheel, re.MULTILINE)
    for file in [_native.__file__, *(BIN_DIR / name for name in BINARIES)]:
        headers = subprocess.check_output(["objdump", "--private-headers", file], text=True)
        assert max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers))) <= int(tagged), file
        assert not re.search(r"NEEDED.*(rocksdb|python)", headers), file


def test_licenses_cover_the_module_and_the_binaries() -> None:
    distribution = metadata.distribution("arustio")
    assert "Apache License" in distribution.read_text("licenses/LICENSE")
    notices = distribution.read_text("licenses/THIRD-PARTY-LICENSES")
    assert "\npyo3 v" in notices
    assert "\nlibrocksdb-sys v" in notices


def test_all_dependencies_are_optional() -> None:
    assert all("extra ==" in requirement for requirement in metadata.requires("arustio"))


def test_server_needs_no_activation_and_no_other_package() -> None:
    # `-S` skips the file that adds the test dependencies to the module search path.
    script = f"""
import sys
sys.path.append({str(Path(arustio.__file__).parent.parent)!r})
import arustio
with arustio.Server(mount_root=True) as server:
    server.connect().write("/a", b"hello")
    print(server.connect().read("/a").decode())
"""
    command = [sys.executable, "-I", "-S", "-c", script]
    assert subprocess.check_output(command, env={"PATH": "/nonexistent"}) == b"hello\n"
