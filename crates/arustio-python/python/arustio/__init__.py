"""The Python client of Arustio, a distributed file system that caches object stores.

Connect to a cluster with `connect`, or start a private server with `Server`::

    import arustio

    with arustio.Server() as server, server.connect() as client:
        client.write("/greeting.txt", b"hello")
        print(client.read("/greeting.txt"))

`arustio.fsspec` serves `arustio://` URLs, and `arustio.torch` has datasets for PyTorch. Set
`ARUSTIO_LOG=warn` (or `info`, `debug`) before the first connection to log to stderr.
"""

import atexit

from arustio._client import Client, close_at_exit, connect
from arustio._file import BinaryReader, BinaryWriter, TextWriter, UnclosedFileWarning
from arustio._native import VERSION
from arustio._server import Server
from arustio._types import ClientStats, FileInfo, LoadReport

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

# Handlers run in reverse order, so clients close before `Server` stops the servers.
atexit.register(close_at_exit)
del atexit, close_at_exit, VERSION
