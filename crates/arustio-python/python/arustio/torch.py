"""PyTorch datasets that read through the Arustio cache.

`Dataset` is map-style, `IterableDataset` streams files, and `TarDataset` streams tar shards.
Checkpoints need nothing from this module: pass a file from `Client.open` to `torch.save` and
`torch.load`, and an `arustio://` URL to `torch.distributed.checkpoint`.
"""

import contextlib
import copy
import dataclasses
import fnmatch
import functools
import gzip
import hashlib
import itertools
import os
import re
import tarfile
import weakref
import zlib
from array import array
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import IO, Any, NamedTuple, Self, cast

import torch
import torch.distributed
import torch.utils.data

from arustio import Client, FileInfo, connect
from arustio._client import split_url
from arustio._types import PackedEntry

__all__ = ["Dataset", "IterableDataset", "Sample", "TarDataset"]

_Path = str | os.PathLike[str] | FileInfo
_Source = _Path | Iterable[_Path]
# A tar sample's index in the worker's sequence of shards, its byte offset, and its key.
_Location = tuple[int, int, str]

# Changes whenever a saved position would select other samples.
_STATE_VERSION = 1
# A tar member's key extends to the first dot of its file name. Hidden files do not match.
_MEMBER_NAME = re.compile(r"((?:.*/)?[^./]+)\.([^/]+)", re.DOTALL)
_OTHER_SCHEME = re.compile(r"(?!arustio:)\w+://")
_MAX_READ_BYTES = 16 << 20


class Sample(NamedTuple):
    """A file's absolute path in the namespace, and its contents."""

    path: str
    data: bytes


class Dataset(torch.utils.data.Dataset[Any]):
    """A map-style dataset with one sample per file.

    A `DataLoader` fetches each batch with one `Client.read_many`. Shuffle and shard it as any
    other map-style dataset, for example with a `DistributedSampler`.

    The dataset keeps the entries that it has listed or was given, and so reads those versions
    without metadata requests. `Client.read_many` describes the exceptions.

    Args:
        source: A directory, which is listed recursively and sorted by path, or a list of files,
            which keeps its order. Each can be a path, an `arustio://` URL, a path from fsspec or a
            `FileInfo`. A `FileInfo` of a directory in a list is skipped.
        transform: Converts a `Sample` to the item that the dataset returns. It runs in the
            workers, and must be picklable unless they are forked.
        pattern: A case-sensitive glob. Without a slash, as in "*.jpg", it matches file names at any
            depth. With one, as in "cats/*.jpg" or "**/left/*.jpg", it matches the path relative to
            the directory, or the last components of each path in a list.
        client: The default connects to the `host:port` that the paths name, and otherwise as
            `arustio.connect()` does.

    Attributes:
        paths: The paths of the files, in the order of their indexes.

    Raises:
        FileNotFoundError: The directory does not exist. Reading a sample whose file has been
            deleted raises this too, unless it is still cached.
        ValueError: No file was selected, or a path names another server than the client's.
    """

    def __init__(
        self,
        source: _Source,
        transform: Callable[[Sample], Any] | None = None,
        *,
        pattern: str = "*",
        client: Client | None = None,
    ) -> None:
        self.client, self.paths = _list_files(source, pattern, client)
        self.transform = transform

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> Any:
        return self._read([index])[0]

    def __getitems__(self, indexes: Sequence[int]) -> list[Any]:
        if type(self).__getitem__ is not Dataset.__getitem__:
            # DataLoader prefers this method, which would bypass the subclass's `__getitem__`.
            return [self[index] for index in indexes]
        return self._read(indexes)

    def _read(self, indexes: Sequence[int]) -> list[Any]:
        entries = _entries(self.paths, indexes)
        paths = [entry.path for entry in entries]
        samples = map(Sample, paths, self.client.read_many(entries), strict=True)
        return [_apply(self.transform, sample) for sample in samples]


@dataclasses.dataclass
class _Position:
    """The progress of one worker through one epoch."""

    epoch: int
    # The number of samples returned so far.
    consumed: int = 0
    # For tar shards: the next sample to read, and the samples in the shuffle buffer.
    cursor: _Location = (0, 0, "")
    buffered: list[_Location] = dataclasses.field(default_factory=list)


# The indexes into `_ShardedDataset._shared`.
_EPOCH, _WORKERS_STARTED, _RESUME_PENDING = range(3)


class _ShardedDataset(torch.utils.data.IterableDataset[Any]):
    """The epochs, sharding and saved states of the iterable datasets.

    Each DataLoader worker has its own copy of the dataset, and so its own position. A tensor in
    shared memory carries the epoch to persistent workers, and lets each side detect that a state
    was saved or loaded in the wrong process.
    """

    def __init__(
        self,
        source: _Source,
        transform: Callable[[Any], Any] | None,
        pattern: str,
        client: Client | None,
        rank: int | None,
        world_size: int | None,
        **options: Any,
    ) -> None:
        self._explicit_rank: tuple[int, int] | None = None
        if rank is not None or world_size is not None:
            if rank is None or world_size is None or not 0 <= rank < world_size:
                raise ValueError(f"expected 0 <= rank < world_size, got {rank} and {world_size}")
            self._explicit_rank = (rank, world_size)
        self._inherited_rank: tuple[int, int] | None = None
        self.client, self.paths = _list_files(source, pattern, client)
        self.transform = transform
        # Everything that determines the order of samples, apart from the epoch and the topology.
        self._options = {"version": _STATE_VERSION, "files": self.paths.digest(), **options}
        self._position = _Position(epoch=0)
        self._resume: _Position | None = None
        self._epoch = 0
        self._iterated_in_worker = False
        self._shared = torch.zeros(3, dtype=torch.int64, device="cpu")
        self._shared_owner = 0
        self._own_shared_memory()
        _datasets.add(self)

    @property
    def epoch(self) -> int:
        """The epoch of the next iteration, from `set_epoch` or `load_state_dict`."""
        return self._resume.epoch if self._resume else self._epoch

    def set_epoch(self, epoch: int) -> None:
        """Selects the shuffled order of the following iterations, also in persistent workers.

        Call it on every rank before iterating. It discards a loaded state of another epoch.
        """
        self._own_shared_memory()
        if epoch != self._position.epoch:
            self._reset(_Position(epoch))
        self._epoch = epoch
        self._shared[_EPOCH] = epoch

    def state_dict(self) -> dict[str, Any]:
        """Returns the position after the last sample that this process returned.

        With DataLoader workers, use `StatefulDataLoader.state_dict` from torchdata instead, which
        calls this method in each worker.

        Raises:
            RuntimeError: Workers are reading this epoch, so this process has no position.
        """
        self._own_shared_memory()
        if not _in_worker() and self._shared[_WORKERS_STARTED]:
            raise RuntimeError(
                "the dataset's position is in the DataLoader's workers, not in this process; use "
                "torchdata's StatefulDataLoader and its state_dict(), or num_workers=0"
            )
        position = self._position
        return {**self._identity(), **vars(position), "buffered": list(position.buffered)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration continue the epoch of `state` from its position.

        Raises:
            ValueError: The state is from a dataset with other files or options, or from another
                rank, world size, worker or number of workers.
        """
        for name, value in self._identity().items():
            if name not in state or state[name] != value:
                raise ValueError(
                    f"cannot resume: the state has {name}={state.get(name)!r}, but this dataset "
                    f"has {name}={value!r}; restore the original setup, or start a new epoch"
                )
        cursor, *buffered = [(a, b, c) for a, b, c in [state["cursor"], *state["buffered"]]]
        position = _Position(state["epoch"], state["consumed"], cursor, buffered)
        if position.consumed == 0 and not _in_worker():
            # The start of an epoch is the same position for any number of workers.
            self._reset(_Position(position.epoch))
            self.set_epoch(position.epoch)
        else:
            # StatefulDataLoader loads the state of a finished epoch after `set_epoch` has selected
            # the next one. So a later epoch stays selected unless the resumed iterator is used.
            if not _in_worker():
                self.set_epoch(max(self._epoch, position.epoch))
            self._reset(position, resume=True)

    def __iter__(self) -> Iterator[Any]:
        # This is not a generator, because StatefulDataLoader saves a state before the first sample.
        if _in_worker():
            if self._iterated_in_worker:
                self._epoch = int(self._shared[_EPOCH])
            self._iterated_in_worker = True
            self._shared[_WORKERS_STARTED] = 1
        selects_epoch = self._resume is not None and not _in_worker()
        self._reset(self._resume or _Position(self._epoch))
        return _Iterator(self, self._position, selects_epoch)

    def __getstate__(self) -> dict[str, Any]:
        # A spawned worker has no process group, so it needs the rank of this process.
        self._own_shared_memory()
        return {**vars(self), "_inherited_rank": _group_rank() or self._inherited_rank}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._position, self._resume = copy.deepcopy((self._position, self._resume))
        self._shared_owner = 0
        _datasets.add(self)

    def _samples(self, position: _Position) -> Iterator[Any]:
        """Yields the items from `position` on, and advances it just before it yields each."""
        raise NotImplementedError

    def _reset(self, position: _Position, *, resume: bool = False) -> None:
        self._position = position
        self._resume = position if resume else None
        if not _in_worker():
            self._own_shared_memory()
            self._shared[_WORKERS_STARTED] = 0
            self._shared[_RESUME_PENDING] = int(resume)

    def _own_shared_memory(self) -> None:
        """Gives each copy of the dataset outside a worker its own tensor, such as that of a rank.

        It must run before that copy starts workers, which then share the tensor with it.
        """
        if self._shared_owner != os.getpid() and not _in_worker():
            values = [self._epoch, 0, int(self._resume is not None)]
            with torch.inference_mode(False):
                self._shared = torch.tensor(values, device="cpu")
            cast(Any, self._shared).share_memory_()
            self._shared_owner = os.getpid()

    def _rank(self) -> tuple[int, int]:
        """Returns the rank and the world size."""
        if rank := self._explicit_rank or _group_rank() or self._inherited_rank:
            return rank
        if "RANK" in os.environ and "WORLD_SIZE" in os.environ:
            return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        return 0, 1

    def _identity(self) -> dict[str, Any]:
        names = ["rank", "world_size", "worker", "num_workers"]
        return self._options | dict(zip(names, self._rank() + _worker(), strict=True))

    def _random(self, *inputs: int) -> int:
        """Returns 63 bits that depend only on the seed and `inputs`, so no state must be saved."""
        text = " ".join(str(int(number)) for number in (self._options["seed"], *inputs))
        return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big") >> 1

    def _assigned_files(self, epoch: int, count: int) -> torch.Tensor:
        """Returns this worker's share of the indexes of the first `count` files of an epoch."""
        if self._options["shuffle"]:
            generator = torch.Generator().manual_seed(self._random(epoch))
            order = torch.randperm(len(self.paths), generator=generator, device="cpu")
        else:
            order = torch.arange(len(self.paths), device="cpu")
        (rank, world_size), (worker, num_workers) = self._rank(), _worker()
        return order[rank:count:world_size][worker::num_workers].clone()


class IterableDataset(_ShardedDataset):
    """An iterable dataset with one sample per file, sharded by rank and DataLoader worker.

    Every file is returned exactly once per epoch across all ranks and workers. Ranks can then
    differ by one sample, which can make DistributedDataParallel hang; `drop_last` prevents that.

    Args:
        source: A directory or a list of files, as for `Dataset`. It must be the same on all ranks.
        transform: Converts a `Sample` to the item that the dataset returns.
        pattern: A glob such as "*.jpg", as for `Dataset`.
        client: As for `Dataset`.
        shuffle: Whether to shuffle all files by `seed` and the epoch from `set_epoch`.
        seed: It must be the same on all ranks.
        drop_last: Whether to omit up to `world_size - 1` files from each epoch, so that all ranks
            get the same number of samples and batches.
        prefetch: The number of files that a worker reads concurrently and holds in memory.
        rank: The default is from `torch.distributed`, or else the variable RANK, or else 0.
        world_size: Required with `rank`. The default is from the same source.

    Raises:
        FileNotFoundError: The directory does not exist. Iteration raises this too when it reaches
            a file that has been deleted and is not cached, and does not advance past that file.
        ValueError: No file was selected, or an argument is out of range.
    """

    def __init__(
        self,
        source: _Source,
        transform: Callable[[Sample], Any] | None = None,
        *,
        pattern: str = "*",
        client: Client | None = None,
        shuffle: bool = False,
        seed: int = 0,
        drop_last: bool = False,
        prefetch: int = 64,
        rank: int | None = None,
        world_size: int | None = None,
    ) -> None:
        if prefetch < 1:
            raise ValueError(f"prefetch must be at least 1, got {prefetch}")
        self._prefetch = prefetch
        options = {"shuffle": shuffle, "seed": seed, "drop_last": drop_last}
        super().__init__(source, transform, pattern, client, rank, world_size, **options)

    def __len__(self) -> int:
        """Returns the number of samples of this rank in a complete epoch.

        `len(DataLoader(...))` is only an estimate with several workers, because each worker has its
        own incomplete last batch. It can be wrong by up to `num_workers - 1` batches.
        """
        rank, world_size = self._rank()
        return len(range(rank, self._files_per_epoch(), world_size))

    def _files_per_epoch(self) -> int:
        remainder = len(self.paths) % self._rank()[1]
        return len(self.paths) - (remainder if self._options["drop_last"] else 0)

    def _samples(self, position: _Position) -> Iterator[Any]:
        indexes = self._assigned_files(position.epoch, self._files_per_epoch())
        for start in range(position.consumed, len(indexes), self._prefetch):
            entries = _entries(self.paths, indexes[start : start + self._prefetch].tolist())
            results = self.client.read_many(entries, return_exceptions=True)
            for (path, _), data in zip(entries, results, strict=True):
                if isinstance(data, BaseException):
                    raise data
                item = _apply(self.transform, Sample(path, data))
                position.consumed += 1
                yield item


class TarDataset(_ShardedDataset):
    """An iterable dataset over tar shards in the WebDataset format, sharded by rank and worker.

    Consecutive members with the same key form a sample: `a/1.jpg` and `a/1.cls` become
    `{"__key__": "a/1", "__url__": the shard's path, "jpg": bytes, "cls": bytes}`. Directories,
    hidden files and files without an extension are skipped. Shards that end in `.gz` or `.tgz`
    are decompressed.

    Each shard is read by one worker, and every sample is returned exactly once per epoch. Ranks
    then get different numbers of samples, which can make DistributedDataParallel hang;
    `samples_per_rank` prevents that.

    Args:
        source: A directory or a list of shards, as for `Dataset`. It must be the same on all ranks.
        transform: Converts a sample's dictionary to the item that the dataset returns.
        pattern: A glob such as "train-*.tar", as for `Dataset`.
        client: As for `Dataset`.
        shuffle: Whether to shuffle the shards, and the samples within a buffer, by `seed` and the
            epoch from `set_epoch`.
        seed: It must be the same on all ranks.
        shuffle_buffer: The number of samples that each worker holds in memory to shuffle them.
        samples_per_rank: Makes every rank return exactly this many samples per epoch. A worker
            stops early or repeats its shards as needed, so each worker needs at least one shard.
        rank: The default is from `torch.distributed`, or else the variable RANK, or else 0.
        world_size: Required with `rank`. The default is from the same source.

    Raises:
        FileNotFoundError: The directory does not exist. Iteration raises this too when it reaches
            a shard that has been deleted.
        OSError: During iteration, a shard is truncated or invalid.
        ValueError: No file was selected, or an argument is out of range.
    """

    def __init__(
        self,
        source: _Source,
        transform: Callable[[dict[str, Any]], Any] | None = None,
        *,
        pattern: str = "*",
        client: Client | None = None,
        shuffle: bool = False,
        seed: int = 0,
        shuffle_buffer: int = 1000,
        samples_per_rank: int | None = None,
        rank: int | None = None,
        world_size: int | None = None,
    ) -> None:
        if shuffle_buffer < 1 or (samples_per_rank is not None and samples_per_rank < 1):
            raise ValueError("shuffle_buffer and samples_per_rank must be at least 1")
        options = {
            "shuffle": shuffle,
            "seed": seed,
            "shuffle_buffer": shuffle_buffer if shuffle else 1,
            "samples_per_rank": samples_per_rank,
        }
        super().__init__(source, transform, pattern, client, rank, world_size, **options)

    def _samples(self, position: _Position) -> Iterator[Any]:
        (rank, world_size), (worker, num_workers) = self._rank(), _worker()
        indexes = self._assigned_files(position.epoch, len(self.paths))
        shards = [self.paths[index] for index in indexes.tolist()]
        remaining = None
        if (samples_per_rank := self._options["samples_per_rank"]) is not None:
            if len(self.paths) < world_size * num_workers:
                raise ValueError(
                    f"samples_per_rank needs a shard for each of {world_size * num_workers} "
                    f"workers, but there are {len(self.paths)}; use more shards or fewer workers"
                )
            quota = len(range(worker, samples_per_rank, num_workers))
            remaining = quota - position.consumed - len(position.buffered)

        buffer = self._restore_buffer(shards, position.buffered)
        with contextlib.closing(self._stream(shards, position, remaining is not None)) as stream:
            unread = itertools.islice(stream, remaining)
            while True:
                buffer += itertools.islice(unread, self._options["shuffle_buffer"] - len(buffer))
                if not buffer:
                    return
                slot = self._random(position.epoch, rank, worker, position.consumed) % len(buffer)
                item = _apply(self.transform, buffer[slot])
                del buffer[slot], position.buffered[slot]
                position.consumed += 1
                yield item

    def _stream(
        self, shards: list[str], position: _Position, repeat: bool
    ) -> Generator[dict[str, Any]]:
        """Yields the samples from the cursor on, and records each as buffered."""
        while repeat or position.cursor[0] < len(shards):
            number, offset, key = position.cursor
            if number >= len(shards) and not (position.consumed or position.buffered):
                raise ValueError(f"samples_per_rank needs samples, but {shards} contain none")
            with _open_shard(self.client, shards[number % len(shards)], -1) as read_samples:
                for sample, start, following in read_samples(offset, key):
                    position.buffered.append((number, start, sample["__key__"]))
                    position.cursor = (number, *following) if following else (number + 1, 0, "")
                    yield sample
            position.cursor = (number + 1, 0, "")

    def _restore_buffer(
        self, shards: list[str], locations: list[_Location]
    ) -> list[dict[str, Any]]:
        """Reads the samples at `locations`, without the consumed samples between them."""
        samples = {}
        for number, group in itertools.groupby(sorted(locations), lambda location: location[0]):
            path = shards[number % len(shards)]
            with _open_shard(self.client, path, tarfile.BLOCKSIZE) as read_samples:
                following = None
                for location in group:
                    # Seeking back to a header would decompress a shard from its start again.
                    if following != location[1:]:
                        stream = read_samples(*location[1:])
                    samples[location], _, following = next(stream)
        return [samples[location] for location in locations]


class _Iterator:
    """Retries the failed sample after an error, where a generator would end the epoch early."""

    def __init__(self, dataset: _ShardedDataset, position: _Position, selects_epoch: bool) -> None:
        self._selects_epoch = selects_epoch
        self._dataset = dataset
        self._position = position
        self._samples: Iterator[Any] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        samples, self._samples = self._samples or self._start(), None
        self._dataset._position = self._position
        item = next(samples)
        self._samples = samples
        return item

    def _start(self) -> Iterator[Any]:
        # An exception in the dataset's `__iter__` would kill a persistent worker.
        if _in_worker() and self._dataset._shared[_RESUME_PENDING]:
            raise RuntimeError(
                "a state that was loaded in the main process cannot be resumed by DataLoader "
                "workers; use torchdata's StatefulDataLoader and its state, or num_workers=0"
            )
        if self._selects_epoch and self._dataset._position is self._position:
            self._dataset.set_epoch(self._position.epoch)
        self._selects_epoch = False
        return self._dataset._samples(self._position)


class _Paths(Sequence[str]):
    """A list of paths and their listed entries, in flat buffers.

    A forked worker would gradually copy a list of strings, by updating their reference counts.
    """

    def __init__(self, paths: list[str], packed: Mapping[str, bytes]) -> None:
        first, last = min(paths), max(paths)
        self._prefix = next(first[:n] for n in range(len(first), -1, -1) if last[:n] == first[:n])
        suffixes = [path[len(self._prefix) :].encode() for path in paths]
        self._data = b"".join(suffixes)
        self._offsets = array("Q", itertools.accumulate(map(len, suffixes), initial=0))
        entries = [packed.get(path, b"") for path in paths] if packed else []
        self._packed = b"".join(entries)
        self._packed_offsets = array("Q", itertools.accumulate(map(len, entries), initial=0))

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[i] for i in range(len(self))[index]]
        index = range(len(self))[index]
        return self._prefix + self._data[self._offsets[index] : self._offsets[index + 1]].decode()

    def entry(self, index: int) -> PackedEntry:
        """Returns the path at `index`, with its listed entry if it has one."""
        index = range(len(self))[index]
        start, end = self._packed_offsets[index : index + 2] if self._packed else (0, 0)
        return PackedEntry(self[index], self._packed[start:end])

    def digest(self) -> str:
        """Returns a hash of the paths and their order."""
        digest = hashlib.sha256(self._prefix.encode() + b"\0" + self._data)
        digest.update(self._offsets)
        return f"{len(self)} paths with hash {digest.hexdigest()[:16]}"


def _entries(paths: Sequence[str], indexes: Iterable[int]) -> list[PackedEntry]:
    """Returns the entries at `indexes`. An application may have replaced `paths` with a list."""
    if isinstance(paths, _Paths):
        return [paths.entry(index) for index in indexes]
    return [PackedEntry(paths[index], b"") for index in indexes]


def _list_files(source: _Source, pattern: str, client: Client | None) -> tuple[Client, _Paths]:
    """Returns the client for `source`, and the paths that match `pattern`."""
    single = isinstance(source, str | os.PathLike | FileInfo)
    paths, servers = [], set()
    packed: dict[str, bytes] = {}
    for item in cast(Iterable[_Path], [source] if single else source):
        if isinstance(item, FileInfo) and item.is_dir and not single:
            continue
        text = item.path if isinstance(item, FileInfo) else os.fspath(item)
        if _OTHER_SCHEME.match(text):
            raise ValueError(f"{text} is not an Arustio path; mount it, and pass the mount's path")
        server, path = split_url(text)
        servers.add(server)
        paths.append(path)
        if isinstance(item, FileInfo):
            packed[path] = item._packed
    if isinstance(source, set | frozenset):
        # The order of a set differs between ranks.
        paths.sort()
    named = sorted(filter(None, servers))
    if client is None:
        # A path that names no server is on the default one.
        client = connect(named[0] if named and None not in servers else None)
    for server in named:
        # This raises an error if the client is connected to another server.
        client._path(f"arustio://{server}")
    description, base = paths[0] if single else "the list", None
    if single:
        info = client.stat(paths[0])
        found, base = (client.find(info.path), info.path) if info.is_dir else ([info], None)
        packed = {info.path: info._packed for info in found if not info.is_dir}
        paths = sorted(packed)
    paths = _select(paths, pattern, base)
    if not paths:
        raise ValueError(f"{description} has no files that match the pattern {pattern!r}")
    return client, _Paths(paths, packed)


def _select(paths: list[str], pattern: str, base: str | None) -> list[str]:
    """Returns the paths that match `pattern`, which starts at `base` if it contains a slash."""
    globs = [glob for glob in pattern.split("/") if glob not in ("", ".")]
    if base is None or "/" not in pattern:
        globs.insert(0, "**")
    name_glob = globs.pop() if globs and globs[-1] != "**" else "*"
    name_matches = re.compile(fnmatch.translate(name_glob)).match
    depth = (base or "").rstrip("/").count("/") + 1

    @functools.cache
    def directory_matches(directory: str) -> bool:
        return _components_match(directory.split("/")[depth:], globs)

    parts = ((path, *path.rpartition("/")) for path in paths)
    return [path for path, head, _, name in parts if name_matches(name) and directory_matches(head)]


def _components_match(names: list[str], globs: list[str]) -> bool:
    """Returns whether each name matches its glob. "**" matches any number of names."""
    if globs[:1] == ["**"]:
        return any(_components_match(names[n:], globs[1:]) for n in range(len(names) + 1))
    if not (names and globs):
        return not (names or globs)
    return fnmatch.fnmatchcase(names[0], globs[0]) and _components_match(names[1:], globs[1:])


class _ExactReader:
    """Makes a short read an error, because `tarfile` takes a missing header for the end."""

    def __init__(self, file: IO[bytes]) -> None:
        self._read, self.seek, self.tell = file.read, file.seek, file.tell
        self.last_read = b""

    def seekable(self) -> bool:
        return True

    def read(self, size: int) -> bytes:
        # The size comes from a header, so allocate only as much as the file really has.
        chunks = []
        while size > 0:
            if not (chunk := self._read(min(size, _MAX_READ_BYTES))):
                raise tarfile.ReadError("it is truncated")
            chunks.append(chunk)
            size -= len(chunk)
        self.last_read = b"".join(chunks)
        return self.last_read


# A sample, its offset, and the offset and key of the next sample if there is one.
_TarSamples = Iterator[tuple[dict[str, Any], int, tuple[int, str] | None]]


@contextlib.contextmanager
def _open_shard(
    client: Client, path: str, buffering: int
) -> Iterator[Callable[[int, str], _TarSamples]]:
    """Yields `_read_samples` for a shard, and adds the shard's path to format errors."""
    try:
        with contextlib.ExitStack() as stack:
            file: Any = stack.enter_context(client.open(path, "rb", buffering=buffering))
            if path.endswith((".gz", ".tgz")):
                file = stack.enter_context(gzip.GzipFile(fileobj=file))
            yield lambda offset, key: _read_samples(file, path, offset, key)
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError) as error:
        raise OSError(f"cannot read the tar shard {path}: {error}") from error


def _read_samples(file: IO[bytes], path: str, offset: int, expected_key: str) -> _TarSamples:
    """Yields the samples from `offset` on. The first must have `expected_key`, if that is set."""
    file.seek(offset)
    reader = _ExactReader(file)
    archive: Any = tarfile.TarFile(fileobj=cast(Any, reader))
    sample: dict[str, Any] = {}
    while member := archive.next():
        # TarFile would retain every header.
        archive.members.clear()
        name = _MEMBER_NAME.fullmatch(member.name)
        if member.isdir() or not name:
            continue
        key, extension = name[1], name[2].lower()
        if not sample and expected_key not in ("", key):
            break
        if sample and key != sample["__key__"]:
            yield sample, offset, (member.offset, key)
            sample, offset = {}, member.offset
        sample = sample or {"__key__": key, "__url__": path}
        if not member.isreg() or member.issparse():
            raise tarfile.ReadError(f"{member.name} is not a regular file; store links as copies")
        if extension in sample:
            raise tarfile.ReadError(f"{member.name} occurs twice")
        sample[extension] = reader.read(member.size)
    if expected_key and not sample:
        raise tarfile.ReadError("it has changed since the state was saved; start a new epoch")
    # `tarfile` also stops silently at an invalid header. Only zeros may follow the last member.
    chunk = reader.last_read
    while chunk:
        if chunk.count(0) != len(chunk):
            raise tarfile.ReadError(f"it has an invalid header at offset {archive.offset}")
        chunk = file.read(tarfile.RECORDSIZE)
    if sample:
        yield sample, offset, None


def _apply(transform: Callable[[Any], Any] | None, sample: Any) -> Any:
    return sample if transform is None else transform(sample)


def _group_rank() -> tuple[int, int] | None:
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        return torch.distributed.get_rank(), torch.distributed.get_world_size()
    return None


def _in_worker() -> bool:
    return torch.utils.data.get_worker_info() is not None


def _worker() -> tuple[int, int]:
    """Returns the DataLoader worker's id and the number of workers, or (0, 1) outside a worker."""
    info = torch.utils.data.get_worker_info()
    return (info.id, info.num_workers) if info else (0, 1)


def _before_fork() -> None:
    for dataset in list(_datasets):
        dataset._own_shared_memory()


_datasets: weakref.WeakSet[_ShardedDataset] = weakref.WeakSet()
os.register_at_fork(before=_before_fork)
