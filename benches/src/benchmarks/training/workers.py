"""The data loaders of the training, accelerators and data-path benchmarks.

The script takes a job as JSON, and prints its result as JSON. Each worker reads one file at a time
and verifies it. Only the interface `python` needs a package outside the standard library.
"""

import collections
import concurrent.futures
import hashlib
import hmac
import http.client
import json
import mmap
import multiprocessing
import os
import queue
import random
import sys
import threading
import time
import urllib.parse
from xml.etree import ElementTree

EMPTY_SHA256 = hashlib.sha256().hexdigest()
IO_BYTES = 1 << 20


def sign_get(host, target, source):
    """Returns the headers of a GET request with AWS Signature Version 4."""
    path, _, query = target.partition("?")
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    scope = f"{now[:8]}/us-east-1/s3/aws4_request"
    headers = {"host": host, "x-amz-content-sha256": EMPTY_SHA256, "x-amz-date": now}
    names = ";".join(headers)
    lines = [f"{name}:{value}" for name, value in headers.items()]
    request = "\n".join(["GET", path, query, *lines, "", names, EMPTY_SHA256])
    text = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
    digest = f"AWS4{source['secret_access_key']}".encode()
    for message in [*scope.split("/"), text]:
        digest = hmac.digest(digest, message.encode(), "sha256")
    headers["authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={source['access_key_id']}/{scope}, "
        f"SignedHeaders={names}, Signature={digest.hex()}"
    )
    return headers


def read_file(path):
    with open(path, "rb") as file:
        return file.read()


def python_client(source):
    import arustio

    return arustio.connect(source["server"])


def opener(source):
    """Returns a function that opens a path of `source` as a stream."""
    if "server" in source:
        return python_client(source).open
    if "endpoint" not in source:
        return lambda path: open(path, "rb")
    host = urllib.parse.urlsplit(source["endpoint"]).netloc
    connection = http.client.HTTPConnection(host, timeout=120)

    def get(path):
        connection.request("GET", path, headers=sign_get(host, path, source))
        return connection.getresponse()

    return get


def connect(source):
    """Returns a function that reads a path from `source`."""
    if "server" in source:
        return python_client(source).read
    open_stream = opener(source)

    def read(path):
        with open_stream(path) as stream:
            return stream.read()

    return read


def count_files(source):
    """Lists the data set, and returns its number of files."""
    root = source["root"]
    if "server" in source:
        return sum(not entry.is_dir for entry in python_client(source).find(f"{root}/set"))
    if "endpoint" not in source:
        return sum(len(names) for _, _, names in os.walk(f"{root}/set"))
    read = connect(source)
    files = 0
    position = ""
    while True:
        page = ElementTree.fromstring(read(f"{root}?{position}list-type=2&prefix=set%2F"))
        files += len(page.findall("{*}Contents"))
        if not (token := page.findtext("{*}NextContinuationToken")):
            return files
        position = f"continuation-token={urllib.parse.quote(token, safe='')}&"


def epochs(keys, repeats):
    """Yields `keys`, and if `repeats` is set, keeps yielding them in new orders."""
    yield from keys
    rng = random.Random(0)
    while repeats and keys:
        rng.shuffle(keys)
        yield from keys


def work(job, keys):
    """Returns the elapsed seconds, the reads by interval, and the reads by latency."""
    read = connect(job["source"])
    by_interval = collections.Counter()
    by_latency = collections.Counter()
    start = time.monotonic()
    for count, key in enumerate(epochs(keys, job["repeats"])):
        if job["pace"]:
            time.sleep(max(0, start + count * job["workers"] / job["pace"] - time.monotonic()))
        before = time.monotonic()
        if before - start >= job["seconds"]:
            break
        data = read(f"{job['source']['root']}/{key}")
        after = time.monotonic()
        if data != key.encode().ljust(job["file_bytes"], b"\0"):
            raise ValueError(f"{key} has the wrong contents: {data[:300]!r}")
        by_interval[int((after - start) / job["interval_seconds"])] += 1
        # Three significant digits bound the size of the histogram.
        by_latency[float(f"{after - before:.3g}")] += 1
    return time.monotonic() - start, by_interval, by_latency


def quantile(histogram, fraction):
    rank = fraction * sum(histogram.values())
    for value, count in sorted(histogram.items()):
        rank -= count
        if rank <= 0:
            return value
    raise ValueError("no file was read")


def leader_counters(leader):
    """Returns the requests that the leader has handled, and its CPU seconds."""
    connection = http.client.HTTPConnection(leader["http"], timeout=120)
    connection.request("GET", "/metrics")
    lines = connection.getresponse().read().decode().splitlines()
    counters = [line for line in lines if line.startswith("arustio_server_requests_total")]
    if not counters:
        raise ValueError("the leader's metrics have no request counters")
    # The user and kernel times are the 12th and 13th fields after the program's name.
    ticks = read_file(f"/proc/{leader['pid']}/stat").rpartition(b")")[2].split()[11:13]
    requests = sum(float(line.split()[-1]) for line in counters)
    return requests, sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def measure_leader(job):
    """Returns the leader's load per second in the job's last complete interval."""
    interval = job["interval_seconds"]
    time.sleep((job["seconds"] // interval - 1) * interval)
    before = leader_counters(job["leader"])
    time.sleep(interval)
    requests, cpu_seconds = (b - a for a, b in zip(before, leader_counters(job["leader"])))
    return {"requests": requests / interval, "cpu_seconds": cpu_seconds / interval}


def train(job):
    keys = read_file(job["keys"]).decode().split()
    listing = walk(job) if job["lists"] else {"files": len(keys), "seconds": 0}
    if listing["files"] != len(keys):
        raise ValueError(f"the listing has {listing['files']} of {len(keys)} files")
    workers = job["workers"]
    shards = [keys[worker::workers] for worker in range(workers)]
    context = multiprocessing.get_context("fork")
    with concurrent.futures.ProcessPoolExecutor(workers, context) as pool:
        results = pool.map(work, [job] * workers, shards)
        leader = measure_leader(job) if "leader" in job else None
        elapsed, by_interval, by_latency = zip(*results)
    by_interval = sum(by_interval, collections.Counter())
    by_latency = sum(by_latency, collections.Counter())
    interval = job["interval_seconds"]
    complete_intervals = int(min(max(elapsed), job["seconds"]) / interval)
    return {
        "files": sum(by_interval.values()),
        "seconds": listing["seconds"] + max(elapsed),
        "rates": [round(by_interval[n] / interval, 1) for n in range(complete_intervals)],
        "p50_us": round(quantile(by_latency, 0.5) * 1e6),
        "p99_us": round(quantile(by_latency, 0.99) * 1e6),
        "leader": leader,
    }


def load_samples(job, keys, samples):
    """Reads whole files, and puts None into `samples` for each sample, or else an exception."""
    model = job["model"]
    buffer = bytearray(model["sample_bytes"])
    try:
        open_stream = opener(job["source"])
        for key in keys:
            with open_stream(f"{job['source']['root']}/{key}") as stream:
                for index in range(model["samples_per_file"]):
                    start = (key.encode() if index == 0 else b"").ljust(64, b"\0")
                    if stream.readinto(buffer) != len(buffer) or not buffer.startswith(start):
                        raise ValueError(f"sample {index} of {key} is wrong: {buffer[:300]!r}")
                    samples.put(None)
    except Exception as error:
        samples.put(error)


def simulate_accelerator(job):
    """Runs one epoch, with a sleep for each batch, while threads read up to two batches ahead.

    The utilization covers the time from the arrival of the first batch to that of the last.
    """
    model, keys = job["model"], read_file(job["keys"]).decode().split()
    batch, threads = model["batch_samples"], model["read_threads"]
    steps = len(keys) * model["samples_per_file"] // batch
    if steps < 2:
        raise ValueError("an epoch needs two batches; use more files")
    samples = queue.Queue(2 * max(batch, threads))
    start = time.monotonic()
    for thread in range(threads):
        arguments = (job, keys[thread::threads], samples)
        threading.Thread(target=load_samples, args=arguments, daemon=True).start()

    def take(count):
        for _ in range(count):
            if error := samples.get():
                raise error

    arrivals = []
    for _ in range(steps):
        take(batch)
        arrivals.append(time.monotonic())
        time.sleep(model["compute_seconds"])
    take(len(keys) * model["samples_per_file"] % batch)
    return {
        "files": len(keys),
        "seconds": time.monotonic() - start,
        "utilization": (steps - 1) * model["compute_seconds"] / (arrivals[-1] - arrivals[0]),
    }


def walk(job):
    start = time.monotonic()
    return {"files": count_files(job["source"]), "seconds": time.monotonic() - start}


def transfer_each(job, transfer):
    """Measures `transfer`, which takes a key and a buffer, on each key of the job."""
    # A mapping is aligned to a page. Some CPUs copy to other addresses several times slower.
    buffer = memoryview(mmap.mmap(-1, IO_BYTES))
    buffer[:] = os.urandom(IO_BYTES)
    start = time.monotonic()
    cpu_start = time.process_time()
    for key in job["keys"]:
        transfer(key, buffer)
    return {
        "files": len(job["keys"]),
        "seconds": time.monotonic() - start,
        "client_cpu_seconds": time.process_time() - cpu_start,
    }


def read_files(job):
    open_stream = opener(job["source"])

    def read(key, buffer):
        with open_stream(f"{job['source']['root']}/{key}") as stream:
            size = stream.readinto(buffer)
            start = bytes(buffer[:300])
            while count := stream.readinto(buffer):
                size += count
        if size != job["file_bytes"] or not start.startswith(key.encode()):
            raise ValueError(f"{key} has the wrong contents: {size} bytes, {start!r}")

    return transfer_each(job, read)


def write_files(job):
    def write(key, buffer):
        with open(f"{job['source']['root']}/{key}.new", "wb") as file:
            for remaining in range(job["file_bytes"], 0, -IO_BYTES):
                file.write(buffer[:remaining])

    return transfer_each(job, write)


JOBS = {
    "accelerator": simulate_accelerator,
    "read": read_files,
    "train": train,
    "walk": walk,
    "write": write_files,
}

if __name__ == "__main__":
    job = json.loads(sys.argv[1])
    print(json.dumps(JOBS[job["kind"]](job)))
