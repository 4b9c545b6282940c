"""Trains a small image classifier, and prints the time and its own store requests per epoch.

The first epoch reads the images from the store, and later epochs read them from the cache. It
needs torch, numpy and pillow. Without --server, it starts a temporary server with generated images:

    python train.py
    python train.py --server HOST:PORT --data /data/train      # contains CLASS/NAME.jpg
"""

import argparse
import contextlib
import functools
import io
import os
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, default_collate

import arustio
from arustio.torch import Dataset, Sample

IMAGE_PIXELS = 32


def class_name(path: str) -> str:
    return path.split("/")[-2]


def decode(labels: dict[str, int], sample: Sample) -> tuple[torch.Tensor, int]:
    image = Image.open(io.BytesIO(sample.data)).convert("RGB").resize((IMAGE_PIXELS, IMAGE_PIXELS))
    pixels = torch.from_numpy(np.array(image)).permute(2, 0, 1) / 255 - 0.5
    return pixels, labels[class_name(sample.path)]


def collate_with_requests(client: arustio.Client, samples: list) -> tuple:
    """Adds the worker's request counter to a batch, because each process counts its own."""
    return default_collate(samples), os.getpid(), client.stats().store_requests


def train(client: arustio.Client, args: argparse.Namespace) -> None:
    dataset = Dataset(args.data, pattern=args.pattern, client=client)
    classes = sorted({class_name(path) for path in dataset.paths})
    dataset.transform = functools.partial(decode, {name: i for i, name in enumerate(classes)})
    print(f"{len(dataset)} images in {len(classes)} classes")
    loader = DataLoader(
        dataset,
        batch_size=64,
        shuffle=True,
        num_workers=args.workers,
        persistent_workers=args.workers > 0,
        collate_fn=functools.partial(collate_with_requests, client),
    )
    model = nn.Sequential(
        nn.Conv2d(3, 16, kernel_size=3, stride=2),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(4),
        nn.Flatten(),
        nn.Linear(16 * 4 * 4, len(classes)),
    )
    optimizer = torch.optim.Adam(model.parameters(), lr=0.003)

    requests_by_process = {os.getpid(): client.stats().store_requests}
    for epoch in range(1, args.epochs + 1):
        start, requests_before = time.perf_counter(), sum(requests_by_process.values())
        total_loss = 0.0
        for (images, labels), process, requests in loader:
            requests_by_process[process] = requests
            loss = nn.functional.cross_entropy(model(images), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            total_loss += loss.item()
        seconds = time.perf_counter() - start
        requests = sum(requests_by_process.values()) - requests_before
        print(
            f"epoch {epoch}: {seconds:.2f} s, {requests} store requests, "
            f"loss {total_loss / len(loader):.3f}"
        )

    if args.checkpoint:
        with client.open(args.checkpoint, "wb") as file:
            torch.save(model.state_dict(), file)
        with client.open(args.checkpoint, "rb") as file:
            model.load_state_dict(torch.load(file, weights_only=True))
        print(f"saved and reloaded {args.checkpoint}")


def generate_images(directory: Path) -> None:
    """Writes noisy images directly to the store, so that the cache starts empty."""
    rng = np.random.default_rng(0)
    for channel, name in enumerate(["red", "green", "blue"]):
        (directory / name).mkdir()
        for number in range(400):
            pixels = rng.integers(0, 200, (64, 64, 3), dtype=np.uint8)
            pixels[:, :, channel] += 20
            Image.fromarray(pixels).save(directory / name / f"{number}.jpg")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--server", help="HOST:PORT (default: start a temporary server)")
    parser.add_argument("--data", help="a directory of images on that server, one for each class")
    parser.add_argument("--pattern", default="*.jpg", help="a glob that selects the images")
    parser.add_argument("--checkpoint", help="the file in which to save the model")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--workers", type=int, default=2)
    args = parser.parse_args()
    if bool(args.server) != bool(args.data):
        parser.error("pass both --server and --data, or neither")

    with contextlib.ExitStack() as stack:
        if args.server:
            client = stack.enter_context(arustio.connect(args.server))
        else:
            store = stack.enter_context(tempfile.TemporaryDirectory())
            generate_images(Path(store))
            client = stack.enter_context(arustio.Server(mount_root=True)).connect()
            args.data, args.checkpoint = "/images", args.checkpoint or "/model.pt"
            client.mount(args.data, f"file://{store}", read_only=True)
        train(client, args)


if __name__ == "__main__":
    main()
