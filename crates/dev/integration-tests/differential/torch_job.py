"""Reads a data set and saves a checkpoint with s3torchconnector. Arguments: ENDPOINT BUCKET."""

import hashlib
import sys

import torch
from s3torchconnector import S3Checkpoint, S3ClientConfig, S3IterableDataset, S3MapDataset

endpoint, bucket = sys.argv[1:]
options = {
    "region": "us-east-1",
    "endpoint": endpoint,
    "s3client_config": S3ClientConfig(force_path_style=True),
}


def describe(sample):
    return sample.key, hashlib.md5(sample.read()).hexdigest()


# The data set has an empty file, which the AWS Common Runtime recognizes by a field of an error.
keys = [f"s3://{bucket}/old/{name}" for name in ("empty", "page.html", "large.bin")]
by_index = S3MapDataset.from_objects(keys, transform=describe, **options)
print([by_index[n] for n in range(len(by_index))])
print(list(S3IterableDataset.from_prefix(f"s3://{bucket}/old/", transform=describe, **options)))

checkpoint, url = S3Checkpoint(**options), f"s3://{bucket}/run/model.pt"
with checkpoint.writer(url) as file:
    torch.save({"weights": torch.arange(3_000_000, dtype=torch.int32)}, file)
with checkpoint.reader(url) as file:
    print(torch.load(file)["weights"].sum().item())
