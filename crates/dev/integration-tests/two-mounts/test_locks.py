"""Libraries that coordinate hosts with `flock`."""

import hashlib
import random
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import filelock
import huggingface_hub
import pytest

INCREMENTS = 40
MODEL = random.Random(0).randbytes(12 << 20)
ETAG = hashlib.sha256(MODEL).hexdigest()


def increment(host, directory, barrier):
    counter = directory / "counter"
    for _ in range(INCREMENTS):
        barrier.wait()
        with filelock.FileLock(directory / "counter.lock"):
            counter.write_text(str(int(counter.read_text()) + 1))


def test_filelock_loses_no_increment(directories, on_both_hosts):
    (directories[0] / "counter").write_text("0")
    on_both_hosts(increment)
    for directory in directories:
        assert int((directory / "counter").read_text()) == 2 * INCREMENTS


class HubHandler(BaseHTTPRequestHandler):
    """Serves `MODEL` at every path, as the Hugging Face Hub serves a file."""

    def do_HEAD(self):
        self.send_response(200)
        self.send_header("X-Repo-Commit", "0" * 40)
        self.send_header("ETag", f'"{ETAG}"')
        self.send_header("Content-Length", str(len(MODEL)))
        self.end_headers()

    def do_GET(self):
        if not self.server.first_download.acquire(blocking=False):
            self.server.second_download.set()
        self.do_HEAD()
        # Give the other host time to reach the lock, which the client holds now.
        self.server.second_download.wait(timeout=2)
        self.wfile.write(MODEL)


@pytest.fixture
def hub(monkeypatch, tmp_path_factory):
    """A server that replaces the Hub in new processes."""
    with ThreadingHTTPServer(("127.0.0.1", 0), HubHandler) as server:
        server.first_download = threading.Lock()
        server.second_download = threading.Event()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("HF_HOME", str(tmp_path_factory.mktemp("home")))
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setenv("HF_HUB_ETAG_TIMEOUT", "120")
        monkeypatch.setenv("HF_HUB_DOWNLOAD_TIMEOUT", "120")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def download(host, directory, barrier):
    barrier.wait()
    path = huggingface_hub.hf_hub_download("org/model", "weights", cache_dir=directory, token=False)
    assert hashlib.sha256(Path(path).read_bytes()).hexdigest() == ETAG


@pytest.mark.parametrize("lock_file", ["new", "existing"])
def test_a_hugging_face_cache_downloads_a_file_once(directories, on_both_hosts, hub, lock_file):
    if lock_file == "existing":
        locks = directories[0] / ".locks/models--org--model"
        locks.mkdir(parents=True)
        (locks / f"{ETAG}.lock").touch()
    on_both_hosts(download)
    assert not hub.second_download.is_set()
    for directory in directories:
        (blob,) = (directory / "models--org--model/blobs").iterdir()
        assert hashlib.sha256(blob.read_bytes()).hexdigest() == ETAG
