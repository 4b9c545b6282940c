"""boto3 with its default settings, in plaintext and over TLS."""

import dataclasses
import hashlib
import io
import ssl
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from cluster import MIB, open_url
from support import get, random_bytes, read_store


def error_code(call, **arguments):
    with pytest.raises(ClientError) as raised:
        call(**arguments)
    return raised.value.response["Error"]["Code"]


@pytest.mark.parametrize("size", [0, 1000, 9 * MIB])
def test_an_object_is_stored_without_its_framing(cluster, endpoint, bucket, size):
    s3, data, sent = endpoint.boto3(), random_bytes(size), {}
    s3.meta.events.register(
        "before-send.s3.PutObject", lambda request, **_: sent.update(request.headers)
    )
    headers = {"ContentType": "image/png", "Metadata": {"color": "blue"}}
    etag = s3.put_object(Bucket=bucket, Key="a/b", Body=data, **headers)["ETag"]

    # boto3 sends its checksum in a trailer only over TLS.
    assert (sent.get("Content-Encoding") == b"aws-chunked") == endpoint.url.startswith("https")
    assert read_store(cluster, bucket) == {"a/b": data}
    response = s3.get_object(Bucket=bucket, Key="a/b")
    assert response["Body"].read() == data
    assert {name: response[name] for name in headers} == headers
    assert response["ETag"] == etag
    assert "ContentEncoding" not in response


@pytest.mark.parametrize("algorithm", ["CRC32", "SHA1", "SHA256"])
def test_checksums_are_verified(endpoint, bucket, algorithm):
    s3, field = endpoint.boto3(), f"Checksum{algorithm}"
    response = s3.put_object(Bucket=bucket, Key="k", Body=b"first", ChecksumAlgorithm=algorithm)
    wrong = {field: response[field]}
    assert error_code(s3.put_object, Bucket=bucket, Key="k", Body=b"other", **wrong) == "BadDigest"
    assert get(s3, bucket, "k") == b"first"


def test_managed_transfers_use_parts_and_ranges(cluster, endpoint, bucket):
    s3, data = endpoint.boto3(), random_bytes(17 * MIB)
    s3.upload_fileobj(io.BytesIO(data), bucket, "large")
    s3.copy({"Bucket": bucket, "Key": "large"}, bucket, "copy")
    downloaded = io.BytesIO()
    s3.download_fileobj(bucket, "copy", downloaded)
    assert downloaded.getvalue() == data
    assert read_store(cluster, bucket) == {"large": data, "copy": data}
    assert get(s3, bucket, "large", Range="bytes=-10") == data[-10:]
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)


def test_presigned_urls_allow_only_the_signed_request(endpoint, bucket):
    s3 = endpoint.boto3(signature_version="s3v4")
    tls = ssl.create_default_context(cafile=endpoint.ca_bundle)
    put_url, get_url = (
        s3.generate_presigned_url(operation, {"Bucket": bucket, "Key": "a b+c"})
        for operation in ("put_object", "get_object")
    )
    open_url(urllib.request.Request(put_url, b"hello", method="PUT"), tls).close()
    with open_url(get_url, tls) as response:
        assert response.read() == b"hello"
    for forbidden in put_url, get_url.replace("/a%20b", "/x%20b"), get_url.split("?")[0]:
        with pytest.raises(urllib.error.HTTPError, match="403"):
            open_url(forbidden, tls)


@pytest.mark.parametrize("operation", ["list_objects", "list_objects_v2"])
def test_paginated_listings_are_in_key_order(s3, bucket, operation):
    keys = ["a b", "a-b", "a.b", "a/b", "a/c/d", "a0", "b+c", "é"]
    for key in reversed(keys):
        s3.put_object(Bucket=bucket, Key=key)
    paginate, two = s3.get_paginator(operation).paginate, {"PageSize": 2}
    everything = paginate(Bucket=bucket, PaginationConfig=two).build_full_result()
    assert [entry["Key"] for entry in everything["Contents"]] == keys
    level = paginate(Bucket=bucket, Prefix="a", Delimiter="/", PaginationConfig=two)
    level = level.build_full_result()
    assert [entry["Key"] for entry in level["Contents"]] == ["a b", "a-b", "a.b", "a0"]
    assert level["CommonPrefixes"] == [{"Prefix": "a/"}]

    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys]})
    s3.delete_bucket(Bucket=bucket)
    assert error_code(s3.list_objects_v2, Bucket=bucket) == "NoSuchBucket"


def test_parts_arrive_in_any_order_at_any_endpoint(s3, second_endpoint, bucket):
    other, target = second_endpoint.boto3(), {"Bucket": bucket, "Key": "k"}
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    first, last = random_bytes(5 * MIB), b"last"
    parts = [
        {"PartNumber": n, "ETag": client.upload_part(PartNumber=n, Body=body, **target)["ETag"]}
        for client, n, body in [(other, 2, last), (s3, 1, first)]
    ]
    assert parts[0]["ETag"] == f'"{hashlib.md5(last).hexdigest()}"'
    other.complete_multipart_upload(MultipartUpload={"Parts": parts[::-1]}, **target)
    assert get(s3, bucket, "k") == first + last


def test_a_conditional_put_has_one_winner_across_endpoints(s3, second_endpoint, bucket):
    clients = [s3, second_endpoint.boto3()] * 4
    barrier = threading.Barrier(len(clients))

    def put(client, body, condition):
        barrier.wait()
        try:
            return body, client.put_object(Bucket=bucket, Key="k", Body=body, **condition)["ETag"]
        except ClientError as error:
            code = error.response["Error"]["Code"]
            assert code in ("PreconditionFailed", "ConditionalRequestConflict")

    condition = {"IfNoneMatch": "*"}
    with ThreadPoolExecutor(len(clients)) as pool:
        for race in range(10):
            bodies = [f"{race} {n}".encode() for n in range(len(clients))]
            results = pool.map(put, clients, bodies, [condition] * len(clients))
            [(body, etag)] = filter(None, results)
            assert [get(client, bucket, "k") for client in clients[:2]] == [body, body]
            condition = {"IfMatch": etag}


def test_a_wrong_or_revoked_key_is_rejected(cluster):
    key = cluster.credentials("--new")
    wrong = dataclasses.replace(key, secret_access_key="x" * 40)
    assert error_code(wrong.boto3().list_buckets) == "SignatureDoesNotMatch"
    key.boto3().list_buckets()
    cluster.run("arustio", "s3", "revoke", key.access_key_id)
    assert error_code(key.boto3().list_buckets) == "InvalidAccessKeyId"
