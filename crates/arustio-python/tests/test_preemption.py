"""A killed or hung writer does not block its successor."""

import errno
import signal
import subprocess
import sys

import pytest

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


@pytest.mark.parametrize(("mode", "size"), [("wb", 1), ("ab", 1), ("wb", 9 << 20)])
def test_killed_writer_does_not_block_its_path(server, impatient, bucket, mode, size):
    path = f"{bucket}/model"
    code = f"""
import arustio, signal
with arustio.connect({server.address!r}).open({path!r}, {mode!r}) as file:
    file.write(bytes({size}))
    signal.raise_signal(signal.SIGKILL)
"""
    assert subprocess.run([sys.executable, "-c", code]).returncode == -signal.SIGKILL
    assert impatient.read(path) == b"old"
    impatient.write(path, b"new")
    impatient.write(f"{path}.tmp", b"newer")
    impatient.rename(f"{path}.tmp", path)
    assert impatient.read(path) == b"newer"


def test_hung_writer_does_not_overwrite_its_successor(client, impatient, bucket):
    file = client.open(f"{bucket}/model", "wb")
    file.write(b"outdated")
    impatient.write(f"{bucket}/model", b"new")
    with pytest.raises(OSError) as caught:
        file.close()
    assert (caught.value.errno, client.read(f"{bucket}/model")) == (errno.EBUSY, b"new")


def test_only_one_exclusive_open_succeeds(client, impatient, bucket):
    with client.open(f"{bucket}/lock", "xb"), pytest.raises(FileExistsError):
        impatient.open(f"{bucket}/lock", "xb")
