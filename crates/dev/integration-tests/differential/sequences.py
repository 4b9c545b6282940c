"""Runs a sequence of calls on both sides, and shortens a sequence that shows a mismatch.

A call is a Python expression, so the report of a failure is its own reproduction.
"""

import dataclasses
import re

from differences import Mismatch, compare, unlisted
from meter import Traffic

# Each replay needs two new buckets and a mount.
MAX_REPLAYS = 40


@dataclasses.dataclass
class Step:
    call: str
    has_failed: bool
    direct: Traffic
    through: Traffic
    mismatches: list[Mismatch]


def run(pair, interpreter, calls):
    """Yields a step for each call, and a last one for the final contents of the buckets."""
    evaluate = interpreter(pair)
    for call in calls:
        direct, through = evaluate(call)
        traffic = (side.traffic() for side in pair)
        yield Step(call, "Error" in direct, *traffic, compare(call, direct, through))
    yield Step("bucket", False, *(side.traffic() for side in pair), pair.compare_buckets())


def check(new_pair, interpreter, calls, seed):
    """Fails if the calls show an unlisted difference, or cost too much through Arustio."""
    steps = []
    for step in run(new_pair(), interpreter, calls):
        if mismatches := unlisted(interpreter.interface, step.mismatches):
            short = _shorten(new_pair, interpreter, calls[: len(steps) + 1], mismatches[0])
            lines = "\n".join(f"    {line}" for line in [*short, *(f"# {m}" for m in mismatches)])
            raise AssertionError(f"`--seed={seed}` shows an unlisted difference:\n{lines}")
        steps.append(step)
    assert sum(step.has_failed for step in steps) < len(steps) / 2, "most calls fail on MinIO"

    # Background work can be counted for a later call, so only the totals are limited.
    direct = Traffic(request for step in steps for request in step.direct)
    through = Traffic(request for step in steps for request in step.through)
    steps.sort(key=lambda step: step.direct.price_limit_of_lone_requests - step.through.price)
    worst = "".join(f"\n    {s.call}\n    # {s.through} instead of {s.direct}" for s in steps[:3])
    report = f"`--seed={seed}` costs {through} instead of {direct}, for example:{worst}"
    assert through.price <= direct.price_limit_of_lone_requests, report
    assert through.is_within_size_of(direct), report
    print(f"{len(calls)} calls: {direct} directly, {through} through Arustio")


def _shorten(new_pair, interpreter, calls, mismatch):
    """Removes ever smaller runs of calls, as long as the same field of the same call differs."""

    def is_reproduced(candidate):
        steps = run(new_pair(), interpreter, candidate)
        found = (m for step in steps for m in unlisted(interpreter.interface, step.mismatches))
        return any((m.call, m.field) == (mismatch.call, mismatch.field) for m in found)

    # The calls that share a string with the mismatch usually suffice.
    strings = re.findall(r"'/?([^']+)'", mismatch.call)
    related = [c for c in calls if any(s in c for s in strings) or c == mismatch.call]
    if is_reproduced(related):
        calls = related
    start, length = 0, len(calls) // 2
    for _ in range(MAX_REPLAYS):
        if start >= len(calls):
            start, length = 0, length // 2
        if not length:
            break
        if is_reproduced(candidate := calls[:start] + calls[start + length :]):
            calls = candidate
        else:
            start += length
    return calls
