"""Compares the Python package with s3fs, obstore and `arustio bench read`.

files   Lists a directory and reads all of its files into memory, from an S3 server with a fixed
        latency. s3fs and obstore each use the concurrency that was fastest in a trial. Arustio
        has its default settings. "Cold" is a new mount, with no cached data or metadata, and
        "warm" is the next pass, in a new process.
stream  Reads one cached file. `stream` makes a numpy array of each chunk. Like `arustio bench
        read`, it does not access the data. `read_into` copies it into an allocated array.
import  Imports the package in a new interpreter.

Each result is the median of the rounds, which alternate between the clients. s3fs is the slowest
by far, and runs only once. This needs the wheel, numpy, s3fs and obstore, and the `fake-s3` binary
on the PATH or in ARUSTIO_FAKE_S3.
"""

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import os
import random
import statistics
import subprocess
import sys
import time
import urllib.request
import zlib
from concurrent.futures import ProcessPoolExecutor

import arustio

BUCKET = "bucket"
ACCESS_KEY, SECRET_KEY = "test", "test-secret"
FILE_BYTES = 100 << 10
SAMPLE_FILES = 1000
# Mapping a file takes tens of milliseconds, so one pass is noisy. Each pass needs a new client,
# because a client retains its mappings.
MAPPED_PASSES_PER_ROUND = 7


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=["files", "stream", "import"], action="append")
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument("--latency-ms", type=int, default=30)
    parser.add_argument("--stream-mib", type=int, default=2048)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    benchmarks = {"files": compare_files, "stream": compare_stream, "import": time_import}
    for name in args.only or benchmarks:
        benchmarks[name](args)


def compare_files(args):
    with fake_s3(args.latency_ms) as s3, start_server(args.files * FILE_BYTES) as server:
        endpoint, sample_files = s3["endpoint"], min(args.files, SAMPLE_FILES)
        checksum = asyncio.run(upload(endpoint, "files", args.files, FILE_BYTES))
        asyncio.run(upload(endpoint, "sample", sample_files, FILE_BYTES))

        readers = {}
        # s3fs is limited by the CPU, and too slow to try every concurrency on all files.
        for name, read, directory, count, concurrencies in [
            ("s3fs", read_with_s3fs, "sample", sample_files, (32, 64, 128)),
            ("obstore", read_with_obstore, "files", args.files, (128, 256, 512)),
        ]:
            seconds = {n: in_new_process(read, endpoint, directory, n)[0] for n in concurrencies}
            best = min(seconds, key=seconds.get)
            rates = ", ".join(f"{n}: {count / s:,.0f}" for n, s in seconds.items())
            print(f"{name} on {count:,} files, files/s by concurrency: {rates}")
            readers[f"{name}, {best} concurrent requests"] = (read, endpoint, "files", best)
        baselines = list(readers)

        results = {}

        def measure(name, *call):
            store_requests(s3, reset=True)
            seconds, actual = in_new_process(*call)
            if actual != checksum:
                sys.exit(f"{name} returned the wrong data")
            results.setdefault(name, []).append((args.files / seconds, store_requests(s3)))
            print(f"{name}: {seconds:.2f} s", file=sys.stderr)

        client = server.connect()
        for number in range(args.rounds):
            for name, call in readers.items():
                if number == 0 or not name.startswith("s3fs"):
                    measure(name, *call)
            measure("Memory copy, for reference", copy_in_memory, args.files, checksum)
            for name, read in ("fsspec cat", read_with_fsspec), ("read_many", read_with_client):
                mount(client, endpoint)
                for phase in "cold", "warm":
                    measure(f"Arustio {name}, {phase}", read, server.address, "/bucket/files")
                client.unmount("/bucket")

    print(f"\n{args.files:,} files of 100 KiB, {args.latency_ms} ms of latency")
    rates = {name: [rate for rate, _ in rounds] for name, rounds in results.items()}
    fastest = max(statistics.median(rates[name]) for name in baselines)
    for name, rounds in results.items():
        target = {"cold": 0.9, "warm": 3.0}.get(name[-4:])
        requests = max(count for _, count in rounds)
        report(name, rates[name], "files/s", fastest, target, f"{requests:,} store requests")


def compare_stream(args):
    size = args.stream_mib << 20
    with fake_s3(args.latency_ms) as s3, start_server(size) as server:
        checksum = asyncio.run(upload(s3["endpoint"], "stream", 1, size))
        client = server.connect()
        mount(client, s3["endpoint"])
        path = "/bucket/stream/000000"
        client.load(path, progress=False)
        store_requests(s3, reset=True)

        for title, local in ("shared memory", True), ("TCP", False):
            names = "arustio bench read", "stream", "read_into", "numpy copy, for reference"
            rates = {name: [] for name in names}
            command = ["arustio", "bench", "read", path, "--json"]
            command += ["--local" if local else "--no-local"]
            for _ in range(args.rounds * (MAPPED_PASSES_PER_ROUND if local else 1)):
                output = subprocess.check_output(command, env=os.environ | server.env)
                rates["arustio bench read"].append(json.loads(output)["rate"] / 1e6)
                seconds = in_new_process(stream_arrays, server.address, path, local)
                rates["stream"].append(size / seconds / 1e6)
            for _ in range(args.rounds):
                read, copy, actual = in_new_process(read_array, server.address, path, local)
                if actual != checksum:
                    sys.exit("read_into returned the wrong data")
                rates["read_into"].append(size / read / 1e6)
                rates["numpy copy, for reference"].append(size / copy / 1e6)
            print(f"\nOne warm stream of {args.stream_mib} MiB through {title}")
            baseline = statistics.median(rates["arustio bench read"])
            for name, values in rates.items():
                report(name, values, "MB/s", baseline, 0.8 if name == "stream" else None)
        print(f"  {store_requests(s3)} store requests")


def time_import(args):
    script = "import time; t = time.perf_counter(); import arustio; print(time.perf_counter() - t)"
    runs = [float(subprocess.check_output([sys.executable, "-c", script])) for _ in range(11)]
    milliseconds = statistics.median(runs) * 1000
    verdict = "met" if milliseconds < 100 else "MISSED"
    print(f"\nimport arustio: {milliseconds:.1f} ms (target 100 ms: {verdict})")


def read_with_s3fs(endpoint, directory, concurrency):
    import s3fs

    fs = s3fs.S3FileSystem(
        endpoint_url=endpoint,
        key=ACCESS_KEY,
        secret=SECRET_KEY,
        config_kwargs={"max_pool_connections": concurrency},
        # With more, `cat_file` first sends a HEAD request to plan a parallel download.
        max_concurrency=1,
    )
    fs.connect()
    return timed(lambda: fs.cat(f"{BUCKET}/{directory}/*", batch_size=concurrency).values())


def read_with_obstore(endpoint, directory, concurrency):
    store = open_obstore(endpoint)

    async def get(path):
        return await (await store.get_async(path)).bytes_async()

    def read():
        paths = [entry["path"] for entry in store.list(directory).collect()]
        return asyncio.run(map_concurrently(get, paths, concurrency))

    return timed(read)


def read_with_fsspec(address, directory):
    import fsspec

    fs = fsspec.filesystem("arustio", server=address)
    with fs.client:
        return timed(lambda: fs.cat(f"{directory}/*").values())


def read_with_client(address, directory):
    with arustio.connect(address) as client:
        return timed(lambda: client.read_many(client.ls(directory)))


def copy_in_memory(count, checksum):
    """Times only the allocation and filling of the results, which every client has to do."""
    source = bytearray(b"x" * FILE_BYTES)
    return timed(lambda: [bytes(source) for _ in range(count)])[0], checksum


def read_array(address, path, local):
    """Returns the seconds for reading a file into an array and for copying it, and its checksum."""
    import numpy as np

    with arustio.connect(address, local={"enabled": local}) as client:
        # Filling the arrays allocates their pages, which the baseline does not pay for either.
        array, copy = (np.ones(client.stat(path).size, np.uint8) for _ in range(2))
        read_seconds, checksum = timed(lambda: [array[: client.read_into(path, array)]])
    copy_seconds, _ = timed(lambda: np.copyto(copy, array) or [])
    return read_seconds, copy_seconds, checksum


def stream_arrays(address, path, local):
    """Returns the seconds for streaming a file as numpy arrays."""
    import numpy as np

    with arustio.connect(address, local={"enabled": local}) as client:
        client.stat(path)
        start = time.perf_counter()
        for chunk in client.stream(path):
            np.frombuffer(chunk, np.uint8)
        return time.perf_counter() - start


def timed(read):
    """Returns the seconds that `read` takes, and a checksum of the buffers that it returns."""
    start = time.perf_counter()
    buffers = read()
    return time.perf_counter() - start, sum(map(zlib.crc32, buffers))


def in_new_process(function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def report(name, rates, unit, baseline, target, note=""):
    ratio = statistics.median(rates) / baseline
    verdict = f"target {target}: {'met' if ratio >= target else 'MISSED'}" if target else ""
    spread = f"({min(rates):,.0f} to {max(rates):,.0f})"
    print(
        f"  {name:<34}{statistics.median(rates):>8,.0f} {unit} {spread:<20}"
        f"{ratio:>6.2f}x  {verdict:<20}{note}".rstrip()
    )


async def upload(endpoint, directory, count, size):
    """Stores files with random contents, and returns their checksum."""
    store = open_obstore(endpoint)

    async def put(number):
        generator, chunk = random.Random(number), 1 << 20
        data = b"".join(generator.randbytes(min(chunk, size - at)) for at in range(0, size, chunk))
        await store.put_async(f"{directory}/{number:06}", data)
        return zlib.crc32(data)

    return sum(await map_concurrently(put, range(count), 128))


async def map_concurrently(function, items, concurrency):
    remaining, results = iter(items), []

    async def work():
        for item in remaining:
            results.append(await function(item))

    await asyncio.gather(*(work() for _ in range(concurrency)))
    return results


def open_obstore(endpoint):
    from obstore.store import S3Store

    return S3Store(
        BUCKET,
        endpoint=endpoint,
        access_key_id=ACCESS_KEY,
        secret_access_key=SECRET_KEY,
        client_options={"allow_http": True},
    )


def mount(client, endpoint):
    options = {"endpoint": endpoint, "access_key_id": ACCESS_KEY, "secret_access_key": SECRET_KEY}
    client.mount("/bucket", f"s3://{BUCKET}", read_only=True, options=options)


def start_server(data_bytes):
    """Starts a server whose memory cache holds all of the data."""
    return arustio.Server(memory_cache=2 * data_bytes + (256 << 20))


@contextlib.contextmanager
def fake_s3(latency_ms):
    command = [os.environ.get("ARUSTIO_FAKE_S3", "fake-s3"), "--bucket", BUCKET]
    command += ["--delay-ms", str(latency_ms), "--stats-listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield json.loads(process.stdout.readline())
        finally:
            process.kill()


def store_requests(s3, reset=False):
    """Returns the number of requests since the last reset."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{s3['stats']}/stats") as response:
        operations = json.load(response)["operations"]
    if reset:
        opener.open(urllib.request.Request(f"{s3['stats']}/reset", method="POST")).close()
    return sum(operation["requests"] for operation in operations.values())


if __name__ == "__main__":
    main()
