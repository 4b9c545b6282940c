//! Multipart uploads, for writing large objects.
//!
//! An [`Upload`] is invisible until it is completed. Its ID is known before the first part is sent,
//! so the caller can record it and another client can clean up after a crash.

pub mod resume;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::headers::KeptEncoding;
use arustio_types::{ObjectHeaders, ObjectVersion, Source, WriteId};
use async_trait::async_trait;

use crate::error::{KeyLocation, Result, UfsError};
use crate::write::StorageOptions;
use crate::write::{ConditionCheck, ObjectTags, Payload, WriteMode, Written};

/// The opaque ID that a store assigns to a multipart upload.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display, derive_more::Debug)]
#[display("{_0}")]
#[debug("{_0:?}")]
pub struct UploadId(Arc<str>);

impl UploadId {
    /// Wraps an upload ID returned by the store.
    pub fn new(id: &str) -> Self {
        Self(Arc::from(id))
    }

    /// Returns the ID as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Options for starting a multipart upload.
#[derive(Debug, Clone)]
pub struct UfsUploadOptions {
    /// An ID to store in the completed object's metadata, so that a retry can detect that an
    /// earlier attempt already completed the upload.
    pub write_id: WriteId,
    /// Maximum lifetime of the request that starts the upload, measured from the call.
    pub deadline: Duration,
    /// If set, the new object keeps the HTTP headers, user metadata and tags of this existing
    /// version. If that version no longer exists, starting the upload can fail with
    /// [`Conflict`](crate::UfsError::Conflict). Stores without headers ignore this.
    pub keep_headers_of: Option<ObjectVersion>,
    /// The values of `Content-Encoding` that `keep_headers_of` keeps.
    pub kept_encoding: KeptEncoding,
    /// If set, the new object gets exactly these HTTP headers and user metadata, and no tags. This
    /// overrides `keep_headers_of`. Stores without headers ignore it.
    pub headers: Option<Arc<ObjectHeaders>>,
    /// If set, the new object gets exactly these tags. Stores without tags ignore it.
    pub tags: Option<ObjectTags>,
    /// The encryption, storage class and checksum. Only S3 stores apply them. With a checksum
    /// algorithm, the upload must be [resumed](crate::ResumedUpload), and starting it fails with
    /// `Unsupported` if the store lacks that algorithm.
    pub storage: StorageOptions,
    /// The object of which the upload is a copy, for [`Upload::copy_part`]. The new object gets its
    /// tags unless `tags` is set. Set `headers` too: if they equal those of the source, the ones
    /// that [`ObjectHeaders`] cannot represent are also kept.
    pub copy_of: Option<Source>,
    /// The precondition that the caller will pass to [`Upload::complete`], if it is known. Setting
    /// it allows a [sequential](Upload::is_sequential) upload. If the precondition does not hold,
    /// starting the upload or sending a part can already fail.
    pub mode: Option<WriteMode>,
}

impl UfsUploadOptions {
    /// Creates upload options for an object that inherits no headers from the version that it
    /// replaces.
    pub fn new(write_id: WriteId, deadline: Duration) -> Self {
        Self {
            write_id,
            deadline,
            keep_headers_of: None,
            kept_encoding: KeptEncoding::Any,
            headers: None,
            tags: None,
            storage: StorageOptions::default(),
            copy_of: None,
            mode: None,
        }
    }
}

/// The arguments of [`UnderFileSystem::copy_part`](crate::UnderFileSystem::copy_part).
#[derive(Debug, Clone)]
pub struct PartCopy {
    /// The number of the part, counted from 1.
    pub number: u32,
    /// The object version to copy from.
    pub source: Source,
    /// The bytes to copy. The range must not be empty.
    pub range: Range<u64>,
    /// Whether `range` is the whole object. S3 accepts no explicit range for a small source.
    pub is_whole: bool,
    /// Maximum lifetime of the request, measured from the call.
    pub deadline: Duration,
}

/// Returns the error of a store that cannot copy a range of an object into a part.
pub(crate) fn part_copy_unsupported(at: KeyLocation) -> UfsError {
    UfsError::Unsupported {
        at,
        what: "copying a part",
        instead: "read and upload the data",
    }
}

/// Options for [`Upload::complete`].
#[derive(Debug, Clone)]
pub struct CompleteOptions {
    /// The precondition for creating or replacing the object.
    pub mode: WriteMode,
    /// Maximum lifetime of the request, measured from the call.
    pub deadline: Duration,
    /// Whether the client checks the precondition itself when the store is not known to enforce it.
    pub condition_check: ConditionCheck,
    /// The permission bits, if they differ from those with which the upload was started.
    pub permissions: Option<u32>,
}

impl CompleteOptions {
    /// Creates options for completing an upload with the precondition `mode`. The client checks the
    /// precondition itself unless the store is known to enforce it.
    pub fn new(mode: WriteMode, deadline: Duration) -> Self {
        Self {
            mode,
            deadline,
            condition_check: ConditionCheck::WithFallback,
            permissions: None,
        }
    }
}

/// Options for aborting a multipart upload.
#[derive(Debug, Clone)]
pub struct AbortOptions {
    /// Maximum lifetime of the request, measured from the call.
    pub deadline: Duration,
}

/// A multipart upload in progress.
///
/// # Contract
///
/// *Parts* are numbered from 1 without gaps and may be sent concurrently (share the upload in an
/// `Arc`). Sending a part number again replaces that part. Every part except the last must have at
/// least [`Capabilities::min_part`](crate::Capabilities::min_part) bytes.
///
/// *Visibility.* Nothing is visible until [`complete`](Self::complete) has returned. If the
/// precondition fails, it returns [`AlreadyExists`](crate::UfsError::AlreadyExists) or
/// [`Conflict`](crate::UfsError::Conflict), the object is unchanged, and the caller should abort
/// the upload. An upload without parts completes to an empty object.
///
/// *Dropping* an incomplete upload aborts it in the background if a runtime is available, and never
/// leaves a visible object. An upload that is detached, or whose completion is in doubt, is not
/// aborted. To be certain that an upload is aborted, call [`abort`](Self::abort), which also succeeds
/// if the upload no longer exists.
///
/// *Sequential uploads.* An upload that was started with [`UfsUploadOptions::mode`] may be
/// [sequential](Self::is_sequential), which narrows this contract:
///
/// - The caller sends a part only after the previous one has succeeded, and sends a part again only
///   after it has failed, with the same data.
/// - The caller completes it with the same precondition, and does not detach it.
/// - Only this handle can complete or abort it, and it is not listed. If the handle is lost, the
///   store discards the data by itself.
///
/// A call out of order, another precondition and `detach` fail with
/// [`InvalidArgument`](crate::UfsError::InvalidArgument).
#[async_trait]
pub trait Upload: Send + Sync + fmt::Debug {
    /// Returns the ID that the store assigned to this upload.
    fn id(&self) -> &UploadId;

    /// Returns whether the parts must be sent one at a time, in order.
    fn is_sequential(&self) -> bool {
        false
    }

    /// Uploads `payload` as part `number`, counted from 1. Replaces any earlier part with that
    /// number.
    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()>;

    /// Fills part `number` by a server-side copy of `range` from `version` of the object being
    /// replaced, so that unchanged bytes need not be uploaded.
    ///
    /// Returns `false` if the store cannot do this, in which case the caller must upload the part.
    /// Fails with [`Stale`](crate::UfsError::Stale) if the version no longer exists.
    async fn reuse_part(
        &self,
        _number: u32,
        _version: &ObjectVersion,
        _range: Range<u64>,
        _deadline: Duration,
    ) -> Result<bool> {
        Ok(false)
    }

    /// Fills part `number` by a server-side copy of `range` from [`UfsUploadOptions::copy_of`], or
    /// of all of it for `None`. The request fails early if the store stays silent.
    ///
    /// Returns `false` if the store cannot do this. If the source version no longer exists, this
    /// call or the completion fails with [`Stale`](UfsError::Stale).
    async fn copy_part(
        &self,
        _number: u32,
        _range: Option<Range<u64>>,
        _deadline: Duration,
    ) -> Result<bool> {
        Ok(false)
    }

    /// Makes an upload without parts durable, and stops this handle from aborting it when dropped.
    /// Continue it with [`resume_upload`](crate::UnderFileSystem::resume_upload).
    async fn detach(&self) -> Result<()>;

    /// Completes the upload, making the object visible atomically. Fails if a part is missing or
    /// the precondition does not hold.
    async fn complete(&self, options: CompleteOptions) -> Result<Written>;

    /// Aborts the upload and discards its parts without creating an object.
    async fn abort(&self, options: AbortOptions) -> Result<()>;
}
