"""The installed chart, and the application pods that use its volumes."""

import io
import json
import secrets
import tarfile

from environment import APP_NAMESPACE, HOSTNAME_LABEL, IDLE, RELEASE_NAMESPACE
from kubernetes_api import Pod, is_ready, kubectl, manifest, metric_total, run, wait_for
from repository import CHART

DRIVER = "csi.arustio.io"
MIB = 1 << 20
MOUNT_MEMORY_MIB = 1024
# It is below the default, so that a test can exceed it quickly.
MOUNT_CACHE_MIB = 128
# The lowest lifetime that the API server accepts.
TOKEN_LIFETIME_SECONDS = 600
# The user of all application pods.
UID = 1000


def assert_same_bytes(actual, expected, name="the file"):
    """Compares two byte strings without printing them."""
    is_same = actual == expected
    assert is_same, f"{name} differs: it has {len(actual)} bytes, and {len(expected)} were written"


def assert_same_files(actual, expected):
    assert sorted(actual) == sorted(expected)
    for name, data in expected.items():
        assert_same_bytes(actual[name], data, name)


def read_tree(pod, directory):
    """Returns the contents of the files under a directory of `pod`, by their relative paths.

    As in the store, the contents of a symbolic link are its target.
    """
    archive = run(*pod.command("tar", "-cC", directory, "."))
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {
            entry.name.removeprefix("./"): entry.linkname.encode() or tar.extractfile(entry).read()
            for entry in tar
            if not entry.isdir()
        }


def inline_volume(path="/test", secret=None, **attributes):
    volume = {"driver": DRIVER, "volumeAttributes": {"path": path, "uid": str(UID), **attributes}}
    return {"csi": volume | ({"nodePublishSecretRef": {"name": secret}} if secret else {})}


def fuse_processes(node, pod_uids):
    """Returns the PIDs on `node` of the FUSE processes whose mount points belong to those pods."""
    script = f"""for pid in $(pidof arustio); do
        if grep -qsE '/pods/({"|".join(pod_uids)})/' /proc/$pid/cmdline; then echo $pid; fi
    done"""
    return [int(pid) for pid in node.sh(script).split()]


class Release:
    def __init__(self, environment):
        self.environment, self.cluster = environment, environment.cluster

    def pod(self, suffix):
        return Pod(self.cluster, RELEASE_NAMESPACE, f"arustio-{suffix}")

    def pods(self, component, node=None):
        labels = f"app.kubernetes.io/component={component}"
        return self.cluster.pods(RELEASE_NAMESPACE, labels, node)

    def cli(self, *arguments):
        """Runs the CLI as an administrator, and returns its output."""
        return run(*self.pod("metadata-0").command("arustio", *arguments)).decode()

    def query(self, *arguments):
        return [json.loads(line) for line in self.cli("--json", *arguments).splitlines()]

    def values(self):
        return json.loads(
            run("helm", "get", "values", "arustio", "-n", RELEASE_NAMESPACE, "-ojson")
        )

    def helm_command(self, verb, *arguments):
        """Returns the command for `install` or `upgrade`, which reads the values from stdin."""
        return ["helm", verb, "arustio", CHART, "-n", RELEASE_NAMESPACE, "-f-", *arguments]

    def helm(self, verb, values):
        run(*self.helm_command(verb, "--wait", "--timeout=10m"), stdin=json.dumps(values).encode())

    def keys(self):
        """Returns the cluster key and the fingerprint of the CA."""
        key = self.cluster.get("Secret", RELEASE_NAMESPACE, "arustio-cluster-key")["data"]
        assert all(key.values())
        return key, self.client_settings()["ARUSTIO_CA"]

    def client_settings(self):
        return self.cluster.get("ConfigMap", RELEASE_NAMESPACE, "arustio-client")["data"]

    def leader(self):
        member = wait_for("a leader", lambda: self.query("admin", "raft", "list")[0]["leader"])
        return self.pod(f"metadata-{member - 1}")

    def block_nodes(self, state="serves"):
        return {
            node["id"] for node in self.query("admin", "node", "list") if node["state"] == state
        }

    def served_bytes(self, wire=""):
        """Returns the bytes that the block nodes have sent, on all transports or on `wire`."""
        total = 0
        for pod in self.pods("block"):
            path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}:7413/proxy/metrics"
            lines = self.cluster.request("GET", path).splitlines()
            sent = "\n".join(line for line in lines if 'direction="out"' in line)
            total += metric_total(sent, "arustio_server_block_bytes_total", f'wire="{wire}')
        return total

    def wait_until_healthy(self):
        """Waits until the servers are ready, and every block node is serving."""

        def is_healthy():
            labels = "app.kubernetes.io/component in (metadata,block,s3,csi-node,csi-controller)"
            pods = self.cluster.list("Pod", RELEASE_NAMESPACE, labels)
            return all(map(is_ready, pods)) and len(self.block_nodes()) == len(self.pods("block"))

        wait_for("a healthy release", is_healthy)

    def scale_metadata(self, replicas):
        target = "statefulset/arustio-metadata"
        kubectl("scale", "-n", RELEASE_NAMESPACE, target, f"--replicas={replicas}")

    def mounter(self, pod):
        """Returns the mounter pod that serves the volumes of the application pod `pod`."""
        [mounter] = self.pods("csi-mounter", pod.node_name)
        return mounter

    def mount_pids(self, pod):
        """Returns the PIDs, on the pod's node, of the FUSE processes that serve its volumes."""
        return fuse_processes(self.environment.node_of(pod), [pod.uid])

    def mount_pid(self, pod):
        [pid] = self.mount_pids(pod)
        return pid

    def mount_points(self, text=""):
        """Returns all nodes' FUSE mount points of volumes whose paths contain `text`."""
        tables = [node.read("/proc/1/mounts") for node in self.environment.nodes]
        mounts = [line.split() for table in tables for line in table.splitlines()]
        paths = [fields[1].decode() for fields in mounts if fields[2].startswith(b"fuse")]
        return [path for path in paths if "kubernetes.io~csi" in path and text in path]

    def wait_until_released(self, *pods):
        """Waits until the deleted `pods` have no FUSE process and no mount point."""
        for pod in pods:
            self.cluster.wait_until_deleted("Pod", pod.namespace, pod.name)
        uids = [pod.uid for pod in pods]
        wait_for(
            "the FUSE processes to exit",
            lambda: not any(fuse_processes(node, uids) for node in self.environment.nodes),
        )
        wait_for(
            "the removal of the mount points",
            lambda: not any(uid in path for path in self.mount_points() for uid in uids),
        )


class Applications:
    """The pods, claims and files of one test. Their names are unique, so a stage can be rerun.

    Attributes:
        name: A directory in the mount /test that only this test uses.
        directory: The path of that directory in a pod with the default volume.
    """

    def __init__(self, release):
        self.release, self.cluster = release, release.cluster
        self.store = release.environment.store
        self.name = f"t{secrets.token_hex(4)}"
        self.directory = f"/data/{self.name}"
        self._pods, self._objects = [], []

    def pod_spec(self, account="writer", volume=None, node=None, security=None, **mount):
        """Returns a pod spec that meets the `restricted` standard, with `volume` at /data.

        It runs on `node`, or else on the first node. `security` overrides its security context.
        """
        container = {
            "name": "app",
            "image": "busybox:1.37",
            "command": IDLE,
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            },
            "volumeMounts": [{"name": "data", "mountPath": "/data", **mount}],
        }
        return {
            "serviceAccountName": account,
            "nodeSelector": {HOSTNAME_LABEL: node or self.release.environment.node_names[0]},
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": UID,
                "runAsGroup": UID,
                "seccompProfile": {"type": "RuntimeDefault"},
                **(security or {}),
            },
            "containers": [container],
            "volumes": [{"name": "data", **(volume or inline_volume())}],
        }

    def create_pod(self, account="writer", volume=None, name=None, **options):
        """Creates a pod from `pod_spec`. `close` does not delete a pod with an explicit `name`."""
        spec = self.pod_spec(account, volume, **options)
        pod_name = name or f"{self.name}-{account}-{len(self._pods)}"
        self.cluster.create(manifest("Pod", APP_NAMESPACE, pod_name, spec=spec))
        pod = Pod(self.cluster, APP_NAMESPACE, pod_name)
        if not name:
            self._pods.append(pod)
        return pod

    def start_pod(self, *arguments, **options):
        return self.create_pod(*arguments, **options).wait_until_ready()

    def create_claim(self, storage_class, mode="ReadWriteMany", **spec):
        """Creates a claim, and returns the volume of a pod that uses it."""
        spec |= {
            "storageClassName": storage_class,
            "accessModes": [mode],
            "resources": {"requests": {"storage": "1Gi"}},
        }
        name = self._create("PersistentVolumeClaim", APP_NAMESPACE, spec=spec)
        return {"persistentVolumeClaim": {"claimName": name}}

    def create_static_claim(self, path, mode="ReadWriteMany", **spec):
        source = inline_volume(path)["csi"] | {"volumeHandle": secrets.token_hex(8)}
        spec |= {"capacity": {"storage": "1Gi"}, "accessModes": [mode], "csi": source}
        return self.create_claim("", mode, volumeName=self._create("PersistentVolume", spec=spec))

    def create_secret(self, name, **data):
        self._create("Secret", APP_NAMESPACE, name, stringData=data)

    def put(self, name, data):
        """Uploads a file to `directory` through MinIO, and makes Arustio list it."""
        self.store.put_object(Bucket="test", Key=f"{self.name}/{name}", Body=data)
        self.release.cli("fs", "sync", f"/test/{self.name}")

    def stored_files(self):
        return self.release.environment.stored_files("test", f"{self.name}/")

    def delete_pods(self):
        for pod in self._pods:
            pod.delete()
        if self._pods:
            self.release.wait_until_released(*self._pods)
        self._pods.clear()

    def close(self):
        self.delete_pods()
        for reference in reversed(self._objects):
            self.cluster.delete(*reference)

    def _create(self, kind, namespace=None, name=None, **fields):
        name = name or f"{self.name}-{len(self._objects)}"
        self.cluster.create(manifest(kind, namespace, name, **fields))
        self._objects.append((kind, namespace, name))
        return name
