"""The advice in "Killed writers" of docs/python.md."""

import errno
import signal
import subprocess
import sys

import pytest
from support import guide_blocks

import arustio


@pytest.fixture
def bucket(client, root, fake_s3):
    s3 = fake_s3()
    client.mount(f"{root}/s3", s3.uri, options=s3.options)
    client.write(f"{root}/s3/model", b"old")
    return f"{root}/s3"


@pytest.fixture
def impatient(server):
    """A client that fails with EBUSY instead of waiting for another client's write."""
    with arustio.connect(server.address, busy_timeout=1) as client:
        yield client


def signal_writer(server, path, number, setup=""):
    """Sends a signal to a process while it writes `path`, and returns its exit status."""
    code = f"""
import arustio, signal, sys
{setup}
with arustio.connect({server.address!r}).open({path!r}, "wb") as file:
    file.write(bytes(1 << 20))
    signal.raise_signal({int(number)})
"""
    return subprocess.run([sys.executable, "-c", code]).returncode


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_killed_writer_blocks_its_path(server, impatient, bucket, number):
    assert signal_writer(server, f"{bucket}/model", number) == -number
    assert impatient.read(f"{bucket}/model") == b"old"
    impatient.write(f"{bucket}/model.tmp", b"new")
    for change in [
        lambda: impatient.write(f"{bucket}/model", b"new"),
        lambda: impatient.rename(f"{bucket}/model.tmp", f"{bucket}/model"),
    ]:
        with pytest.raises(OSError) as caught:
            change()
        assert caught.value.errno == errno.EBUSY


def test_killed_writer_of_a_temporary_name_does_not_block_the_next(server, impatient, bucket):
    assert signal_writer(server, f"{bucket}/model.1.tmp", signal.SIGKILL) == -signal.SIGKILL
    impatient.write(f"{bucket}/model.2.tmp", b"new")
    impatient.rename(f"{bucket}/model.2.tmp", f"{bucket}/model")
    assert impatient.read(f"{bucket}/model") == b"new"
    assert [entry.name for entry in impatient.ls(bucket)] == ["model"]


def test_sigterm_handler_releases_the_path(server, impatient, bucket):
    (handler,) = [block for block in guide_blocks("python.md") if "SIGTERM" in block]
    assert signal_writer(server, f"{bucket}/model", signal.SIGTERM, handler) == 143
    assert impatient.read(f"{bucket}/model") == b"old"
    impatient.write(f"{bucket}/model", b"new")
