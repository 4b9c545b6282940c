"""Changes through the endpoint are visible immediately to the CLI and the mount, and the reverse.

The Python package's own suite has the same test for it.
"""

import os
import shutil

import pytest

from support import get


def keys(s3, bucket):
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


@pytest.fixture
def mount(cluster, bucket, tmp_path):
    """A FUSE mount of `bucket`."""
    may_mount = os.geteuid() == 0 or shutil.which("fusermount3")
    if not (may_mount and os.access("/dev/fuse", os.R_OK | os.W_OK)):
        (pytest.fail if os.environ.get("CI") else pytest.skip)("needs FUSE")
    cluster.run("arustio", "fuse", "mount", tmp_path, f"/{bucket}")
    yield tmp_path
    cluster.run("arustio", "fuse", "unmount", tmp_path)


def test_the_cli_shares_the_namespace(cluster, second_endpoint, bucket, tmp_path):
    def fs(*arguments):
        return cluster.run("arustio", "fs", *arguments)

    s3, local = second_endpoint.boto3(), tmp_path / "file"
    for n in range(3):
        s3.put_object(Bucket=bucket, Key="dir/file", Body=f"endpoint {n}")
        assert fs("cat", f"/{bucket}/dir/file") == f"endpoint {n}"
        local.write_text(f"cli {n}")
        fs("copy-from-local", "--force", local, f"/{bucket}/dir/file")
        assert get(s3, bucket, "dir/file") == local.read_bytes()

    fs("mv", f"/{bucket}/dir", f"/{bucket}/moved")
    assert [key for key in keys(s3, bucket) if not key.endswith("/")] == ["moved/file"]
    assert get(s3, bucket, "moved/file") == local.read_bytes()
    s3.delete_object(Bucket=bucket, Key="moved/file")
    assert "file" not in fs("ls", "-R", f"/{bucket}")


def test_the_mount_shares_the_namespace(s3, bucket, mount):
    file = mount / "dir" / "file"
    assert not file.exists()
    for n in range(3):
        s3.put_object(Bucket=bucket, Key="dir/file", Body=f"endpoint {n}")
        assert file.read_text() == f"endpoint {n}"
        with file.open("a") as appending:
            appending.write(", mount")
        assert get(s3, bucket, "dir/file") == f"endpoint {n}, mount".encode()

    file.rename(mount / "dir" / "renamed")
    assert keys(s3, bucket) == ["dir/renamed"]
    s3.put_object(Bucket=bucket, Key="explicit/")
    assert sorted(os.listdir(mount)) == ["dir", "explicit"]
    s3.delete_object(Bucket=bucket, Key="dir/renamed")
    assert not (mount / "dir" / "renamed").exists()
    assert os.listdir(mount) == ["explicit"]
    (mount / "explicit").rmdir()
    assert keys(s3, bucket) == []
