"""Fixtures for all tests. They share one cluster, whose root is a mount of the store."""

import itertools
import os

import pytest

from cluster import Cluster

_bucket_numbers = itertools.count()


def pytest_addoption(parser):
    parser.addoption("--bin-dir", help="the directory of the binaries")
    parser.addoption("--spark-dir", help="the virtual environment with Spark and its S3A jars")


@pytest.fixture(scope="session", autouse=True)
def _isolated_environment():
    """Hides the developer's AWS accounts from the libraries in this process."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        yield


@pytest.fixture(scope="session")
def bin_dir(pytestconfig):
    return pytestconfig.getoption("bin_dir") or pytest.fail("run `cargo xtask test s3`")


@pytest.fixture(scope="session")
def cluster(bin_dir, tmp_path_factory):
    with Cluster(bin_dir, tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.mount_store("/")
        yield cluster


@pytest.fixture(scope="session")
def second_endpoint(cluster):
    """The endpoint of a server that has only the S3 role."""
    return cluster.add_endpoint("second")


@pytest.fixture(scope="session", params=["http", "https"])
def endpoint(cluster, request):
    """The first server's endpoint, without and with TLS."""
    return cluster.credentials("--endpoint", cluster.endpoint.url.replace("http", request.param))


@pytest.fixture(scope="session")
def s3(cluster):
    return cluster.endpoint.boto3()


@pytest.fixture
def bucket(s3):
    """The name of a new, empty bucket."""
    name = f"bucket-{next(_bucket_numbers)}"
    s3.create_bucket(Bucket=name)
    return name
