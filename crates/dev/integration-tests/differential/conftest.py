"""Fixtures for all tests. They share one Arustio server and one MinIO."""

import os

import pytest

from sides import BUCKET_KINDS, Servers


def pytest_addoption(parser):
    parser.addoption("--bin-dir", help="the directory of the binaries")
    parser.addoption("--jar-dir", help="the directory of the libraries in java/pom.xml")
    parser.addoption("--torch-dir", help="the environment with s3torchconnector")
    parser.addoption("--spark-dir", help="the virtual environment with Spark and its S3A jars")
    parser.addoption("--seed", type=int, default=0, help="the seed of the first sequences")
    parser.addoption("--seeds", type=int, default=1, help="the number of seeds")


def pytest_generate_tests(metafunc):
    if "seed" in metafunc.fixturenames:
        first, count = map(metafunc.config.getoption, ("seed", "seeds"))
        metafunc.parametrize("seed", range(first, first + count))


@pytest.fixture(scope="session")
def servers(pytestconfig, tmp_path_factory):
    bin_dir = pytestconfig.getoption("bin_dir") or pytest.fail(
        "run `cargo xtask test differential`"
    )
    with (
        Servers(bin_dir, tmp_path_factory.mktemp("servers")) as servers,
        pytest.MonkeyPatch.context() as patch,
    ):
        # The libraries in this process must not see the developer's accounts either.
        for name in os.environ.keys() - servers.env.keys():
            patch.delenv(name)
        for name, value in servers.env.items():
            patch.setenv(name, value)
        yield servers


@pytest.fixture(params=BUCKET_KINDS)
def kind(request):
    return request.param
