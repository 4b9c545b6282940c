"""Libraries that commit with `link`. In each round, both hosts try to create the same file."""

import deltalake
import lance
import pyarrow as pa
import zarr

ROUNDS = 5
# Row 0 creates a table, and each host then appends one row per round.
ROWS = list(range(1 + 2 * ROUNDS))


def row(value):
    return pa.table({"value": [value]})


def append_to_delta(host, directory, barrier):
    for value in ROWS[1 + host :: 2]:
        table = deltalake.DeltaTable(directory)
        barrier.wait()
        deltalake.write_deltalake(table, row(value), mode="append")


def test_delta_lake_keeps_the_commits_of_two_writers(directories, on_both_hosts):
    deltalake.write_deltalake(directories[0], row(0))
    on_both_hosts(append_to_delta)
    for directory in directories:
        table = deltalake.DeltaTable(directory)
        assert table.version() == ROWS[-1]
        rows = table.to_pyarrow_table(engine="datafusion")
        assert sorted(rows["value"].to_pylist()) == ROWS


def append_to_lance(host, directory, barrier):
    for value in ROWS[1 + host :: 2]:
        dataset = lance.dataset(directory)
        barrier.wait()
        dataset.insert(row(value))


def test_lance_keeps_the_commits_of_two_writers(directories, on_both_hosts):
    lance.write_dataset(row(0), directories[0])
    on_both_hosts(append_to_lance)
    for directory in directories:
        dataset = lance.dataset(directory)
        assert len(dataset.versions()) == len(ROWS)
        assert sorted(dataset.to_table()["value"].to_pylist()) == ROWS


def write_to_zarr(host, directory, barrier):
    for run in range(ROUNDS):
        barrier.wait()
        # This creates the missing parent groups with `link`.
        name = f"run-{run}/host-{host}"
        array = zarr.create_array(directory, name=name, shape=(4,), chunks=(2,), dtype="int32")
        array[:] = [1, run, 1, host]


def test_zarr_creates_nested_arrays_from_two_writers(directories, on_both_hosts):
    on_both_hosts(write_to_zarr)
    for directory in directories:
        root = zarr.open_group(directory, mode="r")
        for run in range(ROUNDS):
            arrays = {name: array[:].tolist() for name, array in root[f"run-{run}"].arrays()}
            assert arrays == {f"host-{host}": [1, run, 1, host] for host in range(2)}
