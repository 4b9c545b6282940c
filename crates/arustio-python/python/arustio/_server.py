"""Runs the bundled `arustio-server` as a child process."""

import atexit
import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from arustio._client import Client

# Runs the server until stdin is closed, then stops it and removes the temporary directory ($1).
# The kernel closes stdin however Python exits. PR_SET_PDEATHSIG would not do: it cannot remove the
# directory, and it fires when the thread that started the server exits.
_SUPERVISOR = """
temporary=$1; shift
"$@" </dev/null &
trap : TERM HUP
exec >/dev/null
read -r _
trap '' TERM HUP
kill 0
wait
[ -z "$temporary" ] || rm -rf -- "$temporary"
"""
# The server needs at most about 7 s for a graceful shutdown.
_STOP_TIMEOUT_SECONDS = 30
_MAX_LOG_LINES_IN_ERROR = 20

# Holds a reference to each server, so that `Server().connect()` stays usable.
_running: set[Server] = set()


class Server:
    """A private, single-node Arustio server for notebooks and tests.

    The constructor starts the bundled `arustio-server` on free loopback ports, and returns when it
    is ready. It runs until `stop()`, the end of a `with` block, or the exit of this process, even
    by SIGKILL. Ctrl-C and forked children do not affect it. Only the current user has access, and
    `ARUSTIO_*` variables and server configuration files are ignored.

    Files can be written only under a mount, so a misspelled bucket name is an error::

        with arustio.Server() as server:
            client = server.connect()
            client.mount("/bucket", "s3://bucket")
            client.write("/bucket/hello.txt", b"hello")

    To make it the default for `arustio:///path` URLs, `arustio.connect()` and the CLI in child
    processes, call `os.environ.update(server.env)`.

    Args:
        data_dir: The directory for the metadata, the disk cache, the log and the root store.
            It is retained, so a later server can continue with it. The default is a temporary
            directory that is deleted when the server stops.
        memory_cache: The capacity of the memory cache, in bytes or as a string such as "4GiB".
        disk_cache: The capacity of the disk cache, in the same units.
        mount_root: Whether to mount `data_dir/root-store` on `/`, which makes every path writable.
            **Without `data_dir`, those files are deleted when the server stops.**
        settings: Other server settings, such as `{"log.filter": "debug"}`.
        timeout: How long to wait for the server to become ready, in seconds.

    Attributes:
        address: The `host:port` that clients connect to.
        s3_endpoint: The URL of the S3 endpoint, or `None` if `settings` turn that role off.
            `arustio s3 credentials` prints the keys for it.
        data_dir: The absolute path of the data directory.
        log_file: The path of the server's log.

    Raises:
        FileNotFoundError: The `arustio-server` or `arustio` binary is not installed.
        TimeoutError: The server was not ready within `timeout`. The message includes its log.
        OSError: The server failed to start. The message includes its log.
    """

    def __init__(
        self,
        data_dir: str | os.PathLike[str] | None = None,
        *,
        memory_cache: int | str = "256MiB",
        disk_cache: int | str = "2GiB",
        mount_root: bool = False,
        settings: Mapping[str, str | int | bool] | None = None,
        timeout: float = 120.0,
    ) -> None:
        binary = find_binary("arustio-server")
        all_settings = {
            "block.memory.capacity": memory_cache,
            "block.disk.capacity": disk_cache,
            **(settings or {}),
        }
        env = _environment_without_settings()
        for key, value in all_settings.items():
            text = str(value).lower() if isinstance(value, bool) else str(value)
            env["ARUSTIO_" + key.upper().replace(".", "__")] = text

        self._clients: weakref.WeakSet[Client] = weakref.WeakSet()
        self._temporary = tempfile.mkdtemp(prefix="arustio-server-") if data_dir is None else ""
        self._supervisor: subprocess.Popen[bytes] | None = None
        self.data_dir = Path(self._temporary if data_dir is None else data_dir).absolute()
        self.log_file = self.data_dir / "server.log"
        _running.add(self)
        try:
            ready = self._start(binary, env, timeout)
            self.address = ready[ready.index("grpc") + 1]
            s3 = ready[ready.index("s3") + 1]
            self.s3_endpoint = None if s3 == "off" else f"http://{s3}"
            self._ca: str = json.loads(self._run_cli("whoami", "--json"))["ca"]
            if mount_root:
                store = self.data_dir / "root-store"
                store.mkdir(exist_ok=True)
                self._run_cli("fs", "mount", "/", f"file://{store}")
        except BaseException:
            self.stop()
            raise

    @property
    def env(self) -> dict[str, str]:
        """The environment variables that direct clients and the CLI to this server.

        They also override a token, CA or configuration file that is meant for another cluster.
        """
        unset = dict.fromkeys(["ARUSTIO_TOKEN", "ARUSTIO_TOKEN_FILE", "ARUSTIO_CA"], "")
        return {"ARUSTIO_SERVER": self.address, "ARUSTIO_CONFIG": os.devnull, **unset}

    def connect(self, **settings: Any) -> Client:
        """Returns a new client with administrator rights, which `stop()` closes.

        Args:
            **settings: Keyword arguments for `arustio.connect`.

        Raises:
            ConnectionError: The server has stopped.
        """
        from arustio import connect

        # Pass the credentials, so that those in the environment do not apply.
        if "token" not in settings and "token_file" not in settings:
            settings["token_file"] = self._local_token_file()
        client = connect(self.address, **{"ca": self._ca, **settings})
        self._clients.add(client)
        return client

    def stop(self) -> None:
        """Stops the server, waits for it to exit, and deletes its temporary directory.

        It does nothing if the server is already stopped, or if it is called in a forked child.
        """
        try:
            _running.remove(self)
        except KeyError:
            return
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._stop_supervisor)
            for client in list(self._clients):
                with contextlib.suppress(OSError):
                    client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<arustio.Server at {self.address}, data in {self.data_dir}>"

    def _start(self, binary: str, env: Mapping[str, str], timeout: float) -> list[str]:
        """Starts the server, and returns the words of the line that reports that it is ready."""
        self.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        command = [binary, "--listen", "127.0.0.1:0", "--data-dir", str(self.data_dir)]
        with self.log_file.open("ab") as log:
            log_start = log.tell()
            self._supervisor = subprocess.Popen(
                ["/bin/sh", "-c", _SUPERVISOR, "arustio-supervisor", self._temporary, *command],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=env,
                # A terminal and Jupyter send Ctrl-C to the whole process group.
                start_new_session=True,
            )
        assert self._supervisor.stdout is not None
        with self._supervisor.stdout as stdout:
            poll = select.poll()
            poll.register(stdout, select.POLLIN)
            timed_out = not poll.poll(max(timeout, 0) * 1000)
            line = b"" if timed_out else stdout.readline()
        if line.startswith(b"ready: grpc "):
            return line.decode(errors="replace").split()
        lines = self.log_file.read_bytes()[log_start:].decode(errors="replace").splitlines()
        tail = "\n".join(lines[-_MAX_LOG_LINES_IN_ERROR:])
        if timed_out:
            raise TimeoutError(f"arustio-server was not ready after {timeout} s; its log:\n{tail}")
        raise OSError(f"arustio-server failed to start; its log:\n{tail}")

    def _run_cli(self, *arguments: str) -> str:
        env = _environment_without_settings() | self.env
        # The CLI rejects a corrupt saved login, even one for another cluster.
        env["XDG_CONFIG_HOME"] = str(self.data_dir)
        command = [find_binary("arustio"), *arguments]
        result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise OSError(f"cannot set up the server: {result.stderr.strip()}")
        return result.stdout

    def _local_token_file(self) -> str:
        """Returns the server's token file, from the directories of `user_token_dirs` in Rust."""
        uid = os.geteuid()
        runtime_dirs = [os.environ.get("XDG_RUNTIME_DIR", ""), f"/run/user/{uid}"]
        dirs = [f"{path}/arustio" for path in runtime_dirs if path] + [f"/tmp/arustio-{uid}"]
        files = [f"{path}/{self.address}.token" for path in dirs]
        files = [file for file in files if os.path.isfile(file) and os.lstat(file).st_uid == uid]
        if not files:
            raise ConnectionError(f"the server at {self.address} has stopped; start a new one")
        return max(files, key=os.path.getmtime)

    def _stop_supervisor(self) -> None:
        if self._supervisor is not None:
            assert self._supervisor.stdin is not None
            # Send a line as well, in case a child that was forked by C code holds the pipe open.
            with contextlib.suppress(BrokenPipeError), self._supervisor.stdin as stdin:
                stdin.write(b"\n")
            try:
                self._supervisor.wait(_STOP_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                os.killpg(self._supervisor.pid, signal.SIGKILL)
                self._supervisor.wait()
        if self._temporary:
            shutil.rmtree(self._temporary, ignore_errors=True)


def find_binary(name: str) -> str:
    """Returns the path of a binary that was installed with this package, or else is on the PATH."""
    # Importing this takes tens of milliseconds.
    from importlib import metadata

    with contextlib.suppress(metadata.PackageNotFoundError):
        for file in metadata.files("arustio") or []:
            path = os.path.normpath(str(file.locate()))
            if file.name == name and os.path.isfile(path):
                return path
    # `pip install --target` puts the binaries next to the package, and records a wrong path.
    beside_package = Path(__file__).parent.parent / "bin"
    if found := shutil.which(name, path=beside_package) or shutil.which(name):
        return found
    raise FileNotFoundError(
        f"cannot find `{name}` in this package or on the PATH; "
        "install the wheel that `cargo xtask wheel` builds"
    )


def _environment_without_settings() -> dict[str, str]:
    """Returns this process's environment, changed so that every Arustio setting has its default."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("ARUSTIO_")}
    return env | {"ARUSTIO_CONFIG": os.devnull}


def _stop_all() -> None:
    for server in list(_running):
        server.stop()


def _disown_after_fork() -> None:
    """Keeps a forked child from stopping its parent's servers, or from keeping them alive."""
    for server in _running:
        if server._supervisor is not None and server._supervisor.stdin is not None:
            server._supervisor.stdin.close()
    _running.clear()


atexit.register(_stop_all)
os.register_at_fork(after_in_child=_disown_after_fork)
