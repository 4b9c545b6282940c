"""Fixtures for all tests. They share one browser and one cluster."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect, sync_playwright

from cluster import Cluster
from support import mount

# It only turns a hang into a failure.
TIMEOUT_MILLIS = 120_000


def pytest_addoption(parser):
    parser.addoption("--bin-dir", help="the directory of the binaries")
    parser.addoption("--chromium", help="the browser's executable")
    parser.addoption("--screenshots", help="the directory for screenshots")


@pytest.fixture(scope="session")
def bin_dir(pytestconfig):
    return pytestconfig.getoption("bin_dir") or pytest.fail("run `cargo xtask test console`")


@pytest.fixture(scope="session")
def cluster(bin_dir, tmp_path_factory):
    """A cluster whose mount /data has a cached and pinned file, and one that is not cached."""
    with Cluster(bin_dir, tmp_path_factory.mktemp("cluster")) as cluster:
        mount(cluster, "/data", {"set/hot.bin": bytes(3 << 20), "set/cold.bin": bytes(1 << 20)})
        cluster.run("arustio", "fs", "free", "/data")
        cluster.run("arustio", "fs", "pin", "/data/set/hot.bin")
        # The tests expect only cache hits, so a slow block node must not cause a store read.
        config = cluster.directory / "cache-only.toml"
        config.write_text('[read]\nnode_timeout = "60s"\nfill_wait = "60s"\n')
        cluster.run("arustio", "--config", config, "fs", "cat", "/data/set/hot.bin")
        yield cluster


@pytest.fixture(scope="session")
def browser(pytestconfig):
    expect.set_options(timeout=TIMEOUT_MILLIS)
    with sync_playwright() as playwright:
        path = pytestconfig.getoption("chromium")
        yield playwright.chromium.launch(executable_path=path, args=["--no-proxy-server"])


@pytest.fixture
def page(browser):
    """A page without a session. An exception, a violated policy or an external request fails."""
    problems = []

    def check_message(message):
        # Chromium logs every response with an error status.
        if message.type == "error" and "Failed to load resource" not in message.text:
            problems.append(message.text)

    def check_request(request):
        if urlsplit(request.url).hostname != "127.0.0.1":
            problems.append(request.url)

    viewport = {"width": 1280, "height": 800}
    with browser.new_context(viewport=viewport, ignore_https_errors=True) as context:
        context.set_default_timeout(TIMEOUT_MILLIS)
        page = context.new_page()
        page.on("pageerror", problems.append)
        page.on("dialog", problems.append)
        page.on("console", check_message)
        page.on("request", check_request)
        yield page
    assert problems == []


@pytest.fixture
def screenshot(page, pytestconfig):
    """A function that saves a screenshot of the page under a name."""
    directory = Path(pytestconfig.getoption("screenshots"))
    return lambda name: page.screenshot(path=directory / f"{name}.png", full_page=True)
