"""The list of intended differences is current, the guides show it, and the comparison works."""

import pytest

import sequences
from boto3_calls import Boto3Interpreter
from differences import GUIDES, INTENDED, unlisted, updated_guide
from fsspec_calls import FsspecInterpreter

INTERPRETERS = {"s3": Boto3Interpreter, "fsspec": FsspecInterpreter}


@pytest.mark.parametrize("interface", GUIDES)
def test_the_guide_shows_the_list(interface):
    is_current = GUIDES[interface].read_text() == updated_guide(interface)
    assert is_current, "edit differences.toml instead of the guide, and run differences.py"


@pytest.mark.parametrize("name", INTENDED)
def test_a_listed_difference_exists(servers, name):
    difference = INTENDED[name]
    pair = servers.pair(difference.get("bucket", "plain"))
    interpreter = INTERPRETERS[difference["interfaces"][0]]
    steps = list(sequences.run(pair, interpreter, difference["example"]))
    mismatches = [mismatch for step in steps for mismatch in step.mismatches]
    if "allows" in difference:
        assert any(mismatch.is_allowed_by(difference) for mismatch in mismatches), mismatches
    else:
        assert steps[-2].mismatches, "the last call has the same result on both sides"


def test_an_unlisted_difference_is_reported_with_the_calls_that_cause_it(servers):
    calls = [f"s3.put_object(Bucket=bucket, Key='{n}')" for n in range(3)]
    calls[1] = "s3.put_object(Bucket=bucket, Key='url', Metadata={'url': s3.meta.endpoint_url})"
    calls.append("s3.head_object(Bucket=bucket, Key='url')")
    with pytest.raises(AssertionError, match="--seed=7") as raised:
        sequences.check(lambda: servers.pair("plain"), Boto3Interpreter, calls, seed=7)
    assert [call in str(raised.value) for call in calls] == [False, True, False, True]


def test_a_difference_that_only_the_bucket_shows_is_found(servers):
    pair = servers.pair("company", {"key": {}})
    assert pair.compare_buckets() == []
    pair.direct.s3.delete_object_tagging(Bucket=pair.direct.bucket, Key="key")
    assert [m.field for m in unlisted("s3", pair.compare_buckets())] == ["result.Small.key.Tags"]
