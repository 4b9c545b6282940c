"""Applies random operations to a mount and a local directory, and compares the results and the final trees."""

import os
import random
import stat
import sys
import time

here, there, local, seeds, steps = sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5])
NAMES = ["a", "b", "c", "d"]


def path(rng):
    return "/".join(rng.choice(NAMES) for _ in range(rng.choice([1, 1, 2, 2, 3])))


def attempt(act, root, opened):
    """Runs an operation and returns its value, or its errno if it fails."""
    try:
        return act(root, opened)
    except OSError as error:
        return f"errno {error.errno}"


def operation(rng):
    one, two, size, number = path(rng), path(rng), rng.randrange(1, 50_000), rng.randrange(4)
    data, at = rng.randbytes(size), rng.randrange(60_000)

    def write(mode):
        def act(root, opened):
            with open(f"{root}/{one}", mode) as file:
                file.write(data)

        return act

    def open_file(root, opened):
        file = os.open(f"{root}/{one}", rng_flags, 0o644)
        if number in opened:
            os.close(opened.pop(number))
        opened[number] = file

    def on_open(act):
        return lambda root, opened: act(opened[number]) if number in opened else None

    def read(root, opened):
        with open(f"{root}/{one}", "rb") as file:
            return file.read()

    def lstat(root, opened):
        found = os.lstat(f"{root}/{one}")
        return stat.S_IFMT(found.st_mode), stat.S_IMODE(found.st_mode), stat.S_ISREG(found.st_mode) and found.st_size

    rng_flags = rng.choice(
        [os.O_RDWR | os.O_CREAT, os.O_RDWR, os.O_WRONLY | os.O_APPEND | os.O_CREAT, os.O_RDWR | os.O_CREAT | os.O_EXCL]
    )
    acts = [
        ("write", write("wb")),
        ("append", write("ab")),
        ("change", write("r+b")),
        ("read", read),
        ("lstat", lstat),
        ("list", lambda root, opened: sorted(os.listdir(f"{root}/{one}"))),
        ("mkdir", lambda root, opened: os.mkdir(f"{root}/{one}")),
        ("mkdir", lambda root, opened: os.mkdir(f"{root}/{two}")),
        ("rmdir", lambda root, opened: os.rmdir(f"{root}/{one}")),
        ("unlink", lambda root, opened: os.unlink(f"{root}/{one}")),
        ("rename", lambda root, opened: os.rename(f"{root}/{one}", f"{root}/{two}")),
        ("rename", lambda root, opened: os.rename(f"{root}/{two}", f"{root}/{one}")),
        ("truncate", lambda root, opened: os.truncate(f"{root}/{one}", at)),
        ("chmod", lambda root, opened: os.chmod(f"{root}/{one}", 0o700 | size % 0o100)),
        ("symlink", lambda root, opened: os.symlink(two, f"{root}/{one}")),
        ("open_file", open_file),
        ("pwrite", on_open(lambda file: os.pwrite(file, data, at))),
        ("pread", on_open(lambda file: os.pread(file, size, at))),
        ("fstat", on_open(lambda file: os.fstat(file).st_size)),
        ("ftruncate", on_open(lambda file: os.ftruncate(file, at))),
        ("fsync", on_open(os.fsync)),
        ("close", lambda root, opened: os.close(opened.pop(number)) if number in opened else None),
    ]
    name, act = rng.choice(acts)
    return f"{name} {one} {two} {number} {size} {at}", act


def tree(root):
    found = {}
    for parent, subdirs, files in os.walk(root):
        for name in subdirs + files:
            full = f"{parent}/{name}"
            mode = os.lstat(full).st_mode
            if stat.S_ISLNK(mode):
                content = os.readlink(full)
            elif stat.S_ISREG(mode):
                with open(full, "rb") as file:
                    content = file.read()
            else:
                content = None
            found[full[len(root) :]] = (mode, content)
    return found


for seed in range(seeds):
    rng = random.Random(seed)
    roots = [f"{base}/{seed}" for base in (here, local)]
    for root in roots:
        os.mkdir(root)
    opened = [{}, {}]
    history = []
    for step in range(steps):
        what, act = operation(rng)
        results = [attempt(act, root, files) for root, files in zip(roots, opened)]
        history.append(f"{what}: {str(results[1])[:60]}")
        if results[0] != results[1]:
            print("\n".join(history[-25:]))
            sys.exit(f"seed {seed}, step {step}: the mount returned {str(results[0])[:100]}")
    for files in opened:
        for file in files.values():
            os.close(file)
    expected = tree(roots[1])
    # The second mount may cache attributes for up to one second.
    time.sleep(1.1)
    for root in (roots[0], f"{there}/{seed}"):
        found = tree(root)
        differ = [name for name in {**expected, **found} if expected.get(name) != found.get(name)]
        if differ:
            print("\n".join(history[-60:]))
            sys.exit(f"seed {seed}: {root} differs in {differ}")
