"""The options of s3fs: those that a write applies, those without effect, and those that fail."""

from typing import Any
from urllib.parse import parse_qsl

# The options of a file system that have no meaning here. The mount determines the store and its
# credentials, and the client its buffers, caches and concurrency.
IGNORED_OPTIONS = frozenset(
    {"use_listings_cache", "listings_expiry_time", "max_paths", "local_expiry_check"}
    | {"block_size", "default_block_size", "default_cache_type", "default_fill_cache"}
    | {"anon", "key", "secret", "username", "password", "profile", "session", "requester_pays"}
    | {"endpoint_url", "use_ssl", "cache_regions", "client_kwargs", "config_kwargs"}
    | {"max_concurrency", "batch_size", "fixed_upload_size", "loop"}
)

_HEADERS = frozenset(
    {"CacheControl", "ContentDisposition", "ContentEncoding", "ContentLanguage", "ContentType"}
)
_STORAGE = frozenset(
    {"ServerSideEncryption", "SSEKMSKeyId", "SSEKMSEncryptionContext", "BucketKeyEnabled"}
    | {"StorageClass"}
)
_APPLIED = _HEADERS | _STORAGE | {"Metadata", "Tagging"}
# The mount determines who pays, and the client checksums its uploads itself.
_WITHOUT_EFFECT = frozenset({"RequestPayer", "ChecksumAlgorithm", "ChecksumMode"})
# These grant nothing to anyone but the bucket's owner.
_PRIVATE_ACLS = ("private", "bucket-owner-full-control", "bucket-owner-read")
_LOWERCASE_NAMES = ("acl", "version_id", "versions", "version_aware", "s3_additional_kwargs")


def request_options(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the options that a write applies. Those of the S3 API are capitalized.

    Raises:
        ValueError: An option requests something that Arustio would not do.
    """
    applied = {}
    for name, value in options.items():
        if not value or not (name[:1].isupper() or name in _LOWERCASE_NAMES):
            continue
        if name in _APPLIED:
            applied[name] = value
        elif name not in _WITHOUT_EFFECT and not (name.lower() == "acl" and value in _PRIVATE_ACLS):
            raise ValueError(f"the S3 option {name} is not supported; remove it, or use s3fs")
    return applied


def copy_options(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the options that a copy applies. As in S3, headers and tags need a directive."""
    options = dict(options)
    directives = [options.pop(name, None) for name in ("MetadataDirective", "TaggingDirective")]
    given = request_options(options)
    applied = {name: value for name, value in given.items() if name in _STORAGE}
    if directives[0] == "REPLACE":
        applied |= {name: value for name, value in given.items() if name in _HEADERS}
        applied["Metadata"] = given.get("Metadata", {})
    if directives[1] == "REPLACE":
        applied["Tagging"] = given.get("Tagging", "")
    return applied


def to_native(options: dict[str, Any]) -> dict[str, Any] | None:
    """Converts the result of `request_options` or `copy_options` for the native module."""
    if not options:
        return None
    encryption_details = _STORAGE.intersection(options) - {"StorageClass", "BucketKeyEnabled"}
    if encryption_details and "ServerSideEncryption" not in options:
        raise ValueError(f"the S3 option {min(encryption_details)} needs ServerSideEncryption")
    metadata, tags = options.get("Metadata"), options.get("Tagging")
    return {
        "headers": {_header_name(name): options[name] for name in _HEADERS.intersection(options)},
        "metadata": None if metadata is None else {k.lower(): v for k, v in metadata.items()},
        "tags": None if tags is None else dict(parse_qsl(tags, keep_blank_values=True)),
        "encryption": options.get("ServerSideEncryption"),
        "key_id": options.get("SSEKMSKeyId"),
        "context": options.get("SSEKMSEncryptionContext"),
        "bucket_key": options.get("BucketKeyEnabled"),
        "storage_class": options.get("StorageClass"),
    }


def _header_name(option: str) -> str:
    return "".join(f"-{c}" if c.isupper() else c for c in option).lower().lstrip("-")
