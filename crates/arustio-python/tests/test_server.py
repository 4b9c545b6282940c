"""Tests `arustio.Server`: startup, isolation from other clusters, and cleanup."""

import os
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fsspec
import pytest

import arustio


def processes_using(directory: Path) -> list[int]:
    """Returns the IDs of the processes that have `directory` in their command line."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if bytes(directory) in file.read_bytes():
                found.append(int(file.parent.name))
        except OSError:
            continue  # The process has exited.
    return found


def leftovers(directory: Path) -> list[object]:
    return [*processes_using(directory), *directory.iterdir()]


@pytest.fixture
def temp_dir(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The directory in which this process and its children create temporary directories."""
    with tempfile.TemporaryDirectory() as path:
        monkeypatch.setenv("TMPDIR", path)
        monkeypatch.setattr(tempfile, "tempdir", path)
        yield Path(path)
        for pid in processes_using(Path(path)):
            os.kill(pid, signal.SIGKILL)


def run_with_server(code: str) -> subprocess.CompletedProcess[str]:
    """Runs `code` in a new interpreter and process group, in which `server` is running."""
    script = "import arustio, os, signal, sys, time\nserver = arustio.Server(mount_root=True)\n"
    command = [sys.executable, "-c", script + textwrap.dedent(code)]
    return subprocess.run(command, capture_output=True, text=True, start_new_session=True)


def test_root_is_writable_and_accepts_nested_mounts(tmp_path: Path) -> None:
    with arustio.Server(mount_root=True) as server:
        client = server.connect()
        client.write("/a", b"x")
        client.mount("/data", f"file://{tmp_path}")
        client.write("/data/b", b"y")
        assert client.read("/a") == b"x"
        assert (server.data_dir / "root-store/a").read_bytes() == b"x"
        assert (tmp_path / "b").read_bytes() == b"y"


def test_each_server_has_its_own_s3_endpoint() -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with arustio.Server() as first, arustio.Server() as second:
        assert first.s3_endpoint is not None
        assert first.s3_endpoint != second.s3_endpoint
        with pytest.raises(urllib.error.HTTPError) as rejected:
            opener.open(first.s3_endpoint)
        with rejected.value as response:
            assert b"<Code>AccessDenied</Code>" in response.read()


def test_a_write_outside_all_mounts_is_rejected_by_default(tmp_path: Path) -> None:
    with arustio.Server() as server:
        client = server.connect()
        with pytest.raises(OSError, match="mount"):
            client.write("/a", b"x")
        url = f"arustio://{server.address}/bucket/key"
        with pytest.raises(OSError, match="mount"), fsspec.open(url, "wb") as file:
            file.write(b"x")
        client.mount("/", f"file://{tmp_path}")
        client.write("/a", b"x")


def test_data_directory_is_retained_for_the_next_server(tmp_path: Path) -> None:
    # The path is longer than a UNIX socket's can be, and is not valid in a URL.
    data_dir = tmp_path / ("d" * 120) / "a b%20#c"
    with arustio.Server(data_dir, mount_root=True) as server:
        server.connect().write("/a", b"x")
    with arustio.Server(data_dir) as server:
        assert server.connect().read("/a") == b"x"


def test_cache_sizes_and_settings_reach_the_server() -> None:
    settings = {"audit.enabled": False}
    with arustio.Server(memory_cache=96 << 20, disk_cache="192MiB", settings=settings) as server:
        (pid,) = [
            pid
            for pid in processes_using(server.data_dir)
            if Path(f"/proc/{pid}/comm").read_text() == "arustio-server\n"
        ]
        variables = Path(f"/proc/{pid}/environ").read_text().split("\0")[:-1]
        env = dict(variable.split("=", 1) for variable in variables)
        config = subprocess.check_output([f"/proc/{pid}/exe", "--print-config"], env=env, text=True)
        assert 'capacity = "96MiB"' in config
        assert 'capacity = "192MiB"' in config
        assert not (server.data_dir / "audit.log").exists()


def test_startup_failure_shows_the_log_and_leaves_nothing(temp_dir: Path) -> None:
    with pytest.raises(OSError, match=r"(?s)failed to start.*capacity"):
        arustio.Server(memory_cache="plenty")
    assert leftovers(temp_dir) == []


def test_startup_timeout_leaves_nothing(temp_dir: Path) -> None:
    # A member of a cluster never becomes ready without the other members.
    members = '["1=127.0.0.1:1", "2=127.0.0.1:2", "3=127.0.0.1:3"]'
    with tempfile.NamedTemporaryFile(dir=temp_dir) as key:
        os.unlink(key.name)
        subprocess.run(["arustio-server", "--make-key", key.name], check=True)
        settings = {"cluster.members": members, "cluster.member": 1, "cluster.key_file": key.name}
        with pytest.raises(TimeoutError, match="not ready after 1 s"):
            arustio.Server(settings=settings, timeout=1)
    assert leftovers(temp_dir) == []


def test_data_directory_in_use_is_rejected_without_harming_its_server(
    server: arustio.Server, client: arustio.Client
) -> None:
    with pytest.raises(OSError, match=r"(?s)failed to start.*another"):
        arustio.Server(server.data_dir)
    assert (server.data_dir / "root-store").is_dir()
    assert client.exists("/data")


def test_servers_outlive_the_threads_that_started_them(temp_dir: Path) -> None:
    with ThreadPoolExecutor(3) as pool:
        servers = list(pool.map(lambda _: arustio.Server(mount_root=True), range(3)))
    for server in servers:
        server.connect().write("/address", server.address.encode())
    for server in servers:
        assert server.connect().read("/address") == server.address.encode()
        server.stop()
    assert leftovers(temp_dir) == []


def test_exception_in_with_block_stops_the_server(temp_dir: Path) -> None:
    with pytest.raises(ZeroDivisionError), arustio.Server() as server:
        assert len(processes_using(temp_dir)) == 2
        raise ZeroDivisionError
    assert leftovers(temp_dir) == []
    server.stop()
    with pytest.raises(ConnectionError, match="has stopped"):
        server.connect()


@pytest.mark.parametrize(("ending", "status"), [("pass", 0), ("raise KeyError", 1)])
def test_interpreter_exit_leaves_nothing(temp_dir: Path, ending: str, status: int) -> None:
    result = run_with_server(f"client = server.connect(); client.write('/a', b'x'); {ending}")
    assert result.returncode == status, result.stderr
    assert leftovers(temp_dir) == []


def test_sigkill_leaves_nothing_even_if_a_forked_child_survives(temp_dir: Path) -> None:
    result = run_with_server("""
        child = os.fork()
        if child == 0:
            os.closerange(0, 3)
            signal.pause()
        print(child, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    """)
    try:
        assert result.returncode == -signal.SIGKILL, result.stderr
        # The test's timeout bounds this loop.
        while leftovers(temp_dir):
            time.sleep(0.05)
    finally:
        os.kill(int(result.stdout), signal.SIGKILL)


def test_forked_child_does_not_stop_the_server() -> None:
    result = run_with_server("""
        with server:
            if os.fork() == 0:
                server.connect().write("/a", b"from the child")
                sys.exit()
            os.wait()
            print(server.connect().read("/a").decode())
    """)
    assert result.stdout == "from the child\n", result.stderr


def test_ctrl_c_does_not_reach_the_server() -> None:
    result = run_with_server("""
        try:
            os.killpg(0, signal.SIGINT)
            while True:
                time.sleep(0.01)
        except KeyboardInterrupt:
            server.connect().write("/a", b"x")
        print("stopping" in server.log_file.read_text())
    """)
    assert result.stdout == "False\n", result.stderr


def test_settings_for_another_cluster_are_ignored(
    server: arustio.Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "arustio"
    config.mkdir()
    token_file = tmp_path / "token"
    token_file.write_text(Path(server._local_token_file()).read_text())
    ca = "sha256:" + "ab" * 32
    (config / "server.toml").write_text('[server]\nrole = ["block"]\n')
    (config / "config.toml").write_text(f'token_file = "{token_file}"\nca = "{ca}"\n')
    login = f'addresses = ["{server.address}"]\ntoken_file = "{token_file}"\nca = "{ca}"\n'
    (config / "login.toml").write_text(login)
    foreign = {
        "XDG_CONFIG_HOME": str(tmp_path),
        "ARUSTIO_SERVER": server.address,
        "ARUSTIO_TOKEN": token_file.read_text().strip(),
        "ARUSTIO_TOKEN_FILE": str(token_file),
        "ARUSTIO_CA": ca,
        "ARUSTIO_JOIN_TOKEN": "invalid",
        "ARUSTIO_SERVER__ROLE": "block",
    }
    for name, value in foreign.items():
        monkeypatch.setenv(name, value)

    with arustio.Server(mount_root=True) as private:
        private.connect().write("/private", b"x")
        for name, value in private.env.items():
            monkeypatch.setenv(name, value)
        with arustio.connect() as client:
            assert client.read("/private") == b"x"
        with fsspec.open("arustio:///private") as file:
            assert file.read() == b"x"
        assert subprocess.check_output(["arustio", "fs", "cat", "/private"]) == b"x"


def test_cli_needs_only_the_address(server: arustio.Server, client: arustio.Client, root: str):
    client.write(f"{root}/a", b"x")
    command = ["arustio", "--server", server.address, "fs", "cat", f"{root}/a"]
    assert subprocess.check_output(command) == b"x"
