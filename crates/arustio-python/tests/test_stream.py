"""`Client.stream`, which returns the client's memory without a copy."""

import gc

import numpy as np
import pytest
from support import MIB, random_bytes

import arustio


@pytest.mark.parametrize("size", [0, 1, 40 * MIB + 1])
def test_views_are_the_requested_range(client, root, size):
    data, path = random_bytes(size), f"{root}/f"
    client.write(path, data)
    assert b"".join(client.stream(path)) == data
    assert b"".join(client.stream(path, 5, 9 * MIB)) == data[5 : 5 + 9 * MIB]
    assert b"".join(client.stream(path, -3)) == data[-3:]
    assert list(client.stream(path, size + 1)) == []


def test_missing_file_fails_before_the_iteration(client, root):
    with pytest.raises(FileNotFoundError):
        client.stream(f"{root}/missing")


def test_array_maps_the_cache_and_outlives_the_file_and_the_client(server, client, root):
    data, path = random_bytes(40 * MIB), f"{root}/f"
    client.write(path, data)
    client.load(path, progress=False)
    # Nothing else refers to this client.
    views = arustio.connect(server.address).stream(path)
    gc.collect()
    arrays = [np.frombuffer(view, np.uint8) for view in views]
    client.remove(path)
    gc.collect()
    assert any("memfd:" in mapping_at(array.ctypes.data) for array in arrays)
    assert all(memoryview(array).readonly for array in arrays)
    assert b"".join(arrays) == data


def test_retained_views_do_not_block_a_read_that_exceeds_the_buffers(server, client, root):
    data, path = random_bytes(64 * MIB), f"{root}/f"
    client.write(path, data)
    for local in {"enabled": False}, {"bytes": "8MiB"}:
        with arustio.connect(server.address, local=local) as reader:
            assert b"".join(list(reader.stream(path))) == data


def mapping_at(address):
    with open("/proc/self/maps") as mappings:
        for line in mappings:
            start, end = (int(number, 16) for number in line.split()[0].split("-"))
            if start <= address < end:
                return line
    raise AssertionError("the address is not mapped")
