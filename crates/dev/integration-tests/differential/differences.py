"""Finds the mismatches of two results, and the entries of differences.toml that allow them.

Run this file to copy that list to the guides.
"""

import dataclasses
import re
import tomllib
from pathlib import Path

DOCS = Path(__file__).parents[4] / "docs/guides"
GUIDES = {"s3": DOCS / "s3.md", "fsspec": DOCS / "python.md"}
INTENDED = tomllib.loads(Path(__file__).with_name("differences.toml").read_text())
_LIST_IN_GUIDE = re.compile(r"(<!-- [^\n]*differences\.toml[^\n]*-->\n\n)(?:- .*\n)*")
_ABSENT = "absent"


@dataclasses.dataclass(frozen=True)
class Mismatch:
    """A field that has different values in the two results of `call`."""

    call: str
    field: str
    direct: str
    through: str

    def __str__(self):
        return f"{self.field}: {self.direct:.500} directly, {self.through:.500} through Arustio"

    def is_allowed_by(self, difference):
        return any(
            all(re.search(pattern, getattr(self, name)) for name, pattern in rule.items())
            for rule in difference.get("allows", [])
        )


def compare(call, direct, through, field="result"):
    """Returns the mismatches of two values that consist of dictionaries, lists and scalars."""
    if isinstance(direct, dict) and isinstance(through, dict):
        return [
            mismatch
            for name in direct | through
            for mismatch in compare(
                call, direct.get(name, _ABSENT), through.get(name, _ABSENT), f"{field}.{name}"
            )
        ]
    if direct == through:
        return []
    return [Mismatch(call, field, *(v if v is _ABSENT else repr(v) for v in (direct, through)))]


def unlisted(interface, mismatches):
    """Returns the mismatches that no intended difference of `interface` allows."""
    listed = [entry for entry in INTENDED.values() if interface in entry["interfaces"]]
    return [m for m in mismatches if not any(map(m.is_allowed_by, listed))]


def updated_guide(interface):
    """Returns the text that the guide of `interface` must have."""
    listed = [entry for entry in INTENDED.values() if interface in entry["interfaces"]]
    items = "".join(f"- {entry['text']}\n" for entry in listed)
    text, count = _LIST_IN_GUIDE.subn(lambda m: m[1] + items, GUIDES[interface].read_text())
    assert count == 1, f"{GUIDES[interface]} needs one comment that names differences.toml"
    return text


if __name__ == "__main__":
    for interface, path in GUIDES.items():
        path.write_text(updated_guide(interface))
