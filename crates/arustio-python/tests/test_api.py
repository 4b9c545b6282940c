"""The core API with valid input."""

import array
import errno
import gzip
import io
import json
import os
import pickle
import random
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath

import numpy as np
import pytest
from support import MIB, cli, proxied_mount, random_bytes, run_script

import arustio


@pytest.mark.parametrize("size", [0, 1, 300_000, 8 * MIB + 1, 21 * MIB])
def test_every_read_returns_what_was_written(server, client, root, store_dir, size):
    path, data = f"{root}/new/parent/f", random_bytes(size)
    client.write(path, data)
    assert Path(store_dir + path.removeprefix("/data")).read_bytes() == data
    for settings in [{}, {"local": {"enabled": False}}, {"read": {"cache": False}}]:
        with arustio.connect(server.address, **settings) as reader:
            assert type(reader.read(path)) is bytes
            assert reader.read(path) == data
            assert reader.read_many([path, path]) == [data, data]
            assert reader.read_ranges([(path, 0, None)]) == [data]
            buffer = bytearray(size + 3)
            assert reader.read_into(path, buffer) == size
            assert buffer == data + bytes(3)
            with reader.open(path) as file:
                assert b"".join(iter(lambda: file.read(70_001), b"")) == data


def test_ranges_are_clipped_and_count_from_the_end(client, root):
    path = f"{root}/f"
    client.write(path, b"0123456789")
    cases = {
        (2, 3): b"234",
        (8, 100): b"89",
        (10, None): b"",
        (99, 1): b"",
        (0, 0): b"",
        (-3, None): b"789",
        (-3, 1): b"7",
        (-99, 2): b"01",
    }
    assert {request: client.read(path, *request) for request in cases} == cases
    assert client.read_ranges((path, *request) for request in cases) == list(cases.values())


def test_buffers_of_any_shape_and_type_are_written_and_filled(client, root):
    path, matrix = f"{root}/f", np.arange(12, dtype=np.float32).reshape(3, 4)
    client.write(path, matrix)
    target = np.zeros_like(matrix)
    assert client.read_into(path, target) == 48
    assert (target == matrix).all()
    assert client.read_into(path, target[0], offset=16, length=16) == 16
    assert (target[0] == matrix[1]).all()
    fields = np.ones(2, dtype=[("Offset", "i4")])
    for data in [matrix.T, np.float64(2), np.zeros((0, 3)), fields, array.array("i", [1, 2])]:
        client.write(path, data)
        assert client.read(path) == data.tobytes()


def test_read_many_keeps_the_order_and_reports_each_failure(client, root):
    files = {f"{root}/{n}": random_bytes(n * 7, n) for n in range(200)}
    client.write_many(files)
    paths = random.Random(1).sample(list(files), 200)
    assert client.read_many(iter(paths)) == [files[path] for path in paths]
    assert client.read_many([]) == []
    results = client.read_many(["relative", f"{root}/no", root, paths[0]], return_exceptions=True)
    assert [(error.errno, error.filename) for error in results[:3]] == [
        (errno.EINVAL, "relative"),
        (errno.ENOENT, f"{root}/no"),
        (errno.EISDIR, root),
    ]
    assert results[3] == files[paths[0]]


def test_read_many_reads_the_listed_version_of_an_entry(server, client, root):
    client.write_many({f"{root}/cached": b"old", f"{root}/evicted": b"old"})
    client.load(root)
    entries = client.ls(root)
    cli(server, "fs", "free", f"{root}/evicted")
    client.write_many((entry.path, b"new") for entry in entries)
    assert client.read_many(entries) == [b"old", b"new"]
    assert client.read_many(pickle.loads(pickle.dumps(entries))) == [b"old", b"new"]
    assert client.read_many([entries[0]._replace(path=entries[1].path)]) == [b"new"]
    with pytest.raises(IsADirectoryError):
        client.read_many([client.stat(root)])
    with pytest.raises(TypeError, match="list of files"):
        client.read_many(entries[0])


def test_read_many_sends_a_whole_batch_to_the_store_concurrently(server, client, root, fake_s3):
    with proxied_mount(client, f"{root}/s3", fake_s3()) as proxy:
        paths = [f"{root}/s3/{n}" for n in range(64)]
        client.write_many((path, path.encode()) for path in paths)
        cli(server, "fs", "free", f"{root}/s3")
        client.ls(f"{root}/s3")
        proxy.stall()
        with ThreadPoolExecutor() as pool:
            result = pool.submit(client.read_many, paths)
            # A request that times out is sent again, so stop counting before that.
            deadline = time.monotonic() + 9
            waiting = [proxy.stalled.acquire(timeout=deadline - time.monotonic()) for _ in paths]
            proxy.resume()
            assert result.result() == [path.encode() for path in paths]
        assert all(waiting)


def test_write_many_copies_a_reused_buffer_and_the_last_write_wins(client, root):
    def items():
        buffer = bytearray()
        for name, data in [("a", b"1"), ("b", b"22"), ("a", b"333"), ("b", bytes(9 * MIB))]:
            buffer[:] = data
            yield f"{root}/{name}", buffer

    client.write_many(items())
    assert client.read_many([f"{root}/a", f"{root}/b"]) == [b"333", bytes(9 * MIB)]


@pytest.mark.parametrize("buffering", [-1, 0, 512])
def test_file_behaves_like_bytes_io(client, root, buffering):
    data, rng = random_bytes(19 * MIB), random.Random(2)
    client.write(f"{root}/f", data)
    model = io.BytesIO(data)
    with client.open(f"{root}/f", "rb", buffering=buffering) as file:
        assert file.info.size == len(data)
        for _ in range(400):
            if rng.random() < 0.3:
                seek = rng.choice([(rng.randrange(20 * MIB), 0), (700, 1), (-9999, 2)])
                assert file.seek(*seek) == model.seek(*seek)
            size = rng.choice([0, 1, 5000, 40_000, 900_000] * 6 + [3 * MIB, -1])
            assert file.read(size) == model.read(size)
            assert file.tell() == model.tell()
        with pytest.raises(io.UnsupportedOperation):
            file.fileno()
    with pytest.raises(ValueError, match="closed"):
        file.read(1)


@pytest.mark.parametrize("encoding", [None, "latin-1", "utf-16", "utf-8-sig"])
def test_text_files_match_the_built_in_ones(client, root, tmp_path, encoding):
    for mode in ["w", "a"]:
        with (
            client.open(f"{root}/f", mode, encoding=encoding, newline="\r\n") as file,
            open(tmp_path / "f", mode, encoding=encoding or "utf-8", newline="\r\n") as local,
        ):
            for target in [file, local]:
                print("größe", file=target)
            assert (file.tell(), file.mode, file.seekable()) == (local.tell(), mode, False)
    assert client.read(f"{root}/f") == (tmp_path / "f").read_bytes()
    with client.open(f"{root}/f", "r", encoding=encoding) as file:
        assert list(file) == ["größe\n"] * 2


def test_files_work_with_other_libraries(client, root):
    with client.open(f"{root}/a.npy", "wb") as file:
        np.save(file, np.arange(5))
    with client.open(f"{root}/a.txt", "wb") as file:
        np.savetxt(file, np.arange(2), fmt="%d")
    with client.open(f"{root}/a.tgz", "wb") as file, tarfile.open(fileobj=file, mode="w:gz") as tar:
        tar.addfile(tarfile.TarInfo("member"))
    assert np.load(client.open(f"{root}/a.npy")).tolist() == [0, 1, 2, 3, 4]
    assert client.read(f"{root}/a.txt") == b"0\n1\n"
    assert gzip.decompress(client.read(f"{root}/a.tgz")).startswith(b"member")


def test_file_appears_only_when_it_is_closed(client, root):
    file = client.open(f"{root}/f", "xb")
    assert file.write(b"a") + file.write(bytes(9 * MIB)) + file.write(b"z") == file.tell()
    file.flush()
    assert not client.exists(f"{root}/f")
    file.close()
    file.close()
    assert client.read(f"{root}/f") == b"a" + bytes(9 * MIB) + b"z"


def test_append_never_overwrites_a_concurrent_change(client, root, store_dir):
    for data in [b"one", b"two"]:
        with client.open(f"{root}/f", "ab") as file:
            file.write(data)
    assert client.read(f"{root}/f") == b"onetwo"
    stored = Path(store_dir + root.removeprefix("/data"), "f")
    file = client.open(f"{root}/f", "ab")
    stored.write_bytes(b"external")
    with pytest.raises(OSError) as caught:
        file.close()
    assert (caught.value.errno, stored.read_bytes()) == (errno.EBUSY, b"external")


def test_threads_share_a_client_and_a_writer(client, root):
    with client.open(f"{root}/log", "wb") as log, ThreadPoolExecutor(8) as pool:

        def work(n):
            client.write(f"{root}/{n}", bytes([n]) * 100_000)
            log.write(client.read(f"{root}/{n}"))

        list(pool.map(work, range(32)))
    data = client.read(f"{root}/log")
    records = sorted(data[start : start + 100_000] for start in range(0, len(data), 100_000))
    assert records == [bytes([n]) * 100_000 for n in range(32)]


def test_listings_and_changes_of_the_namespace(client, root):
    client.mkdir(f"{root}/a/b", parents=True)
    client.mkdir(f"{root}/a", exist_ok=True)
    client.write(f"{root}/a/f", b"abc")
    client.copy(f"{root}/a/f", f"{root}/c/g")
    info = client.stat(f"{root}/c/g")
    assert (info.name, info.size, info.is_file, info.is_dir) == ("g", 3, True, False)
    assert abs(info.mtime - time.time()) < 3600
    assert client.ls(f"{root}/c") == client.ls(f"{root}/c/g") == [info]
    found = [entry.path.removeprefix(root) for entry in client.find(root)]
    assert sorted(found) == ["/a", "/a/b", "/a/f", "/c", "/c/g"]
    assert list(client.walk(root + "/")) == [
        (root, ["a", "c"], []),
        (f"{root}/a", ["b"], ["f"]),
        (f"{root}/a/b", [], []),
        (f"{root}/c", [], ["g"]),
    ]
    walk = client.walk(root)
    next(walk)[1].remove("a")
    assert [directory for directory, _, _ in walk] == [f"{root}/c"]
    client.rename(f"{root}/c/g", f"{root}/a/f")
    assert client.stat(f"{root}/a/f").content_id == info.content_id
    client.remove(f"{root}/c")
    client.remove(f"{root}/a", recursive=True)
    assert client.ls(root) == []


def test_paths_can_be_urls_and_path_objects(client, root, url):
    client.write(PurePosixPath(root, "f"), b"x")
    urls = [f"{url}/f", f"arustio://{root}/f", f"arustio://{root[1:]}/f"]
    assert client.read_many(urls) == [b"x"] * 3
    assert client.stat("arustio://data").path == "/data"
    with pytest.raises(ValueError, match="names the server other:7411"):
        client.read(f"arustio://other:7411{root}/f")


def test_load_fills_the_cache_and_reports_progress(server, client, root, fake_s3, capsys):
    s3, mount = fake_s3(), f"{root}/s3"
    client.mount(mount, s3.uri, options=s3.options)
    files = {f"{mount}/{n}": random_bytes(1000, n) for n in range(10)}
    client.write_many(files)
    cli(server, "fs", "free", mount)
    updates, before = [], client.stats()
    report = client.load(mount, progress=lambda *update: updates.append(update))
    assert report == arustio.LoadReport(10, 10_000, 0, 10_000, 10)
    assert updates[-1] == (10_000, 10_000)
    loaded = client.stats()
    assert loaded.store_requests >= before.store_requests + 10
    assert loaded.store_bytes == before.store_bytes + 10_000
    s3.reset()
    assert client.read_many(files) == list(files.values())
    assert s3.requests("GetObject") == 0
    assert client.stats().cache_bytes == loaded.cache_bytes + 10_000
    assert client.load(f"{mount}/1").cache_bytes == 1000
    assert capsys.readouterr().err == ""
    client.load([mount], progress=True)
    assert "100%" in capsys.readouterr().err
    client.unmount(mount)
    assert not client.exists(f"{mount}/1")


@pytest.fixture
def token(server, root):
    """The token of a new administrator."""
    user = root.rpartition("/")[2]
    return json.loads(cli(server, "admin", "user", "add", user, "--admin", "--json"))["token"]


def test_settings_have_the_precedence_of_the_cli(server, tmp_path, monkeypatch):
    config = tmp_path / "config.toml"
    config.write_text(f'addresses = ["{server.address}"]')
    monkeypatch.setenv("ARUSTIO_CONFIG", str(config))
    assert arustio.connect().addresses == (server.address,)
    monkeypatch.setenv("ARUSTIO_SERVER", "127.0.0.1:1")
    with pytest.raises(ConnectionError, match=r"127\.0\.0\.1:1:"):
        arustio.connect()
    assert arustio.connect([server.address], request_timeout=2.5, read={"part": MIB}).exists("/")


def test_saved_login_is_used_only_for_its_own_server(server, token, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    cli(server, "login", stdin=token)
    assert arustio.connect().addresses == (server.address,)
    [token_file] = (tmp_path / "arustio" / "login.d").iterdir()
    token_file.write_text("damaged")
    with pytest.raises(PermissionError):
        arustio.connect()
    with arustio.Server() as other:
        assert arustio.connect(other.address).exists("/")


def test_pickle_has_a_token_only_if_it_was_an_argument(server, token, tmp_path, monkeypatch):
    (tmp_path / "token").write_text(token)
    monkeypatch.chdir(tmp_path)
    from_argument = arustio.connect(server.address, token=token)
    from_file = arustio.connect(server.address, token_file="token")
    monkeypatch.setenv("ARUSTIO_TOKEN", token)
    clients = [from_argument, from_file, arustio.connect(server.address)]
    pickles = [pickle.dumps(client) for client in clients]
    assert [token.encode() in data for data in pickles] == [True, False, False]
    assert token not in repr(clients)
    code = "import pickle; assert all(pickle.loads(bytes.fromhex(a)).ls() for a in sys.argv[1:])"
    run_script(server, "/", code, *(data.hex() for data in pickles), cwd="/")
    monkeypatch.setenv("ARUSTIO_TOKEN", "damaged")
    assert all(pickle.loads(data).exists("/") for data in pickles[:2])
    with pytest.raises(PermissionError):
        pickle.loads(pickles[2]).exists("/")


def test_log_goes_to_stderr_only_on_request(server, root, monkeypatch):
    code = "client.write(root + '/f', b'x')"
    assert run_script(server, root, code).stderr == ""
    monkeypatch.setenv("ARUSTIO_LOG", "debug")
    assert "DEBUG" in run_script(server, root, code).stderr


def test_dropped_clients_release_their_descriptors(server):
    arustio.connect(server.address).close()
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(50):
        arustio.connect(server.address).exists("/")
    while len(os.listdir("/proc/self/fd")) > before + 10:
        time.sleep(0.05)
