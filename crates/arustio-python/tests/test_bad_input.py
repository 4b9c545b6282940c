"""Mistakes, failures and interruptions."""

import contextlib
import errno
import gc
import io
import json
import signal
import socket
import threading
import time
from pathlib import Path

import numpy as np
import pytest
from support import MIB, cli, proxied_mount, random_bytes, run_script

import arustio


def test_missing_server_error_says_how_to_start_one():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionError, match="start it with: arustio-server"):
            arustio.connect(f"127.0.0.1:{unused.getsockname()[1]}")


def test_wrong_token_is_rejected_and_not_shown(server):
    revoked = json.loads(cli(server, "admin", "user", "add", "former", "--json"))["token"]
    cli(server, "admin", "user", "remove", "former")
    for token in ["hush", revoked]:
        with pytest.raises(PermissionError, match="token") as caught:
            arustio.connect(server.address, token=token)
        assert token not in str(caught.value)


def test_invalid_settings_are_named(server):
    for settings, message in [
        ({"timeout": 1}, "unknown field `timeout`"),
        ({"buffer_memory": "1MiB"}, "buffer_memory must be"),
        ({"addresses": ["other:1"]}, "`server`"),
        ({"read": {"whole_object": "1MiB"}}, "`read.whole_object`"),
        ({"sync": {"parallel": 1}}, "`sync.parallel`"),
        ({"config": "/no/such.toml"}, "/no/such.toml"),
    ]:
        with pytest.raises(ValueError, match=message):
            arustio.connect(server.address, **settings)
    with pytest.raises(ValueError, match="host:port"):
        arustio.connect("localhost")


def test_errors_recommend_python_arguments(client, root, tmp_path):
    client.write(f"{root}/f", b"")
    client.mount(f"{root}/rw", f"file://{tmp_path}")
    client.mount(f"{root}/ro", f"file://{tmp_path}", read_only=True)
    client.write(f"{root}/d/f", b"")
    for call, advice in [
        (lambda: client.mkdir(f"{root}/a/b"), "parents=True"),
        (lambda: client.mkdir(f"{root}/d"), "exist_ok=True"),
        (lambda: client.remove(f"{root}/d"), "recursive=True"),
        (lambda: client.write(f"{root}/f", b"", overwrite=False), "overwrite=True"),
        (lambda: client.open(f"{root}/f", "xb"), 'mode "w"'),
        (lambda: client.mount(f"{root}/again", f"file://{tmp_path}"), "read_only=True"),
        (lambda: client.write(f"{root}/ro/f", b""), "(CLI: "),
    ]:
        with pytest.raises(OSError) as caught:
            call()
        for text in [str(caught.value), repr(caught.value)]:
            assert advice in text and "library:" not in text


def test_errors_are_built_in_and_name_the_path(client, root, tmp_path):
    file, missing = f"{root}/f", f"{root}/no/such"
    client.write(file, b"old")
    client.mount(f"{root}/ro", f"file://{tmp_path}", read_only=True)
    reads = [client.read, client.open, client.stat, client.ls, client.remove, client.load]
    cases = [(call, missing, errno.ENOENT) for call in [*reads, client.mkdir]]
    cases += [
        (lambda path: list(client.walk(path)), missing, errno.ENOENT),
        (lambda path: client.read_many([file, path]), missing, errno.ENOENT),
        (lambda path: client.read_ranges([(path, 0, 1)]), missing, errno.ENOENT),
        (lambda path: client.copy(path, file), missing, errno.ENOENT),
        (client.read, root, errno.EISDIR),
        (client.read, f"{file}/below", errno.ENOTDIR),
        (client.read, f"{root}/../x", errno.EINVAL),
        (client.mkdir, file, errno.EEXIST),
        (lambda path: client.open(path, "xb"), file, errno.EEXIST),
        (lambda path: client.write(path, b"", overwrite=False), file, errno.EEXIST),
        (lambda path: client.write_many([(path, b"")]), f"{root}/ro/f", errno.EROFS),
        (lambda path: client.rename(path, "/elsewhere"), file, errno.EXDEV),
    ]
    for call, path, code in cases:
        with pytest.raises(OSError) as caught:
            call(path)
        error = caught.value
        assert (type(error), error.errno, error.filename) == (type(OSError(code, "")), code, path)
    for mode in ["r+b", "rw", "", "rbt", "bb"]:
        with pytest.raises(ValueError, match="invalid mode"):
            client.open(file, mode)
    with pytest.raises(LookupError):
        client.open(file, "w", encoding="no-such-encoding")
    assert client.read(file) == b"old"


def test_unsuitable_buffers_are_rejected_unchanged(client, root):
    client.write(f"{root}/f", b"12345678")
    frozen = np.zeros(8, np.uint8)
    frozen.setflags(write=False)
    for buffer, message in [
        (bytes(8), "read-only"),
        (frozen, "read-only"),
        (np.zeros(16, np.uint8)[::2], "contiguous"),
        (np.array([None]), "Python objects"),
    ]:
        with pytest.raises(TypeError, match=message):
            client.read_into(f"{root}/f", buffer)
    small = bytearray(7)
    with pytest.raises(ValueError, match=r"too small: it has 7 bytes.*needs 8"):
        client.read_into(f"{root}/f", small)
    assert small == bytes(7)


def test_file_deleted_during_an_epoch_fails_alone(client, root):
    paths = [f"{root}/{n}" for n in range(4)]
    client.write_many((path, b"x") for path in paths)
    client.read_many(paths)
    client.remove(paths[2])
    with pytest.raises(FileNotFoundError, match=paths[2]):
        client.read_many(paths)
    results = client.read_many(paths, return_exceptions=True)
    assert [type(result) for result in results] == [bytes, bytes, FileNotFoundError, bytes]


def test_reads_use_the_size_of_the_version_that_they_return(server, client, root, store_dir):
    stored = Path(store_dir + root.removeprefix("/data"), "f")
    # A smaller file would be fetched together with its size.
    client.write(f"{root}/f", bytes(3 * MIB))
    with arustio.connect(server.address, read={"cache": False}) as uncached:
        file = uncached.open(f"{root}/f")
        assert file.seek(-1, io.SEEK_END) == 3 * MIB - 1
        stored.write_bytes(bytes(3 * MIB) + b"much longer")
        assert uncached.read(f"{root}/f", -6) == b"longer"
        with pytest.raises(OSError) as caught:
            file.read()
        assert caught.value.errno == errno.ESTALE


@pytest.mark.parametrize(("mode", "data"), [("wb", b"x"), ("ab", b"x"), ("w", "x")])
@pytest.mark.parametrize("size", [1, 9 * MIB])
def test_only_close_publishes(server, client, root, mode, data, size):
    path = f"{root}/f"
    client.write(path, b"old")
    with pytest.raises(KeyError), client.open(path, mode) as file:
        file.write(data * size)
        raise KeyError
    assert file.closed
    with client.open(path, mode) as file:
        file.write(data * size)
        file.abort()
    with pytest.warns(arustio.UnclosedFileWarning, match=path):
        client.open(path, mode).write(data * size)
    with pytest.warns(arustio.UnclosedFileWarning, match=path):
        cycle = [client.open(path, mode)]
        cycle[0].write(data * size)
        cycle.append(cycle)
        del cycle
        gc.collect()
    file = client.open(path, mode)
    file.write(data * size)
    with pytest.warns(arustio.UnclosedFileWarning, match=path):
        client.close()
    with pytest.raises(OSError, match="discarded"):
        file.close()
    with pytest.raises(ValueError, match="closed"):
        client.read(path)
    assert arustio.connect(server.address).read(path) == b"old"
    assert root + "/" not in cli(server, "fs", "pending")


def test_garbage_collected_wrapper_does_not_publish(client, root):
    with pytest.warns(arustio.UnclosedFileWarning):
        io.TextIOWrapper(io.BufferedWriter(client.open(f"{root}/f", "wb"))).write("partial")
    assert not client.exists(f"{root}/f")
    with client.open(f"{root}/f", "wb") as file:
        io.TextIOWrapper(file).write("first ")
        assert not client.exists(f"{root}/f")
        file.write(b"second")
    assert client.read(f"{root}/f") == b"first second"


def test_close_fails_after_a_failed_write(client, root):
    file = client.open(f"{root}/f", "w", encoding="ascii")
    file.write("first")
    with pytest.raises(UnicodeEncodeError):
        file.write("größe")
    with pytest.raises(OSError, match="discarded"):
        file.close()
    assert file.closed and not client.exists(f"{root}/f")


@pytest.mark.parametrize(
    "ending", ["", "raise SystemExit", "client.cycle = [client, binary, text]"]
)
def test_exit_discards_unfinished_writes(server, client, root, ending):
    code = f"""
        binary, text = client.open(root + "/binary", "wb"), client.open(root + "/text", "w")
        binary.write(bytes(20 << 20))
        text.write("partial")
        {ending}
    """
    stderr = run_script(server, root, code).stderr
    assert stderr.count("was not closed") == 2 and "Traceback" not in stderr
    assert client.ls(root) == []
    assert root + "/" not in cli(server, "fs", "pending")


def test_exit_is_clean_while_daemon_threads_are_in_calls(server, client, root):
    client.write(f"{root}/f", bytes(MIB))
    code = """
        def repeat(call, started):
            while True:
                call()
                started.set()

        log = client.open(root + "/log", "wb")
        for call in [
            lambda: client.read(root + "/f"),
            lambda: client.read_many([root + "/f"] * 4),
            lambda: client.open(root + "/f").read(100),
            lambda: client.ls(root),
            lambda: (log.write(bytes(300_000)), time.sleep(0.002)),
        ]:
            started = threading.Event()
            threading.Thread(target=repeat, args=(call, started), daemon=True).start()
            started.wait()
    """
    for _ in range(5):
        stderr = run_script(server, root, code).stderr
        assert "Traceback" not in stderr and "Exception" not in stderr, stderr
        assert root + "/" not in cli(server, "fs", "pending")
    assert not client.exists(f"{root}/log")


@contextlib.contextmanager
def ctrl_c_when_stalled(proxy):
    """Sends SIGINT when a request waits for the store. The block must raise KeyboardInterrupt."""
    main, sent = threading.get_ident(), []

    def interrupt():
        proxy.stalled.acquire()
        sent.append(time.monotonic())
        signal.pthread_kill(main, signal.SIGINT)

    # A shell starts background jobs with SIGINT ignored.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    proxy.stall()
    threading.Thread(target=interrupt, daemon=True).start()
    try:
        with pytest.raises(KeyboardInterrupt):
            yield
        # It usually takes 50 ms. A call that ignored the signal would wait for a store timeout.
        assert time.monotonic() - sent[0] < 5
    finally:
        proxy.resume()
        signal.signal(signal.SIGINT, previous)


@pytest.mark.parametrize("method", ["read", "read_into", "read_many", "open", "load"])
def test_ctrl_c_interrupts_a_read(server, client, root, fake_s3, method):
    path, data = f"{root}/s3/f", random_bytes(20 * MIB)
    buffer = bytearray(len(data))
    call = {
        "read": lambda: client.read(path),
        "read_into": lambda: client.read_into(path, buffer),
        "read_many": lambda: client.read_many([path]),
        "open": lambda: client.open(path).readinto(buffer),
        "load": lambda: client.load(path),
    }[method]
    with proxied_mount(client, f"{root}/s3", fake_s3()) as proxy:
        client.write(path, data)
        cli(server, "fs", "free", path)
        # The first block arrives from the cache, and the call then waits for the store.
        client.read(path, 0, MIB)
        with ctrl_c_when_stalled(proxy):
            call()
        buffer[:] = bytes(len(data))
        assert client.read(path) == data
        assert buffer == bytes(len(data))


def test_ctrl_c_in_write_discards_the_file(client, root, fake_s3):
    with proxied_mount(client, f"{root}/s3", fake_s3()) as proxy:
        file = client.open(f"{root}/s3/f", "wb")
        with ctrl_c_when_stalled(proxy):
            # This exceeds the write buffer.
            file.write(bytes(200 * MIB))
        with pytest.raises(OSError, match="discarded"):
            file.close()
        assert not client.exists(f"{root}/s3/f")
        client.close()


@pytest.mark.parametrize("method", ["rename", "remove"])
def test_an_interrupted_change_spares_a_later_write(client, root, fake_s3, method):
    source, target = f"{root}/s3/source", f"{root}/s3/target"
    call = {
        "rename": lambda: client.rename(source, target),
        "remove": lambda: client.remove(target),
    }[method]
    with proxied_mount(client, f"{root}/s3", fake_s3()) as proxy:
        client.write(source, b"source")
        client.write(target, b"old")
        # The call is interrupted while it checks the store, before it has proposed anything.
        with ctrl_c_when_stalled(proxy):
            call()
        assert client.read(target) == b"old"
        client.write(target, b"new")
        assert (client.read(source), client.read(target)) == (b"source", b"new")


def test_exit_does_not_wait_for_a_stalled_store(server, client, root, fake_s3):
    code = """
        import signal
        signal.signal(signal.SIGALRM, lambda *_: sys.exit())
        file = client.open(root + "/s3/f", "wb")
        file.write(bytes(20 << 20))
        client.write(root + "/stall", b"")
        while not client.exists(root + "/stalled"):
            time.sleep(0.01)
        signal.alarm(1)
        file.write(bytes(200 << 20))
    """
    with proxied_mount(client, f"{root}/s3", fake_s3()) as proxy:

        def stall():
            while not client.exists(f"{root}/stall"):
                time.sleep(0.01)
            proxy.stall()
            client.write(f"{root}/stalled", b"")

        threading.Thread(target=stall, daemon=True).start()
        run_script(server, root, code)
        proxy.resume()
        assert not client.exists(f"{root}/s3/f")
