"""Table formats: Parquet datasets with pyarrow, Delta Lake, and Spark."""

import json
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import deltalake
import pyarrow as pa
import pyarrow.dataset
import pyarrow.fs
import pyarrow.parquet
import pytest

from cluster import MIB, REGION
from support import get, guide_blocks, random_bytes, read_store

APPENDS_PER_WRITER = 10


def arrow_file_system(endpoint):
    return pyarrow.fs.S3FileSystem(
        endpoint_override=endpoint.url,
        access_key=endpoint.access_key_id,
        secret_key=endpoint.secret_access_key,
        region=REGION,
        tls_ca_file_path=endpoint.ca_bundle,
        retry_strategy=pyarrow.fs.AwsStandardS3RetryStrategy(max_attempts=1),
        request_timeout=600,
        connect_timeout=600,
    )


def test_pyarrow_writes_and_filters_a_dataset(endpoint, bucket):
    fs, path = arrow_file_system(endpoint), f"{bucket}/table"
    table = pa.table({"i": range(1000), "part": [str(i % 4) for i in range(1000)]})
    layout = {"format": "parquet", "filesystem": fs, "partitioning": ["part"]}
    pyarrow.dataset.write_dataset(table, path, **layout)
    found = pyarrow.dataset.dataset(path, **layout).to_table(filter=pa.dataset.field("part") == 3)
    assert sorted(found["i"].to_pylist()) == list(range(3, 1000, 4))

    fs.delete_dir(path)
    assert fs.get_file_info(pyarrow.fs.FileSelector(bucket, recursive=True)) == []


def test_pyarrow_streams_and_moves_a_large_file(cluster, endpoint, bucket):
    fs, data = arrow_file_system(endpoint), random_bytes(12 * MIB)
    with fs.open_output_stream(f"{bucket}/a/large") as file:
        file.write(data)
    fs.move(f"{bucket}/a/large", f"{bucket}/b/large")
    with fs.open_input_file(f"{bucket}/b/large") as file:
        assert file.read_at(100, 11 * MIB) == data[11 * MIB :][:100]
    assert read_store(cluster, bucket) == {"b/large": data}


def delta_options(endpoint):
    return endpoint.env | {"AWS_ALLOW_HTTP": "true", "timeout": "600s"}


def append_rows(url, endpoint, writer, barrier):
    """Appends one row per commit, each at the same time as the other writer."""
    options = {
        "storage_options": delta_options(endpoint),
        "commit_properties": deltalake.CommitProperties(max_commit_retries=100),
    }
    try:
        for n in range(APPENDS_PER_WRITER):
            barrier.wait()
            row = pa.table({"row": [f"{writer}-{n}"]})
            deltalake.write_deltalake(url, row, mode="append", **options)
    except BaseException:
        barrier.abort()
        raise


def test_two_delta_lake_writers_lose_no_commit(cluster, second_endpoint, s3, bucket):
    url, options = f"s3://{bucket}/table", delta_options(cluster.endpoint)
    deltalake.DeltaTable.create(url, pa.schema({"row": pa.string()}), storage_options=options)
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(2, context) as pool:
        barrier = manager.Barrier(2)
        writers = [
            pool.submit(append_rows, url, endpoint, writer, barrier)
            for writer, endpoint in enumerate([cluster.endpoint, second_endpoint])
        ]
        assert [writer.exception() for writer in writers] == [None, None]

    def rows():
        table = deltalake.DeltaTable(url, storage_options=options)
        return sorted(table.to_pyarrow_table(engine="datafusion")["row"].to_pylist())

    expected = sorted(f"{writer}-{n}" for writer in (0, 1) for n in range(APPENDS_PER_WRITER))
    table = deltalake.DeltaTable(url, storage_options=options)
    assert (table.version(), rows()) == (len(expected), expected)
    table.optimize.compact()
    table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)
    assert rows() == expected
    assert len([key for key in read_store(cluster, bucket) if key.startswith("table/part")]) == 1


SPARK_JOB = """
url = sys.argv[1]
rows = spark.range(100_000).selectExpr("id", "id % 4 AS part")
for _ in range(2):
    rows.write.mode("overwrite").partitionBy("part").parquet(url)
total = spark.read.parquet(url).where("part = 3").selectExpr("sum(id) AS total")
total.write.json(url + "-total")
"""


@pytest.mark.spark
def test_spark_overwrites_and_reads_parquet(cluster, s3, bucket, tmp_path, pytestconfig):
    spark = Path(pytestconfig.getoption("spark_dir"))
    [(_, session)] = guide_blocks("Spark")
    (tmp_path / "job.py").write_text(f"import sys\n{session}{SPARK_JOB}")
    jars = os.pathsep.join(map(str, spark.glob("jars/*.jar")))
    env = cluster.endpoint.env | {
        "PYSPARK_SUBMIT_ARGS": f"--driver-class-path {jars} pyspark-shell",
        "PYSPARK_PYTHON": str(spark / "bin/python"),
        "SPARK_LOCAL_IP": "127.0.0.1",
    }
    cluster.run(spark / "bin/python", "job.py", f"s3a://{bucket}/table", env=env, cwd=tmp_path)

    stored = read_store(cluster, bucket)
    [result] = [key for key in stored if key.endswith(".json")]
    assert json.loads(get(s3, bucket, result)) == {"total": sum(range(3, 100_000, 4))}
    assert "table/_SUCCESS" in stored
    assert not [key for key in stored if "_temporary" in key]
    fs = arrow_file_system(cluster.endpoint)
    assert pyarrow.parquet.read_table(f"{bucket}/table", filesystem=fs).num_rows == 100_000
