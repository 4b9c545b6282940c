"""Appends to a ZIP archive in place, which overwrites and rewrites its central directory."""

import sys
import zipfile

here, there = sys.argv[1:]
for i in range(10):
    with zipfile.ZipFile(here, "a") as archive, archive.open(f"more{i}", "w") as part:
        part.write(bytes([i]) * 1_000_000)
    with zipfile.ZipFile(there) as archive:
        assert archive.testzip() is None
        assert archive.read(f"more{i}") == bytes([i]) * 1_000_000
