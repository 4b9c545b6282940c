"""One rank of the soak test's training job. It prints the reports that training.rs parses.

It reports a failed read or save and continues without it. It never retries.
"""

import hashlib
import io
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler

BATCH_SIZE = 8
FEATURES = 1024
CLASSES = 10
# The time that an accelerator would spend on a step. It bounds the job's CPU time.
STEP_SECONDS = 0.5
CHECKPOINT_SECONDS = 30
# Random bytes that represent the state of a larger model. Rank 0 needs a multipart upload.
PADDING_BYTES = [9 << 20, 512 << 10]

settings = json.loads(sys.argv[1])
rank = settings["rank"]
mount = Path(settings["mount"])
# The temporary files of failed saves. A mount cannot be replaced until they are deleted.
abandoned_files = []


def report(kind, **fields):
    # One short write is atomic, and the workers share this pipe.
    os.write(1, json.dumps({kind: fields}).encode() + b"\n")


def report_operation(workload, start, **outcome):
    report("operation", workload=workload, seconds=time.monotonic() - start, outcome=outcome)


def read(key, is_correct):
    """Returns the verified bytes of a file, or None."""
    start = time.monotonic()
    try:
        with open(mount / key, "rb") as file:
            data = file.read()
            # A real data set does not fit into the page cache.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    except OSError as error:
        report_operation("training_read", start, failed=f"{key} on rank {rank}: {error.strerror}")
        return None
    if not is_correct(data):
        report_operation("training_read", start, wrong_data=f"{key} on rank {rank}")
        return None
    report_operation("training_read", start, verified=len(data))
    return data


class Samples(Dataset):
    def __init__(self, description):
        self.pool = (description / "pool").read_bytes()
        self.files = json.loads((description / "manifest.json").read_text())

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        file = self.files[index]
        expected = self.pool[file["offset"] : file["offset"] + file["size"]]
        data = read(file["key"], lambda data: data == expected) or bytes(FEATURES)
        features = torch.frombuffer(bytearray(data[:FEATURES]), dtype=torch.uint8)
        return features / 255, int(Path(file["key"]).parent.name)


def shuffled_batches(samples, first_step):
    """Yields this rank's batches from `first_step` on, in a new order in each epoch."""
    sampler = DistributedSampler(samples, shuffle=True)
    batches = BatchSampler(sampler, BATCH_SIZE, drop_last=True)
    first_epoch, skipped = divmod(first_step, len(batches))
    for epoch in itertools.count(first_epoch):
        sampler.set_epoch(epoch)
        yield from itertools.islice(batches, skipped, None)
        skipped = 0


def sha256(data):
    return hashlib.sha256(data).hexdigest()


def parameter_digest(model):
    return sha256(b"".join(value.detach().numpy().tobytes() for value in model.parameters()))


def save(model, optimizer, step):
    padding = torch.frombuffer(bytearray(os.urandom(PADDING_BYTES[rank])), dtype=torch.uint8)
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
    buffer = io.BytesIO()
    torch.save({**state, "padding": padding}, buffer)
    data = buffer.getvalue()
    key = f"{settings['run']}/step-{step}/rank-{rank}.pt"
    temporary = mount / f"{key}.tmp"
    start = time.monotonic()
    try:
        temporary.parent.mkdir(parents=True, exist_ok=True)
        with open(temporary, "wb") as file:
            file.write(data[: len(data) // 2])
            if rank == 0:
                report("saving")
            # A preemption or a replacement of the mount starts in this pause.
            time.sleep(STEP_SECONDS)
            file.write(data[len(data) // 2 :])
        temporary.replace(mount / key)
        for path in abandoned_files:
            path.unlink(missing_ok=True)
        abandoned_files.clear()
    except OSError as error:
        abandoned_files.append(temporary)
        report_operation("checkpoint_write", start, failed=f"{key}: {error.strerror}")
        return
    report_operation("checkpoint_write", start, verified=len(data))
    report("saved", key=key, sha256=sha256(data), step=step, parameters=parameter_digest(model))


def resume(model, optimizer):
    """Verifies and loads every shard, including that of the other host, and returns the step."""
    for shard in settings["checkpoint"]:
        data = read(shard["key"], lambda data, shard=shard: sha256(data) == shard["sha256"])
        if data is None:
            sys.exit(f"cannot resume from {shard['key']}")
        state = torch.load(io.BytesIO(data), weights_only=True)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    report("resumed", step=state["step"], parameters=parameter_digest(model))
    return state["step"]


def main():
    torch.set_num_threads(1)
    dist.init_process_group("gloo", settings["rendezvous"], rank=rank, world_size=settings["ranks"])
    model = torch.nn.Sequential(
        torch.nn.Linear(FEATURES, 32), torch.nn.ReLU(), torch.nn.Linear(32, CLASSES)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    step = resume(model, optimizer) if settings["checkpoint"] else 0
    parallel_model = DistributedDataParallel(model)
    samples = Samples(Path(settings["description"]))
    batches = shuffled_batches(samples, step)
    # The default start method would run this script again in each worker.
    loader = DataLoader(
        samples, batch_sampler=batches, num_workers=2, multiprocessing_context="fork"
    )
    last_save = time.monotonic()
    for features, labels in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(parallel_model(features), labels).backward()
        optimizer.step()
        time.sleep(STEP_SECONDS)
        step += 1
        is_due = torch.tensor(time.monotonic() - last_save >= CHECKPOINT_SECONDS)
        dist.broadcast(is_due, src=0)
        if is_due:
            last_save = time.monotonic()
            save(model, optimizer, step)


main()
