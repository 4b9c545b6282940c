"""Third-party clients do the same on MinIO and through Arustio, at about the same cost."""

import os
import re
from pathlib import Path

import deltalake
import pandas as pd
import pyarrow as pa
import pyarrow.dataset
import pyarrow.fs
import pytest

from cluster import MIB, REGION
from differences import compare, unlisted
from support import guide_blocks, random_bytes, read_tree, write_tree

HERE = Path(__file__).parent
# A copy must retain the headers, and the tags that these objects have in a `company` bucket.
OBJECTS = {
    "old/empty": {"Body": b""},
    "old/page.html": {"Body": b"<p>", "ContentType": "text/html", "Metadata": {"origin": "first"}},
    "old/large.bin": {"Body": random_bytes(9 * MIB)},
}


@pytest.fixture
def check(servers, kind):
    """Runs `program(side)` on both sides, and compares its results, the buckets and the cost."""

    def check(program, interface="s3", is_repeatable=True):
        pair = servers.pair(kind, OBJECTS)
        mismatches = compare(program.__name__, *({"Value": program(side)} for side in pair))
        direct, through = (side.traffic() for side in pair)
        print(report := f"{direct} directly, {through} through Arustio")
        mismatches += pair.compare_buckets(is_repeatable)
        assert not (found := unlisted(interface, mismatches)), "\n".join(map(str, found))
        assert through.price <= direct.price_limit_of_a_program, report
        assert through.is_within_size_of(direct), report

    return check


def mirror(side, sync, remote):
    """Calls `sync(source, target)` for an upload, no changes, some changes and a download."""
    source, copy = side.directory / "source", side.directory / "copy"
    write_tree(source)

    def upload(seconds):
        # Some clients store the times.
        for path in source.rglob("*"):
            os.utime(path, (seconds, seconds))
        sync(f"{source}/", remote)

    upload(1e9)
    upload(1e9)
    (source / "a/c/d").unlink()
    (source / "a.txt").write_text("changed")
    # Only a checksum reveals this change.
    (source / "large.bin").write_bytes(random_bytes((source / "large.bin").stat().st_size, 1))
    upload(1e9)
    copy.mkdir()
    sync(remote, f"{copy}/")
    local = read_tree(source)
    return {name: data == local.get(name) for name, data in read_tree(copy).items()}


def test_s3cmd(servers, kind, check):
    def program(side):
        address = side.endpoint.url.removeprefix("http://")

        def s3cmd(*arguments):
            flags = "--no-ssl", f"--host={address}", f"--host-bucket={address}", "--max-retries=0"
            # The attributes include the time of the last status change.
            flags += "--no-preserve", "--no-mime-magic", "--stop-on-error", f"--region={REGION}"
            # With KMS, a sync would otherwise upload every file whose ETag is no MD5 hash again.
            flags += ("--no-check-md5",) if kind == "company" else ()
            return servers.run("s3cmd", "-c", os.devnull, *flags, *arguments, env=side.endpoint.env)

        url = f"s3://{side.bucket}"
        files = mirror(side, lambda *paths: s3cmd("sync", "--delete-removed", *paths), f"{url}/m/")
        s3cmd("cp", f"{url}/old/page.html", f"{url}/copy.html")
        s3cmd("mv", f"{url}/old/large.bin", f"{url}/moved.bin")
        s3cmd("del", "--recursive", f"{url}/m/a/")
        return files, s3cmd("du", url)

    check(program)


@pytest.mark.full
def test_aws_cli(servers, check):
    def program(side):
        def aws(*arguments):
            return servers.run("aws", "s3", *arguments, env=side.endpoint.env)

        url = f"s3://{side.bucket}"
        files = mirror(side, lambda *paths: aws("sync", "--delete", *paths), f"{url}/m")
        aws("mv", "--recursive", f"{url}/old", f"{url}/moved")
        aws("rm", "--recursive", f"{url}/m/a/")
        return files, re.sub(r"(?m)^\S+ \S+", "", aws("ls", "--recursive", url))

    check(program)


@pytest.mark.full
def test_rclone(servers, kind, check):
    def program(side):
        def rclone(*arguments):
            flags = ["--retries=1"]
            # rclone needs this option for such a bucket.
            flags += ["--s3-server-side-encryption=aws:kms"] if kind == "company" else []
            return servers.run("rclone", *flags, *arguments, env=side.endpoint.env)

        remote = f":s3,provider=Other,env_auth:{side.bucket}"
        files = mirror(side, lambda *paths: rclone("sync", "--checksum", *paths), f"{remote}/m")
        rclone("check", side.directory / "source", f"{remote}/m")
        rclone("touch", "--timestamp=2020-01-02T03:04:05", f"{remote}/old/page.html")
        rclone("move", f"{remote}/old", f"{remote}/moved")
        rclone("purge", f"{remote}/m/a")
        return files, sorted(rclone("md5sum", remote).splitlines())

    check(program)


@pytest.mark.full
def test_s5cmd(servers, check):
    def program(side):
        def s5cmd(*arguments):
            flags = "--endpoint-url", side.endpoint.url, "--retry-count", "0"
            return servers.run("s5cmd", *flags, *arguments, env=side.endpoint.env)

        def sync(source, target):
            pattern = "*" if source.startswith("s3:") else ""
            s5cmd("sync", "--delete", "--part-size", "5", source + pattern, target)

        url = f"s3://{side.bucket}"
        files = mirror(side, sync, f"{url}/m/")
        s5cmd("mv", f"{url}/old/*", f"{url}/moved/")
        s5cmd("rm", f"{url}/m/a/*")
        return files, s5cmd("du", f"{url}/*")

    check(program)


@pytest.mark.full
@pytest.mark.parametrize("source", ["Sdk1.java", "Sdk2.java"])
def test_java_sdk(servers, check, source, pytestconfig):
    def program(side):
        jars = f"{pytestconfig.getoption('jar_dir')}/*"
        arguments = HERE / "java" / source, side.endpoint.url, side.bucket
        return servers.run("java", "-cp", jars, *arguments, env=side.endpoint.env).splitlines()

    check(program)


@pytest.mark.full
def test_s3torchconnector(servers, check, pytestconfig):
    def program(side):
        python = Path(pytestconfig.getoption("torch_dir"), "bin/python")
        arguments = HERE / "torch_job.py", side.endpoint.url, side.bucket
        return servers.run(python, "-I", *arguments, env=side.endpoint.env).splitlines()

    check(program)


@pytest.mark.full
def test_duckdb(servers, check):
    def program(side):
        table = f"s3://{side.bucket}/t"
        sql = f"""
            SET threads = 1;
            COPY (SELECT i, i % 4 AS part, md5(i::TEXT) AS text FROM range(100000) t(i))
                TO '{table}' (FORMAT parquet, PARTITION_BY part);
            SELECT count(*), sum(i), max(text) FROM '{table}/*/*.parquet' WHERE part = 3;
        """
        return servers.duckdb(side.endpoint, sql)

    check(program)


def test_pyarrow(check):
    def program(side):
        fs = pyarrow.fs.S3FileSystem(
            endpoint_override=side.endpoint.url,
            access_key=side.endpoint.access_key_id,
            secret_key=side.endpoint.secret_access_key,
            region=REGION,
            request_timeout=600,
            connect_timeout=600,
        )
        table = pa.table({"i": range(1000), "part": [str(i % 4) for i in range(1000)]})
        layout = {"format": "parquet", "filesystem": fs, "partitioning": ["part"]}
        pyarrow.dataset.write_dataset(table, f"{side.bucket}/table", **layout)
        fs.delete_dir(f"{side.bucket}/table/0")
        fs.move(f"{side.bucket}/old/large.bin", f"{side.bucket}/moved/large.bin")
        found = pyarrow.dataset.dataset(f"{side.bucket}/table", **layout).to_table()
        entries = fs.get_file_info(pyarrow.fs.FileSelector(side.bucket, recursive=True))
        return sum(found["i"].to_pylist()), sorted((entry.path, entry.size) for entry in entries)

    check(program)


def test_delta_lake(check):
    def program(side):
        url = f"s3://{side.bucket}/table"
        options = side.endpoint.env | {"AWS_ALLOW_HTTP": "true", "timeout": "600s"}
        for n in range(3):
            rows = pa.table({"n": [n]})
            deltalake.write_deltalake(url, rows, mode="append", storage_options=options)
        table = deltalake.DeltaTable(url, storage_options=options)
        table.optimize.compact()
        table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)
        return table.version(), sorted(table.to_pyarrow_table(engine="datafusion")["n"].to_pylist())

    check(program, is_repeatable=False)


def test_pandas_with_fsspec(check):
    def program(side):
        url, options = f"{side.protocol}://{side.bucket}", {"storage_options": side.storage_options}
        frame = pd.DataFrame({"i": range(100), "part": [i % 4 for i in range(100)]})
        frame.to_csv(f"{url}/reports/all.csv", index=False, **options)
        names = {"basename_template": "part-{i}.parquet"}
        frame.to_parquet(f"{url}/table", partition_cols=["part"], **names, **options)
        tables = pd.read_csv(f"{url}/reports/all.csv", **options)
        return tables.to_dict(), sorted(pd.read_parquet(f"{url}/table", **options)["i"])

    check(program, "fsspec")


# Its files exceed 256 KiB, so that the store copies them.
SPARK_JOB = """
rows = spark.range(1_000_000, numPartitions=2).selectExpr("id", "id % 4 AS part")
for _ in range(2):
    rows.write.mode("overwrite").partitionBy("part").parquet(sys.argv[1])
print(spark.read.parquet(sys.argv[1]).where("part = 3").selectExpr("sum(id)").first()[0])
"""


@pytest.mark.spark
def test_spark(servers, kind, check, pytestconfig):
    def program(side):
        spark = Path(pytestconfig.getoption("spark_dir"))
        [(_, session)] = guide_blocks("Spark")
        (side.directory / "job.py").write_text(f"import sys\n{session}{SPARK_JOB}")
        jars = os.pathsep.join(map(str, spark.glob("jars/*.jar")))
        env = side.endpoint.env | {
            "PYSPARK_SUBMIT_ARGS": f"--driver-class-path {jars} pyspark-shell",
            "PYSPARK_PYTHON": str(spark / "bin/python"),
            "SPARK_LOCAL_IP": "127.0.0.1",
        }
        command = spark / "bin/python", "job.py", f"s3a://{side.bucket}/old"
        result = servers.run(*command, env=env, cwd=side.directory).split()[-1]
        if kind == "company" and side.protocol == "s3":
            # Unlike S3, a versioned MinIO tells Hadoop that a directory is missing once its
            # `_SUCCESS` is deleted. The second job therefore writes a marker that it does not need.
            side.s3.delete_object(Bucket=side.bucket, Key="old/")
        return result

    check(program, is_repeatable=False)
