"""Pairs of equal MinIO buckets, of which one is used directly and the other through Arustio."""

import base64
import dataclasses
import hashlib
import itertools
import re
import socket
import threading
from pathlib import Path

import fsspec

from cluster import REGION, Cluster, Endpoint
from differences import compare
from meter import Meter

KMS_KEY = "default"
# A `company` bucket encrypts with KMS by default and has versioning. Its first objects have tags.
BUCKET_KINDS = "plain", "company"
# The names that table formats generate.
RANDOM_NAME = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")
# Some intended differences apply only to larger objects.
MAX_SMALL_OBJECT_BYTES = 256 << 10
STORED_HEADERS = (
    *("CacheControl", "ContentDisposition", "ContentEncoding", "ContentLanguage", "ContentType"),
    *("ExpiresString", "Metadata", "StorageClass", "ServerSideEncryption", "SSEKMSKeyId"),
)


@dataclasses.dataclass
class Side:
    """One way to reach a bucket. Programs see the same bucket name on both sides.

    Attributes:
        stored_bucket: The bucket in MinIO that holds the objects.
        directory: An empty local directory.
    """

    endpoint: Endpoint
    s3: object
    bucket: str
    stored_bucket: str
    protocol: str
    storage_options: dict
    directory: Path
    meter: Meter

    def file_system(self, **options):
        options |= self.storage_options
        return fsspec.filesystem(self.protocol, skip_instance_cache=True, **options)

    def traffic(self):
        """Returns the requests that the store has received since the last call."""
        return self.meter.take(self.stored_bucket)


class Pair:
    """The `direct` side and the side that goes `through` Arustio. `store` is not metered."""

    def __init__(self, store, kind, direct, through):
        self.store = store
        self.kind, self.direct, self.through = kind, direct, through

    def __iter__(self):
        return iter((self.direct, self.through))

    def compare_buckets(self, is_repeatable=True):
        """Returns the mismatches of the objects in MinIO.

        Unless the program `is_repeatable`, its data and the random parts of its keys are ignored.
        """
        return compare("bucket", *(self._describe(s.stored_bucket, is_repeatable) for s in self))

    def _describe(self, bucket, is_repeatable):
        pages = self.store.get_paginator("list_object_versions").paginate(Bucket=bucket)
        versions = list(filter(None, pages.search("Versions")))
        objects, large = {}, set()
        for key in [version["Key"] for version in versions if version["IsLatest"]]:
            stored = self.store.get_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED")
            if stored["ContentLength"] > MAX_SMALL_OBJECT_BYTES:
                large.add(RANDOM_NAME.sub("RANDOM", key))
            md5 = hashlib.md5(stored["Body"].read()).hexdigest()
            found = {name: stored[name] for name in STORED_HEADERS if name in stored}
            found["Versions"] = sum(version["Key"] == key for version in versions)
            if stored["ResponseMetadata"]["HTTPHeaders"].get("x-amz-tagging-count"):
                tags = self.store.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]
                found["Tags"] = {tag["Key"]: tag["Value"] for tag in tags}
            if is_repeatable:
                found["MD5"] = md5
                found |= {name: stored[name] for name in stored if name.startswith("Checksum")}
                # With KMS, only the number of parts in an ETag is repeatable.
                random = "^.[0-9a-f]{32}" if self.kind == "company" else "^$"
                found["ETag"] = re.sub(random, '"random', stored["ETag"])
            objects.setdefault(RANDOM_NAME.sub("RANDOM", key), []).append(found)
        uploads = self.store.list_multipart_uploads(Bucket=bucket).get("Uploads", [])
        return {
            "Keys": {key: len(found) for key, found in objects.items()},
            "Small": {key: found[0] for key, found in objects.items() if key not in large},
            "Large": {key: found[0] for key, found in objects.items() if key in large},
            "Uploads": sorted(upload["Key"] for upload in uploads),
        }


class Servers(Cluster):
    """An Arustio server and MinIO, with a meter in front of MinIO."""

    def __init__(self, bin_dir, directory):
        super().__init__(bin_dir, directory)
        self._numbers = itertools.count()
        try:
            self._start_minio()
        except BaseException:
            self.close()
            raise
        self._arustio_s3 = self.endpoint.boto3()

    def pair(self, kind, objects=None):
        """Returns new buckets with `objects`, which map keys to arguments of `put_object`.

        Arustio has neither data nor metadata of those objects.
        """
        name = f"bucket-{next(self._numbers)}"
        mounted = f"mounted-{name}"
        for bucket in name, mounted:
            self._create_bucket(bucket, kind, objects or {})
        minio = self._metered
        options = {
            "endpoint": minio.url,
            "access_key_id": minio.access_key_id,
            "secret_access_key": "env:AWS_SECRET_ACCESS_KEY",
        }
        flags = [f"-o{option}={value}" for option, value in options.items()]
        self.run("arustio", "fs", "mount", *flags, f"/{name}", f"s3://{mounted}", env=minio.env)
        self._meter.take(mounted)

        def side(endpoint, s3, stored, protocol, options):
            directory = self.directory / stored
            directory.mkdir()
            return Side(endpoint, s3, name, stored, protocol, options, directory, self._meter)

        s3fs_options = {
            "endpoint_url": minio.url,
            "key": minio.access_key_id,
            "secret": minio.secret_access_key,
            "client_kwargs": {"region_name": REGION},
        }
        server = {"server": self.env["ARUSTIO_SERVER"]}
        direct = side(minio, self._metered_s3, name, "s3", s3fs_options)
        through = side(self.endpoint, self._arustio_s3, mounted, "arustio", server)
        return Pair(self._minio_s3, kind, direct, through)

    def _create_bucket(self, bucket, kind, objects):
        s3 = self._minio_s3
        s3.create_bucket(Bucket=bucket)
        if kind == "company":
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
            default = {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": KMS_KEY}
            rules = {"Rules": [{"ApplyServerSideEncryptionByDefault": default}]}
            s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration=rules)
        tags = {"Tagging": "team=ml&retention=1y"} if kind == "company" else {}
        for key, arguments in objects.items():
            s3.put_object(Bucket=bucket, Key=key, **tags | arguments)

    def _start_minio(self):
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        minio = Endpoint(f"http://127.0.0.1:{port}", "minio-user", "minio-secret")
        env = {
            "MINIO_ROOT_USER": minio.access_key_id,
            "MINIO_ROOT_PASSWORD": minio.secret_access_key,
            "MINIO_KMS_SECRET_KEY": f"{KMS_KEY}:{base64.b64encode(bytes(32)).decode()}",
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
        }
        command = "minio", "server", f"--address=127.0.0.1:{port}", self.directory / "minio"
        # MinIO prints its URL when it is ready. Later messages would fill a pipe that is not read.
        process = self.start("minio", "sh", "-c", 'exec "$@" 2>&1', "sh", *command, env=env)
        assert any(line.startswith("API:") for line in process.stdout), "MinIO has not started"
        threading.Thread(target=process.stdout.read, daemon=True).start()
        self._meter = self.enter_context(Meter(port))
        self._metered = dataclasses.replace(minio, url=self._meter.url)
        self._minio_s3, self._metered_s3 = minio.boto3(), self._metered.boto3()
