"""Options, fixtures and reports that all stages share."""

import tempfile
from pathlib import Path

import pytest

pytest.register_assert_rewrite("kubernetes_api", "environment", "release", "load")

from environment import Environment  # noqa: E402
from kubernetes_api import Cluster  # noqa: E402
from release import Applications, Release  # noqa: E402

MEASUREMENTS = []


def pytest_addoption(parser):
    parser.addoption("--bin-dir", type=Path, help="the directory of the Arustio binaries")
    parser.addoption("--log-dir", type=Path, help="the directory for the logs of a failed test")
    parser.addoption("--load-image", help="the command that loads an image archive")
    parser.addoption("--keep", action="store_true", help="leave the release after a failure")


@pytest.fixture(scope="session")
def bin_dir(request):
    return request.config.getoption("--bin-dir")


@pytest.fixture(scope="session")
def environment(request, bin_dir):
    with tempfile.TemporaryDirectory() as directory, Cluster(Path(directory)) as cluster:
        load_image = request.config.getoption("--load-image")
        environment = Environment(cluster, Path(directory), bin_dir, load_image)
        try:
            yield environment
        finally:
            # In a run without failures, the stage `uninstall` does this.
            is_kept = request.config.getoption("--keep") or not environment.was_created
            if request.session.testsfailed and not is_kept:
                environment.delete()


@pytest.fixture(scope="session")
def cluster(environment):
    return environment.cluster


@pytest.fixture(scope="session")
def release(environment):
    return Release(environment)


@pytest.fixture
def apps(release):
    """Creates application pods. Afterward, deletes them and checks that no mount is left."""
    applications = Applications(release)
    yield applications
    applications.close()


@pytest.fixture
def measured():
    """Returns a function that adds a line to the measurements at the end of the output."""
    return lambda name, value, target="": MEASUREMENTS.append((name, value, target))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    environment = (item.funcargs or {}).get("environment")
    if report.failed and environment:
        path = item.config.getoption("--log-dir") / f"{item.originalname}.{report.when}.log"
        report.sections.append(
            ("cluster", environment.write_diagnostics(path, report.longreprtext))
        )
    return report


def pytest_terminal_summary(terminalreporter):
    if MEASUREMENTS:
        terminalreporter.section("measurements")
    for name, value, target in MEASUREMENTS:
        terminalreporter.line(f"{name}: {value}" + (f" (target: {target})" if target else ""))
