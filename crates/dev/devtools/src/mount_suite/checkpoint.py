"""Writes like `torch.save`: seeks back to fill in the archive's headers, then fsyncs and renames the file."""

import hashlib
import os
import sys
import zipfile

here, there = sys.argv[1:]
for step in range(5):
    tensors = {f"archive/data/{i}": os.urandom(3_000_000 * (i + 1)) for i in range(4)}
    part = f"{here}/checkpoint.tmp"
    with open(part, "wb") as file:
        with zipfile.ZipFile(file, "w", zipfile.ZIP_STORED) as archive:
            for name, data in tensors.items():
                # Closing the member seeks back to write its length and checksum into its header.
                with archive.open(name, "w") as member:
                    for at in range(0, len(data), 1 << 20):
                        member.write(data[at : at + (1 << 20)])
        file.flush()
        os.fsync(file.fileno())
    os.replace(part, f"{here}/checkpoint")
    with zipfile.ZipFile(f"{there}/checkpoint") as archive:
        for name, data in tensors.items():
            read = hashlib.sha256(archive.read(name)).digest()
            assert read == hashlib.sha256(data).digest(), name
    assert os.listdir(there) == ["checkpoint"]
