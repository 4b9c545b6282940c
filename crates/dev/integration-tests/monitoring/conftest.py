"""The command-line options of the tests."""

from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--bin-dir", help="the directory of the binaries")
    parser.addoption("--prometheus", help="the path of prometheus")
    parser.addoption("--promtool", help="the path of promtool")


@pytest.fixture(scope="session")
def path_option(pytestconfig):
    """A function that returns the path in a required option."""
    return lambda name: Path(
        pytestconfig.getoption(name) or pytest.fail("run `cargo xtask test monitoring`")
    )
