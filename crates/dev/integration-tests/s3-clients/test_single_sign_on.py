"""Unchanged clients sign in with an OIDC token, given only the variables of a pod."""

import base64
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import rsa

from cluster import MIB, STORE_BUCKET, Cluster
from support import get, guide_blocks, random_bytes

TRAINER = "system:serviceaccount:ml:trainer"


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Issuer(HTTPServer):
    """Publishes an RSA key and signs tokens with it, as the API server of Kubernetes does."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), IssuerHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        # Generating a key takes many seconds, so this one consists of two Mersenne primes.
        p, q, e = 2**2203 - 1, 2**1279 - 1, 65537
        self.key = rsa.PrivateKey(p * q, e, pow(e, -1, (p - 1) * (q - 1)), p, q)

    def token(self, subject, audience):
        claims = {"iss": self.url, "sub": subject, "aud": [audience], "exp": int(time.time()) + 600}
        parts = {"alg": "RS256", "kid": "1"}, claims
        message = ".".join(encode(json.dumps(part).encode()) for part in parts)
        return f"{message}.{encode(rsa.sign(message.encode(), self.key, 'SHA-256'))}"


class IssuerHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        modulus = encode(rsa.transform.int2bytes(self.server.key.n))
        keys = [{"kty": "RSA", "kid": "1", "n": modulus, "e": "AQAB"}]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"keys": keys}).encode())


@pytest.fixture(scope="module")
def issuer():
    with Issuer() as issuer:
        threading.Thread(target=issuer.serve_forever, daemon=True).start()
        yield issuer
        issuer.shutdown()


@pytest.fixture(scope="module")
def sso_cluster(bin_dir, tmp_path_factory, issuer):
    def trust_issuer(cluster):
        for node in cluster.nodes().values():
            with Path(node["config"]).open("a") as config:
                config.write(f'\n[[oidc.issuers]]\nissuer = "{issuer.url}"\n')
                config.write(f'jwks_url = "{issuer.url}/keys"\n')

    with Cluster(bin_dir, tmp_path_factory.mktemp("sso"), configure=trust_issuer) as cluster:
        for name in "data", "results", "private":
            cluster.store.boto3().put_object(
                Bucket=STORE_BUCKET, Key=f"{name}/hello.txt", Body=b"hello"
            )
            cluster.mount_store(f"/{name}", prefix=f"/{name}")
        cluster.run("sh", "-e", stdin=guide_blocks("Single sign-on")[0][1])
        cluster.run("arustio", "admin", "grant", f"oidc:{TRAINER}", "/results", "write")
        yield cluster


@pytest.fixture(scope="module")
def run_in_pod(sso_cluster, issuer):
    """Returns a function that runs Python with the guide's variables, at a standalone endpoint."""
    url = sso_cluster.add_endpoint("standalone").url.replace("http", "https")
    ca_bundle = sso_cluster.credentials("--endpoint", url).ca_bundle
    token_file = sso_cluster.directory / "token"
    exports = (
        guide_blocks("Single sign-on")[1][1]
        .replace("https://s3.example.com:7414", url)
        .replace("/var/run/arustio/ca.crt", ca_bundle)
        .replace("/var/run/arustio/token", str(token_file))
    )

    def run(code, subject=TRAINER, audience="arustio"):
        token_file.write_text(issuer.token(subject, audience) + "\n")
        return sso_cluster.run("sh", "-ec", f'{exports}"$0"', sys.executable, stdin=code)

    return run


def test_the_code_in_the_guide_runs(run_in_pod):
    assert "hello" in run_in_pod(guide_blocks("Single sign-on")[2][1])


def test_boto3_has_exactly_the_grants_of_its_service_account(sso_cluster, run_in_pod):
    data = random_bytes(9 * MIB)
    (sso_cluster.directory / "model").write_bytes(data)
    run_in_pod("""
import os, boto3, pytest, urllib3
from botocore.config import Config

session = boto3.Session()
s3 = session.client("s3")
assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["data", "results"]
s3.upload_file("model", "results", "model")
with pytest.raises(s3.exceptions.ClientError, match="AccessDenied"):
    s3.put_object(Bucket="data", Key="new", Body=b"")
with pytest.raises(s3.exceptions.ClientError, match="NoSuchBucket"):
    s3.get_object(Bucket="private", Key="hello.txt")

# The token lasts ten minutes. With a key that short, boto3 would sign in for every request.
credentials = session.get_credentials()
assert credentials.method == "assume-role-with-web-identity"
assert not credentials.refresh_needed()

signer = session.client("s3", config=Config(signature_version="s3v4"))
url = signer.generate_presigned_url("get_object", {"Bucket": "data", "Key": "hello.txt"})
http = urllib3.PoolManager(ca_certs=os.environ["AWS_CA_BUNDLE"])
assert http.request("GET", url).data == b"hello"
""")
    assert get(sso_cluster.store.boto3(), STORE_BUCKET, "results/model") == data


def test_an_upload_continues_with_the_next_key(run_in_pod):
    run_in_pod("""
import os, pathlib, boto3

token = pathlib.Path(os.environ["AWS_WEB_IDENTITY_TOKEN_FILE"]).read_text()
key = boto3.client("sts").assume_role_with_web_identity(
    RoleArn=os.environ["AWS_ROLE_ARN"], RoleSessionName="old", WebIdentityToken=token,
    DurationSeconds=900,
)["Credentials"]
old = boto3.Session(key["AccessKeyId"], key["SecretAccessKey"], key["SessionToken"]).client("s3")
upload = {"Bucket": "results", "Key": "parts"}
upload["UploadId"] = old.create_multipart_upload(**upload)["UploadId"]
part = {"PartNumber": 1, "ETag": old.upload_part(**upload, PartNumber=1, Body=b"data")["ETag"]}

new = boto3.Session()
assert new.get_credentials().access_key != key["AccessKeyId"]
new.client("s3").complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
""")


@pytest.mark.parametrize(
    ("claims", "error"),
    [
        ({"audience": "sts.amazonaws.com"}, r"\(InvalidIdentityToken\).*wrong audience"),
        ({"subject": "other"}, r"\(AccessDenied\).*arustio admin grant oidc:other"),
    ],
)
def test_boto3_reports_why_it_cannot_sign_in(run_in_pod, claims, error):
    with pytest.raises(AssertionError, match=error):
        run_in_pod("import boto3; boto3.client('s3').list_buckets()", **claims)
