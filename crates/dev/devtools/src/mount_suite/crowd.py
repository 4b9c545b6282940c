"""Keeps 10,000 files open concurrently, and lists a directory while it changes."""

import os
import sys

directory = sys.argv[1]
FILES = 10_000
OPEN = 1_000

# Open 1,000 files for writing, and each of them nine more times for reading.
written = [open(f"{directory}/{i}", "w+") for i in range(OPEN)]
for i, file in enumerate(written):
    file.write(str(i))
    file.flush()
read = [open(f"{directory}/{i % OPEN}") for i in range(FILES - OPEN)]
for i, file in enumerate(read):
    assert file.read() == str(i % OPEN)
for file in read + written:
    file.close()

# A process that deletes entries while listing must see each entry exactly once.
seen = set()
with os.scandir(directory) as entries:
    for entry in entries:
        assert entry.name not in seen
        seen.add(entry.name)
        os.unlink(entry.path)
assert len(seen) == OPEN, len(seen)
assert os.listdir(directory) == []
