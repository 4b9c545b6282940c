"""Reads and writes through the libraries that use fsspec, with both forms of a URL."""

import os

import duckdb
import fsspec
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
import zarr

ROWS = {"id": [1, 2, 3, 4], "name": ["a", "b", "c", "d"], "year": [2025, 2025, 2026, 2026]}


@pytest.fixture(params=["server in the URL", "default server", "bucket and key"])
def base(request, url, root):
    """The URL of an empty directory."""
    if request.param == "server in the URL":
        return url
    request.getfixturevalue("default_server")
    return f"arustio://{root}" if request.param == "default server" else f"arustio://{root[1:]}"


@pytest.fixture
def stored(store_dir, root):
    """The directory in the store behind `base`, which shows that nothing was written elsewhere."""
    return os.path.join(store_dir, os.path.basename(root))


@pytest.fixture
def datasets(monkeypatch, tmp_path):
    """The `datasets` module, with a private cache and no access to the Hugging Face Hub."""
    import datasets

    # HF_HUB_OFFLINE would also reject arustio:// URLs, as it does s3:// URLs.
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(datasets.config, "DOWNLOADED_DATASETS_PATH", tmp_path / "downloads")
    return datasets


@pytest.mark.parametrize(
    ("name", "write", "read"),
    [
        ("a.csv", lambda frame, url: frame.to_csv(url, index=False), pd.read_csv),
        ("a.csv.gz", lambda frame, url: frame.to_csv(url, index=False), pd.read_csv),
        ("a.json", pd.DataFrame.to_json, pd.read_json),
        ("a.parquet", pd.DataFrame.to_parquet, pd.read_parquet),
    ],
)
def test_pandas(base, stored, name, write, read):
    write(pd.DataFrame(ROWS), f"{base}/new/{name}")
    assert read(f"{stored}/new/{name}").to_dict("list") == ROWS
    assert read(f"{base}/new/{name}").to_dict("list") == ROWS


def test_pandas_with_partitions(base, stored):
    pd.DataFrame(ROWS).to_parquet(f"{base}/table", partition_cols=["year"])
    assert sorted(os.listdir(f"{stored}/table")) == ["year=2025", "year=2026"]
    assert list(pd.read_parquet(f"{base}/table", filters=[("year", "=", 2026)])["id"]) == [3, 4]


def test_a_failed_pandas_write_publishes_nothing(url, stored):
    class Unprintable:
        def __str__(self):
            raise ZeroDivisionError

    frame = pd.DataFrame({"value": ["a", "b", Unprintable()]})
    with pytest.warns(RuntimeWarning, match="was discarded"), pytest.raises(ZeroDivisionError):
        frame.to_csv(f"{url}/a.csv", chunksize=1)
    assert os.listdir(stored) == []


def test_pyarrow_datasets(base, stored):
    fs, path = fsspec.url_to_fs(f"{base}/table")
    options = {"filesystem": fs, "format": "parquet"}
    for _ in range(2):
        ds.write_dataset(
            pa.table(ROWS),
            path,
            partitioning=["year"],
            partitioning_flavor="hive",
            existing_data_behavior="delete_matching",
            **options,
        )
    assert sorted(os.listdir(f"{stored}/table")) == ["year=2025", "year=2026"]
    dataset = ds.dataset(path, partitioning="hive", **options)
    assert dataset.to_table().sort_by("id").to_pydict() == ROWS
    assert dataset.to_table(filter=ds.field("year") == 2026)["id"].to_pylist() == [3, 4]


def test_pyarrow_takes_urls_with_a_prefix(base):
    pq.write_table(pa.table(ROWS), f"fsspec+{base}/a.parquet")
    assert pq.read_table(f"fsspec+{base}/a.parquet").to_pydict() == ROWS


def test_a_failed_pyarrow_write_publishes_nothing(url, stored):
    fs, path = fsspec.url_to_fs(f"{url}/a.parquet")
    table = pa.table(ROWS)
    with (
        pytest.warns(RuntimeWarning, match="was discarded"),
        pytest.raises(ValueError, match="schema"),
        pq.ParquetWriter(path, table.schema, filesystem=fs) as writer,
    ):
        writer.write_table(table)
        writer.write_table(table.drop_columns("id"))
    assert os.listdir(stored) == []


@pytest.mark.parametrize("format", ["parquet", "csv", "ipc"])
def test_polars(base, stored, format):
    read = getattr(pl, f"read_{format}")
    with fsspec.open(f"{base}/file", "wb") as file:
        getattr(pl.DataFrame(ROWS), f"write_{format}")(file)
    assert read(f"{stored}/file").to_dict(as_series=False) == ROWS
    with fsspec.open(f"{base}/file") as file:
        assert read(file).to_dict(as_series=False) == ROWS
    # Without this option, Polars takes the URL for a local path.
    assert read(f"{base}/file", use_pyarrow=True).to_dict(as_series=False) == ROWS


def test_polars_scans_a_partitioned_dataset(base):
    fs, path = fsspec.url_to_fs(base)
    pq.write_to_dataset(pl.DataFrame(ROWS).to_arrow(), path, ["year"], filesystem=fs)
    frame = pl.scan_pyarrow_dataset(ds.dataset(path, filesystem=fs, partitioning="hive"))
    assert frame.filter(pl.col("year") == 2026).collect()["id"].to_list() == [3, 4]


def test_duckdb(base, stored):
    with duckdb.connect() as db:
        db.register_filesystem(fsspec.filesystem("arustio"))
        db.register("source", pa.table(ROWS))
        for _ in range(2):
            db.sql(f"COPY source TO '{base}/new/a.parquet'")
            db.sql(f"COPY source TO '{base}/new/a.csv'")
            options = "FORMAT parquet, PARTITION_BY year, OVERWRITE_OR_IGNORE"
            db.sql(f"COPY source TO '{base}/table' ({options})")
        assert sorted(os.listdir(f"{stored}/new")) == ["a.csv", "a.parquet"]
        assert sorted(os.listdir(f"{stored}/table")) == ["year=2025", "year=2026"]
        for files in "new/a.parquet", "new/*.csv", "table/**/*.parquet":
            rows = db.sql(f"SELECT id FROM '{base}/{files}' WHERE year = 2026 ORDER BY id")
            assert rows.fetchall() == [(3,), (4,)]


def test_a_failed_duckdb_write_keeps_the_old_file(url, stored):
    with duckdb.connect() as db:
        db.register_filesystem(fsspec.filesystem("arustio"))
        db.sql(f"COPY (SELECT 1 AS id) TO '{url}/old.csv'")
        query = "SELECT if(range < 10000, range, error('failed')) FROM range(20000)"
        for name in "old.csv", "new.csv":
            with pytest.raises(duckdb.Error, match="failed"):
                db.sql(f"COPY ({query}) TO '{url}/{name}'")
    assert os.listdir(stored) == ["old.csv"]
    assert pd.read_csv(f"{stored}/old.csv").to_dict("list") == {"id": [1]}


@pytest.mark.parametrize("shards", [None, (4, 4)])
def test_zarr(base, stored, shards):
    values = np.arange(32).reshape(8, 4)
    zarr.open_group(f"{base}/a.zarr", mode="w").create_array("old", data=values)
    group = zarr.open_group(f"{base}/a.zarr", mode="w")
    group.create_array("values", data=values, chunks=(2, 2), shards=shards)
    group["values"][:4] = values[:4] = 0
    for location in f"{base}/a.zarr", f"{stored}/a.zarr":
        group = zarr.open_group(location, mode="r")
        assert list(group) == ["values"]
        np.testing.assert_array_equal(group["values"][3:6, 1:], values[3:6, 1:])


def test_hugging_face_datasets(base, stored, datasets):
    dataset = datasets.Dataset.from_dict(ROWS)
    dataset.save_to_disk(f"{base}/saved")
    assert datasets.load_from_disk(f"{stored}/saved").to_dict() == ROWS
    assert datasets.load_from_disk(f"{base}/saved").to_dict() == ROWS

    for index in range(2):
        dataset.shard(2, index).to_parquet(f"{base}/train/{index}.parquet")
    options = {"data_files": f"{base}/train/*.parquet", "split": "train"}
    options["download_config"] = datasets.DownloadConfig(use_etag=True)
    assert datasets.load_dataset("parquet", **options).to_dict() == ROWS
    streamed = datasets.load_dataset("parquet", streaming=True, **options)
    assert [row["id"] for row in streamed] == ROWS["id"]

    # With `use_etag`, the library's cache notices that a file was replaced.
    dataset.select([0]).to_parquet(f"{base}/train/1.parquet")
    assert datasets.load_dataset("parquet", **options).to_dict()["id"] == [1, 2, 1]
