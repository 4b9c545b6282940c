"""Starts a cluster of three servers that a test can kill and restart."""

import json
import random
import socket

from cluster import STORE_BUCKET, Cluster, Endpoint

MEMBERS = "node1", "node2", "node3"
# Below the kernel's ephemeral range, so that no outgoing connection takes a stopped server's port.
PORT_RANGE = range(20_000, 32_000)
SETTINGS = """
block.memory.capacity = "64MiB"
block.disk.min_free = "16MiB"
# These make the leader notice a dead block node sooner.
metadata.nodes.heartbeat = "500ms"
metadata.nodes.expiry = "4s"
# This avoids needless elections on a busy machine.
metadata.raft.election_ticks = 24
"""

_chosen_ports = set()


def free_address():
    """Returns a loopback address on which nothing listens, and that no other call returns."""
    while True:
        port = random.choice(PORT_RANGE)
        with socket.socket() as probe:
            if port not in _chosen_ports and probe.connect_ex(("127.0.0.1", port)) != 0:
                _chosen_ports.add(port)
                return f"127.0.0.1:{port}"


class ReplicatedCluster(Cluster):
    """Three servers with the default roles, and a store.

    Attributes:
        http: The HTTP address of each server, by its name in `MEMBERS`.
    """

    def disks(self, name):
        """Returns the two cache directories of a server."""
        return [self.directory / f"{name}-disk{number}" for number in (1, 2)]

    def kill(self, name):
        self._processes[name].kill()
        self._processes[name].wait()

    def restart(self, name, settings=""):
        """Starts a killed server, with additional `settings` in TOML."""
        self._launch(name, settings)
        self._wait_until_ready(name)

    def add_store(self, name):
        """Starts another store, and returns its process and its endpoint."""
        process = self.start(name, "fake-s3", f"--bucket={STORE_BUCKET}")
        url = json.loads(process.stdout.readline())["endpoint"]
        return process, Endpoint(url, self.store.access_key_id, self.store.secret_access_key)

    def _start_default_server(self, _memory_cache):
        self._processes = {}
        self._grpc, self._frames, self._s3, self.http = (
            {name: free_address() for name in MEMBERS} for _ in range(4)
        )
        self.env["ARUSTIO_SERVER"] = ",".join(self._grpc.values())
        self.run("arustio-server", "--make-key", self.directory / "cluster.key")
        for name in MEMBERS:
            for disk in self.disks(name):
                disk.mkdir()
            self._launch(name)
        for name in MEMBERS:
            self._wait_until_ready(name)
        self.endpoint = self.credentials("--endpoint", f"http://{self._s3[MEMBERS[0]]}")

    def _launch(self, name, settings=""):
        members = [f"{number}={self._grpc[one]}" for number, one in enumerate(MEMBERS, 1)]
        disks = [f'{{ path = "{disk}", capacity = "128MiB" }}' for disk in self.disks(name)]
        config = self.directory / f"{name}.toml"
        config.write_text(f"""
            server.data_dir = "{self.directory / name}"
            server.listen = "{self._grpc[name]}"
            frames.listen = "{self._frames[name]}"
            http.listen = "{self.http[name]}"
            s3.listen = "{self._s3[name]}"
            cluster.member = {MEMBERS.index(name) + 1}
            cluster.members = {json.dumps(members)}
            cluster.key_file = "{self.directory / "cluster.key"}"
            block.disk.directories = [{", ".join(disks)}]
            {SETTINGS}
            {settings}
        """)
        process = self._processes[name] = self.start(name, "arustio-server", "--config", config)
        # A graceful shutdown without a majority would only wait for its timeouts.
        self.callback(process.kill)

    def _wait_until_ready(self, name):
        if not any(line.startswith("ready:") for line in self._processes[name].stdout):
            raise RuntimeError((self.directory / f"{name}.log").read_text())
