"""Starts real Arustio servers and a store on free loopback ports."""

import contextlib
import json
import os
import re
import subprocess
from pathlib import Path


class Cluster(contextlib.ExitStack):
    """A cluster with one server, and a `fake-s3` store. `close` stops all processes."""

    def __init__(self, bin_dir, directory):
        super().__init__()
        self.directory = Path(directory)
        hidden = "ARUSTIO_", "AWS_", "XDG_"
        self.env = {key: value for key, value in os.environ.items() if not key.startswith(hidden)}
        self.env |= {
            "HOME": str(self.directory),
            "PATH": f"{Path(bin_dir).absolute()}{os.pathsep}{os.environ['PATH']}",
            "ARUSTIO_CONFIG": os.devnull,
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test-secret",
        }
        try:
            store = self._start("store", "fake-s3", "--bucket=store")
            self._store_url = json.loads(store.stdout.readline())["endpoint"]
            self.server, self.env["ARUSTIO_SERVER"] = self._start_server("server", "--init")
        except BaseException:
            self.close()
            raise

    def run(self, *arguments, token=None):
        """Runs a CLI command that must succeed, and returns its output."""
        env = self.env | ({"ARUSTIO_TOKEN": token} if token else {})
        result = subprocess.run(["arustio", *arguments], env=env, capture_output=True)
        assert result.returncode == 0, f"{arguments}\n{result.stderr.decode()}"
        return result.stdout.decode()

    def mount(self, path, files):
        """Mounts a new prefix of the store at `path`, and writes `files`, by relative path."""
        options = [
            f"-oendpoint={self._store_url}",
            "-oaccess_key_id=env:AWS_ACCESS_KEY_ID",
            "-osecret_access_key=env:AWS_SECRET_ACCESS_KEY",
        ]
        self.run("fs", "mount", *options, path, f"s3://store{path}")
        self.run("fs", "set-conf", path, "write.type=THROUGH")
        source = self.directory / f"source{path}"
        for name, content in files.items():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            (source / name).write_bytes(content)
        self.run("fs", "mirror", f"local:{source}", path)

    def add_user(self, name):
        """Creates a user, and returns its token."""
        return re.search(r"arustio_user_\w+", self.run("admin", "user", "add", name))[0]

    def login_url(self, token=None):
        return self.run("admin", "console", token=token).strip()

    def add_server(self, name):
        """Starts another metadata server, and returns its process."""
        token = self.run("admin", "join-token", "--role", "metadata").strip()
        flags = "--join", self.env["ARUSTIO_SERVER"], "--token", token
        return self._start_server(name, *flags)[0]

    def _start_server(self, name, *flags):
        """Returns the process and its gRPC address, once it is ready."""
        flags += "--listen=127.0.0.1:0", "--advertise=127.0.0.1", f"--data-dir={name}"
        env = {
            "ARUSTIO_BLOCK__MEMORY__CAPACITY": "256MiB",
            "ARUSTIO_BLOCK__DISK__CAPACITY": "1GiB",
        }
        process = self._start(name, "arustio-server", *flags, env=env)
        for line in process.stdout:
            if line.startswith("ready:"):
                return process, re.search(r"grpc (\S+)", line)[1]
        raise RuntimeError((self.directory / f"{name}.log").read_text())

    def _start(self, name, *command, env=None):
        """Starts a process that runs until `close`. Its stderr goes to NAME.log."""
        with (self.directory / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                command,
                env=self.env | (env or {}),
                cwd=self.directory,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self.enter_context(process)
        self.callback(process.terminate)
        return process
