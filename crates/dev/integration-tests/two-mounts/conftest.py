"""Two FUSE mounts of one bucket, and one process for each, which together represent two hosts."""

import multiprocessing
import os
import shutil

import pytest

from cluster import Cluster


def pytest_addoption(parser):
    parser.addoption("--bin-dir", help="the directory of the binaries")


@pytest.fixture(scope="session")
def mounts(pytestconfig, tmp_path_factory):
    bin_dir = pytestconfig.getoption("bin_dir") or pytest.fail("run `cargo xtask test two-mounts`")
    may_mount = os.geteuid() == 0 or shutil.which("fusermount3")
    if not (may_mount and os.access("/dev/fuse", os.R_OK | os.W_OK)):
        (pytest.fail if os.environ.get("CI") else pytest.skip)("needs FUSE")
    with Cluster(bin_dir, tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.mount_store("/")
        mounts = [tmp_path_factory.mktemp("mount") for _ in range(2)]
        for mount in mounts:
            cluster.run("arustio", "fuse", "mount", f"-ocache_dir={mount}.cache", mount, "/")
            cluster.callback(cluster.run, "arustio", "fuse", "unmount", "--lazy", mount)
        yield mounts


@pytest.fixture(params=["local", "mounts"])
def directories(request, tmp_path):
    """Each host's path of one empty directory. A local directory is the control."""
    if request.param == "local":
        return [tmp_path, tmp_path]
    directories = [mount / tmp_path.name for mount in request.getfixturevalue("mounts")]
    directories[0].mkdir()
    return directories


@pytest.fixture
def on_both_hosts(directories):
    """Calls `function(host, directory, barrier, *arguments)` concurrently in two processes."""

    def run(function, *arguments):
        # The libraries have threads, which do not survive a fork.
        context = multiprocessing.get_context("spawn")
        barrier = context.Barrier(len(directories), timeout=120)
        processes = [
            context.Process(target=function, args=(*host, barrier, *arguments), daemon=True)
            for host in enumerate(directories)
        ]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        assert [process.exitcode for process in processes] == [0, 0]

    return run
