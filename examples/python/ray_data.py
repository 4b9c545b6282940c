"""Warms a Parquet data set with parallel Ray tasks, and then reads it with Ray Data.

It needs ray[data] and fsspec. Without --server, it starts a temporary server with generated data.
Without --ray, it starts a small local Ray cluster:

    python ray_data.py
    python ray_data.py --server HOST:PORT --data /data/events --ray auto
"""

import argparse
import contextlib
import os
import tempfile
import time
from pathlib import Path

import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import ray

import arustio


@ray.remote
def load(client: arustio.Client, path: str) -> int:
    """Loads a file or directory into the cache, and returns the bytes read from the store."""
    return client.load(path, progress=False).store_bytes


def warm(client: arustio.Client, directory: str) -> list[int]:
    """Runs one task for each entry, so that the downloads use the network of every Ray node."""
    return ray.get([load.remote(client, entry.path) for entry in client.ls(directory)])


def read(server: str, directory: str) -> tuple[int, int]:
    """Reads every column, and returns the number of rows and their size in bytes."""
    # Ray Data does not look up the scheme of a URL in fsspec, so it needs the file system.
    filesystem = fsspec.filesystem("arustio", server=server)
    sizes = ray.data.read_parquet(directory, filesystem=filesystem).map_batches(
        lambda table: pa.table({"rows": [table.num_rows], "bytes": [table.nbytes]}),
        batch_format="pyarrow",
        batch_size=None,
    )
    blocks = sizes.take_all()
    return sum(block["rows"] for block in blocks), sum(block["bytes"] for block in blocks)


def start_local_ray() -> None:
    # By default, Ray reserves 30% of the memory for its object store.
    ray.init("local", num_cpus=2, object_store_memory=256 << 20, include_dashboard=False)


def generate_table(directory: Path) -> None:
    """Writes Parquet files directly to the store, so that the cache starts empty."""
    for part in range(8):
        ids = range(part * 100_000, (part + 1) * 100_000)
        table = pa.table({"id": ids, "value": [number % 97 for number in ids]})
        pq.write_table(table, directory / f"part-{part}.parquet")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--server", help="HOST:PORT (default: start a temporary server)")
    parser.add_argument("--data", help="a directory of Parquet files on that server")
    parser.add_argument("--ray", help="the address of a Ray cluster (default: start one)")
    args = parser.parse_args()
    if bool(args.server) != bool(args.data) or (args.ray and not args.server):
        parser.error("--server and --data require each other, and --ray requires both")

    with contextlib.ExitStack() as stack:
        if args.server:
            client = stack.enter_context(arustio.connect(args.server))
        else:
            store = stack.enter_context(tempfile.TemporaryDirectory())
            generate_table(Path(store))
            server = stack.enter_context(arustio.Server())
            args.server, args.data, client = server.address, "/table", server.connect()
            client.mount(args.data, f"file://{store}", read_only=True)
            # Ray's workers inherit these variables, which override those for another cluster.
            os.environ.update(server.env)

        stack.callback(ray.shutdown)
        if args.ray:
            ray.init(args.ray)
        else:
            start_local_ray()

        start = time.perf_counter()
        loaded = warm(client, args.data)
        seconds = time.perf_counter() - start
        print(f"warmed {sum(loaded)} bytes with {len(loaded)} tasks in {seconds:.1f} s")

        start = time.perf_counter()
        rows, size = read(args.server, args.data)
        print(f"read {rows} rows ({size} bytes) in {time.perf_counter() - start:.1f} s")


if __name__ == "__main__":
    main()
