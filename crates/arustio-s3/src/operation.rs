//! The operations, query parameters and headers that the endpoint implements.
//!
//! A request that asks for anything else fails with `NotImplemented`. Ignoring the unknown part
//! would be unsafe: s3s routes a `PUT` with an unknown subresource to `PutObject`, and a client
//! that requests retention must not get a successful response.

use http::HeaderMap;
use s3s::{S3Result, s3_error};

use crate::names::check_fits_xml;
use crate::screen::Query;

/// An operation that the endpoint implements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Operation {
    /// The operation's name in the S3 API.
    pub(crate) name: &'static str,
    /// Whether the operation changes anything.
    pub(crate) is_mutation: bool,
    parameters: &'static [&'static str],
}

/// The query parameters of all operations that change nothing.
const READ_PARAMETERS: &[&str] = &[
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "key-marker",
    "location",
    "marker",
    "prefix",
    "start-after",
    "tagging",
    "upload-id-marker",
    "uploadId",
    "uploads",
    "version-id-marker",
    "versionId",
    "versioning",
    "versions",
];

/// The query parameters that a listing with `encoding-type=url` encodes in its response.
const KEY_PARAMETERS: [&str; 5] = ["delimiter", "key-marker", "marker", "prefix", "start-after"];

const OPERATIONS: [Operation; 25] = [
    Operation::read("GetObject"),
    Operation::read("HeadObject"),
    Operation::read("GetBucketLocation"),
    Operation::read("GetBucketVersioning"),
    Operation::read("GetObjectTagging"),
    Operation::read("HeadBucket"),
    Operation::read("ListBuckets"),
    Operation::read("ListMultipartUploads"),
    Operation::read("ListObjectVersions"),
    Operation::read("ListObjects"),
    Operation::read("ListObjectsV2"),
    Operation::read("ListParts"),
    Operation::mutation("AbortMultipartUpload", &["uploadId"]),
    Operation::mutation("CompleteMultipartUpload", &["uploadId"]),
    Operation::mutation("CopyObject", &[]),
    Operation::mutation("CreateBucket", &[]),
    Operation::mutation("CreateMultipartUpload", &["uploads"]),
    Operation::mutation("DeleteBucket", &[]),
    Operation::mutation("DeleteObject", &["versionId"]),
    Operation::mutation("DeleteObjectTagging", &["tagging", "versionId"]),
    Operation::mutation("DeleteObjects", &["delete"]),
    Operation::mutation("PutObject", &[]),
    Operation::mutation("PutObjectTagging", &["tagging", "versionId"]),
    Operation::mutation("UploadPart", &["partNumber", "uploadId"]),
    Operation::mutation("UploadPartCopy", &["partNumber", "uploadId"]),
];

/// The prefixes of the headers that request an unsupported feature, with the values that do not.
const UNSUPPORTED_HEADERS: [(&str, &[&str]); 13] = [
    (
        "x-amz-acl",
        &["private", "bucket-owner-full-control", "bucket-owner-read"],
    ),
    ("x-amz-bucket-object-lock-enabled", &["false", "False"]),
    ("x-amz-copy-source-server-side-encryption", &[]),
    ("x-amz-expected-bucket-owner", &[]),
    ("x-amz-grant-", &[]),
    ("x-amz-if-match-initiated-time", &[]),
    ("x-amz-mfa", &[]),
    ("x-amz-object-lock-", &["OFF"]),
    ("x-amz-rename-source", &[]),
    ("x-amz-server-side-encryption-customer-", &[]),
    ("x-amz-source-expected-bucket-owner", &[]),
    ("x-amz-website-redirect-location", &[]),
    ("x-amz-write-offset-bytes", &[]),
];

impl Operation {
    /// Returns the operation called `name`, or `NotImplemented`.
    pub(crate) fn find(name: &str) -> S3Result<Self> {
        let found = OPERATIONS.iter().find(|operation| operation.name == name);
        let missing = || s3_error!(NotImplemented, "Arustio does not implement {name}");
        found.copied().ok_or_else(missing)
    }

    /// Fails with `NotImplemented` if a query parameter or header requests an unsupported feature,
    /// and with `InvalidArgument` if the response could not repeat a parameter.
    pub(crate) fn check(self, query: &Query, headers: &HeaderMap) -> S3Result<()> {
        let encodes_keys = query.contains_key("encoding-type");
        for (name, value) in query {
            if !(encodes_keys && KEY_PARAMETERS.contains(&name.as_str())) {
                check_fits_xml(value, "remove it, or list with encoding-type=url")?;
            }
            // A subresource has no value. Other parameters cannot make a read do any harm.
            let is_ignored = name.starts_with("x-")
                || name.starts_with("X-")
                || (!self.is_mutation && (!value.is_empty() || name.starts_with("response-")));
            if !is_ignored && !self.parameters.contains(&name.as_str()) {
                return Err(s3_error!(
                    NotImplemented,
                    "Arustio does not implement the query parameter {name} for {}",
                    self.name
                ));
            }
        }
        for (name, value) in headers {
            let is_unsupported = |(prefix, harmless): &(&str, &[&str])| {
                name.as_str().starts_with(prefix) && !harmless.iter().any(|text| value == text)
            };
            if !value.is_empty() && UNSUPPORTED_HEADERS.iter().any(is_unsupported) {
                return Err(s3_error!(
                    NotImplemented,
                    "Arustio does not implement what the header {name} requests; remove the header"
                ));
            }
        }
        Ok(())
    }

    /// Returns whether the request body is an XML document.
    pub(crate) fn has_xml_body(self) -> bool {
        matches!(
            self.name,
            "CompleteMultipartUpload" | "CreateBucket" | "DeleteObjects" | "PutObjectTagging"
        )
    }

    /// Returns whether S3 clients expect that a response with status 200 may contain an error.
    pub(crate) fn may_fail_late(self) -> bool {
        matches!(
            self.name,
            "CompleteMultipartUpload" | "CopyObject" | "UploadPartCopy"
        )
    }

    const fn read(name: &'static str) -> Self {
        Self {
            name,
            is_mutation: false,
            parameters: READ_PARAMETERS,
        }
    }

    const fn mutation(name: &'static str, parameters: &'static [&'static str]) -> Self {
        Self {
            name,
            is_mutation: true,
            parameters,
        }
    }
}
