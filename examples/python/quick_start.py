"""Writes, lists and reads files. It needs only the arustio wheel.

Without --server, it starts a temporary server:

    python quick_start.py
    python quick_start.py --server HOST:PORT --directory /data/quick-start
"""

import argparse
import contextlib

import arustio


def tour(client: arustio.Client, directory: str) -> None:
    # This fails if the directory exists, so the example never deletes files that it did not write.
    client.mkdir(directory)

    client.write(f"{directory}/hello.txt", b"Hello, Arustio!")
    with client.open(f"{directory}/squares.csv", "w") as file:
        for number in range(5):
            print(number, number**2, sep=",", file=file)

    # A file appears when it is closed. After an exception, it does not appear at all.
    with contextlib.suppress(RuntimeError), client.open(f"{directory}/partial.bin", "wb") as file:
        file.write(b"the first half")
        raise RuntimeError("the second half failed")

    entries = client.ls(directory)
    for entry in entries:
        print(f"{entry.name}: {entry.size} bytes")

    # read_many fetches its files concurrently.
    hello, squares = client.read_many(entries)
    print(hello.decode())
    print("The last square is", squares.decode().split(",")[-1].strip())

    try:
        client.read(f"{directory}/partial.bin")
    except FileNotFoundError as error:
        print("Not published:", error.filename)

    client.remove(directory, recursive=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--server", help="HOST:PORT (default: start a temporary server)")
    parser.add_argument("--directory", default="/quick-start", help="a new directory under a mount")
    args = parser.parse_args()

    with contextlib.ExitStack() as stack:
        if args.server:
            client = stack.enter_context(arustio.connect(args.server))
        else:
            client = stack.enter_context(arustio.Server(mount_root=True)).connect()
        tour(client, args.directory)


if __name__ == "__main__":
    main()
