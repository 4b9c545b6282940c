"""The `arustio://` file system for fsspec, which finds it through an entry point.

A path is a URL without `arustio://`, as in s3fs, and results keep the form of their argument. So
`host:port/data/x` still names its server after a library has stripped the protocol and added it
again. `/data/x` and `data/x` are on the file system's own server.

The file system is synchronous, because fsspec's event loop does not survive a fork. It caches no
listings.
"""

from __future__ import annotations

import contextlib
import dis
import errno
import hashlib
import io
import os
import re
import shutil
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from glob import has_magic
from typing import Any

from fsspec.caching import BaseCache
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem
from fsspec.utils import stringify_path

import arustio

__all__ = ["ArustioFileSystem"]

# The first component of a path is a server only if it has a port. Otherwise it is a directory, so
# that s3://bucket/key can become arustio://bucket/key.
_SERVER_PREFIX = re.compile(r"[^/]+:\d+(?=/|$)")

# Options that libraries and code written for s3fs pass, and that have no meaning here.
_IGNORED_OPTIONS = frozenset(
    {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time", "max_paths"}
    | {"block_size", "default_block_size", "default_cache_type", "default_fill_cache"}
    | {"anon", "key", "secret", "profile", "endpoint_url", "use_ssl", "requester_pays"}
    | {"client_kwargs", "config_kwargs", "max_concurrency"}
)

# The number of files that `get`, `put`, `copy`, `mv` and `rm` process concurrently. It hides the
# latency of a store, and limits the upload buffers (64 MiB each at most) and local descriptors.
_MAX_CONCURRENT_FILES = 32

# In an object store, a path below a file is simply missing.
_MISSING = (FileNotFoundError, NotADirectoryError)

# fsspec creates an instance for each thread. Those with equal settings share a connection.
_shared_clients: weakref.WeakValueDictionary[str, arustio.Client] = weakref.WeakValueDictionary()


class _Environment:
    """A class attribute that holds the current values of the variables that configure a client."""

    def __get__(self, instance: object, owner: object) -> dict[str, str]:
        names = sorted(name for name in os.environ if name.startswith(("ARUSTIO_", "AWS_")))
        return {name: os.environ[name] for name in names}


class ArustioFileSystem(AbstractFileSystem):
    """An fsspec file system for `arustio:///path` and `arustio://host:port/path`.

    It connects on first use. Errors are `OSError` subclasses, as in `arustio.Client`.

    Args:
        server: The addresses (`host:port`) for paths that name no server. The default is that of
            `arustio.connect`, with the environment at the time of this call.
        host: Together with `port`, another way to specify one address.
        port: See `host`.
        **options: Passed to `arustio.connect`, such as `token` or `token_file`. The store options
            of s3fs, such as `key` and `endpoint_url`, are ignored, because the mount has them.
    """

    protocol = "arustio"
    _environment = _Environment()
    # Makes the environment part of the key of fsspec's instance cache.
    _extra_tokenize_attributes = ("_environment",)

    def __init__(
        self,
        server: str | Sequence[str] | None = None,
        *,
        host: str | None = None,
        port: int = 7411,
        **options: Any,
    ) -> None:
        super().__init__()
        self._initial_environment = variables = self._environment
        server = server or (f"{host}:{port}" if host else variables.get("ARUSTIO_SERVER"))
        self._server = server if isinstance(server, str | None) else ",".join(server)
        self._options = {k: v for k, v in options.items() if k not in _IGNORED_OPTIONS}
        if options.get("key"):
            # Next to an AWS access key, `token` is an AWS session token.
            self._options.pop("token", None)
        if not (self._options.get("token") or self._options.get("token_file")):
            self._options["token"] = token = variables.get("ARUSTIO_TOKEN") or None
            if not token:
                self._options["token_file"] = variables.get("ARUSTIO_TOKEN_FILE") or None
        self._options.setdefault("ca", variables.get("ARUSTIO_CA") or None)
        self._clients: dict[str | None, arustio.Client] = {}
        # The files that are neither published nor discarded. Other changes of their paths wait.
        self._writers: weakref.WeakValueDictionary[object, _Writer] = weakref.WeakValueDictionary()

    def __reduce__(self) -> tuple[Any, ...]:
        # The receiving process may have another ARUSTIO_SERVER.
        create, (cls, args, options) = super().__reduce__()
        if self._server and not (args or options.get("server") or options.get("host")):
            options = {**options, "server": self._server}
        return create, (cls, args, options)

    @property
    def client(self) -> arustio.Client:
        """The client for paths that name no server. Instances with equal settings share it."""
        return self._resolve("/")[0]

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(item) for item in path]
        path = stringify_path(path).removeprefix("arustio://")
        return path.rstrip("/") or path[:1]

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, Any]:
        match = _SERVER_PREFIX.match(path.removeprefix("arustio://"))
        if not match:
            return {}
        host, _, port = match[0].rpartition(":")
        return {"host": host, "port": int(port)}

    def unstrip_protocol(self, name: str) -> str:
        """Returns the URL of a path, which includes the server if one is configured."""
        name = name.removeprefix("arustio://")
        # fsspec would split a URL with an IPv6 address at its "::".
        if self._server and "::" not in self._server and not _SERVER_PREFIX.match(name):
            name = f"{self._server}/{name.lstrip('/')}"
        return f"arustio://{name}"

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        """Returns `name`, `type`, `size` (bytes), `mtime` (seconds), `etag` and `islink`."""
        client, absolute = self._resolve(path)
        with _as_missing():
            return _details(self._strip_protocol(path), client.stat(absolute))

    # The inherited `exists`, `isdir` and `isfile` return False if the server is unreachable.
    def exists(self, path: str, **kwargs: Any) -> bool:
        """Returns whether the path exists. Raises `OSError` if that cannot be determined."""
        return self._type(path) is not None

    def isdir(self, path: str) -> bool:
        """Returns whether the path is a directory."""
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        """Returns whether the path is a file."""
        return self._type(path) == "file"

    def modified(self, path: str) -> datetime:
        """Returns the modification time, in UTC."""
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def ukey(self, path: str) -> str:
        """Returns a hash that changes whenever the file's contents do."""
        info = self.info(path)
        return hashlib.sha256(str(info["etag"] or info).encode()).hexdigest()

    def checksum(self, path: str) -> int:
        """Returns `ukey` as a number. Files with equal contents can have different values."""
        return int(self.ukey(path), 16)

    def ls(self, path: str, detail: bool = False, **kwargs: Any) -> list[Any]:
        """Returns the entries of a directory, or the file itself, as paths or as in `info`."""
        info = self.info(path)
        entries = [info] if info["type"] == "file" else list(self._list(path, recursive=False))
        return entries if detail else [entry["name"] for entry in entries]

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        **kwargs: Any,
    ) -> Any:
        """Returns the sorted paths under `path`, or with `detail` a dictionary of their `info`."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        try:
            entries = [self.info(path)]
        except FileNotFoundError:
            entries = []
        if entries and entries[0]["type"] == "directory":
            entries += self._list(path, recursive=True) if maxdepth is None else []
            entries += self._list_levels(path, maxdepth) if maxdepth else []
        found = {e["name"]: e for e in entries if e["name"] and (withdirs or e["type"] == "file")}
        return dict(sorted(found.items())) if detail else sorted(found)

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        """Creates a directory. Raises `FileExistsError` if the path exists."""
        client, absolute = self._resolve(path)
        client.mkdir(absolute, parents=create_parents)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Creates a directory and its missing parents."""
        # fsspec calls this before every write, and `Client.mkdir` always queries the store.
        if not (exist_ok and self.isdir(path)):
            client, absolute = self._resolve(path)
            client.mkdir(absolute, parents=True, exist_ok=exist_ok)

    def rmdir(self, path: str) -> None:
        """Removes an empty directory."""
        if self.isfile(path):
            raise _error(errno.ENOTDIR, path)
        self._remove(path)

    def rm_file(self, path: str) -> None:
        """Removes a file."""
        if self.isdir(path):
            raise _error(errno.EISDIR, path)
        self._remove(path)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes a path, a pattern or a list of them. A whole directory disappears atomically.

        Raises:
            FileNotFoundError: A path is missing. The others are still removed.
            IsADirectoryError: A path is a directory, and `recursive` is false.
        """
        if recursive and maxdepth is not None:
            paths = self.expand_path(path, recursive=True, maxdepth=maxdepth)
            directories = set(filter(self.isdir, paths))
            _run_concurrently(self.rm_file, [(p,) for p in paths if p not in directories])
            self._remove_empty(directories)
            return
        paths = set(self.expand_path(path))
        if recursive:
            paths = {p for p in paths if paths.isdisjoint(_ancestors(p))}
        missing: list[OSError] = []

        def remove(path: str) -> None:
            try:
                self._remove(path, recursive=True) if recursive else self.rm_file(path)
            except FileNotFoundError as error:
                missing.append(error)

        _run_concurrently(remove, [(p,) for p in paths])
        if missing:
            raise missing[0]

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Moves files or directories. If `path2` is a directory, they are moved into it.

        Within a mount, moving one file or directory to a new path is an atomic rename. Between
        mounts, each file is copied and then removed.

        Raises:
            OSError: With `EXDEV` if the paths name different servers.
        """
        path1, path2 = stringify_path(path1), stringify_path(path2)
        if isinstance(path1, str) and isinstance(path2, str) and not has_magic(path1):
            if self._resolve(path1) == self._resolve(path2):
                return
            target = self._strip_protocol(path2)
            if not path1.endswith("/") and (path2.endswith("/") or self.isdir(path2)):
                target += "/" + path1.rpartition("/")[2]
            if maxdepth is None and not self.isdir(target) and self._rename(path1, target):
                return
            recursive = True
        pairs = _Plan(self).pairs("copy", path1, path2, recursive=recursive, maxdepth=maxdepth)
        pairs = [pair for pair in pairs if self._resolve(pair[0]) != self._resolve(pair[1])]
        directories = {source for source, _ in pairs if self.isdir(source)}
        sources = {self._resolve(source) for source, _ in pairs if source not in directories}
        if any(self._resolve(target) in sources for _, target in pairs):
            raise ValueError("cannot move a file onto another one that is moved; use two calls")

        def move(source: str, target: str) -> None:
            if source in directories:
                self.makedirs(target, exist_ok=True)
            elif not self._rename(source, target):
                self._copy_file(source, target, autocommit=True)
                self._remove(source)

        _run_concurrently(move, pairs)
        self._remove_empty(directories)

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        """Copies a file, or creates a directory. The data passes through this process."""
        if self.isdir(path1):
            self.makedirs(path2, exist_ok=True)
        else:
            self._copy_file(path1, path2, autocommit=not self._intrans)

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **kwargs: Any,
    ) -> None:
        """Copies files concurrently. With `on_error="ignore"`, missing sources are skipped."""

        def copy_file(source: str, target: str) -> None:
            with contextlib.suppress(*([FileNotFoundError] if on_error == "ignore" else [])):
                self.cp_file(source, target)

        pairs = _Plan(self).pairs("copy", path1, path2, recursive=recursive, maxdepth=maxdepth)
        _run_concurrently(copy_file, pairs)

    def get(self, rpath: Any, lpath: Any, recursive: bool = False, *args: Any, **kw: Any) -> None:
        """Downloads files concurrently. The arguments are those of `AbstractFileSystem.get`."""
        self._transfer("get", rpath, lpath, recursive, *args, **kw)

    def put(self, lpath: Any, rpath: Any, recursive: bool = False, *args: Any, **kw: Any) -> None:
        """Uploads files concurrently. The arguments are those of `AbstractFileSystem.put`."""
        self._transfer("put", lpath, rpath, recursive, *args, **kw)

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Any = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **kwargs: Any,
    ) -> None:
        """Uploads a file. With `mode="create"`, it raises `FileExistsError` if `rpath` exists."""
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            return
        with open(lpath, "rb") as source, self.open(rpath, _open_mode(mode)) as target:
            callback.set_size(os.fstat(source.fileno()).st_size)
            while chunk := source.read(self.blocksize):
                callback.relative_update(target.write(chunk))

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        """Returns the bytes `[start:end]` of a file, with the rules of a Python slice."""
        if (span := _offset_and_length(start, end)) is None:
            with _Reader(self, path) as file:
                return bytes(file._fetch_range(*slice(start, end).indices(file.size)[:2]))
        client, absolute = self._resolve(path)
        with _as_missing():
            return client.read(absolute, *span)

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **kw: Any) -> Any:
        """Returns the contents of one file, or a dictionary for several, which are read in batches.

        `on_error` is "raise", "omit", or "return" to get the exception in place of the contents.
        """
        start, end = kw.pop("start", None), kw.pop("end", None)
        paths = self.expand_path(path, recursive=recursive, **kw) if path != [] else []
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(path, start, end)
        found = {}
        for name, result in zip(paths, self.cat_ranges(paths, start, end), strict=True):
            if not isinstance(result, Exception):
                found[name] = result
            elif isinstance(result, IsADirectoryError) and (recursive or isinstance(path, str)):
                continue  # The caller did not name this directory.
            elif on_error == "raise":
                raise result
            elif on_error == "return":
                found[name] = result
        return found

    def cat_ranges(
        self,
        paths: list[str],
        starts: Any,
        ends: Any,
        max_gap: int | None = None,
        on_error: str = "return",
        **kwargs: Any,
    ) -> list[Any]:
        """Reads ranges concurrently, each as in `cat_file`, and returns them in order.

        `starts` and `ends` are lists, or one value for all paths. `max_gap` is ignored.
        """
        if not isinstance(paths, list):
            raise TypeError(f"paths must be a list, not {type(paths).__name__}")
        bounds = [b if hasattr(b, "__iter__") else [b] * len(paths) for b in (starts, ends)]
        results: list[Any] = [None] * len(paths)
        batches: dict[arustio.Client, dict[int, tuple[str, int, int | None]]] = {}
        for index, (path, start, end) in enumerate(zip(paths, *bounds, strict=True)):
            if span := _offset_and_length(start, end):
                client, absolute = self._resolve(path)
                batches.setdefault(client, {})[index] = (absolute, *span)
                continue
            try:
                results[index] = self.cat_file(path, start, end)
            except OSError as error:
                results[index] = error
        for client, batch in batches.items():
            if all(request[1:] == (0, None) for request in batch.values()):
                read = client.read_many([r[0] for r in batch.values()], return_exceptions=True)
            else:
                read = client.read_ranges(batch.values(), return_exceptions=True)
            for index, result in zip(batch, read, strict=True):
                missing = isinstance(result, NotADirectoryError)
                results[index] = _error(errno.ENOENT, paths[index]) if missing else result
        for result in results:
            if on_error != "return" and isinstance(result, Exception):
                raise result
        return results

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **kwargs: Any) -> None:
        """Writes a file. With `mode="create"`, it raises `FileExistsError` if the path exists."""
        if self._intrans:
            with self.open(path, _open_mode(mode)) as file:
                file.write(value)
        else:
            client, absolute = self._resolve(path)
            client.write(absolute, value, overwrite=_open_mode(mode) == "wb")

    def pipe(self, path: Any, value: Any = None, **kwargs: Any) -> None:
        """Writes one file, or concurrently those of a dictionary from paths to contents."""
        items = path.items() if isinstance(path, dict) else [(path, value)]
        _run_concurrently(lambda path, value: self.pipe_file(path, value, **kwargs), list(items))

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Opens a file with the mode r, w, x or a, and b or t.

        A written file is published by `close`, or by `commit` with `autocommit=False`. It is
        discarded if an exception leaves the `with` block that closes it, or if it is never closed.
        """
        if "r" not in mode and compression:
            # Most compressors do not close the file below them, which would then be discarded.
            kwargs["codec"], compression = get_compression(stringify_path(path), compression), None
        return super().open(path, mode, block_size, cache_options, compression, **kwargs)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: Any = None,
        **kwargs: Any,
    ) -> _Reader | _Writer:
        if mode == "rb":
            return _Reader(self, path, block_size, kwargs.get("cache_type"), cache_options)
        if mode not in ("wb", "xb", "ab"):
            raise NotImplementedError(f"cannot open {path} with mode {mode!r}; use r, w, x or a")
        key = self._resolve(path)
        earlier = self._writers.get(key)
        if earlier is not None and earlier.closed and mode == "wb":
            earlier.discard()  # A transaction writes the path again.
        self._writers[key] = writer = _Writer(self, path, mode, autocommit, kwargs.get("codec"))
        return writer

    def _resolve(self, path: str) -> tuple[arustio.Client, str]:
        """Returns the client of the server that `path` is on, and its path in that namespace."""
        path, server = self._strip_protocol(path), self._server
        if match := _SERVER_PREFIX.match(path):
            path, server = path[match.end() :], match[0]
        client = self._clients.get(server)
        if client is None or client.closed:
            environment = self._environment
            if environment != self._initial_environment:
                # This client can differ from one that the key in the instance cache describes.
                self._cache.pop(self._fs_token, None)
            key = repr((server, sorted(self._options.items()), environment))
            client = _shared_clients.get(key)
            if client is None:
                client = _shared_clients.setdefault(key, arustio.connect(server, **self._options))
            elif client.closed:
                client = _shared_clients[key] = arustio.connect(server, **self._options)
            self._clients[server] = client
        return client, "/" + "/".join(filter(None, path.split("/")))

    def _type(self, path: str) -> str | None:
        client, absolute = self._resolve(path)
        try:
            return "directory" if client.stat(absolute).is_dir else "file"
        except _MISSING:
            return None

    def _list(self, path: str, *, recursive: bool) -> Iterator[dict[str, Any]]:
        client, absolute = self._resolve(path)
        prefix = self._strip_protocol(path)
        prefix += "" if prefix in ("", "/") else "/"
        skipped = len(absolute.rstrip("/")) + 1
        for entry in client.find(absolute) if recursive else client.ls(absolute):
            yield _details(prefix + entry.path[skipped:], entry)

    def _list_levels(self, path: str, levels: int) -> Iterator[dict[str, Any]]:
        # A directory can be deleted after its parent was listed.
        with contextlib.suppress(*_MISSING):
            for entry in self._list(path, recursive=False):
                yield entry
                if levels > 1 and entry["type"] == "directory":
                    yield from self._list_levels(entry["name"], levels - 1)

    def _remove(self, path: str, *, recursive: bool = False) -> None:
        client, absolute = self._resolve(path)
        # After an error, libraries remove their output before they close it.
        if (writer := self._writers.get((client, absolute))) is not None:
            writer.discard()
            if not client.exists(absolute):
                return
        with _as_missing():
            client.remove(absolute, recursive=recursive)

    def _remove_empty(self, directories: set[str]) -> None:
        for directory in sorted(directories, reverse=True):
            with contextlib.suppress(FileNotFoundError):
                if not self.ls(directory):
                    self._remove(directory)

    def _rename(self, path1: str, path2: str) -> bool:
        """Renames `path1`, or returns False if `path2` is in another mount."""
        (client, source), (target_client, target) = self._resolve(path1), self._resolve(path2)
        if set(client.addresses).isdisjoint(target_client.addresses):
            # Two addresses can lead to one cluster, where a copy and a delete could lose the file.
            message = "cannot move between servers; use copy and rm"
            raise OSError(errno.EXDEV, message, path1, None, path2)
        self.info(path1)  # Fails for a missing source before any directory is created.
        self.makedirs(self._parent(path2), exist_ok=True)
        try:
            client.rename(source, target)
        except OSError as error:
            if error.errno == errno.EXDEV:
                return False
            raise
        return True

    def _copy_file(self, path1: str, path2: str, *, autocommit: bool) -> None:
        (client, source), (target_client, target) = self._resolve(path1), self._resolve(path2)
        if client is target_client and autocommit:
            client.copy(source, target)
            return
        with self.open(path1) as reader, self.open(path2, "wb", autocommit=autocommit) as writer:
            shutil.copyfileobj(reader, writer, self.blocksize)

    def _transfer(
        self,
        method: str,
        sources: Any,
        targets: Any,
        recursive: bool,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        pairs = _Plan(self).pairs(method, sources, targets, recursive=recursive, maxdepth=maxdepth)
        callback.set_size(len(pairs))
        callback_lock = threading.Lock()

        def transfer(source: str, target: str) -> None:
            with callback.branched(source, target) as child:
                getattr(self, f"{method}_file")(source, target, callback=child, **kwargs)
            with callback_lock:
                callback.relative_update(1)

        _run_concurrently(transfer, pairs)


class _Plan:
    """Records the files that fsspec's `get`, `put` or `copy` would transfer one at a time."""

    def __init__(self, fs: ArustioFileSystem) -> None:
        self._fs = fs
        self._pairs: list[tuple[str, str]] = []

    def __getattr__(self, name: str) -> Any:
        if name in ("get_file", "put_file", "cp_file"):
            return lambda source, target, **kwargs: self._pairs.append((source, target))
        return getattr(self._fs, name)

    def pairs(self, method: str, sources: Any, targets: Any, **kw: Any) -> list[tuple[str, str]]:
        sources, targets = stringify_path(sources), stringify_path(targets)
        getattr(AbstractFileSystem, method)(self, sources, targets, **kw)
        return self._pairs


class _Reader(AbstractBufferedFile):
    """One version of a file. The client reads ahead, so fsspec's caches are off by default."""

    def __init__(
        self,
        fs: ArustioFileSystem,
        path: str,
        block_size: int | None = None,
        cache_type: str | None = None,
        cache_options: Any = None,
    ) -> None:
        client, absolute = fs._resolve(path)
        with _as_missing():
            self._file = client.open(absolute, "rb")
        # Some of fsspec's caches fetch in a background thread.
        self._position_lock = threading.Lock()
        self.details = _details(path, self._file.info)
        super().__init__(fs, path, "rb", block_size, True, cache_type or "none", cache_options)

    def _fetch_range(self, start: int, end: int) -> bytes:
        with self._position_lock:
            self._file.seek(start)
            return self._file.read(max(0, min(end, self.size) - start))

    def readinto(self, buffer: Any) -> int:
        if type(self.cache) is not BaseCache:
            return int(super().readinto(buffer))
        with self._at_position():
            return self._file.readinto(buffer)

    def readline(self, size: int | None = -1) -> bytes:
        with self._at_position():
            return self._file.readline(size)

    def close(self) -> None:
        super().close()
        if self.closed and hasattr(self, "_file"):
            self._file.close()

    @contextlib.contextmanager
    def _at_position(self) -> Iterator[None]:
        with self._position_lock:
            self._file.seek(self.loc)
            yield
            self.loc: int = self._file.tell()


class _Writer(io.BufferedIOBase):
    """A file that is published only if it is complete, as far as that can be determined."""

    _file: Any = None
    _abandoned = False

    def __init__(
        self, fs: ArustioFileSystem, path: str, mode: str, autocommit: bool, codec: str | None
    ) -> None:
        self.fs, self.path, self.mode, self.autocommit = fs, path, mode, autocommit
        self._exception_at_open = sys.exception()
        self._key = client, absolute = fs._resolve(path)
        file = client.open(absolute, mode)
        self._stream = compr[codec](file, mode="w") if codec else file
        self._file = file

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        if self.closed:
            raise ValueError("write to closed file")
        return int(self._stream.write(data))

    def tell(self) -> int:
        return int(self._stream.tell())

    def close(self) -> None:
        """Publishes the file, unless `autocommit` is false or the write has failed."""
        if self.closed:
            return
        exception = sys.exception()
        if self._abandoned:
            self._file._abandon()
            self.discard()
        elif exception is not self._exception_at_open and _is_leaving_with_block(exception):
            # Unlike `abort`, this does not wait for the store after Ctrl-C.
            self._file.__exit__(type(exception), exception, None)
            self.discard()
        elif self.autocommit:
            self.commit()
        super().close()

    def commit(self) -> None:
        """Publishes the file, unless it was discarded."""
        self._finish()
        if not self._file.closed:
            with self._file:
                self._stream.close()

    def discard(self) -> None:
        """Closes the file without publishing it."""
        self._finish()
        if not self._file.closed:
            self._file.abort()
        with contextlib.suppress(ValueError):
            self._stream.close()

    abort = discard

    def _finish(self) -> None:
        super().close()
        if self.fs._writers.get(self._key) is self:
            self.fs._writers.pop(self._key, None)

    def _dealloc_warn(self, source: object) -> None:
        # io.TextIOWrapper calls this before `close` if it is closed by the garbage collector.
        self._abandoned = True

    def __del__(self) -> None:
        self._abandoned = True
        if self._file is not None:
            self.close()


def _is_leaving_with_block(exception: BaseException | None) -> bool:
    """Returns whether the caller runs within an `__exit__` that has received `exception`.

    `fsspec.open`, `io.TextIOWrapper`, pandas and pyarrow call a plain `close` from their
    `__exit__`, so only the interpreter's state shows that the write has failed. An exception that
    is merely being handled does not count: `except StopIteration: file.close()` is a success.
    """
    return exception is not None and any(
        dis.opname[frame.f_code.co_code[frame.f_lasti]] == "WITH_EXCEPT_START"
        for frame, _ in traceback.walk_tb(exception.__traceback__)
    )


def _run_concurrently(function: Callable[..., None], calls: Sequence[tuple[Any, ...]]) -> None:
    """Calls `function` with each tuple of arguments. An error cancels the calls that are queued."""
    if len(calls) == 1:
        function(*calls[0])
        return
    pool = ThreadPoolExecutor(_MAX_CONCURRENT_FILES)
    try:
        list(pool.map(lambda arguments: function(*arguments), calls))
    except KeyboardInterrupt:
        pool.shutdown(wait=False, cancel_futures=True)
        raise
    except BaseException:
        pool.shutdown(cancel_futures=True)
        raise
    pool.shutdown()


def _details(name: str, entry: arustio.FileInfo) -> dict[str, Any]:
    return {
        "name": name,
        "type": "directory" if entry.is_dir else "file",
        "size": entry.size,
        "mtime": entry.mtime,
        "etag": entry.content_id,
        "islink": entry.is_symlink,
    }


def _offset_and_length(start: int | None, end: int | None) -> tuple[int, int | None] | None:
    """Converts a slice, or returns None if that requires the size of the file."""
    start = start or 0
    if end is None:
        return start, None
    return (start, max(0, end - start)) if start >= 0 and end >= 0 else None


def _ancestors(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def _open_mode(mode: str) -> str:
    return "xb" if mode == "create" else "wb"


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)


@contextlib.contextmanager
def _as_missing() -> Iterator[None]:
    try:
        yield
    except NotADirectoryError as error:
        raise _error(errno.ENOENT, error.filename) from error
