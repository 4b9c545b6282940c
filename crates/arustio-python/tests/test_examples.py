"""Runs the example that needs no other library."""

import subprocess
import sys
from pathlib import Path

QUICK_START = Path(__file__).parents[3] / "examples" / "python" / "quick_start.py"


def run_quick_start(*arguments):
    command = [sys.executable, QUICK_START, *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_quick_start_starts_its_own_server():
    assert run_quick_start().splitlines() == [
        "hello.txt: 15 bytes",
        "squares.csv: 21 bytes",
        "Hello, Arustio!",
        "The last square is 16",
        "Not published: /quick-start/partial.bin",
    ]


def test_quick_start_cleans_up_on_a_given_server(server, client, root):
    output = run_quick_start("--server", server.address, "--directory", f"{root}/tour")
    assert f"Not published: {root}/tour/partial.bin" in output
    assert client.ls(root) == []
