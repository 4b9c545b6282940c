"""Compares a warm DataLoader epoch over JPEG files with the same epoch from a local disk.

The local files are in the page cache. The same directory is mounted in a temporary server, and a
first epoch fills its cache. The variants then alternate, and the median epochs are compared. The
target is 0.7 of the local rate. It needs the wheel, torch, numpy and pillow.
"""

import argparse
import io
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch.utils.data import DataLoader

import arustio
from arustio.torch import Dataset, IterableDataset, Sample

TARGET_RATIO = 0.7


def decode(sample: Sample) -> torch.Tensor:
    """Decodes and crops. Resizing and augmentation would hide more of the cost of reading."""
    return torch.from_numpy(np.array(Image.open(io.BytesIO(sample.data)).crop((0, 0, 224, 224))))


class LocalDataset(torch.utils.data.Dataset):
    def __init__(self, directory: Path) -> None:
        self.paths = sorted(map(str, directory.glob("*/*.jpg")))

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> torch.Tensor:
        with open(self.paths[index], "rb") as file:
            return decode(Sample(self.paths[index], file.read()))


def generate_images(directory: Path, count: int) -> int:
    """Writes images of about the size of ImageNet's, and returns their total size in bytes."""
    rng = np.random.default_rng(0)
    images = []
    for _ in range(50):
        noise = Image.fromarray(rng.integers(0, 256, (120, 160, 3), dtype=np.uint8))
        images.append(io.BytesIO())
        noise.resize((500, 375), Image.Resampling.BICUBIC).save(images[-1], "JPEG", quality=87)
    total = 0
    for number in range(count):
        path = directory / str(number % 10) / f"{number}.jpg"
        path.parent.mkdir(exist_ok=True)
        total += path.write_bytes(images[number % len(images)].getvalue())
    return total


def images_per_second(loader: DataLoader, expected: int) -> float:
    start = time.perf_counter()
    count = sum(len(batch) for batch in loader)
    seconds = time.perf_counter() - start
    assert count == expected, f"the epoch had {count} of {expected} images"
    return count / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--files", type=int, default=4000)
    parser.add_argument("--epochs", type=int, default=5, help="timed epochs of each variant")
    parser.add_argument("--workers", type=int, default=2)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as store:
        size = generate_images(Path(store), args.files)
        print(f"{args.files} JPEG files of {size / args.files / 1024:.0f} KiB")
        with (
            arustio.Server(memory_cache=max(2 * size, 256 << 20)) as server,
            arustio.connect(server.address) as client,
        ):
            client.mount("/images", f"file://{store}", read_only=True)
            # Each epoch starts new workers, as by default, so its time includes their connecting.
            options = {"batch_size": 64, "num_workers": args.workers}
            stream = IterableDataset("/images", decode, client=client, shuffle=True)
            datasets = {
                "local disk": LocalDataset(Path(store)),
                "Dataset": Dataset("/images", decode, client=client),
                "IterableDataset": stream,
            }
            rates = {name: [] for name in datasets}
            for _ in range(1 + args.epochs):
                for name, dataset in datasets.items():
                    loader = DataLoader(dataset, shuffle=dataset is not stream, **options)
                    rates[name].append(images_per_second(loader, args.files))

    local = statistics.median(rates["local disk"][1:])
    for name, (_, *warm) in rates.items():
        median = statistics.median(warm)
        print(
            f"{name:16} {median:6.0f} images/s ({min(warm):.0f} to {max(warm):.0f}), "
            f"{median / local:.2f} of the local disk"
        )
    print(f"target: {TARGET_RATIO}")


if __name__ == "__main__":
    main()
