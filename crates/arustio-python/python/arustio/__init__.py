"""The Python client of Arustio, a distributed file system that caches object stores.

Connect to a cluster with `connect`, or start a private server with `Server`::

    import arustio

    with arustio.Server(mount_root=True) as server, server.connect() as client:
        client.write("/greeting.txt", b"hello")
        print(client.read("/greeting.txt"))

`arustio.fsspec` serves `arustio://` URLs, and `arustio.torch` has datasets for PyTorch. Set
`ARUSTIO_LOG=warn` (or `info`, `debug`) before the first connection to log to stderr.
"""

import atexit
from typing import TYPE_CHECKING

from arustio._client import Client, _close_at_exit, connect
from arustio._file import BinaryReader, BinaryWriter, TextWriter, UnclosedFileWarning
from arustio._native import VERSION
from arustio._types import ClientStats, FileInfo, LoadReport

if TYPE_CHECKING:
    from arustio._server import Server

__version__ = VERSION
__all__ = [
    "BinaryReader",
    "BinaryWriter",
    "Client",
    "ClientStats",
    "FileInfo",
    "LoadReport",
    "Server",
    "TextWriter",
    "UnclosedFileWarning",
    "connect",
]

atexit.register(_close_at_exit)

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Imports `Server` on first use, which halves the time to import this package."""
        if name != "Server":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        global Server
        from arustio._server import Server

        # Handlers run in reverse order, and clients must close before their servers stop.
        atexit.unregister(_close_at_exit)
        atexit.register(_close_at_exit)
        return Server

    def __dir__() -> list[str]:
        return [*__all__, "__version__"]
