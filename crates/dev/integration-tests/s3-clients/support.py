"""Test data, and helpers that compare it with what a client has stored."""

import random
import re
from pathlib import Path

from cluster import MIB, STORE_BUCKET

GUIDE = Path(__file__).resolve().parents[4] / "docs/guides/s3.md"


def random_bytes(size, seed=0):
    return random.Random(seed).randbytes(size)


def write_tree(root):
    """Writes files whose names need escaping or sort differently as keys, and returns them."""
    names = ["a-b", "a.txt", "a/b", "a/c/d", "space and+plus%20&=", "ünï/日本語"]
    files = {name: random_bytes(1000 + n, seed=n) for n, name in enumerate(names)}
    files |= {"empty": b"", "large.bin": random_bytes(11 * MIB + 1)}
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return files


def read_tree(root):
    return {str(p.relative_to(root)): p.read_bytes() for p in root.rglob("*") if p.is_file()}


def read_store(cluster, bucket):
    """Returns the objects of one of the endpoint's buckets, read directly from the store."""
    store, prefix = cluster.store.boto3(), f"{bucket}/"
    pages = store.get_paginator("list_objects_v2").paginate(Bucket=STORE_BUCKET, Prefix=prefix)
    keys = [key for key in pages.search("Contents[].Key") if key and not key.endswith("/")]
    return {key.removeprefix(prefix): get(store, STORE_BUCKET, key) for key in keys}


def get(s3, bucket, key, **arguments):
    return s3.get_object(Bucket=bucket, Key=key, **arguments)["Body"].read()


def guide_blocks(heading):
    """Returns the language and the code of each block in a section of docs/guides/s3.md."""
    section = re.search(rf"^#+ {heading}\n(.*?)(?=^##|\Z)", GUIDE.read_text(), re.S | re.M)[1]
    blocks = re.findall(r"^```(\w+)\n(.*?)^```", section, re.S | re.M)
    assert blocks, f"the section {heading} has no code"
    return blocks
