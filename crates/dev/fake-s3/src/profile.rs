//! The object stores that the server can emulate.
//!
//! A source such as `ceph/ceph#63348` is an issue or a pull request on GitHub.

/// The object store that the server emulates where S3 implementations differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// AWS S3: enforces all preconditions.
    #[default]
    Aws,
    /// MinIO: `DELETE` ignores its precondition, `CopyObject` ignores the precondition on its
    /// destination, a multipart upload to a key that ends in `/` is rejected, and a listing that
    /// starts inside a common prefix skips that prefix. Preconditions on `PUT`, on the source of a
    /// copy, and on completing an upload are enforced.
    Minio,
    /// MinIO with SSE-KMS: in addition, `HEAD` reports another ETag for a directory marker than
    /// its `PUT` and listings do. Observed on the release of 2025-01-20.
    MinioKms,
    /// Ceph RGW, as observed on version 16.2.15:
    ///
    /// - `If-Match` on a `PUT` fails if the ETag is quoted (`ceph/ceph#63348`).
    /// - Deletes, copies and the completion of an upload ignore all preconditions.
    /// - The response to a completion has an empty ETag.
    Ceph,
    /// SeaweedFS, as observed on version 4.18: lists directory by directory instead of in byte
    /// order, and cannot copy a directory marker.
    SeaweedFs,
    /// Backblaze B2: responds with 501 to a conditional write (`lance-format/lance#5614`).
    B2,
    /// Cloudflare R2: ignores the same preconditions on `DELETE` and copies as MinIO. In addition,
    /// a copy source must not start with a slash, `UploadPartCopy` rejects preconditions, and all
    /// parts of an upload except the last must have the same size.
    ///
    /// R2 decompresses a gzip-encoded object unless the request accepts gzip
    /// (`rclone/rclone#8137`). This server rejects such a read instead. See also
    /// [`limit_writes_per_key`](crate::S3ServerBuilder::limit_writes_per_key).
    R2,
    /// Alibaba OSS: responds with 501 to a request that has a precondition on the object it
    /// modifies.
    Oss,
    /// Google Cloud Storage through its S3-compatible API: ignores preconditions on the object
    /// being modified, and does not support `UploadPartCopy`.
    ///
    /// It responds with 411 to a `POST` or `PUT` without `Content-Length`
    /// (`apache/arrow-rs-object-store#495`). See also
    /// [`limit_writes_per_key`](crate::S3ServerBuilder::limit_writes_per_key).
    Gcs,
    /// A hypothetical worst-case store: ignores all preconditions except on reads, including those
    /// on the source of a copy.
    NoPreconditions,
}

impl Profile {
    /// All profiles.
    pub const ALL: [Self; 10] = [
        Self::Aws,
        Self::Minio,
        Self::MinioKms,
        Self::Ceph,
        Self::SeaweedFs,
        Self::B2,
        Self::R2,
        Self::Oss,
        Self::Gcs,
        Self::NoPreconditions,
    ];
}
