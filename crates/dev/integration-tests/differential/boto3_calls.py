"""Generates boto3 calls, and evaluates them on both sides.

The control is MinIO, so no call is generated for which MinIO departs from Amazon S3.
"""

import base64
import datetime
import hashlib
import re
from urllib.parse import unquote

from botocore.exceptions import BotoCoreError, ClientError, ParamValidationError

from cluster import MIB
from generator import DIRECTORIES, Generator
from sides import KMS_KEY
from support import random_bytes

# The fields whose values each server chooses. Only their presence is compared.
OPAQUE_FIELDS = {
    *("LastModified", "Initiated", "Owner", "Initiator", "UploadId"),
    *("ContinuationToken", "NextContinuationToken", "NextMarker"),
}
# The fields that MinIO omits or fills in differently from Amazon S3, by the calls that return them.
UNRELIABLE_FIELDS = {
    "get_object|head_object|complete_multipart_upload": {"ChecksumType"},
    "copy_object|_multipart_upload|upload_part_copy": {"ServerSideEncryption", "SSEKMSKeyId"},
    "list_parts": {"MaxParts", "NextPartNumberMarker"},
}
WRONG_ETAG = f'"{"0" * 32}"'


class Code(str):
    """An argument that is an expression."""

    __repr__ = str.__str__


def call(method, **arguments):
    return f"s3.{method}(Bucket=bucket{_format(arguments)})"


def _format(arguments):
    return "".join(f", {n}={v!r}" if n else f", **{v!r}" for n, v in arguments.items())


class Boto3Generator(Generator):
    WEIGHTS = {  # noqa: RUF012
        "put": 20,
        "bad_put": 2,
        "put_marker": 2,
        "get": 16,
        "head": 8,
        "copy": 7,
        "list": 8,
        "list_pages": 4,
        "delete": 6,
        "delete_many": 2,
        "tagging": 5,
        "start_upload": 2,
        "continue_upload": 9,
    }

    def __init__(self, seed, kind):
        super().__init__(seed, kind)
        # The keys that may have another storage class than `STANDARD`.
        self._reduced_keys = set()
        self._multipart_keys = set()
        self._upload_count = 0
        # The key, the checksum arguments and the part numbers of each open upload, by its variable.
        self._uploads = {}

    def put(self):
        key = self._file() if self.chance(0.3) else self.new_key()
        arguments = self._headers() | self._storage(key) | self._write_condition(key)
        if self.chance(0.15):
            arguments["ChecksumAlgorithm"] = self.pick("CRC32", "SHA1", "SHA256")
        return call("put_object", Key=key, Body=Code(self.data()), **arguments)

    def bad_put(self):
        digest = base64.b64encode(bytes(16)).decode()
        faults = [
            {"ContentMD5": digest},
            {"ChecksumCRC32": "AAAAAA=="},
            {"Tagging": "&".join(f"k{n}=v" for n in range(11))},
            {"Tagging": "a=1&a=2"},
            {"StorageClass": "UNKNOWN"},
            {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "unknown"},
        ]
        return call("put_object", Key=self._file(), Body=Code(self.data(100)), **self.pick(*faults))

    def put_marker(self):
        self.keys.add(key := self.pick(*DIRECTORIES[1:]))
        return call("put_object", Key=key, **self.pick({}, {"Metadata": {"mode": "16832"}}))

    def get(self):
        key, arguments = self._read()
        if self.chance(0.05):
            arguments |= {"ResponseContentType": "a/b", "ResponseCacheControl": "no-store"}
        return call("get_object", Key=key, **arguments)

    def head(self):
        key, arguments = self._read()
        if self.chance(0.3):
            arguments["ChecksumMode"] = "ENABLED"
        return call("head_object", Key=key, **arguments)

    def copy(self):
        source = self._file()
        key = source if self.chance(0.15) else self.new_key()
        if key == source and key in self._multipart_keys:
            # MinIO would keep the ETag.
            return None
        arguments = self._storage(key)
        if source in self._reduced_keys:
            # MinIO would keep the source's class.
            arguments.setdefault("StorageClass", "STANDARD")
        if "Tagging" in arguments:
            arguments["TaggingDirective"] = "REPLACE"
        # MinIO accepts some copies onto the source that Amazon S3 rejects as changing nothing.
        if self.chance(0.3) or key == source:
            arguments |= self._headers() | {"MetadataDirective": "REPLACE"}
        if self.chance(0.15):
            condition = self.pick("CopySourceIfMatch", "CopySourceIfNoneMatch")
            arguments[condition] = self._etag(source)
        return call("copy_object", Key=key, CopySource=Code(f"source({source!r})"), **arguments)

    def list(self):
        method, arguments = self._listing()
        if self.chance(0.1):
            # MinIO cannot page a listing with such a delimiter.
            return call(method, **arguments | {"Delimiter": "="})
        # MinIO counts deleted versions, and markers under a common prefix, toward a page's size.
        if self.chance(0.5) and self.kind == "plain" and "Delimiter" not in arguments:
            # With `MaxKeys=1`, MinIO reports nothing after a key that equals the prefix.
            arguments["MaxKeys"] = self.pick(2 if arguments["Prefix"] in self.keys else 1, 2, 5)
        if self.chance(0.25):
            # MinIO rejects a start key without the prefix, and can end a short page too early.
            arguments.pop("MaxKeys", None)
            keys = [key for key in sorted(self.keys) if key.startswith(arguments["Prefix"])]
            start = {"list_objects": "Marker", "list_objects_v2": "StartAfter"}[method]
            arguments |= {start: self.pick(*keys)} if keys else {}
        return call(method, **arguments)

    def list_pages(self):
        method, arguments = self._listing()
        return f"all_pages({method!r}, MaxKeys={self.pick(2, 3, 7)}{_format(arguments)})"

    def delete(self):
        self.keys.discard(key := self.key())
        return call("delete_object", Key=key)

    def delete_many(self):
        keys = sorted({self.key() for _ in range(self.pick(1, 3, 8))})
        self.keys -= {*keys}
        request = {"Objects": [{"Key": key} for key in keys], "Quiet": self.chance(0.3)}
        return call("delete_objects", Delete=request)

    def tagging(self):
        key = self._file()
        tags = {"TagSet": [{"Key": "stage", "Value": self.pick("raw", "a b+c", "")}]}
        return self.pick(
            call("get_object_tagging", Key=key),
            call("get_object_tagging", Key=key),
            call("put_object_tagging", Key=key, Tagging=tags),
            call("delete_object_tagging", Key=key),
        )

    def start_upload(self):
        self._upload_count += 1
        name, key = f"upload{self._upload_count}", self.any_key()
        checksum = self.pick({}, {}, {"ChecksumAlgorithm": self.pick("CRC32", "SHA256")})
        self._uploads[name] = key, checksum, []
        arguments = self._headers() | self._storage(key) | checksum
        return f"({name} := {call('create_multipart_upload', Key=key, **arguments)})"

    def continue_upload(self):
        if not self._uploads:
            return None
        name = self.pick(*self._uploads)
        key, checksum, parts = self._uploads[name]
        upload = {"Key": key, "UploadId": Code(f"{name}['UploadId']")}
        if not parts or self.chance(0.3):
            parts.append(number := self.pick(1, 2, 3) if parts else 1)
            upload["PartNumber"] = number
            if self.chance(0.2) and not checksum:
                source = {"CopySource": Code(f"source({self._file()!r})")}
                source |= self.pick({}, {"CopySourceRange": "bytes=0-49"})
                part = call("upload_part_copy", **upload, **source)
            else:
                body = self.data(5 * MIB if number == 1 and self.chance(0.4) else 1000)
                part = call("upload_part", **upload, Body=Code(body), **checksum)
            return f"({name}_{number} := {part})"
        if self.chance(0.2):
            return call("list_parts", **upload)
        if self.chance(0.15):
            del self._uploads[name]
            return call("abort_multipart_upload", **upload)
        del self._uploads[name]
        self.keys.add(key)
        self._multipart_keys.add(key)
        # Several parts can be too small, and the order of two errors is not specified.
        condition = self._write_condition(key) if len({*parts}) == 1 else {}
        listed = ", ".join(f"{number}: {name}_{number}" for number in sorted({*parts}))
        upload["MultipartUpload"] = Code(f"parts({{{listed}}}, {bool(checksum)})")
        return call("complete_multipart_upload", **upload, **condition)

    def _file(self):
        key = self.key()
        return self.any_key() if key.endswith("/") else key

    def _etag(self, key):
        return Code(f"etag({key!r})") if self.chance(0.6) else WRONG_ETAG

    def _headers(self):
        choices = {
            "ContentType": self.pick("text/plain; charset=utf-8", "application/json"),
            "CacheControl": "max-age=60",
            "ContentDisposition": 'attachment; filename="a b.txt"',
            "ContentEncoding": "gzip",
            "ContentLanguage": "de",
            "Expires": "2040-01-02T03:04:05Z",
            "Metadata": self.pick({"color": "blue"}, {"mtime": "1700000000.5", "two-words": "a b"}),
        }
        return {name: value for name, value in choices.items() if self.chance(0.2)}

    def _storage(self, key):
        arguments = {}
        if self.chance(0.2):
            arguments["Tagging"] = self.pick("team=ml", "a=1&b=x%20y")
        if self.chance(0.1):
            arguments["StorageClass"] = self.pick("STANDARD", "REDUCED_REDUNDANCY")
            self._reduced_keys.add(key)
        if self.kind == "company" and self.chance(0.25):
            kms = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": KMS_KEY}
            arguments |= self.pick(kms, {"ServerSideEncryption": "AES256"})
        return arguments

    def _write_condition(self, key):
        if self.chance(0.85):
            return {}
        # MinIO ignores `If-Match` for a key that does not exist.
        if_match = Code(f"if_exists({key!r}, IfMatch={self._etag(key)!r})")
        return self.pick({"IfNoneMatch": "*"}, {"": if_match})

    def _read(self):
        key, arguments = self.key(), {}
        if self.chance(0.3) and not key.endswith("/"):
            ranges = "0-0", "0-99", "50-", "-10", "999-2000", "65000-270000", "9000000-"
            arguments["Range"] = f"bytes={self.pick(*ranges)}"
            # MinIO evaluates the range before a condition, so the condition must hold.
            arguments |= self.pick({}, {"IfMatch": Code(f"etag({key!r})")})
        elif self.chance(0.2):
            arguments[self.pick("IfMatch", "IfNoneMatch")] = self._etag(key)
        elif self.chance(0.1):
            time = self.pick(Code(f"modified({key!r})"), "2001-01-01T00:00:00Z")
            arguments[self.pick("IfModifiedSince", "IfUnmodifiedSince")] = time
        return key, arguments

    def _listing(self):
        key = self.key()
        prefix = self.pick("", self.pick(*DIRECTORIES), key[: self.random.randint(0, len(key))])
        delimiter = self.pick({}, {"Delimiter": "/"})
        method = self.pick("list_objects", "list_objects_v2", "list_objects_v2")
        return method, {"Prefix": prefix} | delimiter


class Boto3Interpreter:
    """Evaluates a call on both sides, and returns two results that can be compared."""

    interface = "s3"

    def __init__(self, pair):
        self._sides = [_Session(side, pair.store, pair.kind) for side in pair]

    def __call__(self, call):
        return [side.evaluate(call) for side in self._sides]


class _Session:
    """The variables of one side's calls."""

    def __init__(self, side, store, kind):
        self._side, self._has_random_etags = side, kind == "company"
        self._md5s = {hashlib.md5().hexdigest()}
        self._random_etags = {}
        self._call_count = 0
        self._modified = {}
        self._variables = {
            "s3": side.s3,
            "bucket": side.bucket,
            "data": self._data,
            "source": lambda key: {"Bucket": side.bucket, "Key": key},
            "etag": lambda key: self._head(key).get("ETag", WRONG_ETAG),
            "modified": lambda key: self._head(key).get("LastModified", "2001-01-01T00:00:00Z"),
            "if_exists": lambda key, **arguments: arguments if self._head(key) else {},
            "put_in_store": lambda key, body=b"": store.put_object(
                Bucket=side.stored_bucket, Key=key, Body=body
            ),
            "parts": _parts,
            "all_pages": self._all_pages,
        }

    def evaluate(self, call):
        self._call_count += 1
        try:
            response = eval(call, self._variables)
        except ClientError as error:
            fields = error.response["Error"]
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            size = "get_object" in call and fields.get("ActualObjectSize")
            code = fields["Code"].replace("XAmzContentChecksumMismatch", "BadDigest")
            return {"Error": f"{status} {code}" + (f" of {size} bytes" if size else "")}
        except ParamValidationError:
            raise
        except (BotoCoreError, NameError) as error:
            # A variable is not defined if the call that assigns it has failed.
            return {"Error": type(error).__name__}
        result = self._normalize(response)
        if result.get("ContentRange") == "bytes 0--1/0":
            # This is MinIO's response to a suffix range of an empty object.
            result["ResponseMetadata"] = 200
            del result["ContentRange"]
        for methods, fields in UNRELIABLE_FIELDS.items():
            if re.search(rf"({methods})\(", call):
                result = {name: value for name, value in result.items() if name not in fields}
        if key := re.match(r"s3.(?:get|head)_object\(Bucket=bucket, Key='([^']*)'", call):
            previous = self._modified.get(key[1], response["LastModified"])
            self._modified[key[1]] = response["LastModified"]
            result["LastModifiedHasDecreased"] = response["LastModified"] < previous
        return result

    def _normalize(self, value, name=None):
        if name in OPAQUE_FIELDS:
            return "present"
        match name, value:
            case "ResponseMetadata", _:
                return value["HTTPStatusCode"]
            case "Body", _:
                return hashlib.md5(value.read()).hexdigest()
            case "Location", _:
                return unquote(value).replace(self._side.endpoint.url, "ENDPOINT")
            case "Prefix", _:
                # boto3 does not decode it for `list_objects`, and a space has two encodings.
                return value.replace("%20", "+") if "%2" in value else value
            case "ETag", _ if self._has_random_etags and value.strip('"') not in self._md5s:
                # An ETag gets the number of the first call that returns it, so it must change
                # exactly when MinIO's does.
                number = self._random_etags.setdefault(value, self._call_count)
                return re.sub("[0-9a-f]{32}", f"random {number}", value)
            case "Contents", _:
                by_key = {entry["Key"]: self._normalize(entry) for entry in value}
                return {"Keys": [entry["Key"] for entry in value]} | by_key
            case (("TagSet" | "Deleted"), _):
                # Their order is not specified.
                return {e["Key"]: self._normalize(e) for e in sorted(value, key=lambda e: e["Key"])}
            case "Parts", _:
                return {part["PartNumber"]: self._normalize(part) for part in value}
            case _, dict():
                return {name: self._normalize(field, name) for name, field in value.items()}
            case _, datetime.datetime():
                return value.isoformat()
        return value

    def _data(self, size, seed):
        data = random_bytes(size, seed)
        self._md5s.add(hashlib.md5(data).hexdigest())
        return data

    def _head(self, key):
        try:
            return self._side.s3.head_object(Bucket=self._side.bucket, Key=key)
        except ClientError:
            return {}

    def _all_pages(self, method, **arguments):
        pages = self._side.s3.get_paginator(method).paginate(Bucket=self._side.bucket, **arguments)
        result = pages.build_full_result()
        return {name: result.get(name, []) for name in ("Contents", "CommonPrefixes")}


def _parts(responses, has_checksums):
    """Returns the argument that completes an upload, from the response of each part number."""
    fields = ("ETag", "ChecksumCRC32", "ChecksumSHA256") if has_checksums else ("ETag",)
    parts = [(n, response.get("CopyPartResult", response)) for n, response in responses.items()]
    return {"Parts": [{"PartNumber": n} | {f: p[f] for f in fields if f in p} for n, p in parts]}
