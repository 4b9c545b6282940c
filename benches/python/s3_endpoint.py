"""Measures the S3 endpoint against its targets. Run it with `cargo xtask bench s3-endpoint`.

get     Warm GETs of 4 KiB and 1 MiB, compared with MinIO serving the same objects from the page
        cache. MinIO is also Arustio's store. wrk sends presigned URLs over 32 connections, so both
        servers verify a signature for each request and the load generator signs nothing.
query   A repeated DuckDB query on a store with 30 ms of latency, directly and through the
        endpoint. Each run is a new DuckDB process, so DuckDB's own cache does not apply.
memory  The peak resident memory of a server with only the S3 role, during 64 concurrent uploads
        of each kind: small and large single PUTs, and parts.

Each result is the median of the rounds, which alternate between the servers.
"""

import argparse
import contextlib
import random
import re
import socket
import statistics
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import MIB, STORE_BUCKET, Cluster, Endpoint, open_url

OBJECTS = 64
UPLOADS = 64
SETTINGS = {"ARUSTIO_BLOCK__MEMORY__CAPACITY": "512MiB"}
# Cycles through the paths in a file. wrk counts error responses itself.
WRK_SCRIPT = """
local requests, n = {}, 0
function init(args)
    for path in io.lines(args[1]) do table.insert(requests, wrk.format("GET", path)) end
end
function request()
    n = n % #requests + 1
    return requests[n]
end
"""


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    benchmarks = {"get": compare_gets, "query": compare_query, "memory": measure_memory}
    parser.add_argument("--bin-dir", required=True)
    parser.add_argument("--only", choices=benchmarks, action="append")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=4, help="the duration of each run of wrk")
    args = parser.parse_args()
    for name in args.only or benchmarks:
        latency_ms = 30 if name == "query" else 0
        with (
            tempfile.TemporaryDirectory() as directory,
            Cluster(args.bin_dir, directory, latency_ms, settings=SETTINGS) as cluster,
        ):
            benchmarks[name](cluster, args)


def compare_gets(cluster, args):
    minio = start_minio(cluster)
    sizes, store = {"4 KiB": 4096, "1 MiB": MIB}, minio.boto3()
    for size in sizes.values():
        for n in range(OBJECTS):
            store.put_object(Bucket=STORE_BUCKET, Key=f"{size}/{n}", Body=content(size, n))
    cluster.mount_store(f"/{STORE_BUCKET}", minio)
    servers = {"MinIO": minio, "Arustio": cluster.endpoint}
    (cluster.directory / "get.lua").write_text(WRK_SCRIPT)

    def wrk(name, seconds):
        flags = "--threads=1", "--connections=32", f"--duration={seconds}s", "--timeout=60s"
        output = cluster.run("wrk", *flags, "--script=get.lua", servers[name].url, "--", name)
        assert "Non-2xx" not in output and "Socket errors" not in output, output
        return float(re.search(r"Requests/sec:\s+(\S+)", output)[1])

    for title, size in sizes.items():
        for name, server in servers.items():
            s3, paths = server.boto3(signature_version="s3v4"), []
            for n in range(OBJECTS):
                target = {"Bucket": STORE_BUCKET, "Key": f"{size}/{n}"}
                url = s3.generate_presigned_url("get_object", target)
                with open_url(url) as response:
                    assert response.read() == content(size, n)
                paths.append(url.removeprefix(server.url))
            (cluster.directory / name).write_text("\n".join(paths))
            wrk(name, 1)
        rates = alternate(args, servers, lambda name: wrk(name, args.seconds))
        print(f"\nWarm GETs of {title}, in requests/s")
        report(rates, ",.0f", rates["Arustio"], rates["MinIO"], target=1.5)


def compare_query(cluster, args):
    files, rows = 16, 500_000
    for n in range(files):
        cluster.duckdb(
            cluster.store,
            f"""COPY (SELECT i, i % 100 AS category, hash(i) % 1000 AS amount, hash(-i) AS other
                FROM range({n * rows}, {(n + 1) * rows}) t(i))
                TO 's3://{STORE_BUCKET}/table/{n}.parquet';""",
        )
    cluster.mount_store(f"/{STORE_BUCKET}")
    servers, results = {"Store": cluster.store, "Arustio": cluster.endpoint}, set()
    sql = f""".timer on
        SELECT category, sum(amount) FROM 's3://{STORE_BUCKET}/table/*.parquet'
        GROUP BY category ORDER BY category;"""

    def query(name):
        result, seconds = cluster.duckdb(servers[name], sql).split("Run Time (s): real")
        results.add(result)
        return float(seconds.split()[0])

    cold = query("Arustio")
    seconds = alternate(args, servers, query)
    before = cluster.store_requests("GetObject")
    query("Arustio")
    requests = cluster.store_requests("GetObject") - before
    assert len(results) == 1, "the results differ"
    print(f"\nA DuckDB query on {files} Parquet files with 30 ms of latency, in seconds")
    print(
        f"  The first run through Arustio took {cold:.2f}. A warm run made {requests} store GETs."
    )
    report(seconds, ".2f", seconds["Store"], seconds["Arustio"], target=3)


def measure_memory(cluster, args):
    cluster.mount_store(f"/{STORE_BUCKET}")
    endpoint = cluster.add_endpoint("s3")
    pid = cluster.nodes()["s3"]["pid"]
    s3, barrier = endpoint.boto3(max_pool_connections=UPLOADS), threading.Barrier(UPLOADS)

    def put(key, body):
        barrier.wait()
        return s3.put_object(Bucket=STORE_BUCKET, Key=key, Body=body)

    def put_part(key, body):
        target = {"Bucket": STORE_BUCKET, "Key": key}
        target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
        barrier.wait()
        part = {"PartNumber": 1, "ETag": s3.upload_part(PartNumber=1, Body=body, **target)["ETag"]}
        return s3.complete_multipart_upload(MultipartUpload={"Parts": [part]}, **target)

    def peak_mib():
        status = Path(f"/proc/{pid}/status").read_text()
        return int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) / 1024

    print(f"\nPeak memory of the S3 role during {UPLOADS} concurrent uploads, in MiB")
    print(f"  Idle: {peak_mib():.0f}")
    keys, store = [str(n) for n in range(UPLOADS)], cluster.store.boto3()
    for title, upload, mib in ("PUTs", put, 8), ("PUTs", put, 32), ("parts", put_part, 24):
        body, start = content(mib * MIB, mib), time.monotonic()
        with ThreadPoolExecutor(UPLOADS) as pool:
            list(pool.map(upload, keys, [body] * UPLOADS))
        rate = UPLOADS * mib / (time.monotonic() - start)
        print(f"  After {title} of {mib} MiB, at {rate:.0f} MiB/s: {peak_mib():.0f}")
        for key in keys:
            assert store.get_object(Bucket=STORE_BUCKET, Key=key)["Body"].read() == body
    print(f"  Target 512: {'met' if peak_mib() < 512 else 'MISSED'}")


def start_minio(cluster):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
    minio = Endpoint(f"http://{address}", "test", "test-secret")
    env = {
        "MINIO_ROOT_USER": minio.access_key_id,
        "MINIO_ROOT_PASSWORD": minio.secret_access_key,
        "MINIO_BROWSER": "off",
    }
    flags = "--quiet", "--address", address, cluster.directory / "minio"
    process = cluster.start("minio", "minio", "server", *flags, env=env)
    while process.poll() is None:
        with contextlib.suppress(OSError), open_url(f"{minio.url}/minio/health/cluster"):
            minio.boto3().create_bucket(Bucket=STORE_BUCKET)
            return minio
        time.sleep(0.1)
    raise RuntimeError((cluster.directory / "minio.log").read_text())


def content(size, seed):
    return random.Random(seed).randbytes(size)


def alternate(args, names, measure):
    """Returns the results of `measure` for each name, one per round."""
    rounds = [{name: measure(name) for name in names} for _ in range(args.rounds)]
    return {name: [results[name] for results in rounds] for name in names}


def report(results, number_format, numerator, denominator, target):
    for name, values in results.items():
        median, *rounds = (format(v, number_format) for v in [statistics.median(values), *values])
        print(f"  {name:8} {median:>8}  (rounds: {'; '.join(rounds)})")
    ratio = statistics.median(numerator) / statistics.median(denominator)
    print(f"  Ratio    {ratio:8.2f}  (target {target}: {'met' if ratio >= target else 'MISSED'})")


if __name__ == "__main__":
    main()
