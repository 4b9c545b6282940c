"""Clients and files in child processes. Each test forks in its own interpreter."""

import multiprocessing
import operator
import textwrap

import pytest
from support import MIB, cli, random_bytes, run_script

IN_CHILD = """
import signal, traceback, warnings
warnings.filterwarnings("ignore", message=".*multi-threaded.*")

def in_child(work, exit=os._exit):
    if (pid := os.fork()) == 0:
        signal.alarm(120)
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        exit(0)
    assert os.waitpid(pid, 0)[1] == 0
"""


def run_forking(server, root, code):
    result = run_script(server, root, IN_CHILD + textwrap.dedent(code))
    assert result.stderr == ""


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_client_works_in_multiprocessing(server, root, method):
    with server.connect() as client, multiprocessing.get_context(method).Pool(1) as pool:
        pool.apply(operator.methodcaller("write", f"{root}/f", b"child"), [client])
        assert client.read(f"{root}/f") == b"child"


def test_children_and_parent_have_their_own_ids_and_counters(server, root):
    code = """
        def write(name):
            client.write(f"{root}/{name}", name.encode())

        def child():
            assert client.stats() == (0, 0, 0, 0)
            write("child")
            in_child(lambda: write("grandchild"))

        write("before")
        in_child(child)
        in_child(lambda: write("sibling"))
        write("after")
        files = client.ls(root)
        assert len({file.content_id for file in files}) == 5
        assert all(client.read(file.path) == file.name.encode() for file in files)
    """
    run_forking(server, root, code)


@pytest.mark.parametrize("exit", ["os._exit", "sys.exit"])
def test_child_neither_publishes_nor_aborts_its_parents_write(server, client, root, exit):
    code = f"""
        files = [client.open(f"{{root}}/{{n}}", "wb") for n in range(5)]
        for file in files:
            file.write(bytes(9 << 20))
            file.write(b"a")
        del file

        def child():
            for call in [lambda: files[0].write(b"child"), files[1].close]:
                try:
                    call()
                except OSError as error:
                    assert "fork" in str(error)
                else:
                    raise AssertionError
            files[2].abort()
            del files[3]
            client.write(root + "/child", b"")
            client.close()

        in_child(child, {exit})
        in_child(lambda: None, {exit})
        assert [file.name for file in client.ls(root)] == ["child"]
        for file in files:
            file.write(b"z")
            file.close()
    """
    run_forking(server, root, code)
    assert client.read_many(f"{root}/{n}" for n in range(5)) == [bytes(9 * MIB) + b"az"] * 5


def test_inherited_reader_continues_at_its_version(server, client, root):
    client.write(f"{root}/f", random_bytes(6 * MIB))
    code = """
        import errno
        data, file = client.read(root + "/f"), client.open(root + "/f")
        assert file.read(3 << 20) + file.read(5) == data[: (3 << 20) + 5]
        rest = data[file.tell():]

        def read_rest():
            assert file.read(7) + file.read() == rest

        def read_rest_or_fail():
            try:
                read_rest()
            except OSError as error:
                assert error.errno == errno.ESTALE

        in_child(read_rest)
        client.write(root + "/f", bytes(6 << 20))
        in_child(read_rest_or_fail)
    """
    run_forking(server, root, code)


def test_inherited_listing_fails_clearly(server, client, root):
    client.write(f"{root}/f", b"")
    code = """
        entries = client.find(root)
        next(entries)

        def child():
            try:
                list(entries)
            except OSError as error:
                assert "fork" in str(error)
            else:
                raise AssertionError

        in_child(child)
        assert list(entries) == []
    """
    run_forking(server, root, code)


def test_a_fork_during_reads_disturbs_neither_process(server, client, root):
    client.write(f"{root}/large", random_bytes(4 * MIB))
    client.write_many((f"{root}/{n}", bytes([n]) * 9999) for n in range(32))
    code = """
        data, shared = client.read(root + "/large"), client.open(root + "/large")
        paths = [f"{root}/{n}" for n in range(32)]
        expected = client.read_many(paths)

        def read_shared():
            shared.seek(0)
            assert shared.read() == data

        def read_small():
            assert client.read_many(paths) == expected

        def repeat(work):
            while not done.is_set():
                work()

        done = threading.Event()
        works = [read_shared, read_small, read_small]
        threads = [threading.Thread(target=repeat, args=[work], daemon=True) for work in works]
        for thread in threads:
            thread.start()
        for _ in range(30):
            in_child(lambda: (read_small(), read_shared()))
        done.set()
        for thread in threads:
            thread.join()
    """
    run_forking(server, root, code)


def test_multiprocessing_child_aborts_its_unfinished_write(server, client, root):
    code = """
        import multiprocessing

        def child():
            global file
            file = client.open(root + "/f", "wb")

        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join()
    """
    assert "was not closed" in run_script(server, root, code).stderr
    assert client.ls(root) == []
    assert root + "/" not in cli(server, "fs", "pending")


def test_child_keeps_the_views_of_a_stream_but_cannot_continue_it(server, root):
    code = """
        data = os.urandom(20 << 20)
        client.write(f"{root}/f", data)
        views = client.stream(f"{root}/f")
        first = next(views)

        def child():
            # The views that arrived together with the first one are still returned.
            received = [first]
            try:
                for view in views:
                    received.append(view)
            except OSError:
                assert data.startswith(b"".join(received))
                return
            raise AssertionError("the stream continued")

        in_child(child, sys.exit)
        assert b"".join([first, *views]) == data
    """
    run_forking(server, root, code)
