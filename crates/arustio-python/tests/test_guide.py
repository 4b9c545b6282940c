"""Runs the code in docs/guides/python.md and the README."""

import os
import subprocess
import sys

from support import guide_blocks


def test_the_code_in_the_guide_runs(fake_s3, tmp_path):
    script = tmp_path / "guide.py"
    blocks = guide_blocks("guides/python.md")
    script.write_text("\n".join(blocks))
    s3 = fake_s3(bucket="bucket")
    environment = os.environ | {
        "AWS_ENDPOINT_URL": s3.endpoint,
        "AWS_ACCESS_KEY_ID": s3.access_key,
        "AWS_SECRET_ACCESS_KEY": s3.secret_key,
        "HF_HOME": str(tmp_path / "huggingface"),
        "HF_HUB_OFFLINE": "1",
    }
    # A file that a library leaves open would be discarded with only a warning.
    result = subprocess.run(
        [sys.executable, script], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert "was not closed" not in result.stderr
    assert s3.requests("PutObject") > 100


def test_the_code_in_the_readme_runs(tmp_path):
    code = "\n".join(guide_blocks("../README.md"))
    result = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True
    )
    assert result.stdout == "b'hello'\n", result.stderr
