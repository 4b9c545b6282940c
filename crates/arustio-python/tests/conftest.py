"""Fixtures for all tests. `cargo xtask test python` runs them against the installed wheel."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import arustio

_directory_numbers = itertools.count()

# A shell starts background jobs with SIGINT ignored, which child processes would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def _isolated_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hides the developer's clusters, logins and AWS accounts from the tests."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("ARUSTIO_", "AWS_")) and name != "ARUSTIO_FAKE_S3":
                patch.delenv(name)
        config_home = tmp_path_factory.mktemp("config")
        # An empty file takes precedence over /etc/arustio/config.toml.
        (config_home / "arustio").mkdir()
        (config_home / "arustio" / "config.toml").touch()
        patch.setenv("XDG_CONFIG_HOME", str(config_home))
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        yield


@pytest.fixture(scope="session")
def store_dir(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The local directory that `server` mounts on /data."""
    return str(tmp_path_factory.mktemp("store"))


@pytest.fixture(scope="session")
def server(store_dir: str) -> Iterator[arustio.Server]:
    """A server that all tests share, with writable mounts on / and /data."""
    with arustio.Server(mount_root=True) as server:
        with server.connect() as client:
            client.mount("/data", f"file://{store_dir}")
        yield server


@pytest.fixture
def client(server: arustio.Server) -> Iterator[arustio.Client]:
    """A new client, which finds the server's local token itself."""
    with arustio.connect(server.address) as client:
        yield client


@pytest.fixture
def root(client: arustio.Client) -> str:
    """A new, empty directory, such as /data/t12."""
    path = f"/data/t{next(_directory_numbers)}"
    client.mkdir(path)
    return path


@pytest.fixture
def url(server: arustio.Server, root: str) -> str:
    """The URL of `root`, including the server's address."""
    return f"arustio://{server.address}{root}"


@pytest.fixture
def default_server(server: arustio.Server, monkeypatch: pytest.MonkeyPatch) -> arustio.Server:
    """Makes `server` the default for `arustio.connect()`, URLs without a host, and subprocesses."""
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    return server


class FakeS3:
    """A running `fake-s3` with one bucket."""

    access_key = "test"
    secret_key = "test-secret"

    def __init__(self, bucket: str, endpoint: str, stats_endpoint: str) -> None:
        self.bucket = bucket
        self.uri = f"s3://{bucket}"
        self.endpoint = endpoint
        self._stats_endpoint = stats_endpoint
        #: The options for `Client.mount`.
        self.options = {
            "endpoint": endpoint,
            "access_key_id": self.access_key,
            "secret_access_key": self.secret_key,
        }

    def requests(self, operation: str | None = None) -> int:
        """Returns the number of requests since `reset`: all, or those such as "GetObject"."""
        operations: dict[str, Any] = json.loads(self._request("GET", "/stats"))["operations"]
        return sum(
            stats["requests"] for name, stats in operations.items() if operation in (None, name)
        )

    def list_keys(self) -> list[str]:
        """Returns the keys in the bucket, including directory markers."""
        listing = self.s3fs().call_s3("list_objects_v2", Bucket=self.bucket)
        return [entry["Key"] for entry in listing.get("Contents", [])]

    def s3fs(self) -> Any:
        """Returns a file system that accesses the bucket directly, and caches nothing."""
        import s3fs

        credentials = {"key": self.access_key, "secret": self.secret_key}
        return s3fs.S3FileSystem(
            endpoint_url=self.endpoint, use_listings_cache=False, **credentials
        )

    def reset(self) -> None:
        """Sets the request counters to zero."""
        self._request("POST", "/reset")

    def _request(self, method: str, path: str) -> bytes:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        request = urllib.request.Request(self._stats_endpoint + path, method=method)
        with opener.open(request) as response:
            return bytes(response.read())


@pytest.fixture
def fake_s3() -> Iterator[Callable[..., FakeS3]]:
    """A function that starts an S3 server for this test: `fake_s3(latency_ms=30)`.

    Further positional arguments are passed to the binary.
    """
    binary = os.environ.get("ARUSTIO_FAKE_S3")
    if not binary:
        pytest.fail("set ARUSTIO_FAKE_S3 to the fake-s3 binary, or run `cargo xtask test python`")

    with contextlib.ExitStack() as cleanup:

        def start(*arguments: str, latency_ms: int = 0, bucket: str = "") -> FakeS3:
            # The mount of an earlier test's stopped server would block a bucket of the same name.
            bucket = bucket or f"bucket{next(_directory_numbers)}"
            command = [binary, "--bucket", bucket, "--stats-listen", "127.0.0.1:0"]
            command += ["--delay-ms", str(latency_ms), *arguments]
            process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            cleanup.callback(process.kill)
            assert process.stdout is not None
            endpoints = json.loads(process.stdout.readline())
            return FakeS3(bucket, endpoints["endpoint"], endpoints["stats"])

        yield start
