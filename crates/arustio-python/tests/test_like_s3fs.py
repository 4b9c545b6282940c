"""Programs for s3fs get the same results, and leave the same bucket. s3fs is the control."""

import asyncio
import errno
import gzip
import os
import pickle

import dask.dataframe as dd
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
from zarr.storage import FsspecStore

import arustio

ROWS = {"k": [1, 2], "v": [3, 4]}
LINK = {"mode": "41471"}


@pytest.fixture
def fs(default_server):
    return fsspec.filesystem("arustio")


@pytest.fixture
def s3(client, fake_s3):
    """A bucket that is mounted under its own name."""
    s3 = fake_s3()
    client.mount(f"/{s3.bucket}", s3.uri, options=s3.options)
    yield s3
    client.unmount(f"/{s3.bucket}")


def duckdb_copy(fs, path, mode):
    with duckdb.connect() as db:
        db.register_filesystem(fs)
        db.register("source", pa.table(ROWS))
        db.sql(f"COPY source TO 'arustio://{path}' (FORMAT parquet, PARTITION_BY k{mode})")


TABLE_WRITERS = {
    "pandas": lambda fs, path: pd.DataFrame(ROWS).to_parquet(
        f"arustio://{path}", partition_cols=["k"]
    ),
    "pyarrow": lambda fs, path: [
        ds.write_dataset(
            pa.table(ROWS),
            path,
            format="parquet",
            partitioning=["k"],
            partitioning_flavor="hive",
            filesystem=fs,
            existing_data_behavior="delete_matching",
        )
        for _ in range(2)
    ],
    "dask": lambda fs, path: [
        dd.from_pandas(pd.DataFrame(ROWS)).to_parquet(
            f"arustio://{path}", partition_on=["k"], overwrite=True
        )
        for _ in range(2)
    ],
    "polars": lambda fs, path: pl.DataFrame(ROWS).write_parquet(
        path, use_pyarrow=True, pyarrow_options={"partition_cols": ["k"], "filesystem": fs}
    ),
    "duckdb": lambda fs, path: duckdb_copy(fs, path, ""),
    "duckdb append": lambda fs, path: duckdb_copy(fs, path, ", APPEND"),
}


@pytest.mark.parametrize("library", TABLE_WRITERS)
def test_a_table_has_no_markers_and_is_readable_with_s3fs(fs, s3, library):
    path = f"{s3.bucket}/new/table"
    TABLE_WRITERS[library](fs, path)
    assert [key.rpartition("/")[0] for key in s3.list_keys()] == ["new/table/k=1", "new/table/k=2"]
    assert sorted(pd.read_parquet(path, filesystem=s3.s3fs())["v"]) == ROWS["v"]


CALLS = [
    "fs.mkdir(f'{b}/new/dir')",
    "fs.mkdir(f'{b}/d', create_parents=False)",
    "fs.mkdir(b)",
    "fs.makedirs(f'{b}/d')",
    "fs.makedirs(f'{b}/top')",
    "fs.makedirs(b)",
    "fs.makedirs(b, exist_ok=True)",
    "fs.rmdir(f'{b}/d')",
    "fs.rmdir(f'{b}/missing')",
    "fs.touch(f'{b}/new/file') and None",
    "fs.touch(f'{b}/new/dir/') and None",
    "fs.touch(f'{b}/top', truncate=False)",
    "fs.modified(f'{b}/d')",
    "fs.cat_file(f'{b}/d')",
    "fs.cat_file(f'{b}/top/below')",
    "fs.cp_file(f'{b}/d', f'{b}/new')",
    "fs.cp_file(f'{b}/top/below', f'{b}/new')",
    "fs.copy(f'{b}/d', f'{b}/new/d', recursive=True)",
    "fs.mv(f'{b}/d/s/b', f'{b}/new/dir/b')",
    "fs.mv(f'{b}/d/s/*', f'{b}/new/')",
    "fs.mv(f'{b}/d', f'{b}/new')",
    "fs.mv(f'{b}/missing', f'{b}/new/file')",
    "fs.mv(f'{b}/missing', f'{b}/missing')",
    "fs.put(local, f'{b}/new', recursive=True) and None",
    "fs.rm(f'{b}/d/s/b') or None",
    "fs.rm(f'{b}/d/s', recursive=True) or None",
    "fs.rm(f'{b}/missing') or None",
    "fs.ls(f'{b}/missing')",
    "[level[1:] for level in fs.walk(f'{b}/missing')]",
    "fs.checksum(f'{b}/top')",
    "[fs.info(f'{b}/top')['ETag'], fs.ls(f'{b}/d', detail=True)[0]['ETag']]",
    "fs.info(f'{b}/top')['LastModified'] == fs.modified(f'{b}/top')",
]


@pytest.mark.filterwarnings("ignore:.*was not moved")
@pytest.mark.parametrize("call", CALLS)
def test_a_call_has_the_result_and_the_effect_that_it_has_on_s3fs(fs, s3, tmp_path, call):
    (tmp_path / "empty").mkdir()
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "file").write_bytes(b"local")
    outcomes = []
    for system in s3.s3fs(), fs:
        for key in s3.list_keys():
            s3.s3fs().call_s3("delete_object", Bucket=s3.bucket, Key=key)
        system.pipe({f"{s3.bucket}/{key}": key.encode() for key in ["top", "d/a", "d/s/b"]})
        try:
            result = eval(call, {"fs": system, "b": s3.bucket, "local": str(tmp_path)})
        except (OSError, ValueError) as error:
            result = type(error)
        directories = [system.exists(f"{s3.bucket}/{name}") for name in ["d", "d/s", "new"]]
        outcomes.append((result, s3.list_keys(), directories))
    assert outcomes[1] == outcomes[0]


def test_mv_merges_directories_and_leaves_no_markers(fs, s3):
    b = s3.bucket
    fs.pipe({f"{b}/{key}": key.encode() for key in ["old/d/a", "old/d/s/b", "d/s/b", "d/s/c"]})
    fs.touch(f"{b}/old/d/")
    fs.mv(f"{b}/old/d", b, recursive=True)
    assert s3.list_keys() == ["d/a", "d/s/b", "d/s/c"]
    assert (fs.ls(b), fs.cat(f"{b}/d/s/b")) == ([f"{b}/d"], b"old/d/s/b")
    fs.mv(f"{b}/d", f"{b}/new/parent/d", recursive=True)
    assert s3.list_keys() == [f"new/parent/d/{name}" for name in ["a", "s/b", "s/c"]]


def test_mkdir_rejects_a_bucket_that_is_not_mounted():
    with arustio.Server() as server, pytest.raises(FileNotFoundError, match="mount one first"):
        fsspec.filesystem("arustio", server=server.address).makedirs("bucket/a", exist_ok=True)


def test_refresh_shows_a_change_that_was_made_in_the_bucket(fs, s3):
    a, b = f"{s3.bucket}/d/a", f"{s3.bucket}/d/b"
    fs.pipe(a, b"old")
    assert fs.ls(f"{s3.bucket}/d") == [a]
    s3.s3fs().pipe({a: b"newer", b: b""})
    assert fs.info(a, refresh=True)["size"] == 5
    assert fs.ls(f"{s3.bucket}/d", refresh=True) == [a, b]


@pytest.mark.parametrize("scope", [None, "d", "d/sub"])
def test_invalidate_cache_shows_the_changes_that_were_made_in_the_bucket(fs, s3, scope):
    a, b, c = (f"{s3.bucket}/d/sub/{name}" for name in "abc")
    fs.pipe(a, b"old")
    assert fs.find(f"{s3.bucket}/d") == [a]
    s3.s3fs().pipe({a: b"newer", b: b"", c: b""})
    fs.invalidate_cache(scope and f"{s3.bucket}/{scope}")
    assert fs.cat([a]) == {a: b"newer"}
    assert fs.exists(b)
    assert fs.find(f"{s3.bucket}/d") == [a, b, c]


@pytest.mark.parametrize("source", ["d/sub/", "d/sub/*", "d/**"])
@pytest.mark.parametrize("method", ["copy", "get"])
def test_a_recursive_copy_lists_the_bucket(fs, s3, tmp_path, method, source):
    fs.pipe(f"{s3.bucket}/d/sub/a", b"a")
    assert len(fs.find(f"{s3.bucket}/d")) == 1
    s3.s3fs().pipe(f"{s3.bucket}/d/sub/b", b"b")
    target = f"{s3.bucket if method == 'copy' else tmp_path}/archive/"
    getattr(fs, method)(f"{s3.bucket}/{source}", target, recursive=True)
    assert len((fs if method == "copy" else fsspec.filesystem("file")).find(target)) == 2


def test_get_of_uncached_files_takes_one_request_each(fs, s3, tmp_path):
    s3.s3fs().pipe({f"{s3.bucket}/d/{number}": b"data" for number in range(20)})
    fs.find(s3.bucket)
    s3.reset()
    fs.get(f"{s3.bucket}/d", tmp_path, recursive=True)
    # Three more requests check the directory and read its current listing.
    assert (s3.requests(), len(os.listdir(tmp_path / "d"))) == (20 + 3, 20)


@pytest.mark.filterwarnings("ignore::arustio.UnclosedFileWarning")
def test_a_file_that_is_passed_straight_to_a_library_is_stored(fs, s3):
    b = s3.bucket
    pickle.dump([1], fs.open(f"{b}/pickle", "wb"))
    np.save(fs.open(f"{b}/numpy", "wb"), np.arange(3))
    pq.write_table(pa.table(ROWS), fs.open(f"{b}/parquet", "wb"))
    with gzip.open(fs.open(f"{b}/gzip", "wb"), "wb") as file:
        file.write(b"data")
    del file
    direct = s3.s3fs()
    assert pickle.loads(direct.cat(f"{b}/pickle")) == [1]
    assert list(np.load(direct.open(f"{b}/numpy"))) == [0, 1, 2]
    assert pq.read_table(direct.open(f"{b}/parquet")).to_pydict() == ROWS
    assert gzip.decompress(direct.cat(f"{b}/gzip")) == b"data"


def test_zarr_takes_an_asynchronous_file_system(default_server, s3):
    fs = fsspec.filesystem("arustio", asynchronous=True)
    store = FsspecStore(fs, path=f"{s3.bucket}/a.zarr")
    for _ in range(2):
        zarr.create_array(store, data=np.eye(4), chunks=(2, 2), overwrite=True)
    assert s3.list_keys() == ["a.zarr/c/0/0", "a.zarr/c/1/1", "a.zarr/zarr.json"]
    mapper = fsspec.get_mapper(f"arustio://{s3.bucket}/a.zarr")
    for source in store, mapper, f"simplecache::arustio://{s3.bucket}/a.zarr":
        np.testing.assert_array_equal(zarr.open_array(source, mode="r")[:], np.eye(4))


def test_coroutines_run_concurrently_and_do_not_block_the_loop(default_server, root):
    async def program():
        fs = fsspec.filesystem("arustio", asynchronous=True)
        session = await fs.set_session()
        async with await fs.open_async(f"{root}/d/a", "xb") as file:
            await file.write(b"first")
            # The open file has reserved its name, so this waits until it is closed.
            second = asyncio.create_task(fs._pipe_file(f"{root}/d/a", b"second"))
            assert not await fs._exists(f"{root}/d/a")
        await second
        with pytest.raises(KeyError):
            async with await fs.open_async(f"{root}/d/a", "wb") as file:
                await file.write(b"partial")
                raise KeyError
        assert await fs._cat([f"{root}/d/a"], batch_size=1) == {f"{root}/d/a": b"second"}
        assert [level[2] async for level in fs._walk(root)] == [[], ["a"]]
        await session.close()

    asyncio.run(program())


def test_harmless_options_are_accepted(default_server, root):
    options = {
        "version_aware": False,
        "username": "key",
        "password": "secret",
        "token": "an AWS session token",
        "cache_regions": True,
        "fixed_upload_size": True,
        "s3_additional_kwargs": {"ACL": "bucket-owner-full-control", "RequestPayer": "requester"},
    }
    fs = fsspec.filesystem("arustio", **options)
    with fs.open(f"{root}/file", "wb", acl="private", fill_cache=False) as file:
        file.write(b"data")
    assert fs.cat(f"{root}/file") == b"data"


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"version_aware": True}, "version_aware"),
        ({"s3_additional_kwargs": {"ACL": "public-read"}}, "ACL"),
        ({"s3_additional_kwargs": {"SSECustomerKey": "secret"}}, "SSECustomerKey"),
    ],
)
def test_harmful_options_are_rejected(options, name):
    with pytest.raises(ValueError, match=f"option {name} is not supported"):
        fsspec.filesystem("arustio", **options)


def test_write_options_reach_the_object(default_server, s3, root):
    b, direct = s3.bucket, s3.s3fs()
    encryption = {"ServerSideEncryption": "AES256"}
    fs = fsspec.filesystem("arustio", s3_additional_kwargs=encryption)
    options = {"ContentType": "text/x", "Metadata": {"Run": "7"}, "Tagging": "a=b%20c"}
    fs.pipe(f"{b}/pipe", b"1", **options)
    fs.put(__file__, f"{b}/put", **options)
    fs.write_text(f"{b}/append", "1", **options)
    with fs.open(f"{b}/append", "ab", ContentType="text/x") as file:
        file.write(b"2")
    fs.copy(f"{b}/pipe", f"{b}/copy", ContentType="ignored without a directive")
    fs.touch(f"{b}/plain")
    directives = {"MetadataDirective": "REPLACE", "TaggingDirective": "REPLACE"}
    fs.copy(f"{b}/plain", f"{b}/replaced", **options, **directives)
    for key in "pipe", "put", "append", "copy", "replaced":
        head = direct.call_s3("head_object", Bucket=b, Key=key)
        found = head["ContentType"], head["Metadata"]["run"], head["ServerSideEncryption"]
        assert (found, direct.get_tags(f"{b}/{key}")) == (("text/x", "7", "AES256"), {"a": "b c"})
    # A directory cannot encrypt.
    with pytest.raises(OSError, match="S3"):
        fs.pipe(f"{root}/file", b"secret")


@pytest.fixture(params=["listed", "unlisted"])
def run(request, fs, s3):
    """A directory with links that another program wrote."""
    run, direct = f"{s3.bucket}/run", s3.s3fs()
    direct.pipe(f"{run}/step-9/model", b"the weights of the model")
    for name, target in [("latest", b"step-9"), ("best", b"latest/model")]:
        direct.pipe_file(f"{run}/{name}", target, Metadata=LINK)
    if request.param == "listed":
        fs.find(run)
    return run


@pytest.mark.parametrize("name", ["best", "latest/model"])
@pytest.mark.parametrize(
    "read",
    [
        "fs.open(path).read()",
        "fs.cat(path)",
        "fs.cat([path])[path]",
        "b'the weights of ' + fs.cat_file(path, 15)",
        "b'the weights of ' + fs.cat_ranges([path], [-9], [None])[0]",
        "fs.get(path, local) or local.read_bytes()",
        "fs.copy(path, copy) or fs.cat(copy)",
    ],
)
def test_every_read_follows_links(fs, s3, run, tmp_path, name, read):
    names = {"path": f"{run}/{name}", "local": tmp_path / "file", "copy": f"{s3.bucket}/copy"}
    assert eval(read, names | {"fs": fs}) == b"the weights of the model"


def test_metadata_describes_the_target_and_changes_affect_the_link(fs, s3, run, tmp_path):
    assert (fs.size(f"{run}/best"), fs.info(f"{run}/best")["islink"]) == (24, True)
    assert fs.isdir(f"{run}/latest") and not fs.exists(f"{run}/latest/missing")
    assert fs.glob(f"{run}/latest/*") == [f"{run}/latest/model"]
    assert fs.ls(run, detail=True)[0]["size"] == 24

    fs.get(run, tmp_path, recursive=True)
    fs.copy(run, f"{s3.bucket}/copy", recursive=True)
    assert not (tmp_path / "run/latest").is_symlink()
    for name in "best", "latest/model":
        assert (tmp_path / "run" / name).read_bytes() == fs.cat(f"{s3.bucket}/copy/{name}")

    with fs.open(f"{run}/best", "ab") as file:
        file.write(b"!")
    fs.pipe(f"{run}/best", b"no longer a link")
    with pytest.raises(NotADirectoryError, match="symbolic link"):
        fs.rm(f"{run}/latest/model")
    fs.mv(f"{run}/latest", f"{run}/previous")
    fs.rm(f"{run}/previous", recursive=True)
    assert fs.cat(run, recursive=True) == {
        f"{run}/best": b"no longer a link",
        f"{run}/step-9/model": b"the weights of the model!",
    }


def test_mv_does_not_destroy_data_through_a_link(fs, s3, run):
    fs.pipe(f"{run}/file", b"data")
    keys = s3.list_keys()
    with pytest.raises(NotADirectoryError, match="link to a directory"):
        fs.mv(f"{run}/file", f"{run}/latest")
    with pytest.raises(ValueError, match="cannot replace it"):
        fs.mv(f"{run}/best", f"{run}/step-9/model")
    assert s3.list_keys() == keys


def test_get_ends_at_a_link_to_an_ancestor(fs, s3, run, tmp_path):
    s3.s3fs().pipe_file(f"{run}/step-9/up", b"..", Metadata=LINK)
    fs.ls(f"{run}/step-9", refresh=True)
    with pytest.raises(IsADirectoryError, match="link to a directory"):
        fs.get(run, tmp_path, recursive=True)


@pytest.mark.parametrize(("method", "requests"), [("info", 2), ("cat_file", 1)])
def test_an_unknown_file_costs_the_same_at_any_depth(fs, s3, method, requests):
    path = f"{s3.bucket}/x/y/z/file"
    s3.s3fs().pipe(path, b"data")
    s3.reset()
    getattr(fs, method)(path)
    assert s3.requests() == requests


@pytest.mark.parametrize(
    ("target", "number"),
    [("link", errno.ELOOP), ("../data/secret", errno.EACCES), ("missing", errno.ENOENT)],
)
def test_a_link_that_cannot_be_followed_exists_but_cannot_be_read(fs, s3, target, number):
    path = f"{s3.bucket}/link"
    s3.s3fs().pipe_file(path, target.encode(), Metadata=LINK)
    for read in fs.open, fs.cat, lambda path: fs.copy(path, f"{path}2"):
        with pytest.raises(OSError) as raised:
            read(path)
        assert raised.value.errno == number
    assert fs.exists(path)
    fs.rm(path)
    assert s3.list_keys() == []
