"""Installs a release that has no key of its store, and uses it with service account tokens only.

MinIO accepts the web identity of the metadata servers. This stage has its own release, so it
neither needs nor supports any other stage.
"""

import base64
import hashlib
import json
import random
import re
import subprocess
import sys

import boto3
import pytest
from botocore.exceptions import ClientError

from environment import APP_NAMESPACE, RELEASE_NAMESPACE, STORE_URL
from kubernetes_api import apply, kubectl, manifest, run, wait_for
from release import MIB, assert_same_files, read_tree

AUDIENCE = "minio"
# MinIO derives the ID of the role from the audience.
ROLE_ID = base64.urlsafe_b64encode(hashlib.sha1(AUDIENCE.encode()).digest()).decode().rstrip("=")
ROLE_ARN = f"arn:minio:iam:::role/{ROLE_ID}"
WRITER = f"oidc:system:serviceaccount:{APP_NAMESPACE}:writer"


@pytest.fixture(scope="module", autouse=True)
def deleted_afterward(request, environment):
    yield
    if environment.was_created and not request.config.getoption("--keep"):
        environment.delete()


def audit_records(release, component, action):
    """Returns the writer's records of `action` in the output of a component's pods."""
    logs = [kubectl("logs", "-n", pod.namespace, pod.name) for pod in release.pods(component)]
    records = map(json.loads, re.findall(r"^\{.*", "".join(logs), re.M))
    return [one for one in records if (one["user"], one["action"]) == (WRITER, action)]


def run_boto3(release, account, script):
    """Runs `script` with a client `s3` that has only the variables of the guide.

    It gets its credentials from one S3 server, and uses them at the other.
    """
    token, ca = (release.environment.directory / name for name in ("token", "ca.crt"))
    token.write_text(kubectl("create", "token", "-n", APP_NAMESPACE, account, "--audience=arustio"))
    ca.write_text(release.client_settings()["ca.crt"])
    first, second = (
        "https://" + release.cluster.forward(pod.namespace, f"pod/{pod.name}", 7414)
        for pod in release.pods("s3")
    )
    env = {
        "HOME": release.environment.directory,
        "AWS_ENDPOINT_URL": first.replace("127.0.0.1", "localhost"),
        "AWS_ENDPOINT_URL_S3": second.replace("127.0.0.1", "localhost"),
        "AWS_CA_BUNDLE": ca,
        "AWS_WEB_IDENTITY_TOKEN_FILE": token,
        "AWS_ROLE_ARN": "arn:aws:iam::000000000000:role/arustio",
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    command = [sys.executable, "-c", f"import boto3; s3 = boto3.client('s3'); {script}"]
    return subprocess.run(command, env=env, capture_output=True, text=True)


def test_the_stores_role_denies_the_service_accounts_of_applications(environment):
    environment.create(store_audience=AUDIENCE)
    prefix = f"system:serviceaccount:{RELEASE_NAMESPACE}:arustio"
    statement = {
        "Effect": "Allow",
        "Action": "s3:*",
        "Resource": "arn:aws:s3:::*",
        "Condition": {"StringEquals": {"jwt:sub": [f"{prefix}-metadata", f"{prefix}-admin"]}},
    }
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]}).encode()
    store = environment.store_endpoint
    script = f"""curl -sS --fail-with-body -X PUT --data-binary @- \
        --aws-sigv4 aws:amz:us-east-1:s3 --user {store.access_key_id}:{store.secret_access_key} \
        -H x-amz-content-sha256:{hashlib.sha256(policy).hexdigest()} \
        {STORE_URL}/minio/admin/v3/add-canned-policy?name=readwrite"""
    environment.node.sh(script, stdin=policy)

    token = kubectl("create", "token", "-n", APP_NAMESPACE, "writer", f"--audience={AUDIENCE}")
    key = boto3.client("sts", "us-east-1", endpoint_url=store.url).assume_role_with_web_identity(
        RoleArn=ROLE_ARN, RoleSessionName="writer", WebIdentityToken=token.strip()
    )["Credentials"]
    session = boto3.Session(key["AccessKeyId"], key["SecretAccessKey"], key["SessionToken"])
    with pytest.raises(ClientError, match="AccessDenied"):
        session.client("s3", endpoint_url=store.url).put_object(Bucket="test", Key="direct")


def test_the_chart_installs_without_a_key_of_the_store_in_any_secret(environment, release, cluster):
    privileged = {"pod-security.kubernetes.io/enforce": "privileged"}
    apply(manifest("Namespace", None, RELEASE_NAMESPACE, labels=privileged))
    mount = {
        "path": "/test",
        "uri": "s3://test",
        "options": {"endpoint": STORE_URL},
        "grants": [
            {"serviceAccount": f"{APP_NAMESPACE}/writer", "access": "write"},
            {"serviceAccount": f"{APP_NAMESPACE}/reader", "access": "read"},
        ],
    }
    values = {
        "image": {"tag": environment.load_arustio_image()},
        "identity": {
            "allowedStores": ["s3://test"],
            "tokenAudience": AUDIENCE,
            "env": [
                {"name": "AWS_WEB_IDENTITY_TOKEN_FILE", "value": "/var/run/secrets/identity/token"},
                {"name": "AWS_ROLE_ARN", "value": ROLE_ARN},
                {"name": "AWS_ENDPOINT_URL_STS", "value": STORE_URL},
            ],
        },
        # No request within the cluster may use this proxy, which does not exist.
        "proxy": {"http": "http://127.0.0.1:1", "https": "http://127.0.0.1:1"},
        "mounts": [mount],
        "warmups": [{"name": "test", "paths": ["/test/warm"], "shards": 2}],
    }

    release.helm("install", values)

    secrets = cluster.list("Secret", RELEASE_NAMESPACE, "owner!=helm")
    assert {one["metadata"]["name"]: list(one["data"]) for one in secrets} == {
        "arustio-cluster-key": ["key"],
        "arustio-block-join-token": ["token"],
        "arustio-s3-join-token": ["token"],
    }
    assert not cluster.list("Secret", APP_NAMESPACE)


def test_a_volume_is_writable_with_credentials_from_the_servers_identity(apps, release):
    writer, reader = apps.create_pod("writer"), apps.create_pod("reader")
    files = {"small": b"small", "large": random.randbytes(20 * MIB + 1)}
    writer.wait_until_ready().sh(f"mkdir {apps.directory}")
    for name, data in files.items():
        writer.write(f"{apps.directory}/{name}", data)
    writer.sh(f"cd {apps.directory}; mv small renamed; touch deleted; rm deleted")
    files["renamed"] = files.pop("small")

    wait_for("the store to match", lambda: apps.stored_files() == files)
    assert "AWS_" not in json.dumps(release.mounter(writer).state())
    wait_for("the audit record", lambda: audit_records(release, "metadata", "credential.temporary"))

    # A reader's cache miss is filled by a block node, which has no identity either.
    files["cold"] = random.randbytes(5 * MIB)
    apps.put("cold", files["cold"])
    assert_same_files(read_tree(reader.wait_until_ready(), apps.directory), files)
    usage = "fs", "du", "-s", f"/test/{apps.name}/cold"
    wait_for("the cache", lambda: release.query(*usage)[0]["cached_bytes"] == 5 * MIB)
    assert re.search("Read-only|Permission denied", reader.error_of("touch /data/new"))


def test_a_warm_up_needs_only_a_read_grant(environment, release, cluster):
    for index in range(8):
        environment.store.put_object(Bucket="test", Key=f"warm/{index}", Body=bytes(100_000))
    release.cli("fs", "sync", "/test/warm")

    kubectl("create", "job", "-n", RELEASE_NAMESPACE, "warm", "--from=cronjob/arustio-warmup-test")

    assert not cluster.wait_for_job(RELEASE_NAMESPACE, "warm").get("failed")
    assert release.query("fs", "du", "-s", "/test/warm")[0]["cached_bytes"] == 800_000


def test_boto3_uses_the_s3_endpoint_with_the_grants_of_a_service_account(apps, release):
    put = f"s3.put_object(Bucket='test', Key='{apps.name}/file', Body=b'data')"
    get = f"print(s3.get_object(Bucket='test', Key='{apps.name}/file')['Body'].read())"

    writer = run_boto3(release, "writer", put)
    assert writer.returncode == 0, writer.stderr
    assert apps.stored_files() == {"file": b"data"}
    reader = run_boto3(release, "reader", f"{get}; {put}")
    assert reader.stdout == "b'data'\n", reader.stderr
    assert "(AccessDenied) when calling the PutObject" in reader.stderr
    assert re.search("AccessDenied|NoSuchBucket", run_boto3(release, "outsider", get).stderr)
    wait_for("the audit record", lambda: audit_records(release, "s3", "s3.PutObject"))


def test_new_s3_pods_join_after_a_key_rotation_and_a_revocation(release, cluster):
    def token():
        return cluster.get("Secret", RELEASE_NAMESPACE, "arustio-s3-join-token")["data"]["token"]

    old, nodes = token(), release.block_nodes("s3")
    release.cli("admin", "rotate-key")
    wait_for("a token for the new key", lambda: token() != old)
    old = token()

    def only_s3_token():
        # An agent revokes its own token if another agent has published one first.
        found = [it for it in release.query("admin", "join-token", "list") if it["role"] == "s3"]
        return len(found) == 1 and found[0]

    release.cli("admin", "join-token", "revoke", wait_for("one token", only_s3_token)["id"])
    wait_for("a replacement of the revoked token", lambda: token() != old)

    for verb in "restart", "status":
        kubectl("rollout", verb, "-n", RELEASE_NAMESPACE, "deployment/arustio-s3")

    assert release.block_nodes("s3") == nodes
    # The Service's name is in the certificate.
    url = f"https://arustio-s3.{RELEASE_NAMESPACE}.svc:7414/test"
    ca = release.client_settings()["ca.crt"].encode()
    script = f"cat >/tmp/ca.crt; curl -sS --cacert /tmp/ca.crt {url}"
    assert "AccessDenied" in release.environment.node.sh(script, stdin=ca)
    run("helm", "test", "arustio", "-n", RELEASE_NAMESPACE)
