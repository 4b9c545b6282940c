"""Runs the training example."""

import io
import re
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image

import arustio

pytestmark = pytest.mark.torch

EXAMPLE = Path(__file__).parents[3] / "examples" / "python" / "train.py"


def run_training(*arguments):
    """Returns the output, and the store requests that it reports for each epoch."""
    command = [sys.executable, EXAMPLE, *arguments]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    counts = re.findall(r"^epoch \d+: [\d.]+ s, (\d+) store requests", output, re.MULTILINE)
    return output, [int(count) for count in counts]


def test_training_starts_its_own_server():
    output, requests = run_training()
    assert "1200 images in 3 classes" in output
    assert len(requests) == 3
    # The cluster may prefetch the other images.
    assert requests[0] >= 60
    assert "saved and reloaded /model.pt" in output


def test_training_reports_the_store_requests_of_its_workers(fake_s3, server, client, root):
    s3 = fake_s3()
    jpeg = io.BytesIO()
    # A file under 4 KiB may be a symbolic link, and checking that can add a HEAD to a later epoch.
    Image.new("RGB", (40, 40)).save(jpeg, "JPEG", comment=b"x" * 4096)
    # Write through another server, because a write also fills the cache.
    with arustio.Server() as other:
        writer = other.connect()
        writer.mount("/s3", s3.uri, options=s3.options)
        writer.write_many((f"/s3/{i % 2}/{i}.jpg", jpeg.getvalue()) for i in range(200))
    client.mount(f"{root}/s3", s3.uri, options=s3.options)
    # Periodic listings would add requests on a slow machine, and prefetching would take
    # requests from the workers.
    set_conf = ["arustio", "--server", server.address, "fs", "set-conf", f"{root}/s3"]
    subprocess.run([*set_conf, "sync.interval=never", "cache.prefetch=false"], check=True)
    s3.reset()

    _, requests = run_training("--server", server.address, "--data", f"{root}/s3")
    assert requests[0] >= 200
    assert requests[1:] == [0, 0]
    assert s3.requests("GetObject") <= requests[0] <= s3.requests()
