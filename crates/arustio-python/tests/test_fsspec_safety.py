"""The fsspec file system never loses data silently, and acts only on the specified paths."""

import asyncio
import contextlib
import io
import json
import os
import pickle
import signal
import subprocess
import sys
import threading
import warnings

import fsspec
import pytest
from fsspec.callbacks import Callback
from support import proxied_mount, run_script


class Failure(Exception):
    """An error of the application."""


@pytest.fixture
def fs(server):
    return fsspec.filesystem("arustio", server=server.address)


@pytest.fixture(params=["fs.open", "fsspec.open"])
def open_file(request, fs):
    return fs.open if request.param == "fs.open" else fsspec.open


def contents(fs, directory):
    return {path.removeprefix(f"{directory}/"): fs.cat_file(path) for path in fs.find(directory)}


def test_a_listed_directory_is_never_taken_for_a_server(fs, tmp_path):
    fs.pipe({"/run:1/marker": b"1", "/run2/marker": b"2"})
    assert {"/run:1", "run2"} <= set(fs.ls(""))
    assert fs.cat("run*/marker") == {"/run:1/marker": b"1", "run2/marker": b"2"}
    assert fs.glob("run*:1/marker") == ["/run:1/marker"]
    fs.get("run*/marker", f"{tmp_path}/out/")
    assert sorted(os.listdir(tmp_path / "out")) == ["run2", "run:1"]
    fs.rm("run*", recursive=True)
    assert fs.glob("/run*") == []


def test_listings_and_reads_show_what_the_bucket_has(fs, client, root, fake_s3):
    s3 = fake_s3()
    client.mount(f"{root}-bucket", s3.uri, options=s3.options)
    top, bucket = f"{root}-bucket/t".lstrip("/"), s3.s3fs()
    for version in range(3):
        for key in "t/a/b", f"t/part{version}":
            bucket.call_s3("put_object", Bucket=s3.bucket, Key=key, Body=b"%d" % version)
        assert fs.cat_file(f"{top}/a/b") == b"%d" % version
        assert len(fs.ls(top)) == len(fs.find(top)) == version + 2

    bucket.call_s3("put_object", Bucket=s3.bucket, Key="t/a//b", Body=b"other")
    assert f"{top}/a//b" in fs.find(top)
    with pytest.raises(OSError, match="not a valid path"):
        fs.cat_file(f"{top}/a//b")


def test_a_top_level_source_keeps_its_name(fs, root, tmp_path):
    fs.pipe({"top-dir/x": b"new", "top-file": b"file", f"{root}/x": b"old"})
    fs.get("top-file", f"{tmp_path}/out/")
    assert os.listdir(tmp_path / "out") == ["top-file"]
    for name in "top-dir", "top-file":
        fs.copy(name, f"{root}/", recursive=True)
        fs.mv(name, "top-out/", recursive=True)
    assert fs.find("top-out") == ["top-out/top-dir/x", "top-out/top-file"]
    fs.rm("top-out", recursive=True)
    assert contents(fs, root) == {"x": b"old", "top-dir/x": b"new", "top-file": b"file"}


def test_rm_of_a_pattern_distinguishes_files_from_directories(fs, root):
    files = {f"{root}/top": b"", f"{root}/dir/file": b""}
    fs.pipe(files)
    fs.rm(f"{root}/*/", recursive=True)
    assert fs.ls(root) == [f"{root}/top"]
    fs.pipe(files)
    fs.rm(f"{root}/*")
    assert fs.find(root) == [f"{root}/dir/file"]


def test_an_existing_path_is_not_a_pattern(fs, root, tmp_path):
    source = f"{root}/source"
    files = {"k[1]": b"literal", "k1": b"match", "d[1]/a": b"a", "d[1]/b": b"b", "d1/c": b"c"}
    fs.pipe({f"{source}/{name}": data for name, data in files.items()})
    assert fs.cat(f"{source}/k[1]") == b"literal"
    assert fs.cat(fs.find(source)) == {f"{source}/{name}": data for name, data in files.items()}
    assert fs.cat(f"{source}/k[12]") == {f"{source}/k1": b"match"}

    fs.get(source, tmp_path / "all", recursive=True)
    for name in "k[1]", "d[1]":
        fs.copy(f"{source}/{name}", f"{root}/copy/", recursive=True)
        fs.put(f"{tmp_path}/all/{name}", f"{root}/put/", recursive=True)
        fs.get(f"{source}/{name}", f"{tmp_path}/get/", recursive=True)
        fs.mv(f"{source}/{name}", f"{root}/mv/", recursive=True)
    fs.put(tmp_path / "get", f"{root}/get", recursive=True)
    for method in "copy", "put", "get", "mv":
        assert contents(fs, f"{root}/{method}") == {n: d for n, d in files.items() if "[" in n}

    fs.pipe(f"{source}/k[1]", b"literal")
    fs.rm(f"{source}/k[1]")
    assert contents(fs, source) == {"k1": b"match", "d1/c": b"c"}


def test_two_files_cannot_have_one_target(fs, root, tmp_path):
    files = {"a/x": b"a", "b/x": b"b"}
    fs.pipe({f"{root}/{name}": data for name, data in files.items()})
    fs.get(f"{root}/", tmp_path, recursive=True)
    remote, local = ([f"{base}/{name}" for name in files] for base in (root, tmp_path))
    for method, sources, base in [
        (fs.mv, remote, root),
        (fs.copy, remote, root),
        (fs.put, local, root),
        (fs.get, remote, tmp_path),
    ]:
        for targets in f"{base}/out/", [f"{base}/out/x", f"{base}/out//x"]:
            with pytest.raises(ValueError, match="same target"):
                method(sources, targets)
    assert contents(fs, root) == files
    assert not (tmp_path / "out").exists()


def test_sources_and_targets_are_paired_in_order(fs, root):
    fs.pipe({f"{root}/a": b"a", f"{root}/b": b"b"})
    moves = {f"{root}/b": f"{root}/b2", f"{root}/a": f"{root}/a2"}
    fs.copy(tuple(moves), tuple(moves.values()))
    assert fs.cat(f"{root}/a2") == b"a"
    fs.mv(moves.keys(), moves.values())
    assert contents(fs, root) == {"a2": b"a", "b2": b"b"}


def test_find_filters_by_prefix(fs, root):
    fs.pipe({f"{root}/{name}": b"" for name in ["train-1", "train/a", "test/train"]})
    assert fs.find(root, prefix="train") == [f"{root}/train-1", f"{root}/train/a"]


def test_put_of_the_current_directory_uploads_its_contents(fs, root, tmp_path, monkeypatch):
    (tmp_path / "file").write_bytes(b"data")
    monkeypatch.chdir(tmp_path)
    fs.put(".", root, recursive=True)
    assert contents(fs, root) == {"file": b"data"}


def test_another_protocol_is_rejected(fs):
    for method in fs.exists, fs.ls, fs.touch:
        with pytest.raises(ValueError, match="arustio://"):
            method("s3://bucket/key")


@pytest.mark.parametrize("option", ["SSECustomerKey", "ObjectLockMode", "acl", "version_id"])
def test_unsupported_s3_request_options_are_rejected(fs, root, tmp_path, option):
    old, new = f"{root}/old", f"{root}/new"
    fs.pipe(old, b"old", **{option: None})
    for method, *arguments in [
        (fs.pipe, new, b""),
        (fs.open, new, "w"),
        (fs.touch, new),
        (fs.mkdir, new),
        (fs.put, __file__, new),
        (fs.copy, old, new),
        (fs.cp_file, old, new),
        (fs.mv, old, new),
        (fs.open, old),
        (fs.info, old),
        (fs.cat, old),
        (fs.cat_file, old),
        (fs.cat_ranges, [old], 0, 1),
        (fs.get, old, tmp_path),
    ]:
        with pytest.raises(ValueError, match=option):
            method(*arguments, **{option: "value"})
    assert fs.ls(root) == [old]


def test_mv_of_a_list_does_not_skip_the_files_of_a_directory(fs, root):
    fs.pipe(f"{root}/old/file", b"data")
    fs.mv([f"{root}/old"], [f"{root}/new"], recursive=True)
    assert contents(fs, root) == {"new/file": b"data"}


def test_mv_rejects_a_merge_that_would_lose_a_file(fs, root):
    files = {"dir/a": b"outer", "dir/dir/a": b"a", "source/dir/a": b"s", "source/dir/b": b"b"}
    fs.pipe({f"{root}/{name}": data for name, data in files.items()})
    with pytest.raises(ValueError, match="use two calls"):
        fs.mv(f"{root}/dir/", root, recursive=True)
    with pytest.raises(ValueError, match="same target"):
        fs.mv([f"{root}/source/dir", f"{root}/dir/dir/a"], [f"{root}/dir", f"{root}/dir/a"])
    with pytest.raises(ValueError, match="maxdepth"):
        fs.mv(f"{root}/source", f"{root}/dir", recursive=True, maxdepth=2)
    with pytest.raises(ValueError, match="use two calls"):
        fs.mv([f"{root}/source", f"{root}/source/dir/b"], f"{root}/new/")
    assert contents(fs, root) == files


def test_copy_reads_a_file_before_a_later_pair_replaces_it(fs, root, store_dir):
    old = bytes(5 * fs.blocksize)
    # The file must not be cached, or its old version would remain readable.
    with open(f"{store_dir}{root.removeprefix('/data')}/current", "wb") as file:
        file.write(old)
    fs.pipe(f"{root}/new", b"new")
    fs.copy([f"{root}/current", f"{root}/new"], [f"{root}/backup", f"{root}/current"])
    assert contents(fs, root) == {"backup": old, "current": b"new", "new": b"new"}


@pytest.mark.parametrize("source", ["dir", "dir/mount", "dir/m*"])
def test_mv_does_not_empty_a_mount_point(fs, client, root, tmp_path, source):
    client.mkdir(f"{root}/dir")
    client.mount(f"{root}/dir/mount", f"file://{tmp_path}")
    fs.pipe({f"{root}/dir/a": b"a", f"{root}/dir/mount/b": b"b"})
    with pytest.raises(OSError, match="mount point"):
        fs.mv(f"{root}/{source}", f"{root}/moved", recursive=True)
    assert contents(fs, root) == {"dir/a": b"a", "dir/mount/b": b"b"}
    client.unmount(f"{root}/dir/mount")


def test_two_addresses_of_one_file_do_not_hide_a_conflict(server, root):
    alias = server.address.replace("127.0.0.1", "localhost")
    fs = fsspec.filesystem("arustio", server=[server.address, alias])
    a, b, c = (f"{root}/{name}" for name in "abc")
    fs.pipe({a: b"a", b: b"b"})
    with pytest.raises(ValueError, match="another one that is moved"):
        fs.mv([a, b], [server.address + b, server.address + c])
    with pytest.raises(ValueError, match="same target"):
        fs.mv([a, b], [c, server.address + c])
    assert contents(fs, root) == {"a": b"a", "b": b"b"}


def test_mv_does_not_wait_for_a_write_of_its_own_transaction(fs, root):
    fs.pipe({f"{root}/d/a": b"old", f"{root}/b": b"b"})
    with fs.transaction:
        fs.pipe(f"{root}/d/a", b"new")
        for source, target in ("d/a", "c"), ("b", "d/a"), ("d", "e"):
            with pytest.raises(OSError, match="uncommitted write"):
                fs.mv(f"{root}/{source}", f"{root}/{target}", recursive=True)
    fs.mv(f"{root}/d", f"{root}/e", recursive=True)
    assert contents(fs, root) == {"b": b"b", "e/a": b"new"}


@pytest.fixture
def real(client, root, tmp_path):
    """A local directory to which both `{root}/real` and `{root}/link` lead."""
    real, other, link = tmp_path / "real", tmp_path / "other", tmp_path / "link"
    real.mkdir()
    other.mkdir()
    link.symlink_to(other)
    client.mount(f"{root}/real", f"file://{real}")
    client.mount(f"{root}/link", f"file://{link}")
    # Mounts are checked for overlap only when they are created.
    link.unlink()
    link.symlink_to(real)
    yield real
    client.unmount(f"{root}/link")
    client.unmount(f"{root}/real")


def test_mv_keeps_a_file_if_two_mounts_lead_to_its_directory(fs, root, real):
    fs.pipe({f"{root}/real/a": b"a", f"{root}/real/b": b"b"})
    for target in "a", "b":
        with pytest.raises(OSError, match="different mount"):
            fs.mv(f"{root}/real/a", f"{root}/link/{target}")
    assert [(real / name).read_bytes() for name in "ab"] == [b"a", b"b"]


def test_mv_of_a_list_replaces_files_within_one_mount(fs, root, real):
    paths = [f"{root}/real/{name}" for name in "abcd"]
    fs.pipe({path: path[-1].encode() for path in paths})
    fs.mv(paths[:2], paths[2:])
    assert contents(fs, f"{root}/real") == {"c": b"a", "d": b"b"}


def test_mv_moves_the_entries_of_a_directory_into_its_mount_point(fs, root, real):
    fs.pipe(f"{root}/real/source/dir/a", b"a")
    fs.mv(f"{root}/real/source/", f"{root}/real", recursive=True)
    assert (real / "dir/a").read_bytes() == b"a"
    assert not fs.exists(f"{root}/real/source")


def test_a_pickle_omits_the_token_of_the_environment(server, monkeypatch):
    with open(server._local_token_file()) as file:
        token = file.read().strip()
    monkeypatch.setenv("ARUSTIO_TOKEN", token)
    fs = fsspec.filesystem("arustio", server=server.address)
    assert token.encode() not in pickle.dumps((fs, fs.client))
    assert pickle.loads(pickle.dumps(fs.client)).exists("/data")


@pytest.mark.filterwarnings("ignore:.*was discarded")
@pytest.mark.parametrize(("mode", "data"), [("wb", b"partial"), ("w", "partial")])
def test_a_failure_in_an_exit_stack_keeps_the_old_file(fs, url, open_file, mode, data):
    async def fail_in_the_block():
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(open_file(f"{url}/file", mode)).write(data)
            raise Failure

    def fail():
        raise Failure

    fs.pipe(f"{url}/file", b"old")
    with pytest.raises(Failure):
        asyncio.run(fail_in_the_block())
    with pytest.raises(Failure), contextlib.ExitStack() as stack:
        stack.enter_context(open_file(f"{url}/file", mode)).write(data)
        stack.callback(fail)
    assert fs.cat(f"{url}/file") == b"old"


def test_a_failed_write_through_simplecache_keeps_the_old_file(fs, url):
    with fsspec.open(f"simplecache::{url}/file", "wb") as file:
        file.write(b"old")
    with (
        pytest.warns(RuntimeWarning, match="was discarded"),
        pytest.raises(Failure),
        fsspec.open(f"simplecache::{url}/file", "wb") as file,
    ):
        file.write(b"partial")
        raise Failure
    assert fs.cat(f"{url}/file") == b"old"


def test_a_temporary_text_wrapper_does_not_discard_the_file(fs, url, open_file):
    with open_file(f"{url}/file", "wb") as file:
        json.dump([1], io.TextIOWrapper(file))
    assert fs.cat(f"{url}/file") == b"[1]"


def test_the_end_of_an_iteration_is_not_a_failure(fs, url, open_file):
    def sink():
        with open_file(f"{url}/sink", "w") as file:
            while True:
                file.write((yield))

    generator = sink()
    next(generator)
    generator.send("all")
    generator.close()

    items = iter("all")
    with contextlib.suppress(StopIteration), open_file(f"{url}/next", "w") as file:
        while True:
            file.write(next(items))
    assert fs.cat(f"{url}/sink") == fs.cat(f"{url}/next") == b"all"


@pytest.mark.parametrize("kind", [Failure, KeyboardInterrupt])
@pytest.mark.parametrize("action", ["always", "error"])
def test_a_close_that_discards_raises_the_original_exception(fs, root, kind, action):
    file = fs.open(f"{root}/file", "wb")

    @contextlib.contextmanager
    def job():
        try:
            yield
        except kind:
            file.close()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter(action)
        with pytest.raises(kind) as raised, job():
            raise kind
    assert "/file was discarded" in raised.value.__notes__[0]
    assert action == "error" or "/file was discarded" in str(caught[0].message)
    assert fs.ls(root) == []


def test_a_transaction_fails_if_a_file_was_not_closed(fs, root):
    with pytest.raises(ValueError, match="was not closed"), fs.transaction:
        fs.pipe(f"{root}/complete", b"data")
        file = fs.open(f"{root}/unclosed", "w")
        file.write("buffered")
    assert fs.ls(root) == []


def test_a_transaction_fails_if_a_failed_write_has_replaced_a_file(fs, root):
    def fail_to_write(path):
        with contextlib.suppress(Failure), fs.open(path, "wb"):
            raise Failure

    with pytest.raises(ValueError, match="second write"), fs.transaction:
        fs.pipe(f"{root}/file", b"first")
        fail_to_write(f"{root}/file")
    assert fs.ls(root) == []

    with fs.transaction:
        fs.pipe(f"{root}/file", b"first")
        fail_to_write(f"{root}/file")
        fs.pipe(f"{root}/file", b"third")
        fail_to_write(f"{root}/other")
    assert contents(fs, root) == {"file": b"third"}


def test_a_discarded_file_cannot_be_committed(fs, root):
    with fs.open(f"{root}/file", "wb", autocommit=False) as file:
        file.write(b"first")
    fs.open(f"{root}/file", "wb").close()
    with pytest.raises(ValueError, match="discarded"):
        file.commit()


def test_ctrl_c_stops_the_files_in_progress(fs, root, tmp_path):
    for name in "ab":
        (tmp_path / name).write_bytes(bytes(2 * fs.blocksize))
    workers, resume = [], threading.Event()
    both_started = threading.Barrier(
        2, lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    )

    class Pause(Callback):
        def branched(self, *paths, **kwargs):
            return Callback(hooks={"pause": pause})

    def pause(size, value):
        if value == fs.blocksize:
            workers.append(threading.current_thread())
            both_started.wait()
            resume.wait()

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            fs.put(f"{tmp_path}/*", f"{root}/", callback=Pause())
    finally:
        signal.signal(signal.SIGINT, previous)
        resume.set()
    for worker in workers:
        worker.join()
    assert fs.ls(root) == []


def test_ctrl_c_stops_the_copies_in_progress(fs, client, fake_s3, root):
    with proxied_mount(client, f"{root}/s3", fake_s3()) as proxy:
        fs.pipe({f"{root}/s3/{name}": b"data" for name in "ab"})
        before = set(threading.enumerate())

        def interrupt():
            proxy.stalled.acquire()
            proxy.stalled.acquire()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        proxy.stall()
        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt):
            fs.copy([f"{root}/s3/a", f"{root}/s3/b"], [f"{root}/a", f"{root}/b"])
        workers = [t for t in set(threading.enumerate()) - before if t.name.endswith("(work)")]
        proxy.resume()
        for worker in workers:
            worker.join()
        assert fs.ls(root) == [f"{root}/s3"]


def test_ctrl_c_exits_while_the_store_does_not_respond(server, client, fake_s3, root, tmp_path):
    for name in "ab":
        (tmp_path / name).write_bytes(b"data")
    script = f"""
import fsspec, signal, sys, threading
signal.signal(signal.SIGINT, signal.default_int_handler)
both_written = threading.Barrier(2, lambda: (print(flush=True), sys.stdin.readline()))
class Pause(fsspec.Callback):
    def branched(self, *paths, **kwargs):
        return fsspec.Callback(hooks={{"pause": lambda size, value: value and both_written.wait()}})
fs = fsspec.filesystem("arustio", server="{server.address}")
fs.put("{tmp_path}/*", "{root}/s3/", callback=Pause())
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with contextlib.ExitStack() as stack:
        proxy = stack.enter_context(proxied_mount(client, f"{root}/s3", fake_s3()))
        child = stack.enter_context(subprocess.Popen([sys.executable, "-c", script], **pipes))
        stack.callback(child.kill)
        assert child.stdout.readline()
        proxy.stall()
        child.stdin.close()
        proxy.stalled.acquire()
        child.send_signal(signal.SIGINT)
        assert child.wait(60) == -signal.SIGINT


def test_a_thread_can_write_files_after_the_main_thread_has_ended(fs, server, root):
    code = """
        from arustio.fsspec import ArustioFileSystem
        fs = ArustioFileSystem(client.addresses)
        def write():
            threading.main_thread().join()
            fs.pipe({f"{root}/a": b"1", f"{root}/b": b"2"})
        threading.Thread(target=write).start()
    """
    run_script(server, root, code)
    assert contents(fs, root) == {"a": b"1", "b": b"2"}


def test_a_child_can_read_a_file_that_a_thread_was_reading_at_the_fork(server, root):
    code = """
        import signal
        from arustio.fsspec import ArustioFileSystem
        client.write(f"{root}/file", b"data")
        file = ArustioFileSystem(client.addresses).open(f"{root}/file")
        reading = threading.Event()
        class Size:
            def __index__(self):
                reading.set()
                threading.Event().wait()
        threading.Thread(target=file.readline, args=(Size(),), daemon=True).start()
        reading.wait()
        if (pid := os.fork()) == 0:
            signal.alarm(20)
            os._exit(file.read() != b"data")
        os._exit(os.waitpid(pid, 0)[1] != 0)
    """
    run_script(server, root, code)
