"""A relay in front of the store that records each request, and the limits on what they cost."""

import collections
import contextlib
import dataclasses
import socket
import threading
from urllib.parse import parse_qs, urlsplit

# Prices on Amazon S3, in units of one GET. A DELETE is free there, but it takes a round trip.
PRICES = {"GET": 1, "HEAD": 1, "DELETE": 1, "LIST": 12.5, "PUT": 12.5, "COPY": 12.5, "POST": 12.5}
# What Arustio may add to a request that is not part of a run of similar ones.
LONE_REQUEST = PRICES["HEAD"] + PRICES["LIST"]
# A write or a missing key also probes its unknown directories, of which the tests have two.
UNKNOWN_PARENTS = 2 * LONE_REQUEST
# The limits on the price of a run of requests, and on its bytes, relative to the direct run.
MAX_PRICE_RATIO = 1.5
MAX_BYTES_RATIO = 1.1
# The allowance for the headers of one request and its response.
HEADER_BYTES = 4096


@dataclasses.dataclass
class Request:
    kind: str
    target: str
    # The number of keys that the request writes, deletes or copies.
    keys: int
    # The bytes in both directions, including headers.
    size: int = 0


class Traffic(list):
    """A list of requests."""

    @property
    def price(self):
        return sum(PRICES[request.kind] for request in self)

    @property
    def size(self):
        return sum(request.size for request in self)

    @property
    def price_limit_of_lone_requests(self):
        """The most that Arustio may spend on these direct requests, if they are unrelated."""
        checks = sum(LONE_REQUEST + 2 * r.keys * PRICES["HEAD"] for r in self)
        return self.price + checks + UNKNOWN_PARENTS

    @property
    def price_limit_of_a_run(self):
        """The most that Arustio may spend on a run of listings, reads or new keys."""
        return MAX_PRICE_RATIO * self.price + LONE_REQUEST

    @property
    def price_limit_of_a_program(self):
        """The most that Arustio may spend on a run that also overwrites, copies or deletes."""
        changes = sum(PRICES["LIST"] + 2 * r.keys * PRICES["HEAD"] for r in self if r.keys)
        reads = Traffic(r for r in self if not r.keys)
        return self.price - reads.price + changes + reads.price_limit_of_a_run + UNKNOWN_PARENTS

    def is_within_size_of(self, direct):
        """Returns whether objects take few more bytes than directly. A listing has only a price."""
        sizes = [Traffic(r for r in run if r.kind != "LIST").size for run in (self, direct)]
        return sizes[0] <= MAX_BYTES_RATIO * sizes[1] + HEADER_BYTES * len(self)

    def __str__(self):
        kinds = sorted(collections.Counter(request.kind for request in self).items())
        counts = ", ".join(f"{count} {kind}" for kind, count in kinds) or "no request"
        return f"{counts} (price {self.price:g}, {self.size:,} bytes)"


class Meter(contextlib.AbstractContextManager):
    """Relays HTTP/1.1 from `url` to a port on loopback. It changes no byte, so signatures hold."""

    def __init__(self, port):
        self._store = ("127.0.0.1", port)
        self._requests = collections.defaultdict(collections.deque)
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        _start(self._accept)

    def __exit__(self, *_):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def take(self, bucket):
        """Returns the requests for `bucket` that have started since the last call."""
        requests = self._requests[bucket]
        return Traffic(requests.popleft() for _ in range(len(requests)))

    def _accept(self):
        while True:
            _start(self._relay, self._listener.accept()[0])

    def _relay(self, client):
        with client, socket.create_connection(self._store) as store:
            for end in client, store:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            latest = collections.deque(maxlen=1)
            sender = _start(self._relay_requests, client, store, latest)
            with _closing_output(client):
                while data := store.recv(1 << 18):
                    for request in list(latest):
                        request.size += len(data)
                    client.sendall(data)
            sender.join()

    def _relay_requests(self, client, store, latest):
        with _closing_output(store), client.makefile("rb") as stream:
            while head := b"".join(iter(lambda: stream.readline() or b"\r\n", b"\r\n")):
                first, *lines = head.decode("latin-1").split("\r\n")[:-1]
                fields = (line.partition(":") for line in lines)
                headers = {name.lower(): value.strip() for name, _, value in fields}
                bucket, request = _classify(*first.split()[:2], headers)
                request.size = len(head)
                latest.append(request)
                self._requests[bucket].append(request)
                store.sendall(head + b"\r\n")
                is_batch = request.kind == "POST" and "delete" in urlsplit(request.target).query
                for data in _read_body(stream, headers):
                    request.size += len(data)
                    request.keys += data.count(b"<Key>") if is_batch else 0
                    store.sendall(data)


def _classify(method, target, headers):
    """Returns the bucket of a request, and its record."""
    url = urlsplit(target)
    bucket, _, key = url.path[1:].partition("/")
    query = parse_qs(url.query, keep_blank_values=True)
    if method == "GET" and ("uploadId" in query or not (key or "location" in query)):
        return bucket, Request("LIST", target, keys=0)
    if "x-amz-copy-source" in headers:
        return bucket, Request("COPY", target, keys=2)
    changes_key = key and method not in ("GET", "HEAD") and not {"partNumber", "uploads"} & {*query}
    return bucket, Request(method, target, keys=1 if changes_key else 0)


def _read_body(stream, headers):
    """Yields a request's body as it was sent, with any chunk headers and trailers."""
    if headers.get("transfer-encoding") != "chunked":
        yield from _read_exactly(stream, int(headers.get("content-length", 0)))
        return
    while line := stream.readline():
        yield line
        if not (length := int(line.split(b";")[0], 16)):
            break
        yield from _read_exactly(stream, length + 2)
    while line not in (b"\r\n", b""):
        yield (line := stream.readline())


def _read_exactly(stream, length):
    while length and (data := stream.read(min(length, 1 << 18))):
        length -= len(data)
        yield data


@contextlib.contextmanager
def _closing_output(end):
    try:
        yield
    finally:
        end.shutdown(socket.SHUT_WR)


def _start(function, *arguments):
    """Runs a function in a thread, until one of its sockets fails."""

    def run():
        with contextlib.suppress(OSError):
            function(*arguments)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread
