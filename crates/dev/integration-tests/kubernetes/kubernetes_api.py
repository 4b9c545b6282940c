"""A small client for the Kubernetes cluster of the current kubeconfig.

Most requests go through one `kubectl proxy`, because starting kubectl for each poll would load the
machine that is being measured.
"""

import contextlib
import http.client
import json
import re
import socket
import subprocess
import threading
import time
from urllib.parse import urlencode

# In seconds. It only turns a hang into a failure.
WAIT_TIMEOUT = 300
API_GROUPS = {
    "DaemonSet": "apis/apps/v1",
    "StatefulSet": "apis/apps/v1",
    "Job": "apis/batch/v1",
    "StorageClass": "apis/storage.k8s.io/v1",
}


def run(*command, stdin=b"", **options):
    """Runs a command that must succeed, and returns its output as bytes."""
    result = subprocess.run(command, input=stdin, capture_output=True, **options)
    output = (result.stdout[-4000:] + result.stderr[-4000:]).decode(errors="replace")
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{output}"
    return result.stdout


def kubectl(*arguments, stdin=b""):
    return run("kubectl", *arguments, stdin=stdin).decode()


def apply(*objects):
    manifest = {"apiVersion": "v1", "kind": "List", "items": objects}
    kubectl("apply", "--validate=false", "-f-", stdin=json.dumps(manifest).encode())


def manifest(kind, namespace, name, **fields):
    version = API_GROUPS.get(kind, "v1").removeprefix("apis/")
    metadata = {"name": name, "namespace": namespace, "labels": fields.pop("labels", {})}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}


def wait_for(description, condition, timeout=WAIT_TIMEOUT):
    """Polls `condition`, and returns its first true result."""
    deadline, delay = time.monotonic() + timeout, 0.1
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(delay)
        delay = min(delay * 1.1, 1)
    return result


def is_ready(pod):
    conditions = pod["status"].get("conditions", []) if pod else []
    ready = any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)
    return ready and "deletionTimestamp" not in pod["metadata"]


def metric_total(text, name, label=""):
    """Sums the samples of a Prometheus metric whose labels contain `label`."""
    samples = re.findall(rf"^{name}(\{{.*\}})? (\S+)$", text, re.M)
    return sum(float(value) for labels, value in samples if label in labels)


class Cluster(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self._socket = str(directory / "proxy.sock")
        self._start("proxy", f"--unix-socket={self._socket}")

    def request(self, method, path, body=None):
        """Returns the body of the API server's response, or None if its status is 404."""
        with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.connect(self._socket)
            connection.request(method, path, body and json.dumps(body))
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status < 300 or response.status == 404, f"{method} {path}: {text}"
        return None if response.status == 404 else text

    def get(self, kind, namespace, name):
        text = self.request("GET", f"{_collection(kind, namespace)}/{name}")
        return text and json.loads(text)

    def list(self, kind, namespace=None, labels="", fields=""):
        query = urlencode({"labelSelector": labels, "fieldSelector": fields})
        return json.loads(self.request("GET", f"{_collection(kind, namespace)}?{query}"))["items"]

    def pods(self, namespace, labels="", node=None):
        found = self.list("Pod", namespace, labels, f"spec.nodeName={node}" if node else "")
        return [Pod(self, namespace, one["metadata"]["name"], one) for one in found]

    def create(self, body):
        path = _collection(body["kind"], body["metadata"]["namespace"])
        return json.loads(self.request("POST", path, body))

    def delete(self, kind, namespace, name, force=False):
        """Starts to delete an object, if it exists."""
        query = "?gracePeriodSeconds=0" if force else ""
        self.request("DELETE", f"{_collection(kind, namespace)}/{name}{query}")

    def wait_until_deleted(self, kind, namespace, name):
        wait_for(f"the deletion of {kind} {name}", lambda: not self.get(kind, namespace, name))

    def wait_for_job(self, namespace, name, timeout=WAIT_TIMEOUT):
        """Returns a Job's final status. Other conditions appear before all pods are counted."""

        def final_status():
            status = self.get("Job", namespace, name)["status"]
            types = {condition["type"] for condition in status.get("conditions", [])}
            return types & {"Complete", "Failed"} and status

        return wait_for(f"the Job {name}", final_status, timeout)

    def forward(self, namespace, target, port):
        """Forwards a local port to `target` until `close`, and returns the local address."""
        line = self._start("port-forward", "-n", namespace, target, f":{port}")
        return re.search(r"127\.0\.0\.1:\d+", line)[0]

    def _start(self, *arguments):
        """Starts kubectl, and returns the first line that it prints."""
        process = subprocess.Popen(["kubectl", *arguments], stdout=subprocess.PIPE, text=True)
        self.callback(process.wait)
        self.callback(process.terminate)
        line = process.stdout.readline()
        # The process would block if its pipe became full.
        threading.Thread(target=process.stdout.read, daemon=True).start()
        return line


class Pod:
    """A handle to the pod that currently has this name."""

    def __init__(self, cluster, namespace, name, state=None):
        self.cluster, self.namespace, self.name = cluster, namespace, name
        state = state or self.state()
        assert state, f"the pod {namespace}/{name} does not exist; run the stage `install` first"
        self.uid = state["metadata"]["uid"]

    def state(self):
        return self.cluster.get("Pod", self.namespace, self.name)

    @property
    def node_name(self):
        return wait_for(f"a node for {self.name}", lambda: self.state()["spec"].get("nodeName"))

    def wait_until_ready(self):
        wait_for(f"the pod {self.name}", lambda: is_ready(self.state()))
        return self

    def wait_for_event(self, reason, pattern):
        """Returns the message of an event with `reason` that matches a regular expression."""

        def find():
            fields = f"involvedObject.uid={self.uid},reason={reason}"
            events = self.cluster.list("Event", self.namespace, fields=fields)
            return next((e["message"] for e in events if re.search(pattern, e["message"])), None)

        return wait_for(f"an event of {self.name} that matches {pattern!r}", find)

    def logs(self, text=""):
        """Returns the lines of the pod's log that contain `text`."""
        lines = kubectl("logs", "-n", self.namespace, self.name).splitlines(keepends=True)
        return "".join(line for line in lines if text in line)

    def container_id(self):
        """Returns the runtime's ID of the first container, once the pod is ready."""
        state = self.wait_until_ready().state()
        name = state["spec"]["containers"][0]["name"]
        [status] = (one for one in state["status"]["containerStatuses"] if one["name"] == name)
        return status["containerID"].split("//")[1]

    def restarts(self):
        return sum(one["restartCount"] for one in self.state()["status"]["containerStatuses"])

    def command(self, *arguments):
        return ["kubectl", "exec", "-qi", "-n", self.namespace, self.name, "--", *arguments]

    def sh(self, script, stdin=b""):
        return run(*self.command("sh", "-eo", "pipefail", "-c", script), stdin=stdin).decode()

    def error_of(self, script):
        """Runs a script that must fail, and returns its output."""
        return self.sh(f"if ({script}) 2>&1; then echo 'the script succeeded'; exit 1; fi")

    def read(self, path):
        return run(*self.command("cat", path))

    def write(self, path, data):
        # Unlike a redirection, dd reports an error of `close`.
        # The shell must outlive it, because containerd ends the input when the output is closed.
        self.sh(f"dd of={path} bs=1M; true", stdin=data)

    def delete(self, force=False):
        self.cluster.delete("Pod", self.namespace, self.name, force)

    def wait_until_replaced(self):
        """Waits until a new pod with this name is ready."""

        def is_replaced():
            state = self.state()
            return is_ready(state) and state["metadata"]["uid"] != self.uid

        wait_for(f"the replacement of {self.name}", is_replaced)


def _collection(kind, namespace):
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    scope = f"/namespaces/{namespace}" if namespace else ""
    return f"/{API_GROUPS.get(kind, 'api/v1')}{scope}/{plural}"
