//! The object stores that the server can emulate.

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
    /// Cloudflare R2: ignores the same preconditions on `DELETE` and copies as MinIO. In addition,
    /// a copy source must not start with a slash, `UploadPartCopy` rejects preconditions, and all
    /// parts of an upload except the last must have the same size.
    R2,
    /// Alibaba OSS: responds with 501 to a request that has a precondition on the object it
    /// modifies.
    Oss,
    /// Google Cloud Storage through its S3-compatible API: ignores preconditions on the object
    /// being modified, and does not support `UploadPartCopy`.
    Gcs,
    /// A hypothetical worst-case store: ignores all preconditions except on reads, including those
    /// on the source of a copy.
    NoPreconditions,
}

impl Profile {
    /// All profiles.
    pub const ALL: [Self; 6] = [
        Self::Aws,
        Self::Minio,
        Self::R2,
        Self::Oss,
        Self::Gcs,
        Self::NoPreconditions,
    ];
}
