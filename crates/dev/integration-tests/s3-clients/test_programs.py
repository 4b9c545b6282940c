"""Command line clients: the AWS CLI, rclone, s5cmd and DuckDB."""

import os

import pytest

from support import read_store, read_tree, write_tree


def check_sync(cluster, bucket, directory, sync, remote):
    """Checks `sync(source, target)` with an upload, no changes, some changes and a download."""
    source, copy = directory / "source", directory / "copy"
    files = write_tree(source)
    # Some clients compare times in whole seconds.
    for name in files:
        os.utime(source / name, (1e9, 1e9))
    sync(f"{source}/", remote)
    assert read_store(cluster, bucket) == files

    def writes():
        return [cluster.store_requests(name) for name in ("PutObject", "CreateMultipartUpload")]

    before = writes()
    sync(f"{source}/", remote)
    assert writes() == before != [0, 0]

    (source / "a/c/d").unlink()
    (source / "a.txt").write_text("changed")
    sync(f"{source}/", remote)
    assert read_store(cluster, bucket) == read_tree(source)
    copy.mkdir()
    sync(remote, f"{copy}/")
    assert read_tree(copy) == read_tree(source)


def test_aws_cli_syncs_a_tree(cluster, endpoint, bucket, tmp_path):
    def aws(*arguments):
        return cluster.run("aws", "s3", *arguments, env=endpoint.env)

    def sync(source, target):
        aws("sync", "--delete", source, target)

    check_sync(cluster, bucket, tmp_path, sync, f"s3://{bucket}")
    aws("rb", "--force", f"s3://{bucket}")
    assert read_store(cluster, bucket) == {}


@pytest.mark.programs
def test_rclone_syncs_and_checks_a_tree(cluster, endpoint, bucket, tmp_path):
    def rclone(*arguments):
        flags = ["--retries=1", "--s3-upload-cutoff=5M"]
        flags += [f"--ca-cert={endpoint.ca_bundle}"] if endpoint.ca_bundle else []
        cluster.run("rclone", *flags, *arguments, env=endpoint.env)

    def sync(source, target):
        rclone("sync", source, target)

    remote = f":s3,provider=Other,env_auth:{bucket}"
    check_sync(cluster, bucket, tmp_path, sync, remote)
    rclone("check", tmp_path / "source", remote)
    rclone("move", f"{remote}/a", f"{remote}/moved")
    assert read_store(cluster, bucket)["moved/b"] == (tmp_path / "source/a/b").read_bytes()
    rclone("purge", remote)
    assert read_store(cluster, bucket) == {}


@pytest.mark.programs
def test_s5cmd_syncs_a_tree(cluster, endpoint, bucket, tmp_path):
    def s5cmd(*arguments):
        flags = "--endpoint-url", endpoint.url, "--retry-count", "0"
        cluster.run("s5cmd", *flags, *arguments, env=endpoint.env)

    def sync(source, target):
        pattern = "*" if source.startswith("s3:") else ""
        s5cmd("sync", "--delete", "--part-size", "5", source + pattern, target)

    check_sync(cluster, bucket, tmp_path, sync, f"s3://{bucket}/")
    s5cmd("rm", f"s3://{bucket}/*")
    assert read_store(cluster, bucket) == {}


@pytest.mark.programs
def test_duckdb_writes_and_queries_partitions(cluster, endpoint, bucket):
    rows = 1_000_000
    output = cluster.duckdb(
        endpoint,
        f"""
        COPY (SELECT i, i % 4 AS part, md5(i::TEXT) AS text FROM range({rows}) t(i))
            TO 's3://{bucket}/t' (FORMAT parquet, PARTITION_BY part);
        SELECT count(*), sum(i), count(*) FILTER (text = md5(i::TEXT))
            FROM 's3://{bucket}/t/**/*.parquet' WHERE part = 3;
        """,
    )
    assert output.split()[-1] == f"{rows // 4},{sum(range(3, rows, 4))},{rows // 4}"
    assert len(read_store(cluster, bucket)) == 4
