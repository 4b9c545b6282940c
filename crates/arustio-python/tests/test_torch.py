"""The datasets of `arustio.torch`."""

import contextlib
import copy
import functools
import gzip
import io
import itertools
import json
import pickle
import re
import tarfile
import traceback
import tracemalloc
from pathlib import Path

import fsspec
import pytest
import torch
import torch.distributed as dist
from support import cli
from torch.utils.data import DataLoader, Subset
from torchdata.stateful_dataloader import StatefulDataLoader

import arustio
from arustio.torch import Dataset, IterableDataset, Sample, TarDataset

pytestmark = [
    pytest.mark.torch,
    pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:'set_vital'"),
]

START_METHODS = ["fork", "spawn", "forkserver"]
# Neither the samples nor the shards divide evenly among ranks and workers.
SHARD_SIZES = [11, 3, 9, 1, 7, 4, 6]
ALL = list(range(sum(SHARD_SIZES)))


def number(sample):
    """Returns the number that a sample contains."""
    return int(sample.data if isinstance(sample, Sample) else sample["cls"])


def flatten(batches):
    return [value for batch in batches for value in batch.tolist()]


@contextlib.contextmanager
def loader_raises(exception, match):
    """Also frees the loader's iterator, whose workers would delay a later garbage collection."""
    with pytest.raises(exception, match=match) as error:
        yield
    traceback.clear_frames(error.tb)


def tar(members, **options):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", **options) as archive:
        for name, data in members:
            info = tarfile.TarInfo(name)
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return output.getvalue()


def shard(numbers, image_bytes=700):
    fields = [("jpg", lambda i: bytes([i % 256]) * image_bytes), ("cls", lambda i: b"%d" % i)]
    return tar((f"{i}.{extension}", data(i)) for i in numbers for extension, data in fields)


class RecordingClient:
    """Records the `read_many` calls of a client, and the byte ranges read from its files."""

    def __init__(self, client):
        self.stat, self.find, self._client = client.stat, client.find, client
        self.batches, self.ranges = [], []

    def read_many(self, entries, **options):
        self.batches.append([entry.path for entry in entries])
        return self._client.read_many(entries, **options)

    def open(self, path, mode, buffering):
        ranges = self.ranges

        class File(io.BytesIO):
            def readinto(self, buffer):
                start, size = self.tell(), super().readinto(buffer)
                ranges.append((path, start, start + size))
                return size

        return io.BufferedReader(File(self._client.read(path)), max(buffering, 512))


@pytest.fixture
def files(client, root):
    client.write_many((f"{root}/files/{i // 10}/{i:02}.txt", b"%d" % i) for i in ALL)
    return f"{root}/files"


@pytest.fixture
def shards(client, root):
    numbers = iter(ALL)
    for index, size in enumerate(SHARD_SIZES):
        data = shard(itertools.islice(numbers, size))
        if index == 2:
            client.write(f"{root}/shards/{index}.tar.gz", gzip.compress(data))
        else:
            client.write(f"{root}/shards/{index}.tar", data)
    return f"{root}/shards"


@pytest.fixture(params=["files", "shards"])
def new_dataset(request, client):
    """A function that creates either kind of iterable dataset, shuffled, over `ALL`."""
    source = request.getfixturevalue(request.param)
    common = {"source": source, "transform": number, "client": client, "shuffle": True}
    if request.param == "files":
        return functools.partial(IterableDataset, prefetch=4, **common)
    return functools.partial(TarDataset, shuffle_buffer=5, **common)


# The map-style dataset


def test_directory_is_listed_recursively_and_sorted(client, root, url):
    for name in ["b.jpg", "a/c.jpg", "a-b.jpg", "a/é.jpg", "notes.txt"]:
        client.write(f"{root}/{name}", name.encode())
    client.mkdir(f"{root}/directory.jpg")
    expected = [
        Sample(f"{root}/{n}", n.encode()) for n in ["a-b.jpg", "a/c.jpg", "a/é.jpg", "b.jpg"]
    ]

    assert list(Dataset(url, pattern="*.jpg")) == expected
    dataset = Dataset(Path(root), pattern="*.jpg", client=client)
    assert dataset[-1] == dataset[torch.tensor(3)] == expected[3]
    assert dataset.paths[1:3] == [sample.path for sample in expected[1:3]]


def test_list_keeps_its_order_and_set_is_sorted(client, files):
    paths = list(Dataset(files, client=client).paths)
    assert list(Dataset(paths[::-1], number, client=client)) == ALL[::-1]
    assert list(Dataset(set(paths), number, client=client)) == ALL


def test_source_can_be_a_url_or_a_listing(default_server, client, files):
    expected = list(Dataset(f"{files}/0", client=client))
    fs = fsspec.filesystem("arustio")
    for prefix in ["/", "", f"{default_server.address}/"]:
        directory = f"arustio://{prefix}{files[1:]}/0"
        assert list(Dataset(directory)) == list(Dataset(directory, client=client)) == expected
        assert list(Dataset(fs.glob(f"{directory}/*"))) == expected
    assert list(Dataset(client.ls(f"{files}/0"))) == expected
    assert list(Dataset(client.stat(f"{files}/0"))) == expected
    assert list(Dataset(client.find(files), number)) == ALL
    with pytest.raises(ValueError, match="not an Arustio path"):
        Dataset(["s3://bucket/key"])


def test_files_are_read_only_from_the_server_that_they_name(default_server, client, root):
    path = f"{root}/f"
    client.write(path, b"default")
    with arustio.Server(mount_root=True) as other:
        other.connect().write(path, b"other")
        named = other.address + path
        for source in [named, [named], [f"arustio://{named}"]]:
            assert list(Dataset(source)) == [Sample(path, b"other")]
            with pytest.raises(ValueError, match="names the server"):
                Dataset(source, client=client)
        for source in [[named, path], [path, named], [named, default_server.address + path]]:
            with pytest.raises(ValueError, match="names the server"):
                Dataset(source)


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_url_without_a_server_in_new_interpreters(default_server, files, shards, method):
    for dataset in [
        Dataset(f"arustio://{files[1:]}", number),
        IterableDataset(f"arustio://{files[1:]}", number)
        + TarDataset(f"arustio://{shards[1:]}", number),
    ]:
        loader = DataLoader(dataset, 8, num_workers=1, multiprocessing_context=method)
        assert flatten(loader) == (ALL if isinstance(dataset, Dataset) else ALL + ALL)


def test_pattern_matches_names_or_relative_paths(client, root):
    names = ["0/0/c.jpg", "0/b.jpg", "0/b.txt", "1/0/d.jpg", "a.jpg"]
    client.write_many((f"{root}/{name}", b"") for name in names)

    def select(source, pattern):
        paths = Dataset(source, pattern=pattern, client=client).paths
        return [path.rpartition("/")[2] for path in paths]

    for pattern, expected in {
        "*.jpg": ["c.jpg", "b.jpg", "d.jpg", "a.jpg"],
        "**/*.jpg": ["c.jpg", "b.jpg", "d.jpg", "a.jpg"],
        "./*.jpg": ["a.jpg"],
        "0/*.jpg": ["b.jpg"],
        "*/*.jpg": ["b.jpg"],
        "0/**": ["c.jpg", "b.jpg", "b.txt"],
        "[!0]/**/?.jpg": ["d.jpg"],
    }.items():
        assert select(root, pattern) == select(f"{root}/", pattern) == expected
    assert select([f"{root}/{name}" for name in names], "0/*.jpg") == ["c.jpg", "b.jpg", "d.jpg"]


def test_missing_or_empty_source_is_an_error(client, root):
    with pytest.raises(FileNotFoundError):
        Dataset(f"{root}/missing", client=client)
    with pytest.raises(ValueError, match=f"{root} has no files"):
        Dataset(root, client=client)


def test_each_batch_is_one_read_many(client, files):
    recorder = RecordingClient(client)
    dataset = Subset(Dataset(files, number, client=recorder), ALL[::-1])
    assert flatten(DataLoader(dataset, batch_size=16)) == ALL[::-1]
    assert [len(batch) for batch in recorder.batches] == [16, 16, 9]


def test_paths_can_be_replaced_with_a_slice(client, files):
    dataset = Dataset(files, number, client=client)
    dataset.paths = dataset.paths[:3]
    assert flatten(DataLoader(dataset, batch_size=2)) == ALL[:3]


def test_batches_use_the_getitem_of_a_subclass(client, files):
    class Negated(Dataset):
        def __getitem__(self, index):
            return -number(super().__getitem__(index))

    assert flatten(DataLoader(Negated(files, client=client), batch_size=8)) == [-i for i in ALL]


def private_dirty_bytes():
    text = Path("/proc/self/smaps_rollup").read_text()
    return int(re.search(r"Private_Dirty:\s+(\d+) kB", text)[1]) << 10


def test_a_million_paths_are_compact_and_stay_shared_after_fork(client):
    dataset = Dataset([f"/data/train/{i:07}.jpg" for i in range(1_000_000)], client=client)
    assert len(pickle.dumps(dataset)) < 20_000_000
    context = torch.multiprocessing.get_context("fork")
    growth = context.SimpleQueue()

    def visit_all_paths():
        before = private_dirty_bytes()
        sum(map(len, dataset.paths))
        growth.put(private_dirty_bytes() - before)

    child = context.Process(target=visit_all_paths)
    child.start()
    child.join()
    assert child.exitcode == 0
    # A list of strings grows by about 80 MB.
    assert growth.get() < 8_000_000


@pytest.mark.parametrize("method", START_METHODS)
def test_map_style_dataset_in_workers(client, files, method):
    dataset = Dataset(files, number, client=client)
    assert dataset[0] == 0, "the parent has used the client before the workers start"
    loader = DataLoader(dataset, batch_size=8, num_workers=2, multiprocessing_context=method)
    assert flatten(loader) == ALL
    assert dataset[1] == 1


# A file that is deleted in the middle of an epoch


@pytest.mark.parametrize("kind", [Dataset, IterableDataset])
def test_cached_files_are_read_in_their_listed_versions(client, files, kind):
    client.load(files)
    sources = [files, list(client.find(files))]
    datasets = [kind(source, number, client=client) for source in sources]
    client.write(datasets[0].paths[0], b"-1")
    client.remove(datasets[0].paths[1])
    for dataset in datasets:
        loader = DataLoader(dataset, batch_size=8, num_workers=1, multiprocessing_context="spawn")
        assert flatten(loader) == ALL


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", [Dataset, IterableDataset, TarDataset])
def test_deleted_file_fails_the_epoch_with_its_path(server, client, files, shards, kind, workers):
    dataset = kind(shards if kind is TarDataset else files, number, client=client)
    if kind is IterableDataset:
        dataset = kind(files, number, client=client, prefetch=2)
    batches = iter(DataLoader(dataset, batch_size=2, num_workers=workers))
    next(batches)
    cli(server, "fs", "free", dataset.paths[-1])
    client.remove(dataset.paths[-1])
    with loader_raises(FileNotFoundError, re.escape(dataset.paths[-1])):
        list(batches)
    del batches


def test_iteration_does_not_advance_past_an_error(server, client, new_dataset):
    dataset = new_dataset()
    expected = list(dataset)
    path = dataset.paths[len(dataset.paths) // 2]
    data = client.read(path)
    cli(server, "fs", "free", path)
    client.remove(path)
    samples, seen = iter(dataset), []
    for _ in range(2):
        with pytest.raises(FileNotFoundError) as error:
            seen.extend(samples)
        assert error.value.filename == path
    state = dataset.state_dict()

    client.write(path, data)
    assert seen + list(samples) == expected
    dataset.load_state_dict(state)
    assert seen + list(dataset) == expected


# Sharding and shuffling


def test_order_depends_only_on_the_seed_and_the_epoch(new_dataset):
    assert list(new_dataset(shuffle=False)) == ALL
    orders = []
    for seed, epoch in [(0, 0), (0, 1), (1, 0), (1 << 32, 0)]:
        dataset, twin = new_dataset(seed=seed), new_dataset(seed=seed)
        dataset.set_epoch(epoch)
        twin.set_epoch(epoch)
        orders.append(tuple(dataset))
        assert orders[-1] == tuple(twin) == tuple(dataset)
        assert sorted(orders[-1]) == ALL
    assert len(set(orders)) == 4


def test_samples_are_shuffled_within_a_shard(client, shards):
    order = list(TarDataset(f"{shards}/0.tar", number, client=client, shuffle=True))
    assert order != sorted(order) == ALL[:11]


@pytest.mark.parametrize(("world_size", "workers"), [(3, 0), (3, 3), (50, 0)])
def test_every_sample_is_returned_once(new_dataset, world_size, workers):
    ranks = [new_dataset(rank=rank, world_size=world_size) for rank in range(world_size)]
    loaders = [DataLoader(dataset, batch_size=4, num_workers=workers) for dataset in ranks]
    assert sorted(flatten(itertools.chain(*loaders))) == ALL


def test_rank_defaults_to_the_variables_of_torchrun(new_dataset, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert list(new_dataset()) == list(new_dataset(rank=1, world_size=2))
    assert sorted(new_dataset(rank=0, world_size=1)) == ALL
    for options in [{"rank": 0}, {"world_size": 2}, {"rank": 2, "world_size": 2}]:
        with pytest.raises(ValueError, match="rank < world_size"):
            new_dataset(**options)


def test_drop_last_gives_all_ranks_the_same_length(client, files):
    for drop_last, lengths in [(False, [14, 14, 13]), (True, [13, 13, 13])]:
        options = {"client": client, "drop_last": drop_last, "world_size": 3}
        ranks = [IterableDataset(files, number, rank=rank, **options) for rank in range(3)]
        assert [len(rank) for rank in ranks] == [len(set(rank)) for rank in ranks] == lengths


def test_samples_per_rank_stops_early_or_repeats_shards(client, shards):
    options = {"client": client, "samples_per_rank": 20, "world_size": 2}
    first, second = (list(TarDataset(shards, number, rank=rank, **options)) for rank in range(2))
    assert first == ALL[0:11] + ALL[14:23]
    assert second == ([11, 12, 13, 23, 31, 32, 33, 34] * 3)[:20]


def test_samples_per_rank_fails_if_a_worker_has_no_samples(client, root, shards):
    with pytest.raises(ValueError, match="a shard for each of 8 workers"):
        list(TarDataset(shards, client=client, samples_per_rank=5, rank=0, world_size=8))
    client.write(f"{root}/empty.tar", tar([]))
    assert list(TarDataset(f"{root}/empty.tar", client=client)) == []
    with pytest.raises(ValueError, match="contain none"):
        list(TarDataset(f"{root}/empty.tar", client=client, samples_per_rank=5))


def test_set_epoch_does_not_affect_copies(new_dataset):
    dataset = new_dataset()
    loader = DataLoader(dataset, num_workers=1, persistent_workers=True)
    expected = flatten(loader)
    for duplicate in [copy.copy(dataset), pickle.loads(pickle.dumps(dataset))]:
        duplicate.set_epoch(1)
        assert list(duplicate) != expected
        assert flatten(loader) == expected


def read_on_rank(rank, method, directory, dataset, uneven, even):
    """Records two epochs of `dataset` and one of `uneven`, and trains on each of `even`."""
    dist.init_process_group("gloo", f"file://{directory}/rendezvous", rank=rank, world_size=2)
    both = torch.utils.data.ChainDataset([dataset, uneven])
    options = {"num_workers": 2, "multiprocessing_context": method, "persistent_workers": True}
    loader = DataLoader(both, batch_size=4, **options)
    epochs = [flatten(loader)]
    # The ranks got the dataset from one parent, but must not share its epoch.
    if rank == 0:
        dataset.set_epoch(1)
    dist.barrier()
    epochs.append(flatten(loader))
    dist.barrier()
    dataset.set_epoch(1)
    epochs.append(flatten(loader))

    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    steps = []
    for source in even:
        batches = list(DataLoader(source, 5, num_workers=2, multiprocessing_context="fork"))
        steps.append([len(batch) for batch in batches])
        for batch in batches:
            model(batch.float().unsqueeze(1)).sum().backward()
    Path(directory, f"{rank}.json").write_text(json.dumps([epochs, steps]))
    dist.destroy_process_group()


def negative_number(sample):
    return -1 - number(sample)


@pytest.mark.parametrize("method", START_METHODS)
def test_two_ranks_with_persistent_workers(client, files, shards, tmp_path, method):
    # The datasets are created before the process group, and without a rank.
    options = {"client": client, "shuffle": True}
    dataset = IterableDataset(files, number, **options)
    uneven = TarDataset(shards, negative_number, **options)
    even = [
        IterableDataset(files, number, drop_last=True, **options),
        TarDataset(shards, number, samples_per_rank=21, **options),
    ]
    torch.multiprocessing.spawn(read_on_rank, (method, tmp_path, dataset, uneven, even), nprocs=2)

    (first, first_steps), (second, second_steps) = (
        json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(2)
    )
    for epoch in [0, 2]:
        assert sorted(first[epoch] + second[epoch]) == list(range(-len(ALL), len(ALL)))
    assert first[0] != first[1] == first[2]
    assert second[0] == second[1] != second[2]
    assert first_steps == second_steps == [[5, 5, 5, 5], [5, 5, 5, 5, 1]]


# Resuming


def saved_and_loaded(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def test_resume_at_every_position(new_dataset):
    dataset = new_dataset()
    dataset.set_epoch(3)
    states, expected = [dataset.state_dict()], []
    for value in dataset:
        expected.append(value)
        states.append(dataset.state_dict())

    for count, state in enumerate(states):
        resumed = new_dataset()
        resumed.load_state_dict(saved_and_loaded(state))
        assert resumed.epoch == 3
        assert resumed.state_dict() == state
        resumed.set_epoch(resumed.epoch)
        assert list(resumed) == expected[count:]
    assert list(resumed) == expected, "a state applies to one iteration"


@pytest.mark.parametrize("samples_per_rank", [None, 100])
def test_resume_after_every_sample(client, shards, samples_per_rank):
    options = {"shuffle": True, "shuffle_buffer": 50, "samples_per_rank": samples_per_rank}
    dataset = TarDataset(shards, number, client=client, **options)
    state, seen = dataset.state_dict(), []
    expected = list(dataset)
    assert len(expected) == (samples_per_rank or len(ALL))
    for _ in expected:
        dataset.load_state_dict(json.loads(json.dumps(state)))
        seen.append(next(iter(dataset)))
        state = dataset.state_dict()
    assert seen == expected


@pytest.mark.parametrize("previous_epoch", [0, 6])
def test_resumed_epoch_remains_selected(new_dataset, previous_epoch):
    dataset, resumed = new_dataset(), new_dataset()
    dataset.set_epoch(5)
    expected = list(dataset)
    next(iter(dataset))
    resumed.set_epoch(previous_epoch)
    resumed.load_state_dict(dataset.state_dict())
    assert list(resumed) == expected[1:]
    assert resumed.epoch == 5
    assert list(resumed) == expected


def test_set_epoch_discards_the_state_of_another_epoch(new_dataset):
    dataset = new_dataset()
    next(iter(dataset))
    dataset.load_state_dict(dataset.state_dict())
    dataset.set_epoch(1)
    assert sorted(flatten(DataLoader(dataset, num_workers=2))) == ALL


def test_resume_does_not_fetch_consumed_files(client, files):
    dataset = IterableDataset(files, client=client, shuffle=True)
    consumed = {sample.path for sample in itertools.islice(dataset, 30)}
    recorder = RecordingClient(client)
    resumed = IterableDataset(files, client=recorder, shuffle=True)
    resumed.load_state_dict(dataset.state_dict())
    assert len(list(resumed)) == 11
    assert sorted(itertools.chain(*recorder.batches)) == sorted(set(dataset.paths) - consumed)


def test_resume_does_not_fetch_consumed_tar_members(client, root):
    for index in range(2):
        client.write(f"{root}/{index}.tar", shard(range(50 * index, 50 * index + 50), 20_000))
    options = {"shuffle": True, "shuffle_buffer": 10}
    dataset = TarDataset(root, client=client, **options)
    assert len(list(itertools.islice(dataset, 80))) == 80
    recorder = RecordingClient(client)
    resumed = TarDataset(root, client=recorder, **options)
    resumed.load_state_dict(dataset.state_dict())
    assert len(list(resumed)) == 20
    assert 20 * 20_000 < sum(end - start for _, start, end in recorder.ranges) < 20 * 24_000


def test_state_of_another_setup_is_rejected(client, new_dataset):
    dataset = new_dataset(rank=0, world_size=2)
    next(iter(dataset))
    state = dataset.state_dict()
    for name, options in [
        ("seed", {"seed": 1}),
        ("shuffle", {"shuffle": False}),
        ("files", {"source": dataset.paths[1:]}),
        ("files", {"source": dataset.paths[::-1]}),
        ("rank", {"rank": 1}),
        ("world_size", {"world_size": 3}),
    ]:
        with pytest.raises(ValueError, match=f"the state has {name}="):
            new_dataset(**{"rank": 0, "world_size": 2, **options}).load_state_dict(state)
    with pytest.raises(ValueError, match="the state has version=None"):
        dataset.load_state_dict({})


@pytest.mark.parametrize("replacement", [shard(range(100, 111)), shard(range(11), 3000)], ids="ab")
def test_resume_in_a_replaced_shard_is_an_error(client, shards, replacement):
    dataset = TarDataset(shards, client=client)
    next(iter(dataset))
    dataset.load_state_dict(dataset.state_dict())
    client.write(f"{shards}/0.tar", replacement)
    with pytest.raises(OSError, match=r"0\.tar: it has changed"):
        next(iter(dataset))


@pytest.mark.parametrize("method", START_METHODS)
def test_state_dict_fails_while_the_position_is_in_workers(client, files, method):
    dataset = IterableDataset(files, number, client=client)
    next(iter(DataLoader(dataset, num_workers=1, multiprocessing_context=method)))
    with pytest.raises(RuntimeError, match="StatefulDataLoader"):
        dataset.state_dict()

    # The start of the next epoch is a valid state for any number of workers.
    dataset.set_epoch(1)
    resumed = IterableDataset(files, number, client=client)
    resumed.load_state_dict(dataset.state_dict())
    assert resumed.epoch == 1
    assert sorted(flatten(DataLoader(resumed, num_workers=2))) == ALL


@pytest.mark.parametrize("already_running", [False, True])
def test_workers_reject_a_state_from_the_main_process(new_dataset, already_running):
    dataset = new_dataset()
    next(iter(dataset))
    state = dataset.state_dict()
    loader = DataLoader(dataset, num_workers=1, persistent_workers=True)
    if already_running:
        list(loader)
    dataset.load_state_dict(state)
    with loader_raises(RuntimeError, "cannot be resumed by DataLoader workers"):
        list(loader)


def read_epochs(dataset, loader, epochs):
    """Returns the batches of each epoch, and the states after each batch and each epoch."""
    batches, states = [], []
    for epoch in epochs:
        dataset.set_epoch(epoch)
        batches.append([])
        for batch in loader:
            batches[-1].append(batch.tolist())
            states.append(saved_and_loaded(loader.state_dict()))
        states.append(saved_and_loaded(loader.state_dict()))
    return batches, states


@pytest.mark.parametrize(("workers", "persistent"), [(0, False), (2, False), (2, True)])
def test_stateful_dataloader_resumes_after_every_batch(new_dataset, workers, persistent):
    def run(epochs, state):
        dataset = new_dataset()
        loader = StatefulDataLoader(dataset, 6, num_workers=workers, persistent_workers=persistent)
        loader.load_state_dict(state)
        return read_epochs(dataset, loader, epochs)

    (first, second), states = run([1, 2], {})
    assert first != second
    assert sorted(itertools.chain(*first)) == sorted(itertools.chain(*second)) == ALL
    for count in range(1, len(first) + 1):
        assert run([1, 2], states[count - 1])[0] == [first[count:], second]
    # A state from after the loop continues with the next epoch.
    assert run([2], states[len(first)])[0] == [second]
    # A resumed run can be resumed again.
    assert run([1], run([1], states[1])[1][1])[0] == [first[4:]]


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_stateful_dataloader_resumes_in_new_interpreters(client, shards, method):
    dataset = TarDataset(shards, number, client=client, shuffle=True, shuffle_buffer=5)
    (expected,), states = read_epochs(dataset, StatefulDataLoader(dataset, 4, num_workers=2), [1])
    loader = StatefulDataLoader(dataset, 4, num_workers=2, multiprocessing_context=method)
    loader.load_state_dict(states[2])
    assert [batch.tolist() for batch in loader] == expected[3:]


def test_stateful_dataloader_rejects_another_number_of_workers(new_dataset):
    loader = StatefulDataLoader(new_dataset(), num_workers=2)
    next(iter(loader))
    resumed = StatefulDataLoader(new_dataset(), num_workers=3)
    resumed.load_state_dict(loader.state_dict())
    with loader_raises((AssertionError, ValueError), "worker"):
        list(resumed)


# The tar format


@pytest.mark.parametrize("tar_format", [tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
def test_members_are_grouped_as_in_webdataset(client, root, tar_format):
    long = "é" * 150
    names = ["./v1.0/a.JPG", "./v1.0/._a.JPG", "./v1.0/a.seg.png", "README", "v2/a.jpg"]
    members = [(name, name.encode()) for name in [*names, f"{long}.jpg"]] + [(f"{long}.txt", b"")]
    path = f"{root}/0.tar"
    client.write(path, tar(members, format=tar_format))
    expected = [
        {"__key__": "./v1.0/a", "jpg": b"./v1.0/a.JPG", "seg.png": b"./v1.0/a.seg.png"},
        {"__key__": "v2/a", "jpg": b"v2/a.jpg"},
        {"__key__": long, "jpg": f"{long}.jpg".encode(), "txt": b""},
    ]
    expected = [sample | {"__url__": path} for sample in expected]
    dataset = TarDataset(path, client=client)
    assert list(dataset) == expected
    # A resumed iteration starts at the extra header that holds a long name.
    assert list(itertools.islice(dataset, 2)) == expected[:2]
    dataset.load_state_dict(dataset.state_dict())
    assert list(dataset) == expected[2:]


def test_shard_truncated_anywhere_is_an_error(client, root):
    data = shard(range(3))
    # Each sample has two headers and three blocks of data. A block of zeros ends the archive.
    for length in range(0, 16 * 512, 256):
        client.write(f"{root}/0.tar", data[:length])
        seen = []
        with pytest.raises(OSError, match=f"{root}/0.tar: it is truncated"):
            seen.extend(TarDataset(root, client=client))
        assert all({"jpg", "cls"} <= sample.keys() for sample in seen)


def header(name, **fields):
    info = tarfile.TarInfo(name)
    for field, value in fields.items():
        setattr(info, field, value)
    return info.tobuf(tarfile.GNU_FORMAT)


VALID = shard(range(3))
INVALID_SHARDS = {
    "not-a-tar.tar": (b"text" * 1000, "invalid header"),
    "corrupt-header.tar": (VALID[:2560] + b"x" + VALID[2561:], "invalid header at offset 2560"),
    "zeroed-header.tar": (VALID[:2560] + bytes(512) + VALID[3072:], "invalid header"),
    "concatenated.tar": (VALID + VALID, "invalid header"),
    "duplicate.tar": (tar([("a.jpg", b"1"), ("a.jpg", b"2")]), "a.jpg occurs twice"),
    "link.tar": (header("a.jpg", type=tarfile.LNKTYPE) + VALID, "not a regular file"),
    "huge-member.tar": (header("a.jpg", size=1 << 60) + VALID, "truncated"),
    "huge-header.tar": (header("a", size=1 << 60, type=tarfile.XHDTYPE) + VALID, "truncated"),
    "truncated.tar.gz": (gzip.compress(VALID)[:-4], "ended before"),
    "bad-checksum.tgz": (gzip.compress(VALID)[:-8] + bytes(8), "CRC"),
}


@pytest.mark.parametrize("name", INVALID_SHARDS)
def test_invalid_shard_is_an_error(client, root, name):
    data, message = INVALID_SHARDS[name]
    client.write(f"{root}/{name}", data)
    with pytest.raises(OSError, match=f"{root}/{name}: .*{message}"):
        list(TarDataset(root, client=client))


def test_shard_is_streamed_in_bounded_memory(client, root):
    client.write(f"{root}/0.tar", shard(range(8000), 3000))
    dataset = TarDataset(root, number, client=client, shuffle=True, shuffle_buffer=10)
    tracemalloc.start()
    try:
        assert sum(dataset) == sum(range(8000))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # The shard has 37 MB, and its headers alone would take 7 MB.
    assert peak_bytes < 4_000_000
