"""The coroutines of fsspec's asynchronous interface, which run the blocking methods in threads."""

import asyncio
import contextvars
import functools
import os
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

from fsspec.asyn import get_loop

# The number of calls that run concurrently. They wait without the GIL, and asyncio's own limit of
# four threads more than there are cores would not hide the latency of a store.
_MAX_THREADS = 64


@functools.cache
def _executor(pid: int) -> ThreadPoolExecutor:
    """Returns the threads of the process `pid`, because those of its parent do not survive."""
    return ThreadPoolExecutor(_MAX_THREADS, "arustio")


async def _in_thread(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    call = functools.partial(contextvars.copy_context().run, function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_executor(os.getpid()), call)


def _coroutine(name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
    async def method(self: Any, *args: Any, batch_size: int | None = None, **kwargs: Any) -> Any:
        return await _in_thread(getattr(self, name), *args, **kwargs)

    return method


class Coroutines:
    """The methods of `fsspec.asyn.AsyncFileSystem`. A call that has started cannot be canceled."""

    _cat = _coroutine("cat")
    _cat_file = _coroutine("cat_file")
    _cat_ranges = _coroutine("cat_ranges")
    _checksum = _coroutine("checksum")
    _copy = _coroutine("copy")
    _cp_file = _coroutine("cp_file")
    _du = _coroutine("du")
    _exists = _coroutine("exists")
    _expand_path = _coroutine("expand_path")
    _find = _coroutine("find")
    _get = _coroutine("get")
    _get_file = _coroutine("get_file")
    _glob = _coroutine("glob")
    _info = _coroutine("info")
    _isdir = _coroutine("isdir")
    _isfile = _coroutine("isfile")
    _ls = _coroutine("ls")
    _makedirs = _coroutine("makedirs")
    _mkdir = _coroutine("mkdir")
    _mv_file = _coroutine("mv")
    _pipe = _coroutine("pipe")
    _pipe_file = _coroutine("pipe_file")
    _put = _coroutine("put")
    _put_file = _coroutine("put_file")
    _rm = _coroutine("rm")
    _rm_file = _coroutine("rm_file")
    _rmdir = _coroutine("rmdir")
    _size = _coroutine("size")
    _sizes = _coroutine("sizes")
    _touch = _coroutine("touch")

    @property
    def loop(self) -> Any:
        """The event loop of fsspec in this process. The coroutines run on any loop."""
        return get_loop()

    async def _walk(self: Any, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        levels = self.walk(*args, **kwargs)
        while (level := await _in_thread(next, levels, None)) is not None:
            yield level

    async def open_async(self: Any, path: str, mode: str = "rb", **kwargs: Any) -> AsyncFile:
        """Opens a binary file whose `read`, `write` and `close` are coroutines."""
        if "b" not in mode:
            raise ValueError(f"invalid mode {mode!r}: open_async supports only binary files")
        return AsyncFile(await _in_thread(self.open, path, mode, **kwargs))

    async def set_session(self, *args: Any, **kwargs: Any) -> Session:
        """Returns a placeholder for the session that code for s3fs opens and closes."""
        return Session()


class Session:
    """A placeholder. The client connects on first use, and closes at exit."""

    async def close(self) -> None:
        """Does nothing."""


class AsyncFile:
    """A file from `open_async`. An exception in its `async with` block discards a write."""

    def __init__(self, file: Any) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    async def read(self, length: int = -1) -> Any:
        """Returns up to `length` bytes, by default all that are left."""
        return await _in_thread(self._file.read, length)

    async def write(self, data: Any) -> Any:
        """Appends `data`, and returns its size in bytes."""
        return await _in_thread(self._file.write, data)

    async def flush(self) -> None:
        """Does nothing: only `close` stores the data."""

    async def close(self) -> None:
        """Closes the file, which publishes a written one."""
        await _in_thread(self._file.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await _in_thread(self._file.__exit__, *exception)
