"""The results of client methods, and helpers for their arguments and errors."""

from collections.abc import Buffer, Iterable
from typing import Any, NamedTuple


class _FileFields(NamedTuple):
    path: str
    size: int
    is_dir: bool
    is_symlink: bool
    mtime: float
    content_id: str | None
    etag: str | None


class FileInfo(_FileFields):
    """The status of a file, directory or symbolic link.

    Attributes:
        path: The absolute path.
        size: The size in bytes, or 0 for a directory.
        is_dir: Whether it is a directory.
        is_symlink: Whether it is a symbolic link. A listing reports a link that was written
            directly to the store as a file, until `stat` or a read has seen it.
        mtime: The modification time, in seconds since the Unix epoch.
        content_id: A string that changes whenever the contents do, or None for a directory.
        etag: The ETag that the S3 endpoint reports, without quotes, or None for a directory.
    """

    # Not a field, so that comparisons ignore it and `_replace` drops it.
    _packed = b""

    @classmethod
    def _from_native(cls, info: tuple[Iterable[Any], bytes]) -> FileInfo:
        result = cls._make(info[0])
        result._packed = info[1]
        return result

    @property
    def name(self) -> str:
        """The last component of the path."""
        return self.path.rpartition("/")[2]

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file."""
        return not (self.is_dir or self.is_symlink)


class PackedEntry(NamedTuple):
    """The parts of a `FileInfo` that `Client.read_many` needs. Empty bytes select only the path."""

    path: str
    packed: bytes


class LoadReport(NamedTuple):
    """The result of `Client.load`.

    Attributes:
        files: The number of files.
        bytes: Their total size.
        cache_bytes: The bytes that were already cached.
        store_bytes: The bytes that were read from stores.
        store_requests: The number of read requests to stores.
    """

    files: int
    bytes: int
    cache_bytes: int
    store_bytes: int
    store_requests: int


class ClientStats(NamedTuple):
    """The traffic of one client in this process.

    Attributes:
        store_requests: The number of requests of any kind to stores, including retries.
        store_bytes: The bytes that were read from stores.
        cache_bytes: The bytes that were read from the cache.
        written_bytes: The bytes that were sent to stores.
    """

    store_requests: int
    store_bytes: int
    cache_bytes: int
    written_bytes: int


def byte_view(data: Buffer, *, writable: bool = False) -> memoryview:
    """Returns a flat view of the bytes of `data`. Read-only access copies strided data."""
    view = memoryview(data)
    # Every other part of a format is the name of a field.
    if "O" in view.format and "O" in "".join(view.format.split(":")[::2]):
        raise TypeError("the buffer holds Python objects; use an array with a numeric dtype")
    if writable and view.readonly:
        raise TypeError("the buffer is read-only; pass a bytearray or a writable array")
    if writable and not view.c_contiguous:
        raise TypeError("the buffer is not C-contiguous; read into a contiguous array")
    if view.c_contiguous and view.nbytes:
        return view.cast("B")
    return memoryview(bytearray(view.tobytes()))
