"""Runs load.sh in a pod on each node during a fault, and compares every byte that they wrote."""

import itertools
import random
import subprocess
import tempfile
from pathlib import Path

from kubernetes_api import wait_for
from release import MIB, assert_same_files, read_tree

# As in load.sh.
FILE_BYTES, RECORD_BYTES, STEP = 200_000, 4096, 4099
# Enough for 4,096 rounds, which take more than half an hour.
SEED_BYTES = 17 * MIB


class Load:
    """A context manager that fails if any read or write has failed."""

    def __init__(self, apps):
        self._apps, self._seed = apps, random.randbytes(SEED_BYTES)
        self._processes, self._logs = {}, {}
        nodes = apps.release.environment.node_names
        self.pods = {"a": apps.create_pod(node=nodes[0]), "b": apps.create_pod(node=nodes[-1])}
        apps.put("seed", self._seed)
        apps.release.cli("fs", "load", f"/test/{apps.name}/seed")

    def __enter__(self):
        script = Path(__file__).with_suffix(".sh").read_text()
        for name, peer in "ab", "ba":
            pod = self.pods[name].wait_until_ready()
            pod.write("/tmp/seed", self._seed)
            self._logs[name] = log = tempfile.NamedTemporaryFile()
            command = pod.command("sh", "-c", script, self._apps.directory, name, peer)
            self._processes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._mounts = self._mount_processes()
        self.wait_for_progress()
        return self

    def wait_for_progress(self):
        """Waits until both pods have completed several more rounds."""
        goals = {name: len(self._rounds(name)) + 6 for name in self.pods}

        def has_progressed():
            for name, process in self._processes.items():
                assert process.poll() is None, f"the load has failed: {self._log(name)[-1000:]}"
            return all(len(self._rounds(name)) >= goal for name, goal in goals.items())

        wait_for("the load to progress", has_progressed)

    def __exit__(self, error_type, *_):
        try:
            if not error_type:
                self._finish()
        finally:
            for process in self._processes.values():
                process.kill()
                process.wait()

    @property
    def summary(self):
        times = [[time for time, _ in self._rounds(name)] for name in self.pods]
        longest = max(end - start for one in times for start, end in itertools.pairwise(one))
        return f"0 of {sum(map(len, times))} rounds failed; the longest took {longest - 0.5:.1f} s"

    def _finish(self):
        self.wait_for_progress()
        expected = {"seed": self._seed}
        for name, pod in self.pods.items():
            pod.sh("touch /tmp/stop")
            assert self._processes[name].wait() == 0, self._log(name)[-1000:]
            rounds = self._rounds(name)
            assert rounds[-1][1] > 0, "the pod has read no file of the other pod"
            expected[f"{name}.log"] = self._seed[: len(rounds) * RECORD_BYTES]
            for index in range(len(rounds)):
                expected[f"{name}.{index}"] = self._seed[index * STEP : index * STEP + FILE_BYTES]
        assert self._mount_processes() == self._mounts, "a mount was restarted"
        reader = self._apps.start_pod("reader")
        assert_same_files(read_tree(reader, self._apps.directory), expected)
        # Renames reach the store in the background.
        wait_for("the store to match", lambda: self._apps.stored_files() == expected)

    def _mount_processes(self):
        return [self._apps.release.mount_pid(pod) for pod in self.pods.values()]

    def _log(self, name):
        return Path(self._logs[name].name).read_text()

    def _rounds(self, name):
        """Returns each round's end time, and the number of the peer's files read until then."""
        lines = [line.split() for line in self._log(name).split("\n")[:-1]]
        return [(float(line[1]), int(line[2])) for line in lines if line[:1] == ["round"]]
