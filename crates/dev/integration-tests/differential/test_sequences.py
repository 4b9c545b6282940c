"""Generated sequences of calls have the same results on MinIO and through Arustio."""

import pytest

import sequences
from boto3_calls import Boto3Generator, Boto3Interpreter
from fsspec_calls import FsspecGenerator, FsspecInterpreter

# One seed runs four sequences, so ten seeds are 10,000 calls.
CALLS_PER_SEQUENCE = 250


@pytest.mark.parametrize(
    ("generator", "interpreter"),
    [(Boto3Generator, Boto3Interpreter), (FsspecGenerator, FsspecInterpreter)],
    ids=["boto3", "fsspec"],
)
def test_a_sequence_shows_only_intended_differences(servers, generator, interpreter, kind, seed):
    generator = generator(f"{kind} {seed}", kind)
    calls = generator.calls(CALLS_PER_SEQUENCE)
    sequences.check(lambda: servers.pair(kind, generator.objects), interpreter, calls, seed)
