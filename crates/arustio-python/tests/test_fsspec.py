"""The behavior of the fsspec file system that fsspec's own suite does not cover."""

import errno
import gc
import gzip
import io
import multiprocessing
import os
import pickle
import subprocess
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import fsspec
import pytest
from fsspec.callbacks import Callback
from support import cli

import arustio


class Failure(Exception):
    """An error of the application."""


@pytest.fixture
def fs(server):
    return fsspec.filesystem("arustio", server=server.address)


@pytest.fixture(scope="module")
def other_server():
    with arustio.Server(mount_root=True) as server:
        yield server


@pytest.fixture
def same_path_on_both(client, other_server, root):
    """A path that contains b"first" on `server`, and b"second" on `other_server`."""
    path = f"{root}/file"
    client.write(path, b"first")
    other_server.connect().write(path, b"second")
    return path


@pytest.fixture
def bucket(client, fake_s3, root):
    """A mounted S3 bucket. Its `path` is the mount point."""
    s3 = fake_s3()
    s3.path = f"/bucket-{Path(root).name}"
    client.mount(s3.path, s3.uri, options=s3.options)
    yield s3
    client.unmount(s3.path)


def contents(fs, directory):
    return {path.removeprefix(f"{directory}/"): fs.cat_file(path) for path in fs.find(directory)}


def test_urls_work_in_a_new_interpreter_without_an_import(default_server, client, root, url):
    script = f"""
import fsspec, sys
assert "arustio" not in sys.modules
with fsspec.open("arustio://{root}/new/file", "w") as file:
    file.write("hello")
with fsspec.open("{url}/new/file", "r") as file:
    print(file.read())
"""
    assert subprocess.check_output([sys.executable, "-c", script]) == b"hello\n"
    assert client.read(f"{root}/new/file") == b"hello"


@pytest.mark.parametrize(
    "form",
    ["arustio://{server}/{path}", "arustio:///{path}", "arustio://{path}", "/{path}", "{path}"],
)
def test_every_form_of_a_path_works_and_is_retained(fs, server, client, root, tmp_path, form):
    base = form.format(server=server.address, path=root[1:])
    name = base.removeprefix("arustio://")
    fs.pipe({f"{base}/a": b"1", f"{base}/dir/b": b"22"})
    assert client.read(f"{root}/dir/b") == b"22"

    assert fs.ls(base) == fs.ls(f"{base}/") == [f"{name}/a", f"{name}/dir"]
    assert fs.ls(f"{base}/a") == [f"{name}/a"]
    assert fs.find(base) == [f"{name}/a", f"{name}/dir/b"]
    assert fs.glob(f"{base}/*/b") == fs.glob(f"{base}/**/b") == [f"{name}/dir/b"]
    assert list(fs.walk(base)) == [(name, ["dir"], ["a"]), (f"{name}/dir", [], ["b"])]
    assert fs.info(f"{base}/a")["name"] == f"{name}/a"
    assert fs.cat(f"{base}/**") == {f"{name}/a": b"1", f"{name}/dir/b": b"22"}
    assert fs.cat(fs.find(base)) == fs.cat(base, recursive=True) == fs.cat(f"{base}/**")
    assert fs.du(base) == 3
    with fsspec.open(fs.unstrip_protocol(fs.find(base)[0])) as file:
        assert file.read() == b"1"

    fs.copy(f"{base}/dir", f"{base}/copy", recursive=True)
    fs.mv(f"{base}/a", f"{base}/copy")
    fs.get(f"{base}/copy", tmp_path / "local", recursive=True)
    fs.put(tmp_path / "local", f"{base}/uploaded", recursive=True)
    fs.rm([f"{base}/dir", f"{base}/copy"], recursive=True)
    assert contents(fs, root) == {"uploaded/a": b"1", "uploaded/b": b"22"}


def test_the_root_can_be_listed_in_every_form(fs, server):
    assert "/data" in fs.ls("/")
    assert "data" in fs.ls("arustio://")
    assert f"{server.address}/data" in fs.ls(f"arustio://{server.address}")
    assert fs.glob("/dat?") == ["/data"]
    assert fs.glob("arustio://dat?") == ["data"]


def test_a_first_component_without_a_port_is_a_directory(default_server, client, root):
    client.write(f"{root}/key", b"value")
    fs, path = fsspec.url_to_fs(f"arustio://{root[1:]}/key")
    assert path == f"{root[1:]}/key"
    assert fs.cat(path) == b"value"


def test_a_url_is_served_by_the_server_that_it_names(
    default_server, other_server, same_path_on_both
):
    path = same_path_on_both
    first, second = (f"arustio://{s.address}{path}" for s in (default_server, other_server))
    for fs in fsspec.filesystem("arustio"), fsspec.url_to_fs(first)[0]:
        assert (fs.cat(path), fs.cat(first), fs.cat(second)) == (b"first", b"first", b"second")
        assert fs.cat_ranges([second, first, second], 0, 3) == [b"sec", b"fir", b"sec"]
    with fsspec.open_files([first, second]) as files:
        assert [file.read() for file in files] == [b"first", b"second"]

    fs, stripped = fsspec.url_to_fs(second)
    assert fs.cat(path) == b"second"
    assert fs.unstrip_protocol(path) == fs.unstrip_protocol(stripped) == second
    assert ["arustio://" + match for match in fs.glob(stripped + "*")] == [second]


def test_files_can_be_copied_but_not_moved_between_servers(fs, other_server, same_path_on_both):
    path = same_path_on_both
    remote = f"arustio://{other_server.address}{path}"
    with pytest.raises(OSError, match="use copy and rm") as raised:
        fs.mv(path, remote)
    assert raised.value.errno == errno.EXDEV
    assert fs.cat(remote) == b"second"
    fs.copy(path, remote)
    assert fs.cat(remote) == b"first"


def test_cached_instances_follow_the_environment(
    server, other_server, same_path_on_both, monkeypatch
):
    monkeypatch.setenv("ARUSTIO_SERVER", server.address)
    first = fsspec.filesystem("arustio")
    assert fsspec.filesystem("arustio") is first
    monkeypatch.setenv("ARUSTIO_SERVER", other_server.address)
    assert fsspec.filesystem("arustio").cat(same_path_on_both) == b"second"
    assert first.cat(same_path_on_both) == b"first"
    assert pickle.loads(pickle.dumps(first)).cat(same_path_on_both) == b"first"


def test_an_instance_that_connects_after_the_environment_changed_is_not_reused(server, monkeypatch):
    monkeypatch.setenv("AWS_PROFILE", "first")
    fs = fsspec.filesystem("arustio", server=server.address)
    monkeypatch.delenv("AWS_PROFILE")
    assert fs.exists("/data")
    monkeypatch.setenv("AWS_PROFILE", "first")
    assert fsspec.filesystem("arustio", server=server.address) is not fs


def test_a_wrong_token_never_gets_a_cached_connection(server, url, monkeypatch):
    assert fsspec.url_to_fs(url)[0].exists(url)
    with pytest.raises((PermissionError, ValueError), match="token"):
        fsspec.url_to_fs(url, token="arustio_user_00")[0].exists(url)
    monkeypatch.setenv("ARUSTIO_TOKEN", "arustio_user_00")
    with pytest.raises((PermissionError, ValueError), match="token"):
        fsspec.url_to_fs(url)[0].exists(url)


def test_threads_share_one_client(server, fs):
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(fsspec.filesystem, "arustio", server=server.address).result()
    assert other.client is fs.client


def test_an_unreachable_server_is_not_reported_as_a_missing_file():
    fs = fsspec.filesystem("arustio", server="127.0.0.1:1", request_timeout="100ms")
    for method in fs.exists, fs.isdir, fs.isfile, fs.find:
        with pytest.raises(ConnectionError):
            method("/data")


def test_s3fs_options_are_ignored_and_unknown_ones_are_rejected(url):
    options = {"anon": False, "key": "k", "secret": "s", "token": "t", "client_kwargs": {}}
    assert fsspec.url_to_fs(url, **options)[0].exists(url)
    with pytest.raises((TypeError, ValueError), match="tokn"):
        fsspec.url_to_fs(url, tokn="t")[0].exists(url)


def test_file_systems_and_readers_can_be_pickled(fs, root, url):
    fs.pipe(f"{root}/file", b"0123456789")
    assert fsspec.AbstractFileSystem.from_json(fs.to_json()).cat(f"{root}/file") == b"0123456789"
    with pickle.loads(pickle.dumps(fsspec.open(f"{url}/file"))) as file:
        file.seek(4)
        with pickle.loads(pickle.dumps(file)) as copy:
            assert copy.read() == b"456789"


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_file_system_works_on_both_sides_of_a_fork(fs, root):
    fs.pipe({f"{root}/a": b"1", f"{root}/b": b"2"})
    child = multiprocessing.get_context("fork").Process(
        target=lambda: fs.copy(f"{root}/?", f"{root}/copy/")
    )
    child.start()
    child.join()
    assert contents(fs, f"{root}/copy") == {"a": b"1", "b": b"2"}


@pytest.mark.parametrize("cache", ["simplecache", "filecache", "blockcache"])
def test_local_caches_can_be_chained_and_do_not_mix_servers(
    server, other_server, same_path_on_both, tmp_path, cache
):
    options = {cache: {"cache_storage": str(tmp_path)}}
    for address, expected in [(server.address, b"first"), (other_server.address, b"second")] * 2:
        with fsspec.open(f"{cache}::arustio://{address}{same_path_on_both}", **options) as file:
            assert file.read() == expected


def test_archives_can_be_chained(fs, url):
    with fsspec.open(f"{url}/a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("inner.txt", "hello")
    with fsspec.open(f"zip://inner.txt::{url}/a.zip") as file:
        assert file.read() == b"hello"


def test_a_mapper_behaves_like_a_dictionary(url):
    mapper = fsspec.get_mapper(url)
    mapper["a/b"] = b"1"
    mapper.setitems({"c": b"2", "d": b"3"})
    del mapper["d"]
    assert dict(mapper) == {"a/b": b"1", "c": b"2"}
    assert mapper.getitems(["c", "c/below", "d"], on_error="omit") == {"c": b"2"}
    with pytest.raises(KeyError):
        mapper["d"]


def test_keys_change_with_the_contents(fs, root, bucket):
    for path in f"{root}/file", f"{bucket.path}/file":
        keys = []
        for data in b"1", b"2", b"3":
            fs.pipe(path, data)
            keys.append((fs.ukey(path), fs.checksum(path), fs.info(path)["etag"]))
            assert keys[-1][:2] == (fs.ukey(path), fs.checksum(fs.unstrip_protocol(path)))
        assert [len(set(column)) for column in zip(*keys, strict=True)] == [3, 3, 3]


def test_modified_is_the_time_in_the_store(fs, root, store_dir):
    directory = Path(store_dir, Path(root).name + "-external")
    directory.mkdir()
    (directory / "file").touch()
    os.utime(directory / "file", (86400, 86400))
    subprocess.run(
        ["arustio", "--server", fs.storage_options["server"], "fs", "sync", "/data"], check=True
    )
    assert fs.modified(f"{root}-external/file") == datetime(1970, 1, 2, tzinfo=UTC)


def test_ranges_behave_like_slices(fs, root):
    path, data = f"{root}/file", b"0123456789"
    fs.pipe(path, data)
    bounds = [None, -20, -3, 0, 4, 10, 20]
    slices = [(start, end) for start in bounds for end in bounds]
    expected = [data[start:end] for start, end in slices]
    assert [fs.cat_file(path, start, end) for start, end in slices] == expected
    assert fs.cat_ranges([path] * len(slices), *zip(*slices, strict=True)) == expected


def test_batched_reads_report_each_missing_file(fs, root):
    present, missing = f"{root}/present", f"{root}/missing"
    fs.pipe(present, b"123")
    for start, end in (None, None), (1, 2), (1, -1):
        results = fs.cat_ranges([missing, present, f"{present}/below"], start, end)
        assert [type(result) for result in results] == [FileNotFoundError, bytes, FileNotFoundError]
        with pytest.raises(FileNotFoundError):
            fs.cat_ranges([present, missing], start, end, on_error="raise")
    with pytest.raises(FileNotFoundError, match="missing"):
        fs.cat([present, missing])
    assert fs.cat([present, missing], on_error="omit") == {present: b"123"}
    assert isinstance(fs.cat([present, missing], on_error="return")[missing], FileNotFoundError)
    assert fs.cat([]) == {}


def test_a_path_below_a_file_is_missing(fs, root):
    fs.pipe(f"{root}/file", b"")
    for path in f"{root}/missing", f"{root}/file/below":
        assert not (fs.exists(path) or fs.isdir(path) or fs.isfile(path))
        assert fs.find(path) == fs.glob(f"{path}/*") == []
        for method in fs.info, fs.ls, fs.cat, fs.open:
            with pytest.raises(FileNotFoundError):
                method(path)


def test_find_limits_the_depth(fs, root):
    fs.pipe({f"{root}/a": b"", f"{root}/b/c": b"", f"{root}/b/d/e": b""})
    assert fs.find(root, maxdepth=1) == fs.find(f"{root}/a") == [f"{root}/a"]
    found = fs.find(root, maxdepth=2, withdirs=True, detail=True)
    assert list(found) == [root + suffix for suffix in ("", "/a", "/b", "/b/c", "/b/d")]
    assert found[f"{root}/b/c"] == fs.info(f"{root}/b/c")


@pytest.mark.parametrize("cache_type", [None, "readahead", "background", "all"])
def test_a_reader_mixes_reads_lines_and_seeks(fs, root, cache_type):
    fs.pipe(f"{root}/file", b"one\ntwo\nthree\nfour")
    with fs.open(f"{root}/file", block_size=5, cache_type=cache_type) as file:
        buffer = bytearray(3)
        assert (file.size, file.read(2), file.readline()) == (18, b"on", b"e\n")
        assert (file.readinto(buffer), buffer, file.tell()) == (3, b"two", 7)
        assert list(file) == [b"\n", b"three\n", b"four"]
        file.seek(-2, os.SEEK_END)
        assert (file.read(100), file.read(1), file.readinto(buffer)) == (b"ur", b"", 0)
        with pytest.raises(io.UnsupportedOperation):
            file.fileno()


def test_a_reader_never_mixes_two_versions(fs, bucket):
    path, size = f"{bucket.path}/file", 12 << 20
    fs.pipe(path, b"a" * size)
    with fs.open(path) as file:
        assert file.read(1) == b"a"
        fs.pipe(path, b"b" * size)
        file.seek(size - 1)
        try:
            assert file.read() == b"a"
        except OSError as error:
            assert error.errno == errno.ESTALE


@pytest.fixture
def other_cluster(other_server, bucket):
    """A client that writes the bucket without the knowledge of `server`."""
    with other_server.connect() as client:
        client.mount(bucket.path, bucket.uri, options=bucket.options)
        yield client
        client.unmount(bucket.path)


@pytest.mark.parametrize("size", [1000, 3 << 20])
@pytest.mark.parametrize("method", ["open", "cat_file"])
@pytest.mark.parametrize("is_start_cached", [False, True])
def test_a_file_that_was_replaced_before_the_call_is_read_whole(
    fs, bucket, other_cluster, size, method, is_start_cached
):
    path, old, new = f"{bucket.path}/file", b"a" * size, b"b" * 2 * size
    other_cluster.write(path, old)
    assert fs.size(path) == size
    if is_start_cached:
        assert fs.cat_file(path, 0, 1) == b"a"
    other_cluster.write(path, new)
    data = fs.open(path).read() if method == "open" else fs.cat_file(path)
    # A small file may be fully cached.
    assert data == new or (data == old and is_start_cached and size == 1000)


def test_get_revalidates_a_fully_cached_file(fs, bucket, other_cluster, tmp_path):
    path = f"{bucket.path}/file"
    other_cluster.write(path, b"old")
    fs.client.load(path, progress=False)
    other_cluster.write(path, b"newer")
    fs.get(path, tmp_path / "file")
    assert (tmp_path / "file").read_bytes() == b"newer"


def test_reading_a_small_uncached_file_takes_one_request(fs, bucket, other_cluster):
    path = f"{bucket.path}/file"
    other_cluster.write(path, b"data")
    fs.ls(bucket.path)
    bucket.reset()
    with fs.open(path) as file:
        assert file.read() == b"data"
    assert bucket.requests() == 1


@pytest.mark.parametrize("renamed", ["dir", "dir/file"])
def test_a_reader_follows_a_rename(fs, client, bucket, other_cluster, renamed):
    path, size = f"{bucket.path}/dir/file", 12 << 20
    other_cluster.write(path, b"a" * size)
    with fs.open(path) as file:
        assert file.read(1) == b"a"
        client.rename(f"{bucket.path}/{renamed}", f"{bucket.path}/moved")
        file.seek(size - 1)
        assert file.read() == b"a"


def test_write_modes(fs, root):
    path = f"{root}/new/directory/file"
    with fs.open(path, "xb") as file:
        assert (file.write(b"one"), file.tell()) == (3, 3)
        file.flush()
        assert not fs.exists(path)
        with pytest.raises(io.UnsupportedOperation):
            file.fileno()
    with pytest.raises(ValueError, match="closed"):
        file.write(b"late")
    with fs.open(path, "a") as file:
        file.write(" two")
    assert fs.cat(path) == b"one two"
    with pytest.raises(FileExistsError):
        fs.put_file(__file__, path, mode="create")
    with pytest.raises(NotImplementedError, match="use r, w, x or a"):
        fs.open(path, "r+b")


@pytest.mark.parametrize("compression", ["gzip", "bz2", "xz", "zip"])
def test_compressed_files_are_published_on_close(fs, root, compression):
    with fs.open(f"{root}/file", "w", compression=compression) as file:
        file.write("hello")
    assert fs.cat(f"{root}/file") != b"hello"
    assert fs.read_text(f"{root}/file", compression=compression) == "hello"


@pytest.mark.filterwarnings("ignore:.*was discarded, because")
@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize(("mode", "data"), [("wb", b"partial"), ("w", "partial"), ("a", "partial")])
@pytest.mark.parametrize("through_open_file", [False, True])
def test_an_exception_in_a_with_block_keeps_the_old_file(
    fs, url, through_open_file, mode, data, compression
):
    fs.pipe(f"{url}/file", b"old")
    open_file = fsspec.open if through_open_file else fs.open
    with pytest.raises(Failure), open_file(f"{url}/file", mode, compression=compression) as file:
        file.write(data)
        raise Failure
    assert fs.cat(f"{url}/file") == b"old"
    fs.pipe(f"{url}/file", b"the path is not locked")


def test_an_exception_that_is_handled_does_not_discard_a_file(fs, url):
    file = fs.open(f"{url}/closed-in-handler", "wb")
    try:
        with io.BytesIO():
            raise Failure
    except Failure:
        file.close()

    with fsspec.open(f"{url}/handled-inside", "wb"), pytest.raises(Failure):
        raise Failure

    class Reporter:
        def __enter__(self):
            pass

        def __exit__(self, *exc_info):
            with fsspec.open(f"{url}/written-in-exit.gz", "wb", compression="infer") as file:
                file.write(b"report")

    with pytest.raises(Failure), Reporter():
        raise Failure

    assert fs.exists(f"{url}/closed-in-handler")
    assert fs.exists(f"{url}/handled-inside")
    assert gzip.decompress(fs.cat(f"{url}/written-in-exit.gz")) == b"report"


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("is_in_cycle", [False, True])
@pytest.mark.parametrize(("mode", "data"), [("wb", b"all"), ("ab", b"all"), ("w", "all")])
def test_a_dropped_file_is_published_only_under_a_new_name(
    fs, root, capsys, mode, data, is_in_cycle, compression
):
    def drop(data):
        holder = [fs.open(f"{root}/file", mode, compression=compression)]
        holder[0].write(data)
        holder.append(holder if is_in_cycle else None)
        del holder
        gc.collect()

    with pytest.warns(arustio.UnclosedFileWarning, match="file was not closed, so it was publ"):
        drop(data)
    assert capsys.readouterr().err == ""
    drop(data[:1])
    assert f"error: {root}/file was not closed, and was discarded" in capsys.readouterr().err
    with fs.open(f"{root}/file", compression=compression) as file:
        assert file.read() == b"all"


def test_a_dropped_file_does_not_replace_an_object_from_another_program(
    fs, root, store_dir, capsys
):
    stored = Path(store_dir, Path(root).name, "file")
    file = fs.open(f"{root}/file", "wb")
    file.write(b"partial")
    stored.write_bytes(b"other")
    del file
    assert "was discarded" in capsys.readouterr().err
    assert stored.read_bytes() == b"other"


def test_a_dropped_file_is_discarded_after_a_failed_write_or_without_autocommit(fs, root):
    file = fs.open(f"{root}/failed", "wb")
    file.write(b"partial")
    released = memoryview(b"rest")
    released.release()
    with pytest.raises(ValueError, match="released"):
        file.write(released)
    del file
    with pytest.warns(arustio.UnclosedFileWarning, match="discarded"):
        fs.open(f"{root}/uncommitted", "wb", autocommit=False).write(b"all")
        fs.transaction.files.clear()  # fsspec retains the file for the next transaction.
    assert fs.ls(root) == []


def test_rm_discards_a_file_that_is_being_written(fs, root):
    fs.pipe(f"{root}/old", b"old")
    for name in "old", "new":
        with fs.open(f"{root}/{name}", "wb") as file:
            file.write(b"partial")
            fs.rm(f"{root}/{name}")
        with pytest.raises(FileNotFoundError):
            fs.rm(f"{root}/{name}", recursive=True)
    assert fs.find(root) == []


@pytest.mark.parametrize("ending", ["pass", "raise KeyError"])
def test_exit_publishes_new_files_unless_their_writing_was_interrupted(fs, url, ending):
    fs.pipe(f"{url}/old", b"old")
    script = f"""
import fsspec, threading
binary = fsspec.open("{url}/binary", "wb").open()
binary.write(b"all")
text = fsspec.open("{url}/text", "w").open()
text.write("all")
old = fsspec.open("{url}/old", "wb").open()
old.write(b"partial")
started = threading.Event()
def write_forever():
    with fsspec.open("{url}/daemon", "wb"):
        started.set()
        threading.Event().wait()
threading.Thread(target=write_forever, daemon=True).start()
started.wait()
{ending}
"""
    errors = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True).stderr
    new = {"binary": b"all", "text": b"all"} if ending == "pass" else {}
    assert contents(fs, url.removeprefix("arustio://")) == {"old": b"old"} | new
    for name in "binary", "text", "old", "daemon":
        assert f"/{name} was not closed" in errors


def test_a_transaction_publishes_its_files_at_the_end_or_not_at_all(fs, root, tmp_path):
    (tmp_path / "local").write_bytes(b"3")
    fs.pipe(f"{root}/source", b"4")

    def write_files():
        fs.write_text(f"{root}/out/a", "1")
        fs.pipe(f"{root}/out/b", b"replaced in the same transaction")
        fs.pipe(f"{root}/out/b", b"2")
        fs.put(tmp_path / "local", f"{root}/out/c")
        fs.copy(f"{root}/source", f"{root}/out/d")
        assert fs.find(f"{root}/out") == []

    with pytest.raises(Failure), fs.transaction:
        write_files()
        raise Failure
    assert fs.find(f"{root}/out") == []
    with fs.transaction:
        write_files()
    assert contents(fs, f"{root}/out") == {"a": b"1", "b": b"2", "c": b"3", "d": b"4"}


def test_without_autocommit_a_file_is_published_by_commit(fs, root):
    files = [fs.open(f"{root}/{name}", "wb", autocommit=False) for name in "ab"]
    for file in files:
        with file:
            file.write(b"data")
    assert fs.ls(root) == []
    files[0].commit()
    files[1].discard()
    assert contents(fs, root) == {"a": b"data"}


def test_transfers_report_files_and_bytes(fs, root, tmp_path):
    sizes = {"a": 0, "b": 3, "c": fs.blocksize + 1}
    (tmp_path / "up").mkdir()
    for name, size in sizes.items():
        (tmp_path / "up" / name).write_bytes(bytes(size))

    class Progress(Callback):
        def __init__(self):
            super().__init__()
            self.files = {}

        def branched(self, source, target, **kwargs):
            return self.files.setdefault(Path(source).name, Callback())

    up, down = Progress(), Progress()
    fs.put(f"{tmp_path}/up/*", f"{root}/", callback=up)
    fs.get(f"{root}/*", f"{tmp_path}/down/", callback=down)
    for progress in up, down:
        assert (progress.size, progress.value) == (3, 3)
        assert {name: (file.size, file.value) for name, file in progress.files.items()} == {
            name: (size, size) for name, size in sizes.items()
        }
    assert {path.name: path.stat().st_size for path in (tmp_path / "down").iterdir()} == sizes


def test_a_failed_transfer_raises_and_publishes_nothing(fs, root, tmp_path):
    def fail(size, value):
        if value:
            raise Failure

    with pytest.raises(Failure):
        fs.put_file(__file__, f"{root}/file", callback=Callback(hooks={"fail": fail}))
    with pytest.raises(FileNotFoundError):
        fs.put([f"{tmp_path}/a", f"{tmp_path}/b"], [f"{root}/a", f"{root}/b"])
    assert fs.ls(root) == []


def test_mv_renames_without_reading_the_data(fs, root, store_dir):
    fs.pipe(f"{root}/dir/file", b"data")
    stored = Path(store_dir, Path(root).name)
    inode = (stored / "dir/file").stat().st_ino
    fs.mv(f"{root}/dir", f"{root}/new/parent/dir", recursive=True)
    assert not fs.exists(f"{root}/dir")
    assert (stored / "new/parent/dir/file").stat().st_ino == inode


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("src/a", "dst/b", {"src/sub/c": b"c", "dst/b": b"a"}),
        ("src/a", "dst", {"src/sub/c": b"c", "dst/a": b"a", "dst/b": b"b"}),
        ("src/a", "new/", {"src/sub/c": b"c", "new/a": b"a", "dst/b": b"b"}),
        ("src/a", "src", {"src/sub/c": b"c", "src/a": b"a", "dst/b": b"b"}),
        ("src", "src", {"src/sub/c": b"c", "src/a": b"a", "dst/b": b"b"}),
        ("src", "dst", {"dst/src/sub/c": b"c", "dst/src/a": b"a", "dst/b": b"b"}),
        ("src/", "dst", {"dst/sub/c": b"c", "dst/a": b"a", "dst/b": b"b"}),
        ("src/*", "dst", {"dst/sub/c": b"c", "dst/a": b"a", "dst/b": b"b"}),
    ],
)
def test_mv_chooses_the_target_as_copy_does(fs, root, source, target, expected):
    fs.pipe({f"{root}/src/a": b"a", f"{root}/src/sub/c": b"c", f"{root}/dst/b": b"b"})
    fs.mv(f"{root}/{source}", f"{root}/{target}", recursive=True)
    assert contents(fs, root) == expected


def test_mv_between_mounts_is_rejected(fs, root, bucket):
    files = {"dir/a": b"a", "c": b"c"}
    fs.pipe({f"{root}/{name}": data for name, data in files.items()})
    for source in "dir", "dir/", "dir/*", "c":
        for target in bucket.path, f"{bucket.path}/new/parent/":
            with pytest.raises(OSError, match="different mount") as raised:
                fs.mv(f"{root}/{source}", target, recursive=True)
            assert raised.value.errno == errno.EXDEV
    assert contents(fs, root) == files
    assert fs.ls(bucket.path) == []


def test_copy_within_a_bucket_moves_no_data_through_the_client(fs, bucket):
    files = {"a": b"a" * (2 * fs.blocksize), "b": b"b"}
    fs.pipe({f"{bucket.path}/dir/{name}": data for name, data in files.items()})
    before = fs.client.stats()
    fs.copy(f"{bucket.path}/dir", f"{bucket.path}/copy", recursive=True)
    fs.client.copy(f"{bucket.path}/dir/a", f"{bucket.path}/new/parent/a")
    assert fs.client.stats()[1:] == before[1:]
    assert contents(fs, f"{bucket.path}/copy") == files
    assert fs.cat(f"{bucket.path}/new/parent/a") == files["a"]


def test_a_rejected_mv_changes_nothing(fs, root):
    fs.pipe({f"{root}/a": b"a", f"{root}/b": b"b"})
    with pytest.raises(FileNotFoundError):
        fs.mv(f"{root}/missing", f"{root}/new/file")
    with pytest.raises(ValueError, match="use two calls"):
        fs.mv([f"{root}/a", f"{root}/b"], [f"{root}/b", f"{root}/c"])
    assert fs.cat(f"{root}/*") == {f"{root}/a": b"a", f"{root}/b": b"b"}
    assert not fs.exists(f"{root}/new")


def test_rm_removes_only_what_is_specified(fs, root):
    names = ["a.txt", "b.csv", "c", "dir/d", "dir/sub/e", "tree/f/g"]
    fs.pipe({f"{root}/{name}": b"" for name in names})
    fs.rm(f"{root}/dir")
    for name in "dir", "c":
        with pytest.raises(FileExistsError):
            fs.rmdir(f"{root}/{name}")
    fs.rm([f"{root}/missing", f"{root}/c"])
    fs.rm(f"{root}/*.txt")
    fs.rm(f"{root}/dir", recursive=True, maxdepth=1)
    fs.rm(f"{root}/tree/**", recursive=True)
    assert list(contents(fs, root)) == ["b.csv", "dir/sub/e"]


@pytest.mark.parametrize("recursive", [False, True])
def test_rm_of_many_files_takes_a_few_requests_and_writes_no_marker(fs, bucket, recursive):
    files = {f"{bucket.path}/table/k={number % 10}/{number}": b"x" for number in range(300)}
    fs.pipe(files | {f"{bucket.path}/tree/deep/file": b"x"})
    bucket.reset()
    fs.rm(list(files), recursive=recursive)
    # Two listings, and a DeleteObjects for every 256 keys.
    assert bucket.requests() == 4
    assert not fs.exists(f"{bucket.path}/table")
    fs.rm(f"{bucket.path}/tree/deep", recursive=True)
    assert fs.ls(bucket.path) == []
    assert bucket.requests("PutObject") == 0


def test_warm_reads_and_existing_directories_need_no_store_request(fs, server, bucket):
    cli(server, "fs", "set-conf", bucket.path, "sync.interval=1h")
    files = {f"{bucket.path}/dir/{number}": bytes([number]) * 1000 for number in range(20)}
    fs.pipe(files)
    assert fs.cat(f"{bucket.path}/dir/*") == files
    fs.client.load(f"{bucket.path}/dir", progress=False)
    bucket.reset()
    assert fs.cat(f"{bucket.path}/dir/*") == files
    fs.makedirs(f"{bucket.path}/dir", exist_ok=True)
    assert bucket.requests() == 0
