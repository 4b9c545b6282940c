"""What a workload costs the store through a cold cache, compared with its direct run.

The generated sequences limit the total of unrelated calls. These tests have the tighter limits of
runs, and those of single requests.
"""

import contextlib
import itertools

import pytest
from botocore.exceptions import ClientError

from cluster import MIB
from differences import INTENDED
from support import get, random_bytes

KEYS = [f"table/part={n % 10}/{n:03}.bin" for n in range(30)]
OBJECTS = {key: {"Body": random_bytes(1000)} for key in KEYS}


@pytest.fixture(params=["company", pytest.param("plain", marks=pytest.mark.full)])
def kind(request):
    return request.param


def measure(pair, workload):
    """Returns the traffic of `workload(side)` on each side, and a description of both."""
    results = [workload(side) for side in pair]
    assert results[0] == results[1]
    direct, through = (side.traffic() for side in pair)
    assert direct, "the meter has counted nothing"
    print(report := f"{direct} directly, {through} through Arustio")
    assert through.is_within_size_of(direct), report
    return direct, through, report


def list_tree(side):
    listing = side.s3.list_objects_v2(Bucket=side.bucket, Prefix="table/")
    return [entry["Key"] for entry in listing["Contents"]]


def list_each_directory(side):
    def level(prefix):
        return side.s3.list_objects_v2(Bucket=side.bucket, Prefix=prefix, Delimiter="/")

    return [level(entry["Prefix"])["KeyCount"] for entry in level("table/")["CommonPrefixes"]]


def read_known_keys(side):
    return [get(side.s3, side.bucket, key) for key in KEYS]


def read_footers(side):
    return [get(side.s3, side.bucket, key, Range="bytes=-8") for key in KEYS]


def read_if_changed(side):
    return [get(side.s3, side.bucket, key, IfNoneMatch='"other"') for key in KEYS]


def list_and_read(side):
    return [get(side.s3, side.bucket, key) for key in list_tree(side)]


def put_new_keys(side):
    # The first keys are probed one by one, until the leader assigns a listing.
    for key, number in itertools.product(KEYS, range(3)):
        side.s3.put_object(Bucket=side.bucket, Key=f"{key}.{number}", Body=b"new")


def put_into_new_directories(side):
    for key in KEYS[:20]:
        side.s3.put_object(Bucket=side.bucket, Key=f"new/{key}", Body=b"new")


def fsspec_find_and_cat(side):
    fs = side.file_system()
    return fs.cat(fs.find(f"{side.bucket}/table"))


def fsspec_pipe(side):
    side.file_system().pipe({f"{side.bucket}/new/{key}": b"new" for key in KEYS[:20]})


@pytest.mark.parametrize(
    "workload",
    [
        *(list_tree, list_each_directory, read_known_keys, list_and_read),
        *(read_footers, read_if_changed),
        *(put_new_keys, put_into_new_directories, fsspec_find_and_cat, fsspec_pipe),
    ],
)
def test_a_run_costs_at_most_half_as_much_again(servers, kind, workload):
    direct, through, report = measure(servers.pair(kind, OBJECTS), workload)
    assert through.price <= direct.price_limit_of_a_run, report


def lone_get(side):
    return get(side.s3, side.bucket, KEYS[0])


def lone_get_of_a_missing_key(side):
    with contextlib.suppress(ClientError):
        return get(side.s3, side.bucket, f"{KEYS[0]}.missing")


def lone_head(side):
    return side.s3.head_object(Bucket=side.bucket, Key=KEYS[0])["ContentLength"]


def lone_put(side):
    side.s3.put_object(Bucket=side.bucket, Key="new/deep/key", Body=b"new")


def lone_overwrite(side):
    side.s3.put_object(Bucket=side.bucket, Key=KEYS[0], Body=b"new")


def lone_delete(side):
    side.s3.delete_object(Bucket=side.bucket, Key=KEYS[0])


def lone_batch_delete(side):
    side.s3.delete_objects(Bucket=side.bucket, Delete={"Objects": [{"Key": k} for k in KEYS]})


def fsspec_cat(side):
    return side.file_system().cat_file(f"{side.bucket}/{KEYS[0]}")


def fsspec_size(side):
    return side.file_system().size(f"{side.bucket}/{KEYS[0]}")


def fsspec_rm(side):
    side.file_system().rm([f"{side.bucket}/{key}" for key in KEYS])


@pytest.mark.parametrize(
    "workload",
    [
        *(lone_get, lone_get_of_a_missing_key, lone_head, lone_put, lone_overwrite),
        *(lone_delete, lone_batch_delete),
        *(fsspec_cat, fsspec_size, fsspec_rm),
    ],
)
def test_a_lone_request_adds_a_few_checks(servers, kind, workload):
    pair = servers.pair(kind, OBJECTS)
    direct, through, report = measure(pair, workload)
    assert through.price <= direct.price_limit_of_lone_requests, report


def test_an_fsspec_write_probes_each_unknown_directory_once(servers, kind):
    def workload(side):
        side.file_system().pipe_file(f"{side.bucket}/a/b/old", b"new")

    direct, through, report = measure(servers.pair(kind, {"a/b/old": {}}), workload)
    assert through.price <= direct.price_limit_of_lone_requests, report


@pytest.mark.parametrize(("name", "size"), [("small", 1000), ("large", MIB)])
def test_a_copy_adds_what_the_list_of_differences_allows(servers, kind, name, size):
    def workload(side):
        side.s3.copy_object(Bucket=side.bucket, Key="c/d/new", CopySource=f"{side.bucket}/a/b/old")

    pair = servers.pair(kind, {"a/b/old": {"Body": random_bytes(size)}})
    direct, through, report = measure(pair, workload)
    extra = INTENDED["copies"]["extra_price"][name]
    assert through.price <= direct.price_limit_of_lone_requests + extra, report


@pytest.mark.parametrize("size", [8 * MIB, 20 * MIB])
def test_a_large_object_is_transferred_once(servers, kind, size):
    data = random_bytes(size)

    def workload(side):
        side.s3.put_object(Bucket=side.bucket, Key="new", Body=data)
        side.s3.copy_object(Bucket=side.bucket, Key="copy", CopySource=f"{side.bucket}/old")
        return get(side.s3, side.bucket, "old") == data

    measure(servers.pair(kind, {"old": {"Body": data}}), workload)


@pytest.mark.parametrize("size", [17 * MIB, pytest.param(65 * MIB, marks=pytest.mark.full)])
def test_a_large_object_after_a_small_one_is_transferred_once(servers, kind, size):
    objects = {"small": {"Body": b"small"}, "large": {"Body": random_bytes(size)}}

    def workload(side):
        return [get(side.s3, side.bucket, key) == objects[key]["Body"] for key in objects]

    measure(servers.pair(kind, objects), workload)
