//! The payload, precondition and result types shared by writes, multipart uploads and copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::{ChecksumAlgorithm, Encryption, ObjectChecksum, ObjectHeaders, ObjectVersion};
use bytes::Bytes;

use crate::error::{KeyLocation, Result, UfsError};

/// The tags of an object, by key.
pub type ObjectTags = BTreeMap<String, String>;

/// How a store should hold a new object. The default leaves that to the mount and the bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StorageOptions {
    /// The server-side encryption. The write fails with `PermissionDenied` if it is weaker than the
    /// mount's, or names another key.
    pub encryption: Option<Encryption>,
    /// The storage class, such as `STANDARD_IA`.
    pub class: Option<String>,
    /// The checksum of all data, which the caller must have verified. The file reports it, and a
    /// store that supports checksums holds it if the object is written with one request.
    pub checksum: Option<ObjectChecksum>,
    /// The algorithm of the checksum that the store computes for a multipart upload, or for a copy
    /// with one request. It is ignored if the store does not support it.
    pub checksum_algorithm: Option<ChecksumAlgorithm>,
    /// Whether the CRC of a multipart upload covers its bytes, instead of its parts' checksums.
    pub full_object_checksum: bool,
    /// Whether a copy takes the place of its source. It then keeps the KMS key unless the mount has
    /// another one, and the class `STANDARD`. On Data Lake, it fails if its ACL would differ.
    pub keeps_source: bool,
    /// The permission bits, for a store that has those. A client sets them from the file's mode.
    pub permissions: Option<u32>,
}

/// Returns whether user metadata fits into the 2 KiB that S3 allows, but not with a write ID. `sizes`
/// has the bytes of each name and its value. MinIO also counts the prefix of each header.
pub(crate) fn is_metadata_full(sizes: impl Iterator<Item = usize> + Clone) -> bool {
    const MAX_BYTES: usize = 2048;
    const WRITE_ID_BYTES: usize = "arustio-write-id".len() + 32;
    [0, "x-amz-meta-".len()].into_iter().any(|prefix| {
        let bytes: usize = sizes.clone().map(|size| prefix + size).sum();
        bytes <= MAX_BYTES && bytes + prefix + WRITE_ID_BYTES > MAX_BYTES
    })
}

/// The data of a write, as a sequence of non-contiguous chunks. Cheap to clone.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Payload({} bytes)", self.len())]
pub struct Payload(Arc<[Bytes]>);

impl Payload {
    /// Returns the payload's total size in bytes.
    pub fn len(&self) -> u64 {
        self.0.iter().map(|chunk| chunk.len() as u64).sum()
    }

    /// Returns whether the payload has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the payload's chunks in order.
    pub fn chunks(&self) -> &[Bytes] {
        &self.0
    }

    /// Returns the payload as one contiguous buffer. Copies the data if there is more than one
    /// chunk.
    pub fn to_bytes(&self) -> Bytes {
        match &*self.0 {
            [] => Bytes::new(),
            [one] => one.clone(),
            many => many.concat().into(),
        }
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self(Arc::from([bytes]))
    }
}

impl From<Vec<Bytes>> for Payload {
    fn from(chunks: Vec<Bytes>) -> Self {
        Self(Arc::from(chunks))
    }
}

impl From<&'static str> for Payload {
    fn from(text: &'static str) -> Self {
        Bytes::from_static(text.as_bytes()).into()
    }
}

/// The precondition for writing to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteMode {
    /// Write only if the key does not exist.
    CreateOnly,
    /// Write unconditionally, replacing any existing object.
    Replace,
    /// Write only if the existing object has this version.
    ReplaceIf(ObjectVersion),
}

impl WriteMode {
    /// Fails unless this precondition holds for the object `at`, whose version is `found`.
    pub(crate) fn check(&self, at: KeyLocation, found: Option<&ObjectVersion>) -> Result<()> {
        match self {
            Self::CreateOnly if found.is_some() => Err(UfsError::AlreadyExists { at }),
            Self::ReplaceIf(version) if found != Some(version) => Err(UfsError::Conflict { at }),
            Self::CreateOnly | Self::Replace | Self::ReplaceIf(_) => Ok(()),
        }
    }
}

/// Whether the client checks a precondition itself when the store is not known to enforce it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConditionCheck {
    /// Rely on the store if it is known to enforce the precondition. Otherwise also check it with a
    /// `HEAD` immediately before the request.
    #[default]
    WithFallback,
    /// Rely on the store alone, with no client-side check. Used to probe the store's capabilities.
    StoreOnly,
}

/// The result of a successful write, upload completion, copy or rename.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The version of the object that was written.
    pub version: ObjectVersion,
    /// Whether an earlier attempt got no response and may still take effect until the call's
    /// deadline.
    pub in_doubt: bool,
    /// The HTTP headers and user metadata that the object was written with. `None` for stores
    /// without headers, and possibly for a copy or a rename, which keep those of the source.
    pub headers: Option<Arc<ObjectHeaders>>,
}

impl Written {
    /// Creates the result of a successful write that produced `version`. `in_doubt` is `false`,
    /// meaning that no earlier attempt can still take effect.
    pub fn acknowledged(version: ObjectVersion) -> Self {
        Self {
            version,
            in_doubt: false,
            headers: None,
        }
    }
}
