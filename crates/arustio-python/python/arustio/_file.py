"""The file objects that `Client.open` returns."""

import contextlib
import errno
import io
import operator
import os
import threading
import warnings
import weakref
from collections.abc import Buffer, Callable, Iterable
from types import TracebackType
from typing import Any

from arustio import _native
from arustio._types import FileInfo, byte_view

# A random read fetches at least this much. Consecutive reads are prefetched by the native reader.
_READ_BUFFER_BYTES = 32 << 10
# Smaller writes are collected, because each native write wakes a worker thread.
_WRITE_BUFFER_BYTES = 256 << 10

_readers: weakref.WeakSet[BinaryReader] = weakref.WeakSet()


class RawReader(io.RawIOBase):
    """An unbuffered file that reads one version, also after a fork."""

    mode = "rb"

    def __init__(self, connect: Callable[[], _native.Connection], path: str) -> None:
        self.name = path
        self._connect = connect
        self._position = 0
        self._connection = connect()
        self._reader = self._connection.open(path)

    @property
    def info(self) -> FileInfo:
        """The status of the version that is open."""
        return FileInfo._from_native(self._current().info())

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        self._check_open()
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._check_open()
        offset = operator.index(offset)
        if whence == os.SEEK_CUR:
            offset += self._position
        elif whence == os.SEEK_END:
            offset += self.info.size
        elif whence != os.SEEK_SET:
            raise ValueError(f"invalid whence {whence}: expected 0, 1 or 2")
        if not 0 <= offset < 1 << 63:
            raise OSError(errno.EINVAL, f"cannot seek to offset {offset}", self.name)
        self._position = offset
        return offset

    def readinto(self, buffer: Buffer) -> int:
        count = self._current().read_into(self._position, byte_view(buffer, writable=True))
        self._position += count
        return count

    def readall(self) -> bytes:
        data = self._current().read_to_end(self._position)
        self._position += len(data)
        return data

    def close(self) -> None:
        super().close()
        self.__dict__.pop("_reader", None)

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file")

    def _current(self) -> _native.Reader:
        """Returns the native reader, after opening its version again if the process has forked."""
        self._check_open()
        connection = self._connect()
        if connection is not self._connection:
            self._reader = connection.reopen(self._reader)
            self._connection = connection
        return self._reader


class BinaryReader(io.BufferedReader):
    """A seekable binary file. It reads one version of the file, or raises `OSError(ESTALE)`.

    It follows a rename. A forked child can continue to read it, and has its own position.
    """

    def __init__(self, raw: RawReader, buffer_size: int = -1) -> None:
        self._raw = raw
        self._buffer_size = buffer_size if buffer_size > 1 else _READ_BUFFER_BYTES
        super().__init__(raw, self._buffer_size)
        _readers.add(self)

    @property
    def info(self) -> FileInfo:
        """The status of the version that is open."""
        return self._raw.info

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self._raw.info.size


def _unlock_readers() -> None:
    """Replaces the locks of the readers in a forked child, because other threads may hold them."""
    for reader in list(_readers):
        # The reader may be closed or detached.
        with contextlib.suppress(ValueError):
            reader._raw.seek(reader.tell())
            io.BufferedReader.__init__(reader, reader._raw, reader._buffer_size)


os.register_at_fork(after_in_child=_unlock_readers)


class BinaryWriter(io.BufferedIOBase):
    """A binary file that appears atomically when it is closed. It is not seekable.

    Only `close()`, or a `with` block that ends without an exception, publishes the file. Otherwise
    it is discarded and any previous version remains. After a failed write, `close()` fails too.
    """

    # The finalizer also runs if the constructor was interrupted.
    _is_open = False

    def __init__(
        self, client: object, writer: _native.Writer, path: str, mode: str, position: int
    ) -> None:
        self.name = path
        self.mode = mode
        # The connection closes when its client is garbage collected.
        self._client = client
        self._position = position
        self._pending = bytearray()
        self._lock = threading.RLock()
        self._pid = os.getpid()
        self._is_discarded = False
        self._is_committing = False
        self._ignore_next_close = False
        self._is_open = True
        self._writer = writer

    @property
    def closed(self) -> bool:
        """Whether the file has been closed or aborted."""
        return not self._is_open

    def writable(self) -> bool:
        """Returns True."""
        return True

    def tell(self) -> int:
        """Returns the size of the file so far, in bytes."""
        self._check_usable()
        return self._position

    def write(self, data: Buffer) -> int:
        """Appends a bytes-like object, and returns its size in bytes.

        Raises:
            TypeError: `data` is not bytes-like. The file remains usable.
            OSError: The upload failed, or this is a forked child. The file is discarded.
        """
        try:
            self._check_usable()
            view = data if type(data) is bytes else byte_view(data)
            with self._lock:
                self._check_usable()
                if len(self._pending) + len(view) > _WRITE_BUFFER_BYTES:
                    self._send_pending()
                if len(view) > _WRITE_BUFFER_BYTES:
                    self._writer.write(view)
                else:
                    self._pending += view
                self._position += len(view)
            return len(view)
        except TypeError:
            # Libraries such as numpy write a str to find out whether a file is binary.
            raise
        except BaseException:
            self._discard()
            raise

    def writelines(self, lines: Iterable[Buffer]) -> None:
        """Writes each item of `lines`. Any exception discards the file."""
        try:
            super().writelines(lines)
        except BaseException:
            self._discard()
            raise

    def flush(self) -> None:
        """Does nothing: the data becomes durable and visible only when the file is closed."""
        if not self._is_open:
            raise ValueError("I/O operation on closed file")

    def close(self) -> None:
        """Publishes the file. It is in the store when this returns. Later calls do nothing.

        After KeyboardInterrupt or `OSError(EIO)`, either the whole file appears or nothing does.

        Raises:
            FileExistsError: The mode is "x", and another writer created the file first.
            OSError: The upload or an earlier write failed, the client was closed, or this is a
                forked child.
        """
        if self._ignore_next_close:
            self._ignore_next_close = False
        elif self._is_open:
            try:
                self._check_usable()
                with self._lock:
                    if self._is_open:
                        self._send_pending()
                        self._is_committing = True
                        self._writer.commit()
                        self._is_open = False
            finally:
                self._abort(block=False)

    def abort(self) -> None:
        """Discards the data and closes the file. It does nothing if the file is already closed."""
        self._abort(block=True)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            self._ignore_next_close = False
            self.close()
        else:
            # Ctrl-C must not wait for a store that does not respond.
            self._abort(block=issubclass(kind, Exception))

    def __del__(self) -> None:
        self._abandon()

    def __repr__(self) -> str:
        return f"<arustio.BinaryWriter name={self.name!r}>"

    def _dealloc_warn(self, source: object) -> None:
        """Is called by a wrapper from `io` that is garbage collected, before it calls `close`."""
        self._ignore_next_close = True

    def _check_usable(self) -> None:
        if not self._is_open:
            raise ValueError("I/O operation on closed file")
        if self._pid != os.getpid():
            message = "the file was opened before a fork, and only the parent can write it"
            raise OSError(errno.EBADF, message, self.name)
        if self._is_discarded:
            # This raises the native writer's error.
            self._writer.write(b"")

    def _send_pending(self) -> None:
        pending, self._pending = self._pending, bytearray()
        self._writer.write(pending)

    def _discard(self, block: bool = False) -> None:
        """Aborts the upload but leaves the file open, so that `close` reports the loss."""
        self._is_discarded = True
        self._writer.abort(block)

    def _abort(self, block: bool) -> None:
        self._is_open = False
        self._discard(block)

    def _is_unfinished(self) -> bool:
        """Returns whether the file is open in this process, and none of its writes has failed."""
        is_open = self._is_open and not (self._is_discarded or self._is_committing)
        return is_open and self._pid == os.getpid()

    def _abandon(self) -> None:
        """Discards a file that was left open, with a warning that is shown by default."""
        if self._is_unfinished():
            self._discard()
            message = f"{self.name} was not closed, so it was discarded; call close() or use `with`"
            warnings.warn(message, UnclosedFileWarning, stacklevel=1)


class UnclosedFileWarning(RuntimeWarning):
    """A writer was not closed, so data may be lost. A ResourceWarning would be hidden."""


class TextWriter(io.TextIOWrapper):
    """A text file that is published and discarded like a `BinaryWriter`."""

    def __init__(self, binary: BinaryWriter, **options: Any) -> None:
        self._binary = binary
        # The base class writes the byte order mark of UTF-16 correctly only to a seekable file.
        vars(binary)["seekable"] = lambda: True
        # Text that is buffered here would be lost if `flush` were interrupted.
        super().__init__(binary, write_through=True, **options)
        del vars(binary)["seekable"]

    def write(self, text: str) -> int:
        """Appends `text`, and returns its length. Any error but TypeError discards the file."""
        try:
            return super().write(text)
        except TypeError:
            raise
        except BaseException:
            self._binary._discard()
            raise

    def writelines(self, lines: Iterable[str]) -> None:  # type: ignore[override]
        """Writes each item of `lines`. Any exception discards the file."""
        try:
            super().writelines(lines)
        except BaseException:
            self._binary._discard()
            raise

    def abort(self) -> None:
        """Discards the data and closes the file. It does nothing if the file is already closed."""
        self._binary.abort()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._binary.__exit__(kind, error, traceback)

    def __del__(self) -> None:
        """Leaves the file to the finalizer of the binary writer, instead of closing it."""
