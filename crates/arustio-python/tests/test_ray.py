"""Runs the Ray example on a real local cluster."""

import io
import re
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import ray
from support import guide_blocks

import arustio

pytestmark = pytest.mark.ray

EXAMPLE = Path(__file__).parents[3] / "examples" / "python" / "ray_data.py"


@pytest.fixture(autouse=True, scope="module")
def _ray_environment():
    with (
        pytest.MonkeyPatch.context() as patch,
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
    ):
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        # Ray would kill its tasks when other processes fill the machine's memory.
        patch.setenv("RAY_memory_monitor_refresh_ms", "0")
        # The path of pytest's directory is too long for Ray's Unix sockets.
        patch.setenv("RAY_TMPDIR", directory)
        # Ray saves an authentication token in the home directory, once per process.
        patch.setenv("HOME", directory)
        yield


@pytest.fixture
def example():
    """The example's functions, with a running Ray cluster."""
    functions = runpy.run_path(str(EXAMPLE))
    try:
        functions["start_local_ray"]()
        yield functions
    finally:
        ray.shutdown()


def test_ray_data_reads_from_the_cache_that_ray_tasks_warmed(
    example, fake_s3, server, client, root
):
    s3 = fake_s3()
    parquet = io.BytesIO()
    pq.write_table(pa.table({"id": range(50_000)}), parquet)
    # Write through another server, because a write also fills the cache.
    with arustio.Server() as other:
        writer = other.connect()
        writer.mount("/s3", s3.uri, options=s3.options)
        for directory in ["cold", "warm"]:
            for part in range(6):
                writer.write(f"/s3/{directory}/part-{part}.parquet", parquet.getvalue())
    client.mount(f"{root}/s3", s3.uri, options=s3.options)

    s3.reset()
    assert example["read"](server.address, f"{root}/s3/cold")[0] == 300_000
    assert s3.requests("GetObject") >= 6

    s3.reset()
    bytes_before = client.stats().store_bytes
    assert example["warm"](client, f"{root}/s3/warm") == [len(parquet.getvalue())] * 6
    assert s3.requests("GetObject") >= 6
    assert client.stats().store_bytes == bytes_before, "the driver must not download anything"

    s3.reset()
    rows, size = example["read"](server.address, f"{root}/s3/warm")
    assert rows == 300_000
    assert size >= 8 * rows
    assert s3.requests("GetObject") == 0


def test_the_code_in_the_guide_runs(example, server, client, root):
    with client.open(f"{root}/0.parquet", "wb") as file:
        pq.write_table(pa.table({"id": range(5)}), file)
    (block,) = [block for block in guide_blocks("guides/pytorch.md") if "import ray" in block]
    names = {"__name__": "__main__"}
    exec(block.replace("meta-1:7411", server.address).replace("/data/events", root), names)
    assert [row["id"] for row in names["events"].take_all()] == list(range(5))


def test_example_starts_its_own_server_and_cluster():
    command = [sys.executable, EXAMPLE]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert re.search(r"warmed [1-9]\d* bytes with 8 tasks", output)
    assert "read 800000 rows" in output
