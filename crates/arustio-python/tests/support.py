"""Helpers for the tests of the core API."""

import contextlib
import os
import random
import re
import socket
import subprocess
import sys
import textwrap
import threading
from pathlib import Path

import arustio
from arustio._server import find_binary

MIB = 1 << 20


def random_bytes(size, seed=0):
    return random.Random(seed).randbytes(size)


def guide_blocks(name):
    """Returns the Python code blocks of a page in docs/."""
    text = (Path(__file__).parents[3] / "docs" / name).read_text()
    return re.findall(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def cli(server, *arguments, stdin=None):
    command = [find_binary("arustio"), "--server", server.address, *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, check=True).stdout


def run_script(server, root, code, *arguments, cwd=None):
    """Runs `code` in a new interpreter, in which `client` and `root` are defined."""
    prelude = "import os, sys, threading, time, arustio\n"
    prelude += f"client, root = arustio.connect({server.address!r}), {root!r}\n"
    env = os.environ | {"PYTHONPATH": str(Path(arustio.__file__).parent.parent)}
    command = [sys.executable, "-c", prelude + textwrap.dedent(code), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=300, env=env, cwd=cwd)
    assert result.returncode == 0, result.stderr
    return result


class Proxy:
    """A TCP proxy in front of an S3 endpoint, which a test can stall."""

    def __init__(self, endpoint):
        host, port = endpoint.removeprefix("http://").split(":")
        self._target = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self._flowing = threading.Event()
        self._flowing.set()
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        #: Is released for each connection that has data waiting during a stall.
        self.stalled = threading.Semaphore(0)
        threading.Thread(target=self._accept, daemon=True).start()

    def stall(self):
        self._flowing.clear()

    def resume(self):
        self._flowing.set()

    def close(self):
        self.resume()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                inbound, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(inbound,), daemon=True).start()

    def _serve(self, inbound):
        with contextlib.suppress(OSError), inbound, socket.create_connection(self._target) as out:
            responses = threading.Thread(target=self._forward, args=(out, inbound), daemon=True)
            responses.start()
            self._forward(inbound, out)
            responses.join()

    def _forward(self, source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(MIB):
                if not self._flowing.is_set():
                    self.stalled.release()
                    self._flowing.wait()
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def proxied_mount(client, path, s3):
    """Mounts `s3` on `path` through a proxy, and yields the proxy."""
    with contextlib.closing(Proxy(s3.endpoint)) as proxy:
        client.mount(path, s3.uri, options=s3.options | {"endpoint": proxy.endpoint})
        yield proxy
