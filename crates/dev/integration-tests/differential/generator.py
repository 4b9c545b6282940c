"""What the generators of boto3 calls and of fsspec calls share: keys, data and first objects."""

import random

from cluster import MIB
from support import random_bytes

# No file has the name of a directory (differences.toml). The names need escaping, or sort
# differently as keys and as path components.
DIRECTORIES = "", "a/", "a/b/", "a-b/", "t/k=1/", "t/k=2/", "t/k=2/deep/", "ü +%41/"
NAMES = "a.txt", "a-b.csv", "a0", "data.bin", "_SUCCESS", "x y+z%20&=#", "日本語.json"


class Generator:
    """Generates calls. Each method in `WEIGHTS` returns one, or `None` if it does not apply.

    Attributes:
        objects: The objects that both buckets have before the first call.
        keys: The keys that probably exist. It only steers the calls, and checks nothing.
    """

    def __init__(self, seed, kind):
        self.random, self.kind = random.Random(seed), kind
        self.objects = {}
        for number in range(15):
            headers = {"ContentType": "text/csv", "Metadata": {"origin": "first"}}
            body = random_bytes(self.size(), number)
            self.objects[self.any_key()] = {"Body": body} | (headers if number % 2 else {})
        self.keys = set(self.objects)
        if kind == "company":
            # With versioning, MinIO still lists an emptied directory, so no call deletes these.
            self.objects |= {f"{directory}keep": {} for directory in DIRECTORIES}

    def calls(self, count):
        calls = []
        while len(calls) < count:
            [name] = self.random.choices(list(self.WEIGHTS), list(self.WEIGHTS.values()))
            calls += filter(None, [getattr(self, name)()])
        return calls

    def chance(self, probability):
        return self.random.random() < probability

    def pick(self, *choices):
        return self.random.choice(choices)

    def any_key(self):
        return self.pick(*DIRECTORIES) + self.pick(*NAMES)

    def key(self):
        """Returns a key that usually exists."""
        return self.pick(*sorted(self.keys)) if self.keys and self.chance(0.85) else self.any_key()

    def new_key(self):
        self.keys.add(key := self.any_key())
        return key

    def size(self):
        # The endpoint buffers up to 8 MiB, and the client writes parts of that size.
        if self.chance(0.015):
            return self.pick(8 * MIB, 8 * MIB + 1, 11 * MIB)
        return self.pick(0, 1, 100, 100, 1000, 1000, 5000, 70_000, 300_000)

    def data(self, size=None):
        return f"data({self.size() if size is None else size}, {self.random.randrange(1000)})"
