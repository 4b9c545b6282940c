"""Runs commands in deploy/ as a user would type them, and has the checks that the tests share."""

import contextlib
import os
import re
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3

from kubernetes_api import run
from repository import ROOT

DEPLOY = ROOT / "deploy"
IMAGE = "arustio/arustio:local"
BUCKET = "arustio"
STORE_URL = "http://127.0.0.1:9000"
PASSWORD = "a-password-of-our-own"
SECRET = re.compile(rf"arustio_(user|join|local)_|{PASSWORD}")
# These are MinIO's.
EXPECTED_WARNING = re.compile("default credentials|more than 0 drives")


def sh(script):
    """Runs a script that must succeed, and returns its standard output."""
    return run("sh", "-ec", script, cwd=DEPLOY).decode()


def error_of(script):
    """Runs a script, and returns its output if it fails, or else `None`."""
    result = subprocess.run(script, shell=True, cwd=DEPLOY, input=b"", capture_output=True)
    return (result.stdout + result.stderr).decode() if result.returncode else None


def store_object(key):
    """Returns a handle that accesses an object directly in MinIO."""
    store = boto3.resource(
        "s3",
        endpoint_url=STORE_URL,
        aws_access_key_id=os.environ.get("MINIO_ROOT_USER", "minioadmin"),
        aws_secret_access_key=os.environ.get("MINIO_ROOT_PASSWORD", "minioadmin"),
    )
    return store.Object(BUCKET, key)


def write_and_read(name):
    """Writes a file with the host's CLI, checks it and its object, and returns its content."""
    text = os.urandom(1 << 20).hex()
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_text(text)
        sh(f"arustio fs copy-from-local {file.name} /data/{name}")
    assert store_object(name).get()["Body"].read().decode() == text, "the object differs"
    assert sh(f"arustio fs cat /data/{name}") == text, "the file differs"
    return text


def check_data_survives_down_and_up():
    text = write_and_read("durable")
    assert "is mounted" in sh("docker-compose down; docker-compose up -d; ./local/mount.sh")
    assert store_object("durable").content_length == len(text), "the object differs"
    assert sh("arustio fs cat /data/durable") == text, "the file differs"


def check_token_is_required(address):
    error = error_of(f"XDG_CONFIG_HOME=/nonexistent arustio --server {address}:7411 fs list")
    assert error and "error[Unauthenticated]" in error, error


def check_logs_have_no_secret_or_warning():
    for line in sh("docker-compose logs --no-color 2>&1").splitlines():
        assert not SECRET.search(line), line
        if re.search(r"WARN|ERROR|FATAL|panicked|error\[", line):
            assert EXPECTED_WARNING.search(line), line


def command_lines_during(script):
    """Runs a script that must succeed, and returns the sampled command lines of all processes."""
    lines = set()
    with ThreadPoolExecutor() as pool:
        result = pool.submit(sh, script)
        while not result.done():
            for path in Path("/proc").glob("[0-9]*"):
                with contextlib.suppress(OSError):
                    lines.add((path / "cmdline").read_text())
            time.sleep(0.01)
    result.result()
    return "\n".join(lines)
