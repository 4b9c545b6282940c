"""What the guide expects of a cluster: images, a storage class and a MinIO server.

The tests inspect each node through a privileged pod. MinIO and, by default, the application pods
run on the first node, so the second one can be drained.
"""

import functools
import itertools
import os
import re
import secrets
import shlex
import shutil
import subprocess

import boto3
import yaml
from botocore.config import Config

import images
from cluster import Endpoint, open_url
from kubernetes_api import Pod, apply, kubectl, manifest, metric_total, run, wait_for
from repository import CHART, ROOT, guide_sections

RELEASE_NAMESPACE = "arustio"
APP_NAMESPACE = "arustio-test"
NODE_NAMESPACE = "arustio-test-node"
# All namespaces that the tests and the guide create, in the order of their deletion.
NAMESPACES = ("ml", APP_NAMESPACE), (RELEASE_NAMESPACE,), ("minio",)
LABELS = {"arustio.io/test": "true"}
VOLUME_DIR = "/var/lib/arustio-test"
# For three metadata servers, three block nodes, the replacement of a block node, and three
# restored metadata servers.
VOLUME_COUNT = 11
# Their volumes are on the second node. A majority of the metadata servers is on the first.
SECOND_NODE_CLAIMS = "data-arustio-metadata-2", "cache-arustio-block-1"
HOSTNAME_LABEL = "kubernetes.io/hostname"
STORE_URL = "http://minio.minio.svc:9000"
TOOLS_IMAGE = "arustio-test/tools:1"
# Unlike `sleep` as the first process, it exits on SIGTERM.
IDLE = ["sh", "-c", "trap exit TERM; sleep infinity & wait"]


class Environment:
    def __init__(self, cluster, directory, bin_dir, load_image):
        self.cluster, self.directory = cluster, directory
        self.bin_dir, self._load_image = bin_dir, shlex.split(load_image)
        self.was_created = False
        (directory / "deploy").symlink_to(ROOT / "deploy")

    @functools.cached_property
    def node_names(self):
        return sorted(node["metadata"]["name"] for node in self.cluster.list("Node"))

    @property
    def node(self):
        """The privileged pod of the first node."""
        return self.node_named(self.node_names[0])

    @property
    def nodes(self):
        """The privileged pods of all nodes."""
        return self.cluster.pods(NODE_NAMESPACE)

    def node_named(self, name):
        """Returns the privileged pod that shares the processes and the network of a node."""
        pods = self.cluster.pods(NODE_NAMESPACE, node=name)
        assert pods, f"{name} has no privileged pod; run the stage `install` first"
        return pods[0]

    def node_of(self, pod):
        return self.node_named(pod.node_name)

    def pid(self, pod, programs):
        """Returns the PID, on the pod's node, of one of `programs` in its first container."""
        script = f"""for pid in $(pidof {programs}); do
            if grep -q {pod.container_id()} /proc/$pid/cgroup; then echo $pid; fi
        done"""
        return int(self.node_of(pod).sh(script))

    def create(self, store_audience=None):
        """Deletes what an earlier run has left, and sets up the cluster.

        With `store_audience`, MinIO accepts the service account tokens with that audience.
        """
        assert len(self.node_names) <= 2, "the tests need a cluster with one or two nodes"
        self.delete()
        taken = [
            name
            for name in sum(NAMESPACES, ())
            if self.cluster.get("Namespace", None, name) is not None
        ]
        assert not taken, f"the tests would delete the namespaces {taken}; use another cluster"
        self._load_third_party_images()
        self.was_created = True
        self._start_pods(store_audience)
        for cached in "store", "store_endpoint":
            vars(self).pop(cached, None)
        self._create_volumes()
        for bucket in "data", "test", "private", "backups":
            self.store.create_bucket(Bucket=bucket)
        self._wait_for_store_service()

    def delete(self):
        """Deletes everything that the tests have created, if they have set up this cluster."""
        if not self.cluster.get("Namespace", None, NODE_NAMESPACE):
            return
        applications, *others = NAMESPACES
        delete = "delete", "--ignore-not-found", "--timeout=5m"
        kubectl(*delete, "namespace", *applications)
        run("helm", "uninstall", "arustio", "-n", RELEASE_NAMESPACE, "--ignore-not-found")
        kubectl(*delete, "namespace", *sum(others, ()))
        for volume in self.cluster.list("PersistentVolume"):
            if volume["spec"].get("claimRef", {}).get("namespace") in applications:
                self.delete_volume(volume["metadata"]["name"])
        kubectl(*delete, "pv,storageclass,clusterrolebinding", "-l", "arustio.io/test")
        for node in self.nodes:
            node.sh(f"rm -rf /proc/1/root{VOLUME_DIR} /proc/1/root/run/arustio-block/arustio.*")
        kubectl(*delete, "namespace", NODE_NAMESPACE)

    def delete_volume(self, name):
        """Deletes a PersistentVolume without the help of the driver."""
        self.cluster.delete("PersistentVolume", None, name)
        patch = "kubectl", "patch", "pv", name, "-p", '{"metadata": {"finalizers": null}}'
        subprocess.run(patch, capture_output=True)
        self.cluster.wait_until_deleted("PersistentVolume", None, name)

    def load_arustio_image(self):
        """Builds and loads the image under a new tag, and returns that tag."""
        tag = f"test-{secrets.token_hex(4)}"
        self._load(images.build_arustio, [f"arustio/arustio:{tag}"], self.bin_dir)
        return tag

    def load_provisioner_image(self):
        name = yaml.safe_load((CHART / "values.yaml").read_text())["csi"]["provisioner"]["image"]
        program = "csi-provisioner"
        self._load(images.build_busybox, [name], [shutil.which(program)], [program])

    @functools.cached_property
    def store_endpoint(self):
        pod = Pod(self.cluster, "minio", "minio").state()
        user, password = (one["value"] for one in pod["spec"]["containers"][0]["env"][:2])
        address = self.cluster.forward("minio", "pod/minio", 9000)
        return Endpoint(f"http://{address}", user, password)

    @functools.cached_property
    def store(self):
        """An S3 client of MinIO, which bypasses Arustio."""
        endpoint = self.store_endpoint
        # A forwarded port does not report that MinIO has closed an idle connection.
        return boto3.client(
            "s3",
            endpoint_url=endpoint.url,
            aws_access_key_id=endpoint.access_key_id,
            aws_secret_access_key=endpoint.secret_access_key,
            config=Config(proxies={}, retries={"total_max_attempts": 5}, read_timeout=600),
        )

    def stored_files(self, bucket, prefix=""):
        """Returns the contents of the objects under `prefix`, by the rest of their keys."""
        pages = self.store.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=prefix)
        keys = [entry["Key"] for page in pages for entry in page.get("Contents", [])]
        return {
            key.removeprefix(prefix): self.store.get_object(Bucket=bucket, Key=key)["Body"].read()
            for key in keys
            if not key.endswith("/")
        }

    def store_reads(self):
        """Returns the number of GetObject requests that MinIO has served."""
        with open_url(f"{self.store_endpoint.url}/minio/metrics/v3/api/requests") as response:
            text = response.read().decode()
        return metric_total(text, "minio_api_requests_total", 'name="GetObject"')

    def run_guide(self, *headings, helm_arguments=()):
        """Runs the `sh` blocks of sections of the guide, like `run_commands`."""
        blocks = [block for heading in headings for block in guide_sections()[heading]]
        return self.run_commands(*blocks, helm_arguments=helm_arguments)

    def run_commands(self, *blocks, helm_arguments=()):
        """Runs blocks of commands from the guide.

        `helm_arguments` are added to each `helm install` and `helm upgrade`. Returns the output,
        and the start time of each command by its text.
        """
        extra = shlex.join(map(str, helm_arguments))
        prelude = f"""
            helm() {{
                case $1 in install | upgrade) set -- "$@" {extra} ;; esac
                command helm "$@"
            }}
            exec 9>trace
            BASH_XTRACEFD=9 PS4='$EPOCHREALTIME '
            set -x
        """
        credentials = {k: v for k, v in self.store_endpoint.env.items() if "ACCESS_KEY" in k}
        script = self.directory / "guide.sh"
        script.write_text("\n".join([prelude, *blocks]))
        env = os.environ | credentials | {"LC_ALL": "C"}
        output = run("bash", "-eo", "pipefail", script, cwd=self.directory, env=env).decode()
        trace = re.findall(r"^([\d.]+) (.*)", (self.directory / "trace").read_text(), re.M)
        return output, {command: float(time) for time, command in trace}

    def write_diagnostics(self, path, failure):
        """Writes `failure`, the events and all logs to `path`, and returns a summary."""

        def output(*arguments):
            result = subprocess.run(["kubectl", *arguments], capture_output=True)
            return (result.stdout + result.stderr).decode(errors="replace")

        pods = output("get", "pods", "--all-namespaces", "-owide")
        parts = [failure, pods, output("events", "--all-namespaces")]
        for namespace in sum(NAMESPACES, ()):
            for pod in self.cluster.list("Pod", namespace):
                name = pod["metadata"]["name"]
                flags = "--all-containers", "--prefix", "--tail=300", "--ignore-errors"
                parts.append(output("logs", "-n", namespace, name, *flags))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("\n".join(parts))
        return f"{pods}\nThe events and the logs are in {path}"

    def _load(self, build, *arguments):
        archive = self.directory / "image.tar"
        build(archive, *arguments)
        run(*self._load_image, archive)
        archive.unlink()

    def _load_third_party_images(self):
        tools = [self.bin_dir / "arustio", *map(shutil.which, ["minio", "curl", "flock"])]
        for name, programs, entrypoint in [
            ("registry.k8s.io/pause:test", [], ["sleep", "infinity"]),
            ("busybox:1.37", [], None),
            (TOOLS_IMAGE, tools, None),
        ]:
            self._load(images.build_busybox, [name], programs, entrypoint)

    def _wait_for_store_service(self):
        """Waits until each node routes to MinIO, which happens some time after its pod is ready."""
        probe = f"curl -s -m 5 -o /dev/null -w %{{http_code}} {STORE_URL}/minio/health/live || true"
        wait_for("MinIO's service", lambda: all(node.sh(probe) == "200" for node in self.nodes))

    def _start_pods(self, store_audience):
        privileged = {"pod-security.kubernetes.io/enforce": "privileged"}
        restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
        apply(
            manifest("Namespace", None, NODE_NAMESPACE, labels=privileged),
            manifest("Namespace", None, APP_NAMESPACE, labels=restricted),
            manifest("Namespace", None, "minio"),
        )
        accounts = [(APP_NAMESPACE, name) for name in ("writer", "reader", "outsider")]
        accounts += [(NODE_NAMESPACE, "node"), ("minio", "minio")]
        token = {"serviceAccountToken": {"audience": "arustio", "path": "token"}}
        node = {
            "serviceAccountName": "node",
            "hostPID": True,
            "hostNetwork": True,
            "dnsPolicy": "ClusterFirstWithHostNet",
            "terminationGracePeriodSeconds": 1,
            "containers": [
                {
                    "name": "node",
                    "image": TOOLS_IMAGE,
                    "command": IDLE,
                    "securityContext": {"privileged": True},
                    "volumeMounts": [
                        {"name": "token", "mountPath": "/token"},
                        {"name": "cache", "mountPath": "/cache"},
                    ],
                }
            ],
            "volumes": [
                {"name": "token", "projected": {"sources": [token]}},
                {"name": "cache", "emptyDir": {}},
            ],
        }
        minio = {
            "serviceAccountName": "minio",
            "nodeSelector": {HOSTNAME_LABEL: self.node_names[0]},
            "containers": [
                {
                    "name": "minio",
                    "image": TOOLS_IMAGE,
                    "command": ["minio", "server", "/data"],
                    "env": [
                        {"name": "MINIO_ROOT_USER", "value": "tester"},
                        {"name": "MINIO_ROOT_PASSWORD", "value": secrets.token_hex(16)},
                        {"name": "MINIO_PROMETHEUS_AUTH_TYPE", "value": "public"},
                        {"name": "MINIO_BROWSER", "value": "off"},
                        {"name": "HOME", "value": "/tmp"},
                    ],
                    "readinessProbe": {
                        "httpGet": {"path": "/minio/health/cluster", "port": 9000},
                        "periodSeconds": 2,
                    },
                    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                }
            ],
            "volumes": [{"name": "data", "emptyDir": {}}],
        }
        if store_audience:
            minio["containers"][0]["env"] += self._enable_web_identity(store_audience)
        service = {"selector": {"app": "minio"}, "ports": [{"port": 9000}]}
        labels = {"app": "node"}
        template = {"metadata": {"labels": labels}, "spec": node}
        nodes = {"selector": {"matchLabels": labels}, "template": template}
        apply(
            *(manifest("ServiceAccount", *account) for account in accounts),
            manifest("DaemonSet", NODE_NAMESPACE, "node", spec=nodes),
            manifest("Pod", "minio", "minio", labels={"app": "minio"}, spec=minio),
            manifest("Service", "minio", "minio", spec=service),
        )
        kubectl("rollout", "status", "-n", NODE_NAMESPACE, "daemonset/node", "--timeout=5m")
        Pod(self.cluster, "minio", "minio").wait_until_ready()

    def _enable_web_identity(self, audience):
        """Lets MinIO fetch the API server's public keys, and returns MinIO's variables for that."""
        binding = "clusterrolebinding", "arustio-test-discovery"
        role = "--clusterrole=system:service-account-issuer-discovery"
        kubectl("create", *binding, role, "--group=system:unauthenticated")
        kubectl("label", *binding, "arustio.io/test=true")
        discovery = "https://kubernetes.default.svc/.well-known/openid-configuration"
        variables = {
            "MINIO_IDENTITY_OPENID_CONFIG_URL": discovery,
            "MINIO_IDENTITY_OPENID_CLIENT_ID": audience,
            "MINIO_IDENTITY_OPENID_ROLE_POLICY": "readwrite",
            "SSL_CERT_FILE": "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt",
        }
        return [{"name": name, "value": value} for name, value in variables.items()]

    def _create_volumes(self):
        """Creates a default storage class with local volumes, unless the cluster has one."""
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        for existing in self.cluster.list("StorageClass"):
            if default.items() <= existing["metadata"].get("annotations", {}).items():
                return
        name = "arustio-test-local"
        provisioner = "kubernetes.io/no-provisioner"
        storage_class = manifest("StorageClass", None, name, labels=LABELS, provisioner=provisioner)
        storage_class["metadata"]["annotations"] = default
        volumes = []
        for index, claim in itertools.zip_longest(range(VOLUME_COUNT), SECOND_NODE_CLAIMS):
            node_name = self.node_names[-1 if claim else 0]
            this_node = {"key": HOSTNAME_LABEL, "operator": "In", "values": [node_name]}
            spec = {
                "storageClassName": name,
                "claimRef": claim and {"namespace": RELEASE_NAMESPACE, "name": claim},
                "capacity": {"storage": "20Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": f"{VOLUME_DIR}/{index}"},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [this_node]}]}
                },
            }
            volume_name = f"{name}-{index}"
            volumes.append(
                manifest("PersistentVolume", None, volume_name, labels=LABELS, spec=spec)
            )
        directories = (f"/proc/1/root{VOLUME_DIR}/{index}" for index in range(VOLUME_COUNT))
        script = f"mkdir -p {' '.join(directories)}"
        for node in self.nodes:
            node.sh(script)
        apply(storage_class, *volumes)
