"""Lints the chart, and checks its templates and its schema without a cluster."""

import json
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from repository import CHART, ROOT, guide_sections

MOUNT = {"path": "/data", "uri": "s3://data", "credentialsSecret": "store"}
DISK = {"name": "nvme0", "hostPath": "/mnt/nvme0", "capacity": "1TiB"}
VALID_VALUES = {
    "defaults": {},
    "other stores": {
        "mounts": [
            MOUNT | {"path": "/a", "uri": "az://data", "options": {"account": "name"}},
            MOUNT | {"path": "/b", "uri": "abfss://data@name.dfs.core.windows.net/prefix"},
            MOUNT | {"path": "/c", "uri": "gs://data"},
            {"path": "/d", "uri": "hf://openai-community/gpt2@main"},
        ]
    },
    "smallest": {
        "metadata": {"replicas": 1},
        "block": {"replicas": 0},
        "s3": {"enabled": False},
        "console": {"enabled": False},
        "csi": {"enabled": False},
    },
    "every option": {
        "podLabels": {"team": "storage", "app.kubernetes.io/component": "ignored"},
        "env": [
            {"name": "PLAIN", "value": "1"},
            {"name": "SECRET", "valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}}},
        ],
        "proxy": {"http": "http://a:3128", "https": "http://b:3128", "noProxy": ["minio.minio"]},
        "identity": {
            "allowedStores": ["s3://data"],
            "serviceAccountAnnotations": {"role": "storage"},
            "podLabels": {"identity": "true"},
            "env": [{"name": "AWS_ROLE_ARN", "value": "role"}],
            "tokenAudience": "store",
        },
        "console": {"publicUrl": "https://console.example.com", "tlsSecret": "console-tls"},
        "metadata": {"replicas": 5, "antiAffinity": "required"},
        "block": {"kind": "DaemonSet", "disks": [DISK, DISK | {"name": "nvme1"}]},
        "s3": {"publicUrl": "https://s3.example.com", "tlsSecret": "tls"},
        "mounts": [MOUNT | {"grants": [{"serviceAccount": "ml/trainer", "access": "read"}]}],
        "backup": {
            "location": "s3://backups/arustio",
            "options": {"path_style": True},
            "credentialsSecret": "backup-keys",
        },
        "warmups": [{"name": "data", "paths": ["/data"]}],
        "csi": {"storageClasses": [{"name": "arustio", "mount": "/data"}]},
        "serviceMonitor": {"enabled": True},
        "networkPolicy": {"enabled": True},
    },
}
# Each error must match its regular expression, in Helm 3 and in Helm 4.
INVALID_VALUES = [
    ({"metadata": {"replicas": 2}}, r"metadata.replicas.* must be one of.* 1, 3, 5"),
    ({"metadata": {"replica": 3}}, r"'?replica'? (is )?not allowed"),
    ({"metadata": {"settings": {"server.insecure": True}}}, r"server.insecure.*false"),
    ({"block": {"kind": "Deployment"}}, r"block.kind.*StatefulSet.*DaemonSet"),
    ({"block": {"kind": "DaemonSet"}}, r"needs a hostPath"),
    ({"block": {"disks": []}}, r"block.disks.*1"),
    ({"block": {"memoryCache": "1 gigabyte"}}, r"block.memoryCache.*GiB"),
    ({"mounts": [{"path": "/data"}]}, r"mounts.0.*uri"),
    ({"mounts": [MOUNT | {"uri": "file:///data"}]}, r"mounts.0.uri"),
    ({"mounts": [MOUNT | {"options": {"account_key": "x"}}]}, r"account_key"),
    ({"mounts": [MOUNT | {"path": "/data/../other"}]}, r"mounts.0.path"),
    ({"mounts": [MOUNT | {"options": {"secret_access_key": "x"}}]}, r"secret_access_key"),
    ({"mounts": [MOUNT | {"grants": [{"user": "a", "access": "all"}]}]}, r"access.*read.*write"),
    ({"mounts": [MOUNT | {"grants": [{"user": "a", "access": "read-fill"}]}]}, r"read.*write"),
    ({"identity": {"allowedStores": ["file:///"]}}, r"identity.allowedStores.0"),
    ({"identity": {"tokenAudience": "arustio"}}, r"must not be arustio"),
    ({"backup": {"location": "/backups"}}, r"backup.location"),
    ({"backup": {"options": {"secret_access_key": "x"}}}, r"secret_access_key"),
    ({"proxy": {"https": "proxy:3128"}}, r"proxy.https"),
    ({"mounts": [MOUNT, MOUNT]}, r"/data is listed twice"),
    ({"warmups": [{"name": "a", "paths": ["/data"], "shards": 0}]}, r"warmups.0.shards.*1"),
    ({"csi": {"mount": {"memoryLimit": "512Mi"}}}, r"csi.mount.memoryLimit.*Gi"),
    ({"csi": {"tokenExpirationSeconds": 60}}, r"tokenExpirationSeconds.*600"),
    (
        {"csi": {"storageClasses": [{"name": "a", "mount": "/data", "reclaimPolicy": "Recycle"}]}},
        r"reclaimPolicy.*Delete",
    ),
]


def helm(*arguments, values):
    command = ["helm", *arguments, CHART, "--kube-version=1.34.0", "--namespace=arustio", "-f-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def render(values):
    result = helm("template", "arustio", values=values)
    assert result.returncode == 0, result.stderr
    return [document for document in yaml.safe_load_all(result.stdout) if document]


def pod_templates(value):
    """Yields every pod and pod template in a manifest."""
    if isinstance(value, dict) and "containers" in value.get("spec", {}):
        yield value
    elif isinstance(value, dict):
        for child in value.values():
            yield from pod_templates(child)


def pods_by_component(values):
    """Returns all pod templates."""
    return {
        pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod
        for manifest in render(values)
        for pod in pod_templates(manifest)
    }


def variables(pod):
    containers = pod["spec"]["containers"] + pod["spec"].get("initContainers", [])
    container = next((one for one in containers if one["name"] == "apply"), containers[0])
    return {one["name"]: one.get("value") for one in container.get("env", [])}


def declared_mounts(values):
    pod = pods_by_component(values)["apply"]
    return json.loads(pod["metadata"]["annotations"]["arustio.io/mounts"])


@pytest.fixture(scope="module", params=VALID_VALUES)
def values(request):
    return VALID_VALUES[request.param]


def test_helm_lint_passes(values):
    result = helm("lint", "--strict", values=values)
    assert result.returncode == 0, result.stdout + result.stderr


def test_the_manifests_contain_no_key_and_no_random_value(values):
    manifests = render(values)
    assert manifests == render(values)
    for secret in filter(lambda manifest: manifest["kind"] == "Secret", manifests):
        assert not secret.get("data") and not secret.get("stringData")


def test_every_container_has_a_memory_limit_and_only_the_node_driver_is_privileged(values):
    checked = 0
    for manifest in render(values):
        name = manifest["metadata"]["name"]
        for pod in (template["spec"] for template in pod_templates(manifest)):
            for container in pod["containers"] + pod.get("initContainers", []):
                checked += 1
                # The mounter limits each volume, and changes the user of its processes.
                is_mounter = name == "arustio-csi-mounter"
                assert ("memory" in container["resources"].get("limits", {})) != is_mounter, name
                context = pod.get("securityContext", {}) | container["securityContext"]
                if name != "arustio-csi-node":
                    assert context["allowPrivilegeEscalation"] is False, name
                    assert context["capabilities"]["drop"] == ["ALL"], name
                    assert is_mounter or context["runAsNonRoot"] or container["name"] == "chown", (
                        name
                    )
    assert checked


def test_the_options_add_their_objects():
    optional = {"ServiceMonitor", "NetworkPolicy", "StorageClass", "CronJob"}
    assert not optional & {manifest["kind"] for manifest in render({})}
    assert optional <= {manifest["kind"] for manifest in render(VALID_VALUES["every option"])}


def test_warm_ups_and_storage_classes_get_grants_on_their_own_mounts_only():
    values = VALID_VALUES["every option"]
    values = values | {"mounts": values["mounts"] + [MOUNT | {"path": "/database"}]}
    mounts = declared_mounts(values)
    assert mounts["/database"]["grants"] == {}
    assert mounts["/data"]["grants"] == {
        "oidc:system:serviceaccount:ml:trainer": "read",
        "oidc:system:serviceaccount:arustio:arustio-warmup": "read",
        "oidc:system:serviceaccount:arustio:arustio-csi-controller": "write",
    }


def test_the_pod_that_applies_the_mounts_has_them_in_its_template_even_if_there_are_none():
    assert declared_mounts({}) == {}
    mounts = declared_mounts({"mounts": [MOUNT | {"options": {"audit_opens": True}}]})
    assert mounts["/data"]["options"] == {"audit_opens": "true"}


def test_labels_variables_and_proxies_reach_every_pod_that_needs_them():
    pods = pods_by_component(VALID_VALUES["every option"])
    assert [pod["metadata"]["labels"]["team"] for pod in pods.values()] == ["storage"] * 9
    del pods["csi-node"]
    for component, pod in pods.items():
        found = variables(pod)
        expected = {"PLAIN": "1", "HTTP_PROXY": "http://a:3128", "HTTPS_PROXY": "http://b:3128"}
        assert expected.items() <= found.items(), component
        assert {".svc", ".cluster.local", "minio.minio"} <= set(found["NO_PROXY"].split(","))
        # The processes that serve applications get no Secret of the release.
        assert ("SECRET" in found) == (component != "csi-mounter")


def test_only_metadata_servers_and_administrators_have_the_cloud_identity():
    values = VALID_VALUES["every option"]
    pods = pods_by_component(values)
    for component, pod in pods.items():
        parts = '"identity": "true"', "AWS_ROLE_ARN", '"audience": "store"', "secrets/identity"
        for part in parts:
            assert (part in json.dumps(pod)) == (component in ("metadata", "apply", "test"))
    assert variables(pods["metadata"])["ARUSTIO_IDENTITY__ALLOWED_STORES"] == '["s3://data"]'
    accounts = [it["metadata"] for it in render(values) if it["kind"] == "ServiceAccount"]
    annotated = {it["name"] for it in accounts if it.get("annotations") == {"role": "storage"}}
    assert annotated == {"arustio-metadata", "arustio-admin"}


def test_only_metadata_servers_have_the_backup_location_and_its_secret():
    pods = pods_by_component(VALID_VALUES["every option"])
    found = variables(pods["metadata"])
    assert found["ARUSTIO_BACKUP__LOCATION"] == "s3://backups/arustio"
    assert found["ARUSTIO_BACKUP__OPTIONS__PATH_STYLE"] == "true"
    assert [name for name, pod in pods.items() if "backup-keys" in json.dumps(pod)] == ["metadata"]
    assert "BACKUP" not in json.dumps(pods_by_component({}))


def test_the_s3_endpoint_has_its_own_pods_with_only_its_join_token():
    pods = pods_by_component({})
    for role in "metadata", "block", "s3":
        assert variables(pods[role])["ARUSTIO_SERVER__ROLE"] == role
    spec = pods["s3"]["spec"]
    secrets = re.findall(r'"secretKeyRef": {"name": "(.*?)"', json.dumps(spec))
    assert secrets == ["arustio-s3-join-token"]
    assert all("emptyDir" in volume for volume in spec["volumes"])
    assert spec["automountServiceAccountToken"] is False
    assert "-s3" not in json.dumps(render({"s3": {"enabled": False}}))


def test_servers_print_their_audit_records_unless_that_is_turned_off():
    pods = pods_by_component({"block": {"settings": {"audit.stdout": False}}})
    for role, expected in ("metadata", "true"), ("s3", "true"), ("block", "false"):
        assert variables(pods[role])["ARUSTIO_AUDIT__STDOUT"] == expected


def test_adding_or_replacing_a_member_restarts_no_other_member():
    def pod_template(metadata):
        manifests = render({"metadata": metadata})
        by_name = {(it["kind"], it["metadata"]["name"]): it for it in manifests}
        return by_name["StatefulSet", "arustio-metadata"]["spec"]["template"]

    assert pod_template({"replicas": 1}) == pod_template({"replicas": 3, "memberIds": {"1": 6}})


def test_the_chart_creates_no_namespace_and_uses_only_that_of_the_release(values):
    # Helm rejects a namespace that already exists.
    for manifest in render(values):
        assert manifest["kind"] != "Namespace"
        assert manifest["metadata"].get("namespace", "arustio") == "arustio"


def test_the_guide_deletes_no_namespace_of_an_application():
    # That would delete its claims, and with them files in the store.
    guide = (ROOT / "docs/operations/kubernetes.md").read_text()
    deleted = " ".join(re.findall(r"kubectl delete namespace ([\w -]+?) --", guide))
    assert deleted.split() == ["arustio"]


@pytest.mark.parametrize(("invalid", "message"), INVALID_VALUES)
def test_invalid_values_are_rejected_with_their_name(invalid, message):
    result = helm("template", "arustio", values=invalid)
    assert result.returncode != 0
    assert re.search(message, result.stderr), result.stderr


def test_the_chart_has_the_version_of_the_workspace():
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (version, version)


def test_a_stage_runs_each_section_of_the_guide_that_has_commands():
    stages = "".join(path.read_text() for path in Path(__file__).parent.glob("stages/*.py"))
    assert not [heading for heading in guide_sections() if f'"{heading}"' not in stages]


@pytest.mark.parametrize("name", ["1st", "a.b", "a" * 31])
def test_a_release_name_that_cannot_name_a_service_is_rejected(name):
    result = helm("template", name, values={})
    assert result.returncode != 0
    assert "set fullnameOverride" in result.stderr
