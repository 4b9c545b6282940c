"""Runs the code in docs/guides/pytorch.md, except for the Ray section, which test_ray.py runs."""

import io
import subprocess
import sys

import pytest
from PIL import Image
from support import guide_blocks
from test_torch import shard

import arustio

pytestmark = pytest.mark.torch

# The names that the guide leaves to the reader.
PRELUDE = """
import os, torch
rank, model = 0, torch.nn.Linear(2, 2)
def train(batch):
    print("batch", tuple(batch[0].shape))
# It would wait for the unwritten pages of the whole machine.
os.sync = lambda: None
"""


def test_the_code_in_the_guide_runs_and_resumes(tmp_path, monkeypatch):
    blocks = [block for block in guide_blocks("guides/pytorch.md") if "import ray" not in block]
    # The first block only creates its loader.
    blocks.insert(1, "assert len(next(iter(loader))[0]) == 3")
    script = tmp_path / "guide.py"
    script.write_text("\n".join([PRELUDE, *blocks]))
    image = io.BytesIO()
    Image.new("RGB", (8, 8)).save(image, "JPEG")
    with arustio.Server(mount_root=True) as server:
        for name, value in server.env.items():
            monkeypatch.setenv(name, value)
        client = server.connect()
        client.write_many((f"/data/train/cat/{n}.jpg", image.getvalue()) for n in range(3))
        client.write("/data/shards/0.tar", shard([7]))
        # The second run resumes after the first batch of the last epoch.
        for batches in [30, 2]:
            result = subprocess.run([sys.executable, script], capture_output=True, text=True)
            assert result.returncode == 0, result.stderr
            assert result.stdout.startswith("7 700 7\n")
            assert result.stdout.count("batch (1, 224, 224, 3)") == batches
            client.remove("/data/run/step-1000", recursive=True)
