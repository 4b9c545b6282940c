"""Takes the documents' screenshot while two training jobs use three servers through FUSE.

It is not a part of the suite. docs/reference/performance.md has the command that runs it.
"""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from playwright.sync_api import expect

from cluster import MIB, Cluster
from support import login_url, mount

# The second at which each job starts.
JOBS = {"images": 0, "speech": 120}
# The charts show at least five minutes.
LOAD_SECONDS = 320
FILES = 1500
READERS = 4
CHECKPOINT_BYTES = 256 * MIB
CHECKPOINT_SECONDS = 20
SETTINGS = {"ARUSTIO_BLOCK__MEMORY__CAPACITY": "2GiB", "ARUSTIO_BLOCK__DISK__CAPACITY": "4GiB"}


def read_epochs(paths, content, stopped):
    while True:
        for path in random.sample(paths, len(paths)):
            if stopped.is_set():
                return
            with path.open("rb") as file:
                assert file.read() == content
                # A real data set does not fit into the page cache.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def save_checkpoints(path, stopped):
    content = os.urandom(CHECKPOINT_BYTES)
    while not stopped.wait(CHECKPOINT_SECONDS):
        path.write_bytes(content)


def start_job(cluster, pool, name, content, stopped):
    """Mounts the job's data set, and returns the futures of its readers and its writer."""
    directory = cluster.directory / name
    directory.mkdir()
    cluster.run("arustio", "fuse", "mount", directory, f"/{name}")
    cluster.callback(cluster.run, "arustio", "fuse", "unmount", directory)
    paths = sorted((directory / "train").iterdir())
    readers = [
        pool.submit(read_epochs, paths[n::READERS], content, stopped) for n in range(READERS)
    ]
    return [*readers, pool.submit(save_checkpoints, directory / "checkpoint.pt", stopped)]


def test_the_overview_under_load(bin_dir, tmp_path, page, screenshot):
    content = os.urandom(MIB)
    stopped = threading.Event()
    with (
        Cluster(bin_dir, tmp_path, latency_ms=30, servers=3, settings=SETTINGS) as cluster,
        ThreadPoolExecutor(len(JOBS) * (READERS + 1)) as pool,
    ):
        for name in JOBS:
            mount(cluster, f"/{name}", {f"train/{n}.bin": content for n in range(FILES)})
            cluster.run("arustio", "fs", "free", f"/{name}")
        tasks = []
        start = time.monotonic()
        try:
            for name, second in JOBS.items():
                time.sleep(max(0, start + second - time.monotonic()))
                tasks += start_job(cluster, pool, name, content, stopped)
            time.sleep(max(0, start + LOAD_SECONDS - time.monotonic()))
            # The sidebar is as high as the window.
            page.set_viewport_size({"width": 1280, "height": 1080})
            page.goto(login_url(cluster))
            expect(page.get_by_role("slider", name="Store latency")).to_be_visible()
            screenshot("console")
        finally:
            stopped.set()
        for task in tasks:
            task.result()
