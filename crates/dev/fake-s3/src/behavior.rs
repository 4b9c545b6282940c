//! The behaviors in which S3-compatible stores differ.
//!
//! All differences are in this one table. The request handlers consult it and never test for a
//! specific store.

use s3s::{S3Result, s3_error};

use super::condition::Conditions;
use super::profile::Profile;

/// How a store handles a precondition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConditionSupport {
    /// The store enforces the precondition.
    Enforced,
    /// The store silently ignores the precondition.
    Ignored,
    /// The store rejects a request that has the precondition with 501 `NotImplemented`.
    NotImplemented,
}

impl ConditionSupport {
    /// Returns the `requested` preconditions if the emulated store enforces them, or no
    /// preconditions if it ignores them. Fails if the store rejects preconditions.
    pub(crate) fn effective(self, requested: Conditions) -> S3Result<Conditions> {
        match self {
            Self::Enforced => Ok(requested),
            Self::Ignored => Ok(Conditions::default()),
            Self::NotImplemented
                if requested.if_match.is_none() && requested.if_none_match.is_none() =>
            {
                Ok(requested)
            }
            Self::NotImplemented => Err(s3_error!(
                NotImplemented,
                "a header you provided implies functionality that is not implemented"
            )),
        }
    }
}

/// The implementation-specific behavior of one kind of store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreBehavior {
    /// Support for preconditions on `PutObject`.
    pub(crate) write: ConditionSupport,
    /// Support for preconditions on `CompleteMultipartUpload`.
    pub(crate) complete: ConditionSupport,
    /// Support for `If-Match` on deletes.
    pub(crate) delete: ConditionSupport,
    /// Support for preconditions on the source of `CopyObject`.
    pub(crate) copy_source: ConditionSupport,
    /// Support for preconditions on the destination of `CopyObject`.
    pub(crate) copy_target: ConditionSupport,
    /// Support for preconditions on the source of `UploadPartCopy`.
    pub(crate) part_source: ConditionSupport,
    /// Whether `UploadPartCopy` is supported.
    pub(crate) copies_parts: bool,
    /// Whether `x-amz-copy-source` may start with a slash.
    pub(crate) allows_source_slash: bool,
    /// Whether all parts of a multipart upload except the last must have the same size.
    pub(crate) equal_parts: bool,
    /// Whether a listing with `start-after` skips the entire common prefix that contains that key.
    pub(crate) start_after_skips_prefix: bool,
    /// Whether a multipart upload can be created for a key that ends with a slash.
    pub(crate) allows_dir_key_uploads: bool,
    /// Whether a directory marker can be the source of a copy.
    pub(crate) copies_markers: bool,
    /// Whether `If-Match` on `PutObject` fails if its ETag is quoted.
    pub(crate) rejects_quoted_if_match: bool,
    /// Whether `ListObjectsV2` sorts by path component instead of in byte order.
    pub(crate) lists_by_directory: bool,
    /// Whether `ListObjectsV2` of a versioned bucket has the common prefixes of deleted objects.
    pub(crate) lists_deleted_prefixes: bool,
    /// Whether `HEAD` reports the same ETag for a directory marker as a listing.
    pub(crate) consistent_marker_etags: bool,
    /// Whether the response to `CompleteMultipartUpload` has the object's ETag.
    pub(crate) completion_has_etag: bool,
    /// Whether the responses to copies and completions have the encryption headers.
    pub(crate) reports_all_encryption: bool,
    /// Whether every `POST` and `PUT` needs a `Content-Length` header.
    pub(crate) requires_content_length: bool,
    /// Whether a request must accept gzip to get the stored bytes of a gzip-encoded object.
    pub(crate) decompresses_gzip: bool,
    /// Whether an upload cannot create its object after the key was written or deleted. A completion
    /// then gets 409 if its condition holds, and succeeds without effect if it has none. See
    /// `CompleteMultipartUploadRequest` in botocore, and "Concurrent multipart upload operations" in
    /// the S3 user guide.
    pub(crate) overtakes_uploads: bool,
}

/// The behavior of AWS S3, without the rules that only it has.
const AWS_BEHAVIOR: StoreBehavior = StoreBehavior {
    write: ConditionSupport::Enforced,
    complete: ConditionSupport::Enforced,
    delete: ConditionSupport::Enforced,
    copy_source: ConditionSupport::Enforced,
    copy_target: ConditionSupport::Enforced,
    part_source: ConditionSupport::Enforced,
    copies_parts: true,
    allows_source_slash: true,
    equal_parts: false,
    start_after_skips_prefix: false,
    allows_dir_key_uploads: true,
    copies_markers: true,
    rejects_quoted_if_match: false,
    lists_by_directory: false,
    lists_deleted_prefixes: false,
    consistent_marker_etags: true,
    completion_has_etag: true,
    reports_all_encryption: true,
    requires_content_length: false,
    decompresses_gzip: false,
    overtakes_uploads: false,
};

impl Profile {
    pub(crate) const fn behavior(self) -> StoreBehavior {
        match self {
            Self::Aws => StoreBehavior {
                overtakes_uploads: true,
                ..AWS_BEHAVIOR
            },
            Self::Minio => StoreBehavior {
                delete: ConditionSupport::Ignored,
                copy_target: ConditionSupport::Ignored,
                start_after_skips_prefix: true,
                lists_deleted_prefixes: true,
                reports_all_encryption: false,
                allows_dir_key_uploads: false,
                ..AWS_BEHAVIOR
            },
            Self::MinioKms => StoreBehavior {
                consistent_marker_etags: false,
                ..Self::Minio.behavior()
            },
            Self::Ceph => StoreBehavior {
                rejects_quoted_if_match: true,
                complete: ConditionSupport::Ignored,
                delete: ConditionSupport::Ignored,
                copy_source: ConditionSupport::Ignored,
                copy_target: ConditionSupport::Ignored,
                part_source: ConditionSupport::Ignored,
                completion_has_etag: false,
                ..AWS_BEHAVIOR
            },
            Self::SeaweedFs => StoreBehavior {
                lists_by_directory: true,
                copies_markers: false,
                ..AWS_BEHAVIOR
            },
            Self::B2 => StoreBehavior {
                write: ConditionSupport::NotImplemented,
                ..AWS_BEHAVIOR
            },
            Self::R2 => StoreBehavior {
                decompresses_gzip: true,
                delete: ConditionSupport::Ignored,
                copy_target: ConditionSupport::Ignored,
                part_source: ConditionSupport::NotImplemented,
                allows_source_slash: false,
                equal_parts: true,
                ..AWS_BEHAVIOR
            },
            Self::Oss => StoreBehavior {
                write: ConditionSupport::NotImplemented,
                complete: ConditionSupport::NotImplemented,
                delete: ConditionSupport::NotImplemented,
                copy_target: ConditionSupport::NotImplemented,
                ..AWS_BEHAVIOR
            },
            Self::Gcs => StoreBehavior {
                write: ConditionSupport::Ignored,
                complete: ConditionSupport::Ignored,
                delete: ConditionSupport::Ignored,
                copy_target: ConditionSupport::Ignored,
                copies_parts: false,
                requires_content_length: true,
                ..AWS_BEHAVIOR
            },
            Self::NoPreconditions => StoreBehavior {
                write: ConditionSupport::Ignored,
                complete: ConditionSupport::Ignored,
                delete: ConditionSupport::Ignored,
                copy_source: ConditionSupport::Ignored,
                copy_target: ConditionSupport::Ignored,
                part_source: ConditionSupport::Ignored,
                ..AWS_BEHAVIOR
            },
        }
    }
}

impl StoreBehavior {
    /// Checks that this store accepts the format of the `x-amz-copy-source` header.
    pub(crate) fn check_source(&self, headers: &http::HeaderMap) -> S3Result<()> {
        let source = headers.get("x-amz-copy-source");
        let leading_slash = source.is_some_and(|source| source.as_bytes().starts_with(b"/"));
        if leading_slash && !self.allows_source_slash {
            return Err(s3_error!(InvalidArgument, "copy source bucket name"));
        }
        Ok(())
    }
}
