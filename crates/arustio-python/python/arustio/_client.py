"""`connect` and `Client`."""

import contextlib
import errno
import io
import json
import operator
import os
import re
import sys
import threading
import weakref
from collections.abc import Buffer, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, Self, overload

from arustio import _native
from arustio._file import BinaryReader, BinaryWriter, RawReader, TextWriter
from arustio._progress import ProgressBar, is_interactive
from arustio._types import (
    ClientStats,
    FileInfo,
    LoadReport,
    PackedEntry,
    byte_view,
)

type StrPath = str | os.PathLike[str]
type _FileRef = StrPath | FileInfo | PackedEntry

_SCHEME = "arustio://"
# The first component of a URL is a server only if it has a port. Otherwise it is a directory, so
# that s3://bucket/key can become arustio://bucket/key.
_SERVER_PREFIX = re.compile(r"[^/*?]+:\d+(?=/|$)")
# The names of the settings that are durations end with one of these.
_DURATION_SUFFIXES = ("_timeout", "_ttl", "_wait", "late_request")
# A larger file is copied and uploaded in parts.
_MAX_SMALL_FILE_BYTES = 8 << 20
# These limit the copies that `write_many` holds.
_MAX_BATCH_BYTES = 64 << 20
_MAX_BATCH_FILES = 1024
# How long the exit of the process waits for writers to be aborted and clients to close.
_EXIT_WAIT_SECONDS = 3

# The clients that have connected in this process.
_clients: weakref.WeakSet[Client] = weakref.WeakSet()
# Protects `_clients`, and the writers and connection of each client. It is never held during I/O.
_lock = threading.RLock()
# The functions that run at exit, while the clients are still connected.
_exit_hooks: list[Callable[[], None]] = []


def connect(
    server: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    token_file: StrPath | None = None,
    ca: StrPath | None = None,
    config: StrPath | None = None,
    **settings: Any,
) -> Client:
    """Connects to a cluster, with the same settings as the `arustio` command.

    Arguments override the environment (`ARUSTIO_SERVER`, `ARUSTIO_TOKEN`, `ARUSTIO_TOKEN_FILE`,
    `ARUSTIO_CA`, `ARUSTIO_CONFIG`), which overrides the configuration file, which overrides
    `arustio login`. A saved login is used only for its own servers. A server that the same user
    runs on this machine needs no token. Credentials for stores come from the AWS environment.

    Args:
        server: The `host:port` of one or more metadata servers, as a list or separated by commas.
            The default is 127.0.0.1:7411.
        token: An access token or an OIDC token.
        token_file: A file that contains the token. It is read again when it changes.
        ca: The cluster's CA, as a PEM file or as `sha256:HEX`. Only an OIDC token needs it.
        config: The configuration file. The default is `~/.config/arustio/config.toml`.
        **settings: Keys of the configuration file, such as `request_timeout=10` or
            `read={"cache": False}`. Durations are seconds or strings such as "500ms", and sizes
            are bytes or strings such as "8MiB".

    Raises:
        ConnectionError: No server responds.
        PermissionError: The token or the server's certificate was rejected.
        ValueError: An address, a setting or the configuration file is invalid.
    """
    if "addresses" in settings:
        raise ValueError("pass the addresses as `server`")
    servers = server.split(",") if isinstance(server, str) else server or []
    text, found_token = _native.load_settings(
        [address.strip().removeprefix(_SCHEME).rstrip("/") for address in servers],
        token,
        token_file,
        None if ca is None else os.fspath(ca),
        config,
    )
    is_from_environment = token is None and found_token == (os.environ.get("ARUSTIO_TOKEN") or "")
    client = Client(_merge(json.loads(text), settings), found_token, is_from_environment)
    client._connect()
    return client


def split_url(url: str) -> tuple[str | None, str]:
    """Returns the server, if any, and the absolute path of a URL. `arustio://` is optional."""
    path, server = url.removeprefix(_SCHEME), None
    if match := _SERVER_PREFIX.match(path):
        path, server = path[match.end() :], match[0]
    return server, "/" + path.removeprefix("/")


class Client:
    """A client of an Arustio cluster. Create one with `arustio.connect`.

    A path is an absolute `str` or `os.PathLike`, or a URL. `arustio://bucket/key` is
    `/bucket/key`, and so is `arustio://host:port/bucket/key` if that is one of `addresses`.
    Reading, appending and copying follow symbolic links within their mount. A link that leads out
    of it raises `PermissionError`, and a loop `OSError` with ELOOP. Other calls act on the link.

    Every method releases the GIL while it waits, and Ctrl-C interrupts it. An interrupted change
    may or may not take effect, but never leaves a partial file.

    A client can be shared by threads, inherited by a forked child, and pickled. It connects again
    in the new process when it is first used. **A pickle contains a token** that was passed as
    `token=` or set in the configuration file. It contains only the path of a token file, and a
    token from `ARUSTIO_TOKEN` is taken from the environment of the process that unpickles it.

    Errors are built-in `OSError` subclasses with `errno` and `filename`. In addition to those that
    it lists, every method can raise:

    - `ConnectionError` or `TimeoutError` if the cluster or the store does not respond.
    - `PermissionError` if either rejects the caller.
    - `NotADirectoryError` if an ancestor of the path is a file.
    - `OSError` with EINVAL for a malformed path, EROFS for a change in a read-only mount, EBUSY for
      a conflict with another writer, and ESTALE if a file is replaced or deleted during a read.
    - `ValueError` after `close`.
    """

    def __init__(
        self, settings: dict[str, Any], token: str | None, is_token_from_environment: bool
    ) -> None:
        self._settings = settings
        self._token = token
        self._is_token_from_environment = is_token_from_environment
        self._connection: _native.Connection | None = None
        self._writers: weakref.WeakSet[BinaryWriter] = weakref.WeakSet()
        self._is_closed = False

    @property
    def addresses(self) -> tuple[str, ...]:
        """The `host:port` of each configured metadata server."""
        return tuple(self._settings["addresses"])

    @property
    def closed(self) -> bool:
        """Whether `close` has been called."""
        return self._is_closed

    @overload
    def open(
        self, path: StrPath, mode: Literal["rb"] = ..., buffering: Literal[-1] = ...
    ) -> BinaryReader: ...
    @overload
    def open(
        self, path: StrPath, mode: Literal["wb", "xb", "ab"], buffering: int = ...
    ) -> BinaryWriter: ...
    @overload
    def open(
        self,
        path: StrPath,
        mode: Literal["r", "rt"],
        buffering: int = ...,
        encoding: str | None = ...,
        errors: str | None = ...,
        newline: str | None = ...,
    ) -> io.TextIOWrapper: ...
    @overload
    def open(
        self,
        path: StrPath,
        mode: Literal["w", "wt", "x", "xt", "a", "at"],
        buffering: int = ...,
        encoding: str | None = ...,
        errors: str | None = ...,
        newline: str | None = ...,
    ) -> TextWriter: ...
    @overload
    def open(
        self,
        path: StrPath,
        mode: str = ...,
        buffering: int = ...,
        encoding: str | None = ...,
        errors: str | None = ...,
        newline: str | None = ...,
    ) -> Any: ...
    def open(
        self,
        path: StrPath,
        mode: str = "rb",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> Any:
        """Opens a file, like the built-in `open`, except that the default mode is "rb".

        A written file appears atomically when it is closed, and missing parents are created. An
        exception in a `with` block, `abort()`, garbage collection and the exit of the interpreter
        all discard it. A wrapper that calls `close()` after an exception still publishes it.

        An open file does not block other writers. If one of them creates or replaces the file
        first, `close()` fails. Only mode "x" reserves the name while the file is open.

        Args:
            path: The file.
            mode: "r" to read, "w" to replace, "x" to create or "a" to append, with "b" for binary.
                Appending writes a new version of the whole file, and fails with EBUSY if another
                client changes the file first. "+" is not supported.
            buffering: The size of the read buffer in bytes, or 0 for none. Writers ignore it.
            encoding: The encoding of a text file. The default is UTF-8.
            errors: How a text file handles encoding errors.
            newline: How a text file translates line endings.

        Raises:
            FileNotFoundError: The file to read does not exist.
            FileExistsError: The mode is "x" and the file exists.
            IsADirectoryError: The path is a directory.
            ValueError: The mode is invalid or not supported.
        """
        kind = mode.replace("b" if "b" in mode else "t", "", 1)
        if kind not in ("r", "w", "x", "a"):
            raise ValueError(
                f"invalid mode {mode!r}: expected r, w, x or a, optionally with b or t"
            )
        if "b" in mode and (encoding, errors, newline) != (None, None, None):
            raise ValueError("a binary mode takes no encoding, errors or newline")
        name = self._path(path)
        text: dict[str, Any] = {"encoding": encoding or "utf-8", "errors": errors}
        file: io.TextIOWrapper[Any]
        if kind == "r":
            raw = RawReader(self._connect, name)
            if "b" in mode:
                return BinaryReader(raw, buffering) if buffering else raw
            file = io.TextIOWrapper(BinaryReader(raw, buffering), newline=newline, **text)
        else:
            writer = self._create(name, kind)
            if "b" in mode:
                return writer
            try:
                file = TextWriter(writer, newline=newline, **text)
            except BaseException:
                writer.abort()
                raise
        file.mode = mode  # type: ignore[misc]
        return file

    def read(self, path: StrPath, offset: int = 0, length: int | None = None) -> bytes:
        """Returns the contents of a file, or a range of them, from one version.

        The data is copied once, from the client's receive buffers or the cache's shared memory.

        Args:
            path: The file.
            offset: The first byte. A negative offset counts from the end.
            length: The maximum number of bytes. The default reads to the end.

        Raises:
            FileNotFoundError: The file does not exist.
            IsADirectoryError: The path is a directory.
            ValueError: `length` is negative.
        """
        return self._connect().read(self._path(path), offset, _length(length))

    def stream(
        self, path: StrPath, offset: int = 0, length: int | None = None
    ) -> Iterator[memoryview]:
        """Reads like `read`, but yields consecutive read-only views without copying the data.

        On the host of a block node, a view maps the cache's shared memory. A view stays valid for
        as long as it exists, and can retain a whole block, so copy the parts that you need later.
        The views have arbitrary lengths and alignment.

        Raises:
            FileNotFoundError: The file does not exist.
            OSError: With ESTALE, the file was replaced or deleted during the iteration.
        """
        return self._views(self._connect().stream(self._path(path), offset, _length(length)))

    def _views(self, batches: Iterator[list[Any]]) -> Iterator[memoryview]:
        """Is a method so that the generator keeps this client, and so its connection, open."""
        for chunks in batches:
            yield from (memoryview(chunk) for chunk in chunks)

    def read_into(
        self, path: StrPath, buffer: Buffer, offset: int = 0, length: int | None = None
    ) -> int:
        """Reads like `read`, but into the start of `buffer`, and returns the number of bytes.

        After an error, the buffer may be partly filled. Nothing writes to it after the call ends.

        Args:
            path: The file.
            buffer: Any writable, C-contiguous buffer, such as a bytearray or a numpy array.
            offset: The first byte of the file. A negative offset counts from the end.
            length: The maximum number of bytes. The default reads to the end of the file.

        Raises:
            FileNotFoundError: The file does not exist.
            TypeError: The buffer is read-only or not contiguous.
            ValueError: The buffer is too small. It is left unchanged.
        """
        view = byte_view(buffer, writable=True)
        return self._connect().read_into(self._path(path), view, offset, _length(length))

    @overload
    def read_many(
        self, paths: Iterable[_FileRef], *, return_exceptions: Literal[False] = ...
    ) -> list[bytes]: ...
    @overload
    def read_many(
        self, paths: Iterable[_FileRef], *, return_exceptions: bool
    ) -> list[bytes | OSError]: ...
    def read_many(self, paths: Iterable[_FileRef], *, return_exceptions: bool = False) -> list[Any]:
        """Returns the contents of many files, in order. This is the fastest way to read small ones.

        Cached files of up to 256 KiB take two requests per 64 files. Other files are read
        concurrently. Different files may be read at different instants.

        Args:
            paths: Paths, or entries from `ls`, `find` or `stat`. An entry saves the lookup, and
                reads its listed version as an open file does. Its path is looked up only if those
                bytes are gone, or if the file may be a symbolic link.
            return_exceptions: Whether to put the `OSError` of a failed file into the result,
                instead of raising it.

        Raises:
            FileNotFoundError: A file does not exist. `filename` says which.
        """
        if isinstance(paths, str | FileInfo):
            raise TypeError("read_many takes a list of files; use read for one file")
        return self._connect().read_many(list(map(self._entry, paths)), return_exceptions)

    @overload
    def read_ranges(
        self,
        requests: Iterable[tuple[StrPath, int, int | None]],
        *,
        return_exceptions: Literal[False] = ...,
    ) -> list[bytes]: ...
    @overload
    def read_ranges(
        self, requests: Iterable[tuple[StrPath, int, int | None]], *, return_exceptions: bool
    ) -> list[bytes | OSError]: ...
    def read_ranges(
        self,
        requests: Iterable[tuple[StrPath, int, int | None]],
        *,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Reads many ranges concurrently, and returns them in order.

        Args:
            requests: The path, offset and length of each range, as for `read`. All ranges of a
                path come from one version.
            return_exceptions: As for `read_many`.

        Raises:
            FileNotFoundError: A file does not exist. `filename` says which.
        """
        ranges = [(self._path(path), offset, _length(length)) for path, offset, length in requests]
        return self._connect().read_ranges(ranges, return_exceptions)

    def write(self, path: StrPath, data: Buffer, *, overwrite: bool = True) -> None:
        """Writes a whole file atomically, and creates missing parents.

        The data is in the store when this returns.

        Args:
            path: The file.
            data: Any bytes-like object, such as bytes or a numpy array.
            overwrite: Whether to replace an existing file.

        Raises:
            FileExistsError: The file exists and `overwrite` is false.
            IsADirectoryError: The path is a directory.
            TypeError: `data` is not bytes-like. Encode a str first.
        """
        self._write(self._path(path), data, overwrite, None)

    def _write(self, name: str, data: Buffer, overwrite: bool, options: Any) -> None:
        view = byte_view(data)
        if len(view) <= _MAX_SMALL_FILE_BYTES:
            self._connect().write_files([(name, _snapshot(data, view))], overwrite, options)
        else:
            with self._create(name, "w" if overwrite else "x", len(view), options) as file:
                file.write(view)

    def write_many(self, items: Iterable[tuple[StrPath, Buffer]] | Mapping[Any, Buffer]) -> None:
        """Writes many files like `write`, the small ones concurrently.

        Each file is atomic. After an error, some of the files may have been written.

        Args:
            items: Pairs of a path and its data, or a mapping. A generator is consumed in batches
                of about 64 MiB. The last data for a path wins.

        Raises:
            OSError: A write failed. `filename` says which.
        """
        batch: dict[str, bytes] = {}
        batch_bytes = 0
        for path, data in items.items() if isinstance(items, Mapping) else items:
            name, view = self._path(path), byte_view(data)
            if len(view) > _MAX_SMALL_FILE_BYTES:
                batch.pop(name, None)
                self.write(name, view)
            else:
                batch[name] = _snapshot(data, view)
                batch_bytes += len(view)
            # Let a generator resize the buffer that it has yielded.
            view.release()
            if batch_bytes >= _MAX_BATCH_BYTES or len(batch) >= _MAX_BATCH_FILES:
                self._connect().write_files(list(batch.items()), True, None)
                batch, batch_bytes = {}, 0
        self._connect().write_files(list(batch.items()), True, None)

    def stat(self, path: StrPath, *, follow_symlinks: bool = False) -> FileInfo:
        """Returns the status of a file, directory or symbolic link.

        With `follow_symlinks`, it returns the status and the path of the entry that links lead to.

        Raises:
            FileNotFoundError: The path does not exist.
        """
        return FileInfo._from_native(self._connect().stat(self._path(path), follow_symlinks))

    def exists(self, path: StrPath) -> bool:
        """Returns whether the path exists. It raises an error if that cannot be determined."""
        return self._connect().exists(self._path(path))

    def ls(self, path: StrPath = "/") -> list[FileInfo]:
        """Returns the entries of a directory, sorted by name, or the file that `path` names.

        Raises:
            FileNotFoundError: The path does not exist.
        """
        return list(self._entries(path, recursive=False))

    def find(self, path: StrPath = "/") -> Iterator[FileInfo]:
        """Yields everything under a directory, each directory before its entries, or one file.

        This takes far fewer requests than `walk`.

        Raises:
            FileNotFoundError: The path does not exist.
        """
        return self._entries(path, recursive=True)

    def walk(self, path: StrPath = "/") -> Iterator[tuple[str, list[str], list[str]]]:
        """Yields the path, subdirectory names and file names of each directory, like `os.walk`.

        Remove names from the list of subdirectories to skip them. Unlike in `os.walk`, errors are
        raised, except that a subdirectory that has been deleted is skipped.

        Raises:
            FileNotFoundError: The path does not exist.
        """
        top = self._path(path).removesuffix("/") or "/"
        stack = [top]
        while stack:
            directory = stack.pop()
            try:
                entries = self.ls(directory)
            except FileNotFoundError, NotADirectoryError:
                if directory == top:
                    raise
                continue
            if entries and entries[0].path == directory:
                continue
            subdirectories = [entry.name for entry in entries if entry.is_dir]
            yield directory, subdirectories, [entry.name for entry in entries if not entry.is_dir]
            stack += [f"{directory.rstrip('/')}/{name}" for name in reversed(subdirectories)]

    def mkdir(self, path: StrPath, *, parents: bool = False, exist_ok: bool = False) -> None:
        """Creates a directory, like `pathlib.Path.mkdir`.

        Raises:
            FileExistsError: The path is a file, or it exists and `exist_ok` is false.
            FileNotFoundError: The parent does not exist and `parents` is false.
        """
        self._connect().mkdir(self._path(path), parents, exist_ok)

    def rename(self, src: StrPath, dst: StrPath, *, overwrite: bool = True) -> None:
        """Renames a file or directory atomically within one mount.

        A file at `dst` is replaced if `overwrite` is true. In an object store, this copies each
        object before it returns.

        Raises:
            FileNotFoundError: `src` or the parent of `dst` does not exist.
            FileExistsError: Both paths are directories, or `dst` exists and `overwrite` is false.
            IsADirectoryError: `src` is a file and `dst` is a directory.
            OSError: The paths are in different mounts (EXDEV).
        """
        try:
            self._connect().rename(self._path(src), self._path(dst), overwrite)
        except OSError as error:
            if error.errno == errno.ENOTSUP:
                raise OSError(errno.EXDEV, error.strerror, error.filename) from None
            raise

    def copy(self, src: StrPath, dst: StrPath) -> None:
        """Copies one file, replacing a file at `dst` atomically.

        Within a mount, the store copies the data. The copy has the mode, headers, user metadata
        and tags of the source. Missing parents of `dst` are created.

        Raises:
            FileNotFoundError: `src` does not exist.
            IsADirectoryError: Either path is a directory.
        """
        self._connect().copy(self._path(src), self._path(dst), _native.Cancellation(), True, None)

    def remove(self, path: StrPath, *, recursive: bool = False) -> None:
        """Deletes a file or an empty directory, or a whole tree if `recursive` is true.

        The objects are deleted from the store too.

        Raises:
            FileNotFoundError: The path does not exist.
            OSError: The directory is not empty (ENOTEMPTY), or is or contains a mount point.
        """
        self._connect().remove(self._path(path), recursive)

    def mount(
        self,
        path: StrPath,
        uri: str,
        *,
        read_only: bool = False,
        options: Mapping[str, str | int | bool] | None = None,
    ) -> None:
        """Mounts a store for all clients. Repeating a call with the same arguments succeeds.

        Args:
            path: The mount point.
            uri: The store, such as "s3://bucket/prefix" or "file:///srv/data".
            read_only: Whether the mount rejects changes.
            options: The options of `arustio fs mount`, such as `{"endpoint": "http://minio:9000"}`.

        Raises:
            OSError: The URI or an option is invalid, the store cannot be accessed, or the mount
                conflicts with another one.
        """
        texts = {
            key: str(value).lower() if isinstance(value, bool) else str(value)
            for key, value in (options or {}).items()
        }
        self._connect().mount(self._path(path), uri, read_only, texts)

    def unmount(self, path: StrPath) -> None:
        """Removes a mount and its cached data. The objects in the store are not changed.

        Raises:
            OSError: Nothing is mounted at the path, or the mount has grants, pins or unfinished
                writes (EBUSY). `arustio fs unmount --force` removes such a mount.
        """
        self._connect().unmount(self._path(path))

    def load(
        self,
        path: StrPath | Iterable[StrPath],
        *,
        progress: bool | Callable[[int, int], object] | None = None,
    ) -> LoadReport:
        """Loads files into the cache. Data that is already cached is not read again.

        Args:
            path: A file or a directory tree, or a list of them.
            progress: Whether to draw a bar on stderr, by default only in a terminal or a notebook.
                A function is called instead, with the bytes done and the total bytes.

        Raises:
            FileNotFoundError: A path does not exist.
            OSError: A file could not be loaded. It is raised after all others have been loaded.
        """
        paths = [path] if isinstance(path, str | os.PathLike) else path
        names = [self._path(path) for path in paths]
        connection = self._connect()
        with contextlib.ExitStack() as cleanup:
            if progress is True or (progress is None and is_interactive()):
                progress = ProgressBar()
                cleanup.callback(progress.finish)
            total = sum(map(connection.total_bytes, names)) if callable(progress) else 0
            counts, done, failures, first_error = [0] * len(LoadReport._fields), 0, 0, None
            for events in connection.load(names):
                for event in events:
                    if isinstance(event, int):
                        done += event
                        continue
                    counts = list(map(operator.add, counts, (1, *event[:-1]), strict=False))
                    failures += event[-1] is not None
                    first_error = first_error or event[-1]
                if callable(progress):
                    progress(done, total)
        if first_error is not None:
            first_error.add_note(f"{failures} of {counts[0]} files could not be loaded")
            raise first_error
        return LoadReport._make(counts)

    def stats(self) -> ClientStats:
        """Returns this client's counters. They start at zero in each process."""
        return ClientStats._make(self._connect().stats())

    def close(self) -> None:
        """Discards unfinished writes, waits up to 5 s for cache fills, and closes the connections.

        It can be called again, and is called at exit. It does not affect other processes.
        """
        self._is_closed = True
        self._disconnect(block=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._is_closed = True
        # Ctrl-C must not wait for a server that does not respond.
        self._disconnect(block=kind is None or issubclass(kind, Exception))

    def __reduce__(self) -> tuple[Any, ...]:
        token = None if self._is_token_from_environment else self._token
        return type(self), (self._settings, token, self._is_token_from_environment)

    def __repr__(self) -> str:
        return f"<arustio.Client of {','.join(self.addresses)}{', closed' * self._is_closed}>"

    def _connect(self) -> _native.Connection:
        """Returns the connection of this process, and creates it if necessary."""
        connection = self._connection
        if connection is not None:
            return connection
        if self._is_closed:
            raise ValueError("the client is closed; call arustio.connect() for a new one")
        if self._is_token_from_environment and self._token is None:
            self._token = os.environ.get("ARUSTIO_TOKEN") or None
        # Threads that race each connect, so that none of them waits for another's timeout.
        connection = _native.Connection(json.dumps(self._settings), self._token)
        with _lock:
            if not _clients:
                _close_when_worker_exits()
            _clients.add(self)
            if self._connection is None and not self._is_closed:
                self._connection = connection
        return self._connect()

    def _disconnect(self, block: bool) -> None:
        with _lock:
            connection, self._connection = self._connection, None
            writers = list(self._writers)
        # Callbacks run in reverse order, and even if a warning is raised as an error.
        with contextlib.ExitStack() as steps:
            if connection is not None:
                steps.callback(connection.close, block)
            for writer in writers:
                steps.callback(writer._abandon)

    def _create(
        self, path: str, kind: str, length: int | None = None, options: Any = None
    ) -> BinaryWriter:
        connection = self._connect()
        native, position = connection.create(path, kind, length, options)
        writer = BinaryWriter(self, native, path, kind + "b", position)
        with _lock:
            self._writers.add(writer)
            if self._connection is not connection:
                # Another thread has closed the client.
                writer._discard()
        return writer

    def _entries(self, path: StrPath, recursive: bool) -> Iterator[FileInfo]:
        for batch in self._connect().entries(self._path(path), recursive, False):
            yield from map(FileInfo._from_native, batch)

    def _entry(self, file: _FileRef) -> tuple[str, bytes]:
        if isinstance(file, FileInfo):
            return file.path, file._packed
        return file if isinstance(file, PackedEntry) else (self._path(file), b"")

    def _path(self, path: StrPath) -> str:
        text = os.fsdecode(path)
        if not text.startswith(_SCHEME):
            return text
        server, absolute = split_url(text)
        if server and set(server.split(",")).isdisjoint(self.addresses):
            raise ValueError(
                f"{text} names the server {server}, but the client is connected to "
                f"{','.join(self.addresses)}; use a client of that server, or omit the server"
            )
        return absolute


def _close_at_exit() -> None:
    """Discards the unfinished writes and disconnects. A client that is used later reconnects."""
    _native.begin_exit()
    with _lock:
        clients = list(_clients)
    with contextlib.ExitStack() as steps:
        steps.callback(_native.wait_for_cleanup, _EXIT_WAIT_SECONDS)
        for client in clients:
            steps.callback(client._disconnect, block=False)
        for hook in _exit_hooks:
            hook()


def _close_when_worker_exits() -> None:
    """Arranges for `_close_at_exit` in a child of `multiprocessing`, which skips `atexit`."""

    def close_unless_in_use() -> None:
        # The process waits for its other threads only after this has run.
        if sum(not thread.daemon for thread in threading.enumerate()) <= 1:
            _close_at_exit()

    if "multiprocessing.util" in sys.modules:
        import multiprocessing.util

        if multiprocessing.parent_process() is not None:
            multiprocessing.util.Finalize(None, close_unless_in_use, exitpriority=-1)


def _forget_parent() -> None:
    """Makes the clients of a forked child connect again. The native objects leak their state."""
    global _lock
    _lock = threading.RLock()
    for client in list(_clients):
        client._connection = None
    _clients.clear()


os.register_at_fork(
    before=_native.pause_workers,
    after_in_parent=_native.resume_workers,
    after_in_child=_forget_parent,
)


def _merge(table: dict[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Applies `changes` to a nested table of settings, and returns the table."""
    for key, value in changes.items():
        if isinstance(value, Mapping) and isinstance(table.get(key), dict):
            _merge(table[key], value)
        elif isinstance(value, int | float) and key.endswith(_DURATION_SUFFIXES):
            table[key] = f"{round(value * 1000)}ms"
        elif value is not None:
            table[key] = value
    return table


def _length(length: int | None) -> int | None:
    if length is not None and length < 0:
        raise ValueError(f"invalid length {length}; pass None to read to the end")
    return length


def _snapshot(data: Buffer, view: memoryview) -> bytes:
    """Returns the bytes of `data` in an object that cannot change."""
    return data if type(data) is bytes else view.tobytes()
