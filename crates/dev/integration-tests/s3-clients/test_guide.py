"""Runs the code in docs/guides/s3.md, on a new server whose only mount is the quick start's."""

import sys

import pytest

from cluster import DUCKDB, Cluster
from support import guide_blocks

INTERPRETERS = {"sh": ["bash", "-eo", "pipefail"], "python": [sys.executable], "sql": DUCKDB}


@pytest.fixture(scope="module")
def run_section(bin_dir, tmp_path_factory):
    """Runs the quick start, and returns a function that runs another section."""
    with Cluster(bin_dir, tmp_path_factory.mktemp("guide")) as cluster:

        def run(heading, env):
            address = cluster.endpoint.url.removeprefix("http://")
            return "".join(
                cluster.run(
                    *INTERPRETERS[language], stdin=code.replace("127.0.0.1:7414", address), env=env
                )
                for language, code in guide_blocks(heading)
            )

        assert run("Quick start", {}).endswith("hello\n")
        yield lambda heading: run(heading, cluster.endpoint.env)


@pytest.mark.parametrize(
    ("heading", "expected"),
    [
        ("Keys", "AWS_ACCESS_KEY_ID"),
        ("TLS", "hello.txt"),
        ("boto3", "hello"),
        ("pyarrow", "[[1,2,3]]"),
        ("Delta Lake", "[[1,2,3]]"),
        pytest.param("DuckDB", "499500", marks=pytest.mark.programs),
        pytest.param("rclone and s5cmd", "hello.txt", marks=pytest.mark.programs),
    ],
)
def test_the_code_in_the_guide_runs(run_section, heading, expected):
    assert expected in run_section(heading)
