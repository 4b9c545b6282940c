"""Generates fsspec calls, and evaluates them with s3fs and with Arustio's file system."""

import hashlib
import shutil

from generator import DIRECTORIES, NAMES, Generator
from support import random_bytes, read_tree

PATTERNS = "*", "*.txt", "a*", "*/*.csv", "**/*.json", "k=?/*", "[a_]*"


def path(key):
    return f"bucket + {'/' + key!r}" if key else "bucket"


class FsspecGenerator(Generator):
    WEIGHTS = {  # noqa: RUF012
        "write": 18,
        "write_many": 2,
        "read": 14,
        "read_many": 4,
        "inspect": 14,
        "list": 14,
        "copy": 4,
        "move": 4,
        "remove": 6,
        "change_tree": 4,
        "make_directory": 3,
        "transfer": 4,
    }

    def write(self):
        key = self.key() if self.chance(0.3) else self.any_key()
        self.keys.add(key)
        target, data = path(key), self.data()
        return self.pick(
            f"fs.pipe({target}, {data})",
            f"fs.pipe_file({target}, {data}, mode='create')",
            f"write(fs.open({target}, 'wb'), {data})",
            f"write(fs.open({target}, 'ab'), {data})",
            # s3fs ignores `x` for an empty file.
            f"write(fs.open({target}, 'xb'), {self.data(100)})",
            f"fs.write_text({target}, 'one\\ntwö\\n')",
            f"fs.touch({target})",
        )

    def write_many(self):
        keys = sorted({self.new_key() for _ in range(4)})
        return f"fs.pipe({{{', '.join(f'{path(key)}: {self.data(100)}' for key in keys)}}})"

    def read(self):
        source = path(self.key())
        start, end = self.pick((0, 10), (50, None), (-10, None), (None, 70))
        return self.pick(
            f"fs.cat({source})",
            f"fs.cat_file({source})",
            f"fs.cat_file({source}, start={start}, end={end})",
            f"read(fs.open({source}), {self.pick(0, 1, 999, 65_000)}, {self.pick(-1, 1, 5000)})",
            f"fs.{self.pick('head', 'tail')}({source}, 20)",
        )

    def read_many(self):
        paths = self._paths(3)
        return self.pick(
            f"fs.cat({paths}, on_error={self.pick('raise', 'omit', 'return')!r})",
            f"fs.cat({path(self._directory() + '/*.*')})",
        )

    def inspect(self):
        key = self._directory() if self.chance(0.4) else self.key()
        return f"fs.{self.pick('exists', 'isdir', 'isfile', 'info', 'size')}({path(key)})"

    def list(self):
        directory = self.pick(*DIRECTORIES)
        root = path(self.key() if self.chance(0.1) else directory.rstrip("/"))
        return self.pick(
            f"fs.ls({root}, detail={self.chance(0.5)})",
            f"fs.ls({root})",
            f"fs.find({root})",
            # s3fs includes any root but a bucket.
            f"fs.find({path(self._directory())}, withdirs=True)",
            f"fs.find({root}, maxdepth={self.pick(1, 2)})",
            f"fs.glob({path(directory + self.pick(*PATTERNS))})",
            f"fs.glob({path(self._directory() + '/' + self.pick('**', *PATTERNS))})",
            f"list(fs.walk({root}))",
            f"fs.du({root})",
        )

    def copy(self):
        source, target = self.key(), self.new_key()
        return f"fs.copy({path(source)}, {path(target)})" if source != target else None

    def move(self):
        self.keys.discard(source := self.key())
        return f"fs.mv({path(source)}, {path(self.new_key())})"

    def remove(self):
        self.keys.discard(key := self.key())
        return self.pick(
            f"fs.rm({path(key)})",
            f"fs.rm_file({path(key)})",
            f"fs.rm({self._paths(3)})",
        )

    def change_tree(self):
        source = self._directory()
        target = f"copy{self.random.randrange(1000)}"
        # A recursive `mv` fails in s3fs.
        calls = [
            f"fs.rm({path(source + '/*.*')})",
            f"fs.copy({path(source)}, {path(target)}, recursive=True)",
        ]
        if self.kind == "plain":
            calls.append(f"fs.rm({path(source)}, recursive=True)")
        return self.pick(*calls)

    def make_directory(self):
        directory = path(self._directory())
        return self.pick(f"fs.makedirs({directory}, exist_ok=True)", f"fs.mkdir({directory})")

    def transfer(self):
        directory, name = self._directory(), self.pick(*NAMES)
        tree = f"local_files({{{name!r}: {self.data()}, 'sub/n.txt': b'n'}})"
        return self.pick(
            f"fs.put({tree} + {name!r}, {path(f'{directory}/{name}')})",
            f"fs.put({tree}, {path(directory)}, recursive=True)",
            f"download(fs.get, {path(self.key())})",
            f"download(fs.get, {path(directory)}, recursive=True)",
        )

    def _directory(self):
        return self.pick(*DIRECTORIES[1:]).rstrip("/")

    def _paths(self, count):
        return f"[{', '.join(map(path, sorted({self.key() for _ in range(count)})))}]"


class FsspecInterpreter:
    """Evaluates a call on both sides, and returns two results that can be compared."""

    interface = "fsspec"

    def __init__(self, pair):
        self._sides = [_variables(side) for side in pair]

    def __call__(self, call):
        return [_evaluate(call, variables) for variables in self._sides]


def _variables(side):
    def local_files(files):
        shutil.rmtree(side.directory)
        side.directory.mkdir()
        for name, data in files.items():
            (side.directory / name).parent.mkdir(exist_ok=True)
            (side.directory / name).write_bytes(data)
        return f"{side.directory}/"

    def download(get, source, **options):
        get(source, local_files({}) + "target", **options)
        return read_tree(side.directory)

    def write(file, data):
        with file:
            return file.write(data), file.tell()

    def read(file, offset, length):
        with file:
            return file.seek(offset), file.read(length), file.size

    return {
        # The results of s3fs would otherwise depend on the listings that it has cached.
        "fs": side.file_system(use_listings_cache=False),
        "bucket": side.bucket,
        "data": random_bytes,
        **{function.__name__: function for function in (local_files, download, write, read)},
    }


def _evaluate(call, variables):
    try:
        value = eval(call, variables)
    except NameError, SyntaxError:
        raise
    except Exception as error:
        return {"Error": type(error).__name__}
    # s3fs returns the store's responses from these methods, which fsspec does not specify.
    is_change = call.startswith(("fs.pipe", "fs.touch", "fs.rm", "fs.put", "fs.copy", "fs.mv"))
    return {"Value": None if is_change else _normalize(value)}


def _normalize(value):
    match value:
        case bytes():
            return f"{len(value)} bytes with the MD5 {hashlib.md5(value).hexdigest()}"
        case Exception():
            return type(value).__name__
        case {"name": name, "size": size, "type": kind}:
            return {"name": name, "size": size, "type": kind}
        case dict():
            return {name: _normalize(field) for name, field in value.items()}
        case list():
            # fsspec does not specify the order of a listing.
            return sorted(map(_normalize, value), key=repr)
        case tuple():
            return tuple(map(_normalize, value))
    return value
