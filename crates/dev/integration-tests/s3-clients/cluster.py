"""Starts real Arustio servers with `arustio-cluster`, and a store, on free loopback ports.

All pytest suites of this package and benches/python/s3_endpoint.py share this module.
"""

import contextlib
import dataclasses
import json
import os
import re
import subprocess
import urllib.request
from pathlib import Path

MIB = 1 << 20
REGION = "us-east-1"
STORE_BUCKET = "store"
# The httpfs extension from conda-forge has no signature.
DUCKDB = "duckdb", "-unsigned", "-bail", "-csv", "-noheader"
DEFAULT_SETTINGS = {
    "ARUSTIO_SERVER__ROLE": "metadata,block,s3",
    "ARUSTIO_BLOCK__MEMORY__CAPACITY": "256MiB",
}


@dataclasses.dataclass(frozen=True)
class Endpoint:
    """The URL of an S3 server, and a key for it."""

    url: str
    access_key_id: str
    secret_access_key: str
    ca_bundle: str | None = None

    @property
    def env(self):
        """The variables that `arustio s3 credentials` would set for this endpoint."""
        return {
            "AWS_ENDPOINT_URL": self.url,
            "AWS_ACCESS_KEY_ID": self.access_key_id,
            "AWS_SECRET_ACCESS_KEY": self.secret_access_key,
            "AWS_REGION": REGION,
            "AWS_DEFAULT_REGION": REGION,
        } | ({"AWS_CA_BUNDLE": self.ca_bundle} if self.ca_bundle else {})

    def boto3(self, **config):
        """Returns a client without retries, which would hide server errors."""
        # The environment of the console's tests has no boto3.
        import boto3
        from botocore.config import Config

        return boto3.client(
            "s3",
            endpoint_url=self.url,
            aws_access_key_id=self.access_key_id,
            aws_secret_access_key=self.secret_access_key,
            region_name=REGION,
            verify=self.ca_bundle,
            config=Config(retries={"total_max_attempts": 1}, read_timeout=600, **config),
        )


class Cluster(contextlib.ExitStack):
    """Servers with all roles, and a `fake-s3` store. `close` stops all processes.

    The servers are named meta-1, meta-2 and so on. Their `settings` are environment variables.
    `configure` is called with the cluster before they start, and may edit their files.

    Attributes:
        env: The environment for the CLI and other clients. It hides the user's own settings.
        endpoint: The first server's S3 endpoint, in plaintext.
        store: The store's own endpoint. It has the bucket `STORE_BUCKET`.
    """

    def __init__(self, bin_dir, directory, latency_ms=0, servers=1, settings=None, configure=None):
        super().__init__()
        self._bin_dir = Path(bin_dir).absolute()
        self._settings = DEFAULT_SETTINGS | (settings or {})
        self.directory = Path(directory)
        self.env = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("ARUSTIO_", "AWS_", "RCLONE_", "XDG_"))
        }
        (self.directory / "home").mkdir()
        self.env |= {
            "HOME": str(self.directory / "home"),
            "PATH": f"{self._bin_dir}{os.pathsep}{os.environ['PATH']}",
            "ARUSTIO_CONFIG": os.devnull,
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        try:
            _, self.store, self._stats_url = self._start_store("store", latency_ms)
            self._start_servers(servers, configure)
        except BaseException:
            self.close()
            raise

    def run(self, *command, env=None, cwd=None, stdin=None):
        """Runs a command that must succeed, and returns its output."""
        result = subprocess.run(
            command,
            env=self.env | (env or {}),
            cwd=cwd or self.directory,
            input=stdin or "",
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, f"{command}\n{result.stdout}\n{result.stderr}"
        return result.stdout

    def start(self, name, *command, env=None):
        """Starts a process that runs until `close`. Its stderr goes to NAME.log."""
        with (self.directory / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                command, env=self.env | (env or {}), stdout=subprocess.PIPE, stderr=log, text=True
            )
        self.enter_context(process)
        self.callback(process.terminate)
        return process

    def mount_store(self, path, store=None, prefix=""):
        """Mounts `prefix` of the bucket `STORE_BUCKET` of `store` on `path`."""
        store = store or self.store
        options = [
            f"-oendpoint={store.url}",
            "-oaccess_key_id=env:AWS_ACCESS_KEY_ID",
            "-osecret_access_key=env:AWS_SECRET_ACCESS_KEY",
        ]
        uri = f"s3://{STORE_BUCKET}{prefix}"
        self.run("arustio", "fs", "mount", *options, path, uri, env=store.env)

    def credentials(self, *arguments):
        """Returns the endpoint that a shell has after evaluating `arustio s3 credentials`."""
        script = 'set -e; exports=$(arustio s3 credentials "$@"); eval "$exports"; env -0'
        output = self.run("sh", "-c", script, "sh", *arguments)
        env = dict(entry.split("=", 1) for entry in output.split("\0") if entry)
        names = "ENDPOINT_URL", "ACCESS_KEY_ID", "SECRET_ACCESS_KEY"
        return Endpoint(*(env[f"AWS_{name}"] for name in names), env.get("AWS_CA_BUNDLE"))

    def nodes(self):
        """Returns the addresses, files and process ID of each server, by its name."""
        return {node["name"]: node for node in json.loads(self._launcher("status"))["nodes"]}

    def kill(self, name, signal="KILL"):
        """Sends a signal to a server, and waits until it has exited."""
        self._launcher("kill", f"--signal={signal}", name)

    def restart(self, name, settings=None):
        """Starts a killed server, with additional `settings`."""
        self._launcher("start", name, env=self._settings | (settings or {}))

    def add_server(self, name, role):
        """Starts a server that has only `role`, and joins it with a token."""
        output = self.run("arustio", "admin", "join-token", "--role", role)
        token = re.search(r"arustio_join_\w+", output)[0]
        self._launcher("add", f"--role={role}", f"--token={token}", name)

    def add_endpoint(self, name):
        """Starts a server with only the S3 role, and returns its endpoint."""
        self.add_server(name, "s3")
        return dataclasses.replace(self.endpoint, url=f"http://{self.nodes()[name]['s3']}")

    def add_store(self, name):
        """Starts another store, and returns its process and its endpoint."""
        process, endpoint, _ = self._start_store(name, latency_ms=0)
        return process, endpoint

    def duckdb(self, endpoint, sql):
        """Runs `sql` in a new DuckDB process that uses `endpoint`, and returns its output."""
        scheme, address = endpoint.url.split("://")
        settings = f"""
            LOAD httpfs;
            CREATE SECRET (TYPE s3, ENDPOINT '{address}', URL_STYLE 'path',
                USE_SSL {scheme == "https"}, KEY_ID '{endpoint.access_key_id}',
                SECRET '{endpoint.secret_access_key}');
            SET http_retries = 0;
        """
        if endpoint.ca_bundle:
            settings += f"SET ca_cert_file = '{endpoint.ca_bundle}';"
        return self.run(*DUCKDB, stdin=f"{settings}\n{sql}")

    def store_requests(self, operation):
        """Returns the number of requests, such as "GetObject", that the store has received."""
        with open_url(f"{self._stats_url}/stats") as response:
            return json.load(response)["operations"].get(operation, {}).get("requests", 0)

    def _start_store(self, name, latency_ms):
        """Returns the store's process, its endpoint and the URL of its statistics."""
        flags = f"--bucket={STORE_BUCKET}", "--stats-listen=127.0.0.1:0", f"--delay-ms={latency_ms}"
        process = self.start(name, "fake-s3", *flags)
        urls = json.loads(process.stdout.readline())
        return process, Endpoint(urls["endpoint"], "test", "test-secret"), urls["stats"]

    def _start_servers(self, count, configure):
        shape = f"--meta={count}", "--block=0"
        if configure:
            self._launcher("up", *shape, "--no-start")
            configure(self)
        status = json.loads(self._launcher("up", *shape, "--detach", env=self._settings))
        self.callback(self._launcher, "down")
        self.env["ARUSTIO_SERVER"] = status["server"]
        self.endpoint = self.credentials("--endpoint", f"http://{status['nodes'][0]['s3']}")

    def _launcher(self, verb, *arguments, env=None):
        """Runs `arustio-cluster`. The servers that it starts inherit `env`."""
        launcher = "arustio-cluster", f"--bin-dir={self._bin_dir}"
        return self.run(*launcher, verb, f"--dir={self.directory / 'servers'}", *arguments, env=env)


def open_url(request, context=None):
    """Opens a URL or a `urllib.request.Request`, ignoring any proxy settings."""
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    return urllib.request.build_opener(*handlers).open(request)
