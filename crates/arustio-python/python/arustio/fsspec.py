"""The `arustio://` file system for fsspec, which finds it through an entry point.

A path is a URL without `arustio://`, as in s3fs, and results keep the form of their argument. So
`host:port/data/x` still names its server after a library has stripped the protocol and added it
again. `/data/x` and `data/x` are on the file system's own server.

As in s3fs, a directory exists only while it has files or a marker, and only `touch("dir/")` writes
a marker. The methods block, because fsspec's event loop does not survive a fork, and the coroutines
run them in threads. Listings are cached only by the cluster.
"""

import contextlib
import dis
import errno
import gc
import hashlib
import io
import itertools
import os
import re
import shutil
import sys
import threading
import traceback
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from glob import has_magic
from typing import Any

from fsspec.caching import BaseCache
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import OpenFile, get_compression
from fsspec.implementations.local import LocalFileSystem
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem
from fsspec.transaction import Transaction
from fsspec.utils import isfilelike, other_paths, stringify_path

import arustio
from arustio._client import _SERVER_PREFIX, _exit_hooks
from arustio._coroutines import Coroutines
from arustio._native import Cancellation
from arustio._s3_options import IGNORED_OPTIONS, copy_options, request_options, to_native

__all__ = ["ArustioFileSystem"]

_PROTOCOL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")

# The number of files that `get`, `put`, `copy`, `mv` and `rm` process concurrently. It hides the
# latency of a store, and limits the upload buffers (64 MiB each at most) and local descriptors.
_MAX_CONCURRENT_FILES = 32

# How long Ctrl-C waits for each canceled copy to stop, in seconds. That normally takes 50 ms.
_CANCELLATION_TIMEOUT = 1.0

# A file can have any mtime, but `datetime` ends with the year 9999.
_MAX_TIMESTAMP = 253402300799

# In an object store, a path below a file is simply missing.
_MISSING = (FileNotFoundError, NotADirectoryError)

# The errors of a link whose target is missing, is in another mount, or is not reached.
_LINK_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP, errno.EINVAL)

# These exceptions end an iteration or a generator, and do not mean that a write has failed.
_NORMAL_ENDS = (StopIteration, StopAsyncIteration, GeneratorExit)

# In a thread of `_run_concurrently`, `interrupted` is set after Ctrl-C. The set `files` is then
# aborted, and `cancellation` stops a copy, during which the thread holds the lock `copying`.
_worker = threading.local()

# The file of each unfinished `_Writer`, with that writer and its compressor. These references keep
# the garbage collector from finalizing the file or the compressor before the writer.
_unfinished: dict[object, tuple[weakref.ref[_Writer], object]] = {}

# fsspec creates an instance for each thread. Those with equal settings share a connection.
_shared_clients: weakref.WeakValueDictionary[str, arustio.Client] = weakref.WeakValueDictionary()


class _Environment:
    """A class attribute that holds the current values of the variables that configure a client."""

    def __get__(self, instance: object, owner: object) -> dict[str, str]:
        names = sorted(name for name in os.environ if name.startswith(("ARUSTIO_", "AWS_")))
        return {name: os.environ[name] for name in names}


class _Transaction(Transaction):
    """A transaction that publishes nothing if one of its files is incomplete or was lost."""

    def complete(self, commit: bool = True) -> None:
        self.files: deque[_Writer] = deque(file for file in self.files if not file._is_discarded)
        problems = [f"{file.path} was not closed" for file in self.files if not file.closed]
        problems += [f"a second write of {path} failed" for _, path in self.fs._superseded]
        self.fs._superseded.clear()
        super().complete(commit and not problems)
        if commit and problems:
            raise ValueError(f"the transaction was discarded, because {problems[0]}")

    def start(self) -> None:
        super().start()
        self.fs._superseded.clear()


class ArustioFileSystem(Coroutines, AbstractFileSystem):
    """An fsspec file system for `arustio:///path` and `arustio://host:port/path`.

    It connects on first use. Errors are `OSError` subclasses, as in `arustio.Client`.

    Args:
        server: The addresses (`host:port`) for paths that name no server. The default is that of
            `arustio.connect`, with the environment at the time of this call.
        host: Together with `port`, another way to specify one address.
        port: See `host`.
        asynchronous: Declares that the coroutines, such as `_cat_file`, will be used. They and the
            blocking methods work in either case.
        s3_additional_kwargs: S3 request options for every write, as in `open`.
        **options: Passed to `arustio.connect`, such as `token` or `token_file`. The store options
            of s3fs, such as `key` and `endpoint_url`, are ignored, because the mount has them.
    """

    protocol = "arustio"
    transaction_type = _Transaction
    _environment = _Environment()
    # Makes the environment part of the key of fsspec's instance cache.
    _extra_tokenize_attributes = ("_environment",)

    def __init__(
        self,
        server: str | Sequence[str] | None = None,
        *,
        host: str | None = None,
        port: int = 7411,
        asynchronous: bool = False,
        s3_additional_kwargs: dict[str, Any] | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        # As a class attribute, this would make all threads share one instance and its transaction.
        self.async_impl = True
        self.asynchronous = asynchronous
        self._write_options = request_options(s3_additional_kwargs or {})
        request_options({"version_aware": options.pop("version_aware", False)})
        self._initial_environment = variables = self._environment
        server = server or (f"{host}:{port}" if host else variables.get("ARUSTIO_SERVER"))
        self._server = server if isinstance(server, str | None) else ",".join(server)
        self._options = {k: v for k, v in options.items() if k not in IGNORED_OPTIONS}
        if options.get("key") or options.get("username"):
            # Next to an AWS access key, `token` is an AWS session token.
            self._options.pop("token", None)
        self._has_credentials = bool(self._options.get("token") or self._options.get("token_file"))
        if not self._has_credentials:
            self._options["token"] = token = variables.get("ARUSTIO_TOKEN") or None
            if not token:
                self._options["token_file"] = variables.get("ARUSTIO_TOKEN_FILE") or None
        self._options.setdefault("ca", variables.get("ARUSTIO_CA") or None)
        self._clients: dict[str | None, arustio.Client] = {}
        # The files that are neither published nor discarded. Other changes of their paths wait.
        self._writers: weakref.WeakValueDictionary[tuple[arustio.Client, str], _Writer] = (
            weakref.WeakValueDictionary()
        )
        # The paths whose uncommitted file was discarded for a later write that is not complete.
        self._superseded: set[tuple[arustio.Client, str]] = set()
        # The URL of the latest `mkdir`, which `ls` accepts although the directory does not exist.
        self._new_directory: str | None = None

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

    def info(self, path: str, refresh: bool = False, **kwargs: Any) -> dict[str, Any]:
        """Returns `name`, `type`, `size` (bytes), `mtime` (seconds), `etag` and `islink`.

        As in s3fs, a file also has `ETag` and `LastModified`. A symbolic link is described by its
        target, if it can be followed. With `refresh`, the store is queried.
        """
        request_options(kwargs)
        if refresh:
            self._refresh(path, with_entries=False)
        return _details(self._strip_protocol(path), self._stat(path))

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

    def modified(self, path: str, **kwargs: Any) -> datetime:
        """Returns the modification time of a file, in UTC."""
        info = self.info(path, **kwargs)
        if info["type"] == "directory":
            raise _error(errno.EISDIR, path)
        return datetime.fromtimestamp(info["mtime"], UTC)

    def ukey(self, path: str) -> str:
        """Returns a hash that changes whenever the file's contents do."""
        info = self.info(path)
        return hashlib.sha256(str(info["etag"] or info).encode()).hexdigest()

    def checksum(self, path: str, refresh: bool = False) -> int:
        """Returns the ETag as a number, as s3fs does. Equal contents can have different values."""
        digest = self.info(path, refresh).get("ETag", "").strip('"').partition("-")[0]
        return int(digest if re.fullmatch("[0-9a-f]{32}", digest) else self.ukey(path), 16)

    def ls(
        self, path: str, detail: bool = False, refresh: bool = False, **kwargs: Any
    ) -> list[Any]:
        """Returns the entries of a directory, or the file itself, as paths or as in `info`."""
        request_options(kwargs)
        name = self._strip_protocol(path)
        try:
            if refresh:
                self._refresh(path, with_entries=True)
            entry = self._stat_to_list(path)
            entries = (
                list(self._list(name, entry.path)) if entry.is_dir else [_details(name, entry)]
            )
        except FileNotFoundError:
            # DuckDB lists the directory that it has just created.
            if path == self._new_directory:
                return []
            raise
        return entries if detail else [entry["name"] for entry in entries]

    def invalidate_cache(self, path: str | None = None) -> None:
        """Makes later calls see what the store has now at and under `path`, or everywhere."""
        if path is not None:
            client, absolute = self._resolve(path)
            client._connect().invalidate(absolute)
            return
        for client in [c for c in list(self._clients.values()) if not c.closed] or [self.client]:
            client._connect().invalidate("/")

    def walk(self, path: str, *args: Any, **kwargs: Any) -> Iterator[Any]:
        """Walks like `AbstractFileSystem.walk`. As in s3fs, a missing path yields no entries."""
        is_empty = True
        for level in super().walk(path, *args, **kwargs):
            is_empty = False
            yield level
        if is_empty:
            kind = dict if kwargs.get("detail") else list
            yield self._strip_protocol(path), kind(), kind()

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        prefix: str = "",
        **kwargs: Any,
    ) -> Any:
        """Returns the sorted paths under `path`, or with `detail` a dictionary of their `info`.

        With `prefix`, it returns only the paths that start with it, relative to `path`.
        """
        _check_depth(maxdepth)
        top = self._strip_protocol(path)
        try:
            entry = self._stat_to_list(path)
            entries = [_details(top, entry)]
            if entry.is_dir and maxdepth is None:
                entries += self._list(top, entry.path, recursive=True)
            elif entry.is_dir and maxdepth:
                entries += self._list_levels(top, entry.path, maxdepth)
        except FileNotFoundError:
            entries = []
        found = {e["name"]: e for e in entries if e["name"] and (withdirs or e["type"] == "file")}
        if prefix:
            start = f"{top}/{prefix}".lstrip("/")
            found = {name: e for name, e in found.items() if name.lstrip("/").startswith(start)}
        return dict(sorted(found.items())) if detail else sorted(found)

    def glob(self, path: str, maxdepth: int | None = None, **kwargs: Any) -> Any:
        """Returns the paths that match a pattern, as `AbstractFileSystem.glob` does."""
        pattern = stringify_path(path).removeprefix("arustio://")
        if _SERVER_PREFIX.match(pattern) or not has_magic(pattern.partition("/")[0]):
            return super().glob(pattern, maxdepth, **kwargs)
        # Some entries of the root are listed with a leading slash, which the pattern lacks.
        matches = super().glob(f"/{pattern}", maxdepth, **kwargs | {"detail": True})
        found = {_relative(p): e | {"name": _relative(p)} for p, e in matches.items() if p != "/"}
        return found if kwargs.get("detail") else list(found)

    def expand_path(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any
    ) -> list[str]:
        """Returns the paths that a path, pattern or list specifies. No existing path is a pattern.

        Raises:
            FileNotFoundError: The result would be empty.
        """
        return _expand(self, path, recursive, maxdepth)

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        """Creates nothing, as in s3fs: a directory appears with its first file.

        Raises:
            FileExistsError: The path is an existing top-level entry, which stands for a bucket.
            FileNotFoundError: The first component does not exist, and the root is not a mount.
        """
        request_options(kwargs)
        client, absolute = self._resolve(path)
        top = "/" + absolute.split("/")[1]
        if client.exists(top):
            if absolute == top:
                raise _error(errno.EEXIST, path)
        elif not client._connect().is_in_mount("/"):
            raise FileNotFoundError(errno.ENOENT, "no store is mounted there; mount one first", top)
        self._new_directory = path if _PROTOCOL.match(stringify_path(path)) else None

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Creates nothing, like `mkdir`."""
        with contextlib.suppress(*([FileExistsError] if exist_ok else [])):
            self.mkdir(path)

    def rmdir(self, path: str) -> None:
        """Always fails, as it does in s3fs for every path but an empty bucket."""
        if not self.exists(path):
            raise _error(errno.ENOENT, path)
        message = "a directory disappears with its last file; use rm with recursive=True"
        raise FileExistsError(errno.EEXIST, message, path)

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        """Writes an empty file, or the marker of a directory if the path ends with a slash."""
        if not truncate and self.exists(path):
            raise ValueError(f"cannot touch {path} without truncating it, because it exists")
        self.pipe_file(path, b"", **kwargs)

    def rm_file(self, path: str) -> None:
        """Removes a file if it exists. A path that ends in a slash names a directory's marker."""
        is_marker = stringify_path(path).endswith("/")
        _raise_first(self._remove_files([path], markers=is_marker).values())

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes a path, a pattern or a list of them. A whole directory disappears atomically.

        As in s3fs, missing paths are skipped, and so are directories unless `recursive` is true. A
        directory that is left without entries or a marker disappears too.

        Raises:
            FileNotFoundError: No path exists, and `recursive` is true or all are patterns.
            OSError: A path cannot be removed. The other files are still removed.
        """
        if recursive and maxdepth is not None:
            results = self._remove_files(self.expand_path(path, recursive=True, maxdepth=maxdepth))
            _raise_first(results.values())
            for name in sorted((p for p, existed in results.items() if not existed), reverse=True):
                if self._is_directory(name) and not self.ls(name):
                    self.rm_file(f"{name}/")
            return
        matches = set(self.expand_path(path))
        paths = [p for p in matches if not recursive or matches.isdisjoint(_ancestors(p))]
        results = dict.fromkeys(paths, False)
        if not (recursive and len(paths) == 1 and self._is_directory(paths[0])):
            results = self._remove_files(paths)

        def remove_tree(path: str) -> None:
            if self._is_directory(path):
                client, absolute = self._resolve(path)
                with contextlib.suppress(FileNotFoundError), _as_missing():
                    client._connect().remove_tree(absolute)
                results[path] = True

        if recursive:
            _run_concurrently(remove_tree, [(p,) for p in paths if results[p] is not True])
        _raise_first(results.values())
        if recursive and not any(results.values()):
            raise _error(errno.ENOENT, path)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Renames files or directories within one mount, each atomically.

        If `path2` is a directory, they are moved into it. Files are replaced. A directory is merged
        with an existing one entry by entry. Directories are moved only with `recursive`.

        Raises:
            OSError: With `EXDEV` if a source and its target are in different mounts or on different
                servers, or if a source is or contains a mount point.
        """
        if request_options(kwargs):
            raise ValueError(f"mv cannot apply the S3 options {sorted(kwargs)}; use copy and rm")
        if maxdepth is not None:
            raise ValueError("mv moves whole directories; use a pattern instead of maxdepth")
        path1, path2 = stringify_path(path1), stringify_path(path2)
        if not isinstance(path1, str):
            sources = _as_list(path1)
            targets = self._paths_in(path2, sources) if isinstance(path2, str) else path2
        elif not isinstance(path2, str):
            sources, targets = self.expand_path(path1), path2
        elif _is_pattern(self, path1):
            matches = {
                path
                for path in self.expand_path(path1)
                if recursive or not self._is_directory(path)
            }
            sources = sorted(path for path in matches if matches.isdisjoint(_ancestors(path)))
            names = [self._resolve(path)[1] for path in sources]
            targets = names and other_paths(names, self._strip_protocol(path2), len(names) == 1)
        elif self._identity(path1) == self._identity(path2):
            return
        elif not recursive and self._is_directory(path1):
            message = f"{path1} was not moved, because it is a directory; pass recursive=True"
            warnings.warn(message, RuntimeWarning, stacklevel=2)
            return
        elif not path1.endswith("/") and (path2.endswith("/") or self._is_directory(path2)):
            sources, targets = [path1], self._paths_in(path2, [path1])
        else:
            sources, targets = [path1], [path2]

        merged: list[str] = []
        pairs = _plan(self, sources, self, targets, False, None)
        pairs = [move for pair in pairs for move in self._merge(*pair, merged)]
        if merged:
            # Entries of different directories can have one target.
            pairs = _plan(self, [s for s, _ in pairs], self, [t for _, t in pairs], False, None)
        identities = [(self._identity(source), self._identity(target)) for source, target in pairs]
        moved = {source for source, target in identities if source != target}
        for source, target in identities:
            above = [(client, p) for client, path in (source, target) for p in _ancestors(path)]
            if not moved.isdisjoint([target, *above]):
                raise ValueError("a path is at or under another one that is moved; use two calls")
        _run_concurrently(self._rename, pairs)
        _raise_first(self._remove_files(merged, markers=True).values())

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        """Copies a file as `arustio.Client.copy` does.

        In a transaction or between servers, only the data is copied, through this process.
        """
        try:
            self._copy_file(path1, path2, kwargs, follow_links=True)
        except (IsADirectoryError, NotADirectoryError) as error:
            if self.isfile(path1):
                raise
            raise _as_not_found(error, path1) from error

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
        copy_options(kwargs)

        def copy_file(source: str, target: str) -> None:
            try:
                self.cp_file(source, target, **kwargs)
            except OSError as error:
                may_be_nested = recursive and error.errno in _LINK_ERRNOS and self.exists(source)
                if may_be_nested and self._is_link_without_file(source):
                    # As in `cp -r`, a link that does not lead to a file is copied as a link.
                    self._copy_file(source, target, kwargs, follow_links=False)
                elif may_be_nested and self.isdir(source):
                    pass  # An empty directory has no key.
                elif on_error != "ignore" or not isinstance(error, FileNotFoundError):
                    raise

        pairs = _without_parents(_plan(self, path1, self, path2, recursive, maxdepth))
        sources = {self._identity(source) for source, _ in pairs}
        if any(self._identity(target) in sources for _, target in pairs):
            # A concurrent copy could replace a source before it has been read.
            for pair in pairs:
                copy_file(*pair)
        else:
            _run_concurrently(copy_file, pairs)

    def get(self, rpath: Any, lpath: Any, recursive: bool = False, *args: Any, **kw: Any) -> None:
        """Downloads files concurrently. The arguments are those of `AbstractFileSystem.get`."""
        self._transfer("get", rpath, lpath, recursive, *args, **kw)

    def put(self, lpath: Any, rpath: Any, recursive: bool = False, *args: Any, **kw: Any) -> None:
        """Uploads files concurrently. The arguments are those of `AbstractFileSystem.put`."""
        self._transfer("put", lpath, rpath, recursive, *args, **kw)

    def get_file(
        self,
        rpath: str,
        lpath: Any = None,
        callback: Any = DEFAULT_CALLBACK,
        outfile: Any = None,
        **kwargs: Any,
    ) -> None:
        """Downloads the version that the store has now, because the caller may remove it next."""
        request_options(kwargs)
        client, absolute = self._resolve(rpath)
        outfile = lpath if outfile is None and isfilelike(lpath) else outfile
        try:
            with _as_missing():
                size, batches = client._connect().download(absolute)
        except IsADirectoryError:
            if self._stat(rpath).is_symlink:
                message = "it is a symbolic link to a directory; download it with its own `get`"
                raise IsADirectoryError(errno.EISDIR, message, rpath) from None
            if outfile is not None:
                raise
            os.makedirs(lpath, exist_ok=True)
            return
        callback.set_size(size)
        with contextlib.ExitStack() as stack:
            if outfile is None:
                lpath = LocalFileSystem._strip_protocol(lpath)
                os.makedirs(os.path.dirname(lpath), exist_ok=True)
                outfile = stack.enter_context(open(lpath, "wb"))
            for chunk in client._views(batches):
                _check_interrupt()
                outfile.write(chunk)
                callback.relative_update(len(chunk))

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Any = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **kwargs: Any,
    ) -> None:
        """Uploads a file. With `mode="create"`, it raises `FileExistsError` if `rpath` exists."""
        options = request_options(kwargs)
        if os.path.isdir(lpath):
            return
        with open(lpath, "rb") as source, self.open(rpath, _open_mode(mode), **options) as target:
            callback.set_size(os.fstat(source.fileno()).st_size)
            while chunk := source.read(self.blocksize):
                callback.relative_update(target.write(chunk))

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        """Returns the bytes `[start:end]` of a file, with the rules of a Python slice."""
        request_options(kwargs)
        client, absolute = self._resolve(path)
        try:
            if span := _offset_and_length(start, end):
                return client.read(absolute, *span)
            with _Reader(self, path) as file:
                return bytes(file._fetch_range(*slice(start, end).indices(file.size)[:2]))
        except (IsADirectoryError, NotADirectoryError) as error:
            raise _as_not_found(error, path) from error

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **kw: Any) -> Any:
        """Returns the contents of one file, or a dictionary for several, which are read in batches.

        `on_error` is "raise", "omit", or "return" to get the exception in place of the contents.
        """
        request_options(kw)
        start, end = kw.pop("start", None), kw.pop("end", None)
        paths = self.expand_path(path, recursive=recursive, **kw) if path != [] else []
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(path, start, end)
        found = {}
        for name, result in zip(paths, self.cat_ranges(paths, start, end), strict=True):
            if not isinstance(result, Exception):
                found[name] = result
            elif isinstance(result.__cause__, IsADirectoryError) and (
                recursive or isinstance(path, str)
            ):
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
        request_options(kwargs)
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
                if isinstance(result, IsADirectoryError | NotADirectoryError):
                    result = _as_not_found(result, paths[index])
                results[index] = result
        for result in results:
            if on_error != "return" and isinstance(result, Exception):
                raise result
        return results

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **kwargs: Any) -> None:
        """Writes a file. With `mode="create"`, it raises `FileExistsError` if the path exists.

        If the path ends with a slash, it writes the marker of a directory, which has no data.
        """
        if stringify_path(path).endswith("/"):
            if len(value) or mode == "create" or request_options(kwargs):
                raise ValueError(f"{path} is a directory's marker, which takes no data or options")
            client, absolute = self._resolve(path)
            client._connect().write_marker(absolute)
            return
        options = self._write_options | request_options(kwargs)
        # Ctrl-C can stop a worker's file, but not its call of `Client.write`.
        is_large = hasattr(_worker, "files") and memoryview(value).nbytes > self.blocksize
        if self._intrans or is_large:
            with self.open(path, _open_mode(mode), **options) as file:
                file.write(value)
        else:
            client, absolute = self._resolve(path)
            client._write(absolute, value, _open_mode(mode) == "wb", to_native(options))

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
        discarded if an exception leaves the `with` block that closes it. A file that is dropped
        without `close` is published with a warning, unless it would replace another one.

        A write applies the S3 request options for headers, `Metadata`, `Tagging`, encryption and
        `StorageClass`. Those that it cannot apply, such as a public `acl`, raise `ValueError`.
        """
        if "r" not in mode and compression:
            # Most compressors do not close the file below them, which would then be discarded.
            kwargs["codec"], compression = get_compression(stringify_path(path), compression), None
        if "r" in mode or "b" in mode:
            return super().open(path, mode, block_size, cache_options, compression, **kwargs)
        text = {key: kwargs.pop(key) for key in ("encoding", "errors", "newline") if key in kwargs}
        binary = super().open(path, mode.replace("t", "") + "b", **kwargs)
        # In a reference cycle, the binary file can be finalized and published first.
        return _TextWriter(binary, write_through=True, **text)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: Any = None,
        **kwargs: Any,
    ) -> _Reader | _Writer:
        options = to_native(self._write_options | request_options(kwargs))
        if mode == "rb":
            return _Reader(self, path, block_size, kwargs.get("cache_type"), cache_options)
        if mode not in ("wb", "xb", "ab"):
            raise NotImplementedError(f"cannot open {path} with mode {mode!r}; use r, w, x or a")
        key = self._resolve(path)
        earlier = self._writers.get(key)
        if earlier is not None and earlier.closed and mode == "wb":
            # A transaction writes the path again, and only one of two writers could commit.
            earlier.discard()
            self._superseded.add(key)
        self._writers[key] = writer = _Writer(
            self, path, mode, autocommit, kwargs.get("codec"), options
        )
        return writer

    def _resolve(self, path: str) -> tuple[arustio.Client, str]:
        """Returns the client of the server that `path` is on, and its path in that namespace."""
        path, server = self._strip_protocol(path), self._server
        if _PROTOCOL.match(path):
            raise ValueError(f"{path} has another protocol; use arustio:// and a mount's path")
        if match := _SERVER_PREFIX.match(path):
            path, server = path[match.end() :], match[0]
        client = self._clients.get(server)
        if client is None or client.closed:
            environment = self._environment
            if environment != self._initial_environment:
                # This client can differ from one that the key in the instance cache describes.
                self._cache.pop(self._fs_token, None)
            key = repr((server, sorted(self._options.items()), self._has_credentials, environment))
            client = _shared_clients.get(key)
            if client is None:
                client = _shared_clients.setdefault(key, self._new_client(server))
            elif client.closed:
                client = _shared_clients[key] = self._new_client(server)
            self._clients[server] = client
        # Without its empty components, such a key would be the path of another file.
        if "//" in path.lstrip("/") and client._connect().has_unusable_key(path):
            message = "the key is not a valid path; access it directly in the store"
            raise OSError(errno.EINVAL, message, path)
        return client, "/" + "/".join(filter(None, path.split("/")))

    def _identity(self, path: str) -> tuple[arustio.Client, str]:
        """Returns the result of `_resolve`, with one client for all that share an address."""
        client, absolute = self._resolve(path)
        addresses = set(client.addresses)
        clients = (c for c in list(self._clients.values()) if addresses.intersection(c.addresses))
        return next(clients, client), absolute

    def _new_client(self, server: str | None) -> arustio.Client:
        client = arustio.connect(server, **self._options)
        if self._options.get("token") and not self._has_credentials:
            client._is_token_from_environment = True  # Keeps the token out of pickles.
        return client

    def _stat(self, path: str) -> arustio.FileInfo:
        """Returns the entry that `path` leads to. `is_symlink` is set if `path` itself is a link.

        A link that cannot be followed is returned itself, so that it exists and can be removed.
        """
        client, absolute = self._resolve(path)
        try:
            entry = client.stat(absolute)
        except NotADirectoryError:
            parent, _, name = absolute.rpartition("/")
            with _as_missing():
                directory = client.stat(parent, follow_symlinks=True).path
                entry = client.stat(f"{directory.rstrip('/')}/{name}")
        return _follow(client, entry)

    def _stat_to_list(self, path: str) -> arustio.FileInfo:
        """Works like `_stat`, but leaves the check of a directory to the listing that follows."""
        client, absolute = self._resolve(path)
        with contextlib.suppress(NotADirectoryError):
            if directory := client._connect().directory_to_list(absolute):
                return arustio.FileInfo._from_native(directory)
        return self._stat(path)

    def _type(self, path: str) -> str | None:
        try:
            return "directory" if self._stat(path).is_dir else "file"
        except FileNotFoundError:
            return None

    def _is_directory(self, path: str) -> bool:
        """Returns whether `path` is a directory, without following links."""
        client, absolute = self._resolve(path)
        try:
            return client._connect().is_directory(absolute)
        except _MISSING:
            return False

    def _is_link_without_file(self, path: str) -> bool:
        """Returns whether `path` is a link that leads to a directory, or cannot be followed."""
        entry = self._stat(path)
        return entry.is_symlink and (entry.is_dir or entry.path == self._resolve(path)[1])

    def _refresh(self, path: str, *, with_entries: bool) -> None:
        client, absolute = self._resolve(path)
        # The next lookup reports a missing path, or follows a link above it.
        with contextlib.suppress(*_MISSING):
            client._connect().refresh(absolute, with_entries)

    def _invalidate_source(self, path: str) -> None:
        """Invalidates all that a path or pattern can select, because it may be removed next."""
        client, top = self._resolve(path)
        while has_magic(top):
            top = top.rpartition("/")[0] or "/"
        client._connect().invalidate(top)
        try:
            target = client.stat(top, follow_symlinks=True).path
        except OSError as error:
            if error.errno not in _LINK_ERRNOS:
                raise
        else:
            if target != top:
                client._connect().invalidate(target)

    def _list(self, name: str, directory: str, recursive: bool = False) -> Iterator[dict[str, Any]]:
        """Yields the entries of `directory`, the path in the namespace that `name` leads to."""
        client = self._resolve(name)[0]
        prefix = name if name in ("", "/") else f"{name}/"
        skipped = len(directory.rstrip("/")) + 1
        for row in itertools.chain.from_iterable(
            client._connect().entries(directory, recursive, True)
        ):
            if isinstance(row, dict):
                yield _unusable_details((prefix or directory[1:]) + row["key"], row)
                continue
            entry = arustio.FileInfo._from_native(row)
            path = prefix + entry.path[skipped:] if prefix else _relative(entry.path)
            # A link to a directory is listed as a file, so that no walk can loop.
            target = _follow(client, entry)
            yield _details(path, entry if target.is_dir else target)

    def _list_levels(self, name: str, directory: str, levels: int) -> Iterator[dict[str, Any]]:
        # A directory can be deleted after its parent was listed.
        with contextlib.suppress(*_MISSING):
            for entry in self._list(name, directory):
                yield entry
                if levels > 1 and entry["type"] == "directory":
                    child = f"{directory.rstrip('/')}/{entry['name'].rpartition('/')[2]}"
                    yield from self._list_levels(entry["name"], child, levels - 1)

    def _remove_files(
        self, paths: Iterable[str], *, markers: bool = False
    ) -> dict[str, bool | OSError]:
        """Removes files in batches, and returns for each whether it existed, or its error."""
        batches: dict[arustio.Client, dict[str, str]] = {}
        discarded = set()
        for path in paths:
            client, absolute = self._resolve(path)
            batches.setdefault(client, {})[path] = (
                f"{absolute.rstrip('/')}/" if markers else absolute
            )
            self._superseded.discard((client, absolute))
            # After an error, libraries remove their output before they close it.
            if not markers and (writer := self._writers.get((client, absolute))) is not None:
                writer.discard()
                discarded.add(path)
        results: dict[str, bool | OSError] = {}
        for client, batch in batches.items():
            removed = client._connect().remove_files(list(batch.values()))
            for path, result in zip(batch, removed, strict=True):
                results[path] = result or path in discarded
        # A file that is reached through a link was not found, but it exists for every read.
        skipped = {self._parent(path): path for path, result in results.items() if result is False}
        for parent, path in skipped.items():
            if not self._is_directory(parent) and self.isdir(parent):
                message = "it is under a symbolic link; use the path of the link's target"
                results[path] = NotADirectoryError(errno.ENOTDIR, message, path)
        return results

    def _paths_in(self, directory: str, sources: list[str]) -> list[str]:
        """Returns the path that each source has after it is moved into `directory`."""
        names = [self._resolve(source)[1].rpartition("/")[2] for source in sources]
        return [f"{self._strip_protocol(directory)}/{name}" for name in names]

    def _merge(self, source: str, target: str, merged: list[str]) -> Iterator[tuple[str, str]]:
        """Yields the renames that move `source` to `target`.

        A directory whose target exists is moved entry by entry, and is added to `merged`.
        """
        is_same = self._identity(source) == self._identity(target)
        if is_same or not (self._is_directory(source) and self._is_directory(target)):
            yield source, target
            return
        merged.append(source)
        entries = self.ls(source, refresh=True)
        for pair in zip(entries, self._paths_in(target, entries), strict=True):
            yield from self._merge(*pair, merged)

    def _rename(self, path1: str, path2: str) -> None:
        """Renames `path1`, and creates the missing parents of `path2`."""
        (client, source), (target_client, target) = self._resolve(path1), self._resolve(path2)
        if set(client.addresses).isdisjoint(target_client.addresses):
            message = "cannot move between servers; if they are different clusters, use copy and rm"
            raise OSError(errno.EXDEV, message, path1, None, path2)
        for (owner, path), writer in list(self._writers.items()):
            is_affected = path in (source, target) or path.startswith(f"{source}/")
            if owner is client and is_affected and not writer.autocommit:
                # The rename would wait for a commit that only the caller can make.
                raise OSError(errno.EBUSY, "the file has an uncommitted write; commit first", path)
        if client.exists(target):
            replaced = self._stat(path2)
            if replaced.is_dir and replaced.is_symlink and not self._stat(path1).is_symlink:
                message = "it is a symbolic link to a directory; use the path of the link's target"
                raise NotADirectoryError(errno.ENOTDIR, message, path2)
            if source != target and self._stat(path1).path == target:
                raise ValueError(f"{path1} is a symbolic link to {path2}, and cannot replace it")
        try:
            client._connect().rename_without_markers(source, target)
        except OSError as error:
            if error.errno == errno.ENOTSUP:
                raise OSError(errno.EXDEV, error.strerror, error.filename) from None
            if error.errno == errno.ENOTDIR and not client.exists(source):
                raise _as_not_found(error, path1) from error
            raise

    def _copy_file(
        self, path1: str, path2: str, kwargs: dict[str, Any], *, follow_links: bool
    ) -> None:
        options = copy_options(self._write_options | kwargs)
        (client, source), (target_client, target) = self._identity(path1), self._identity(path2)
        if client is target_client and not self._intrans:
            connection = client._connect()
            cancellation = getattr(_worker, "cancellation", Cancellation())
            with getattr(_worker, "copying", contextlib.nullcontext()):
                connection.copy(source, target, cancellation, follow_links, to_native(options))
            return
        with self.open(path1) as reader, self.open(path2, "wb", **options) as writer:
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
        request_options(kwargs)
        local = LocalFileSystem()
        source_fs, target_fs = (self, local) if method == "get" else (local, self)
        pairs = _plan(source_fs, sources, target_fs, targets, recursive, maxdepth)
        callback.set_size(0)
        callback_lock = threading.Lock()
        links: list[tuple[str, str]] = []

        def transfer(source: str, target: str, may_be_link: bool) -> None:
            try:
                with callback.branched(source, target) as child:
                    getattr(self, f"{method}_file")(source, target, callback=child, **kwargs)
            except IsADirectoryError:
                if not (may_be_link and self.isdir(source)):
                    raise
                links.append((source, target))
            with callback_lock:
                callback.relative_update(1)

        def transfer_all(pairs: list[tuple[str, str]], may_be_link: bool) -> None:
            calls = [(*pair, may_be_link) for pair in _without_parents(pairs)]
            callback.set_size((callback.size or 0) + len(calls))
            _run_concurrently(transfer, calls)

        transfer_all(pairs, method == "get" and recursive)
        # A link to a directory is downloaded as a directory, because a later download would write
        # through a local link. Further such links in it fail, since they could form a loop.
        for source, target in links:
            contents = _plan(self, f"{source}/", local, target, True, None)
            os.makedirs(target, exist_ok=True)
            transfer_all([pair for pair in contents if pair[0] != source], False)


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
            self.details = _details(path, self._file.info)
        self._locks_by_pid: dict[int, threading.Lock] = {}
        super().__init__(fs, path, "rb", block_size, True, cache_type or "none", cache_options)

    @property
    def _position_lock(self) -> threading.Lock:
        # Some of fsspec's caches fetch in a background thread, which can hold the lock at a fork.
        return self._locks_by_pid.setdefault(os.getpid(), threading.Lock())

    def _fetch_range(self, start: int, end: int) -> bytes:
        _check_interrupt()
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
    _is_discarded = False
    _is_published = False
    _ignore_next_close = False

    def __init__(
        self,
        fs: ArustioFileSystem,
        path: str,
        mode: str,
        autocommit: bool,
        codec: str | None,
        options: Any,
    ) -> None:
        self.fs, self.path, self.mode, self.autocommit = fs, path, mode, autocommit
        self._exception_at_open = sys.exc_info()[1]
        self._key = client, absolute = fs._resolve(path)
        file = client._create(absolute, mode[0], options=options)
        self._stream = compr[codec](file, mode="w") if codec else file
        self._thread = threading.current_thread()
        self._file = file
        _unfinished[file] = (weakref.ref(self), self._stream)
        if hasattr(_worker, "files"):
            _worker.files.add(file)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        if self.closed:
            raise ValueError("write to closed file")
        _check_interrupt()
        return int(self._stream.write(data))

    def tell(self) -> int:
        return int(self._stream.tell())

    def close(self) -> None:
        """Publishes the file, unless `autocommit` is false.

        If an exception is leaving a `with` block, this discards the file, warns, and raises that
        exception again. The exception may be unrelated to the file, so returning could hide a loss.
        """
        if self._ignore_next_close or self.closed:
            self._ignore_next_close = False
            return
        if (error := _exception_in_exit(self._exception_at_open)) is not None:
            self._fail(error)
            message = f"{self.path} was discarded, because it was closed during {error!r:.100}"
            error.add_note(message)
            with contextlib.suppress(RuntimeWarning):
                warnings.warn(message, RuntimeWarning, stacklevel=2)
            raise error
        super().close()
        self.fs._superseded.discard(self._key)
        if self.autocommit:
            self.commit()

    def commit(self) -> None:
        """Publishes a closed file. Raises `ValueError` if it is open or was discarded."""
        if self._is_discarded or not self.closed:
            state = "discarded" if self._is_discarded else "not closed"
            raise ValueError(f"cannot commit {self.path}, because it was {state}")
        self._finish()
        if not self._is_published:
            self._is_discarded = True  # Remains set if the commit fails.
            with self._file:
                self._file.flush()  # Fails if Ctrl-C has aborted the file.
                _check_interrupt()
                self._stream.close()
            self._is_discarded, self._is_published = False, True

    def discard(self) -> None:
        """Closes the file without publishing it."""
        self._is_discarded = not self._is_published
        self._finish()
        if not self._file.closed:
            self._file.abort()
        with contextlib.suppress(ValueError):
            self._stream.close()

    abort = discard

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None or isinstance(error, _NORMAL_ENDS):
            self._ignore_next_close = False
            self.close()
        elif not self.closed:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        # Unlike `abort`, this does not wait for the store after Ctrl-C.
        self._file.__exit__(type(error), error, None)
        self.discard()

    def _finish(self) -> None:
        super().close()
        _unfinished.pop(self._file, None)
        if self.fs._writers.get(self._key) is self:
            self.fs._writers.pop(self._key, None)

    def _dealloc_warn(self, source: object) -> None:
        # io.TextIOWrapper calls this before `close` if it is closed by the garbage collector.
        self._ignore_next_close = True

    def __del__(self) -> None:
        if self._file is None:
            return
        _unfinished.pop(self._file, None)
        if not self.closed:
            try:
                self._publish_unclosed()
            finally:
                self._file._abandon()
                self.discard()

    def _publish_unclosed(self) -> None:
        """Publishes a file that was left open, if its name is new and no write has failed."""
        if not (self.autocommit and self._file._is_unfinished()):
            return
        client, absolute = self._key
        try:
            # If another program creates the object after this check, the commit fails.
            if client.exists(absolute):
                raise FileExistsError("it may be incomplete, so it does not replace the old file")
            super().close()
            self.commit()
        except OSError as error:
            self.discard()
            # A warning could be filtered out, or shown only once.
            message = f"{self.path} was not closed, and was discarded: {error}"
            print(f"arustio: error: {message}; call close() or use `with`", file=sys.stderr)
            return
        message = f"{self.path} was not closed, so it was published but may be incomplete"
        message += "; call close() or use `with`"
        warnings.warn(message, arustio.UnclosedFileWarning, stacklevel=1)


class _TextWriter(io.TextIOWrapper):
    """A text file that passes the exception of a `with` block to its `_Writer`."""

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        if error is None or isinstance(error, _NORMAL_ENDS):
            self.close()
        else:
            self.buffer.__exit__(kind, error, traceback)  # type: ignore[attr-defined]


def _publish_at_exit() -> None:
    """Treats the files that are still open as dropped, unless their writing was interrupted."""
    if hasattr(sys, "last_value"):
        return  # The program has ended with an exception.
    # Every callback runs, even if a warning is raised as an error.
    with contextlib.ExitStack() as steps:
        for reference, _ in list(_unfinished.values()):
            writer = reference()
            if writer is None or writer.closed or not writer._file._is_unfinished():
                continue
            if writer._thread is threading.current_thread() or not writer._thread.is_alive():
                steps.callback(writer._publish_unclosed)
                steps.callback(_flush_wrappers, writer)


_exit_hooks.append(_publish_at_exit)


def _flush_wrappers(file: object) -> None:
    """Flushes the buffers around `file`, such as that of a text file from `fsspec.open`."""
    for wrapper in gc.get_referrers(file):
        if isinstance(wrapper, io.TextIOWrapper | io.BufferedWriter):
            _flush_wrappers(wrapper)
            wrapper.flush()


def _exception_in_exit(unrelated: BaseException | None) -> BaseException | None:
    """Returns the failure that an `__exit__` among the callers has received, if there is one.

    `fsspec.open`, `io.TextIOWrapper`, pandas and pyarrow call a plain `close` from their
    `__exit__`, so only the interpreter's state shows that the write has failed. An exception that
    is merely being handled does not count: `except KeyError: file.close()` is a success.
    """
    error = sys.exc_info()[1]
    if error is unrelated or not any(
        dis.opname[frame.f_code.co_code[frame.f_lasti]] == "WITH_EXCEPT_START"
        for frame, _ in traceback.walk_tb(error.__traceback__ if error else None)
    ):
        error = None
    # The bytecode does not show a failure in an exit stack, or one before `simplecache::` uploads.
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code is OpenFile.__exit__.__code__:
            arguments = frame.f_locals.get("args", ())
            error = next((a for a in arguments if isinstance(a, BaseException)), error)
    return None if isinstance(error, _NORMAL_ENDS) else error


def _run_concurrently(function: Callable[..., None], calls: Sequence[tuple[Any, ...]]) -> None:
    """Calls `function` with each tuple of arguments. An error cancels the calls that are queued.

    Ctrl-C also stops the transfers in progress. A `ThreadPoolExecutor` would complete them before
    the interpreter exits, and cannot be used after the main thread has ended.
    """
    if len(calls) == 1:
        function(*calls[0])
        return
    queue, errors, interrupted = deque(calls), list[BaseException](), threading.Event()
    cancellation = Cancellation()
    files: list[set[Any]] = [set() for _ in calls[:_MAX_CONCURRENT_FILES]]
    locks = [threading.Lock() for _ in files]

    def work(own_files: set[Any], copying: threading.Lock) -> None:
        _worker.interrupted, _worker.files = interrupted, own_files
        _worker.cancellation, _worker.copying = cancellation, copying
        while not (errors or interrupted.is_set()):
            try:
                arguments = queue.popleft()
            except IndexError:
                return
            try:
                function(*arguments)
            except BaseException as error:
                errors.append(error)
            own_files.clear()

    states = zip(files, locks, strict=True)
    threads = [threading.Thread(target=work, args=own, daemon=True) for own in states]
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    except BaseException as error:
        interrupted.set()
        cancellation.cancel()
        for file in set().union(*files):
            file.__exit__(type(error), error, None)
        # A copy that has not stopped yet could replace a file that the caller writes next.
        for copying in locks:
            if copying.acquire(timeout=_CANCELLATION_TIMEOUT):
                copying.release()
        raise
    if errors:
        raise errors[0]


def _check_interrupt() -> None:
    if hasattr(_worker, "interrupted") and _worker.interrupted.is_set():
        raise KeyboardInterrupt


def _is_pattern(fs: AbstractFileSystem, path: str) -> bool:
    return has_magic(path) and not fs.exists(path)


def _expand(fs: AbstractFileSystem, paths: Any, recursive: bool, maxdepth: int | None) -> list[str]:
    """Implements `ArustioFileSystem.expand_path`, also for the local file system."""
    _check_depth(maxdepth)
    found: set[str] = set()
    for path in _as_list(paths):
        if _is_pattern(fs, path):
            # The pattern accounts for one level.
            names, depth = fs.glob(path, maxdepth=maxdepth), maxdepth and maxdepth - 1
        else:
            names = [fs._strip_protocol(path)] if not recursive or fs.exists(path) else []
            depth = maxdepth
        found.update(names)
        for name in names if recursive and depth != 0 else []:
            found.update(fs.find(name, maxdepth=depth, withdirs=True))
    if not found:
        raise _error(errno.ENOENT, paths)
    return sorted(found)


def _plan(
    source_fs: AbstractFileSystem,
    source: Any,
    target_fs: AbstractFileSystem,
    target: Any,
    recursive: bool,
    maxdepth: int | None,
) -> list[tuple[str, str]]:
    """Returns the source and target of each file and directory, by the rules of fsspec's `copy`."""
    source, target = stringify_path(source), stringify_path(target)
    if not isinstance(source, str) and not isinstance(target, str):
        sources, targets = _as_list(source), _as_list(target)
    else:
        is_single = isinstance(source, str)
        if isinstance(source_fs, ArustioFileSystem):
            for path in _as_list(source):
                if recursive or has_magic(path):
                    source_fs._invalidate_source(path)
        sources = names = _expand(source_fs, source, recursive, maxdepth)
        if is_single and (not recursive or maxdepth is not None):
            sources = names = [path for path in sources if not source_fs.isdir(path)]
            if recursive and not _is_pattern(source_fs, source) and source_fs.isdir(source):
                # `other_paths` removes the common prefix, which must be the directory itself.
                names = [*sources, source_fs._strip_protocol(source)]
        if not sources:
            return []
        if is_single and isinstance(source_fs, ArustioFileSystem):
            # `other_paths` drops the name of a top-level source that has no leading slash.
            names = [source_fs._resolve(name)[1] for name in names]
        if isinstance(target, str):
            into = target.endswith("/") or target_fs.isdir(target)
            if is_single and _is_pattern(source_fs, source):
                into = len(sources) == 1
            elif is_single and source.rpartition("/")[2] in ("", "."):
                into = False
            target = target_fs._strip_protocol(target)
            targets = other_paths(names, target, exists=into, flatten=not is_single)
            del targets[len(sources) :]
            if any(".." in path.removeprefix(target).split("/") for path in targets):
                raise ValueError(f"a path in {source} leads out of {target}")
        else:
            targets = _as_list(target)

    def identity(fs: AbstractFileSystem, path: str) -> object:
        return fs._identity(path) if isinstance(fs, ArustioFileSystem) else os.path.abspath(path)

    pairs: dict[object, tuple[str, str]] = {}
    directories = []
    for pair in zip(sources, targets, strict=True):
        first, second = pairs.setdefault(identity(target_fs, pair[1]), pair)[0], pair[0]
        if identity(source_fs, first) != identity(source_fs, second):
            if not (source_fs.isdir(first) and source_fs.isdir(second)):
                raise ValueError(f"{first} and {second} have the same target, {pair[1]}")
            directories.append(pair)
    return [*pairs.values(), *directories]


def _without_parents(pairs: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Omits the directories that appear anyway, because a source under them goes with them."""
    parents = {(s.rpartition("/")[0], t.rpartition("/")[0]) for s, t in pairs}
    return [pair for pair in pairs if pair not in parents]


def _follow(client: arustio.Client, entry: arustio.FileInfo) -> arustio.FileInfo:
    """Returns the target of a link, with `is_symlink` set, if it has one. Otherwise `entry`."""
    if entry.is_symlink:
        try:
            return client.stat(entry.path, follow_symlinks=True)._replace(is_symlink=True)
        except OSError as error:
            if error.errno not in _LINK_ERRNOS:
                raise
    return entry


def _as_list(paths: Any) -> list[str]:
    paths = [paths] if isinstance(paths, str | os.PathLike) else paths
    return [stringify_path(path) for path in paths]


def _relative(absolute: str) -> str:
    """Removes the leading slash, unless the first component would then name a server."""
    return absolute if _SERVER_PREFIX.match(absolute[1:]) else absolute[1:]


def _check_depth(maxdepth: int | None) -> None:
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")


def _details(name: str, entry: arustio.FileInfo) -> dict[str, Any]:
    details: dict[str, Any] = {
        "name": name,
        "type": "directory" if entry.is_dir else "file",
        "size": entry.size,
        "mtime": entry.mtime,
        "etag": entry.content_id,
        "islink": entry.is_symlink,
        "Key": name,
        "Size": entry.size,
    }
    if not entry.is_dir:
        details["ETag"] = f'"{entry.etag}"'
        details["LastModified"] = datetime.fromtimestamp(
            min(max(entry.mtime, 0), _MAX_TIMESTAMP), UTC
        )
    return details


def _unusable_details(name: str, row: dict[str, Any]) -> dict[str, Any]:
    """Describes a key that is not a valid path. A prefix is a file, so that no walk enters it."""
    mtime = min(max(row["mtime_millis"] / 1000, 0), _MAX_TIMESTAMP)
    return {
        "name": name,
        "type": "file",
        "size": row["size"],
        "mtime": mtime,
        "etag": row["etag"],
        "islink": False,
        "Key": name,
        "Size": row["size"],
        "ETag": f'"{row["etag"] or ""}"',
        "LastModified": datetime.fromtimestamp(mtime, UTC),
    }


def _offset_and_length(start: int | None, end: int | None) -> tuple[int, int | None] | None:
    """Converts a slice, or returns None if that requires the size of the file."""
    start = start or 0
    if end is None:
        return start, None
    return (start, max(0, end - start)) if start >= 0 and end >= 0 else None


def _raise_first(results: Iterable[object]) -> None:
    for result in results:
        if isinstance(result, OSError):
            raise result


def _ancestors(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def _open_mode(mode: str) -> str:
    return "xb" if mode == "create" else "wb"


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)


def _as_not_found(cause: OSError, path: str) -> OSError:
    """Returns the error of s3fs for a path that is not a file."""
    error = FileNotFoundError(errno.ENOENT, cause.strerror, path)
    error.__cause__ = cause
    return error


@contextlib.contextmanager
def _as_missing() -> Iterator[None]:
    try:
        yield
    except NotADirectoryError as error:
        raise _error(errno.ENOENT, error.filename) from error
