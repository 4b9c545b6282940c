"""The data loaders of the training and accelerators benchmarks.

The script takes a job as JSON, and prints its result as JSON. Each worker reads one file at a time
and verifies it. Only the interface `python` needs a package outside the standard library.
"""

import collections
import concurrent.futures
import hashlib
import hmac
import http.client
import json
import multiprocessing
import os
import queue
import random
import sys
import threading
import time
import urllib.parse

EMPTY_SHA256 = hashlib.sha256().hexdigest()


def sign_get(host, path, source):
    """Returns the headers of a GET request with AWS Signature Version 4."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    scope = f"{now[:8]}/us-east-1/s3/aws4_request"
    headers = {"host": host, "x-amz-content-sha256": EMPTY_SHA256, "x-amz-date": now}
    names = ";".join(headers)
    lines = [f"{name}:{value}" for name, value in headers.items()]
    request = "\n".join(["GET", path, "", *lines, "", names, EMPTY_SHA256])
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


def opener(source):
    """Returns a function that opens a path of a file system or an S3 server as a stream."""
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
        import arustio

        return arustio.connect(source["server"]).read
    open_stream = opener(source)

    def read(path):
        with open_stream(path) as stream:
            return stream.read()

    return read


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


def train(job):
    keys = read_file(job["keys"]).decode().split()
    workers = job["workers"]
    shards = [keys[worker::workers] for worker in range(workers)]
    context = multiprocessing.get_context("fork")
    with concurrent.futures.ProcessPoolExecutor(workers, context) as pool:
        elapsed, by_interval, by_latency = zip(*pool.map(work, [job] * workers, shards))
    by_interval = sum(by_interval, collections.Counter())
    by_latency = sum(by_latency, collections.Counter())
    interval = job["interval_seconds"]
    complete_intervals = int(min(max(elapsed), job["seconds"]) / interval)
    return {
        "files": sum(by_interval.values()),
        "seconds": max(elapsed),
        "rates": [round(by_interval[n] / interval, 1) for n in range(complete_intervals)],
        "p50_us": round(quantile(by_latency, 0.5) * 1e6),
        "p99_us": round(quantile(by_latency, 0.99) * 1e6),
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
    model, keys = job["model"], job["keys"]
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


def walk(directory):
    start = time.monotonic()
    files = sum(len(names) for _, _, names in os.walk(directory))
    return {"files": files, "seconds": time.monotonic() - start}


if __name__ == "__main__":
    job = json.loads(sys.argv[1])
    if "walk" in job:
        print(json.dumps(walk(job["walk"])))
    else:
        print(json.dumps(simulate_accelerator(job) if "model" in job else train(job)))
