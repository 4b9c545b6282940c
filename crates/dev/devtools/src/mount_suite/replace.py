"""Replaces a file repeatedly while another mount reads it. Reads must never fail, be torn or go back in time."""

import os
import sys

ROUNDS = 200
job, directory = sys.argv[1:]
name = f"{directory}/latest"


def content(number, length):
    return f"{number:08}".encode() * length


if job == "write":
    for number in range(ROUNDS + 1):
        # Alternate between sizes that do and do not fit in a reader's first request.
        with open(f"{name}.tmp", "wb") as file:
            file.write(content(number, 1 if number % 3 else 300_000))
        os.replace(f"{name}.tmp", name)
else:
    while not os.path.exists(name):
        pass
    last = 0
    while last < ROUNDS:
        with open(name, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            data = file.read()
        number = int(data[:8])
        assert data == content(number, len(data) // 8), f"{number} has mixed contents"
        assert len(data) == size, f"{number}: {len(data)} of {size} bytes"
        assert number >= last, f"{number} after {last}"
        last = number
