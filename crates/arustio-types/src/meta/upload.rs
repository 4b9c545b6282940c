//! Upload records: multipart uploads that any client of their owner can continue.
//!
//! A record is not an intent. It has no lease and blocks no name. It refers to a path as text, and
//! does not follow the rename or deletion of a parent directory.

use std::time::Duration;

use crate::content::WriteId;
use crate::headers::ObjectHeaders;
use crate::id::MountId;
use crate::meta::status::FileStatus;
use crate::path::FsPath;
use crate::time::Timestamp;

/// The maximum length of [`UploadRecord::tag`], in bytes.
pub const MAX_UPLOAD_TAG_LEN: usize = 64;

/// The record of a multipart upload.
#[derive(Debug, Clone, PartialEq)]
pub struct UploadRecord {
    /// The path of the file that the upload creates.
    pub path: FsPath,
    /// The upload's ID, which is also the write ID of its object.
    pub id: WriteId,
    /// The mount whose store holds the parts.
    pub mount: MountId,
    /// The ID that the store assigned, or `None` while the upload is being started.
    pub store_id: Option<String>,
    /// The name of the user who started the upload.
    pub user: String,
    /// The identity of that user, which differs from that of a later user with the same name.
    pub owner: String,
    /// When the upload was started, by the wall clock.
    pub created: Timestamp,
    /// When the upload was started, in milliseconds on the cluster clock.
    pub recorded_time: u64,
    /// When the upload expires, in milliseconds on the cluster clock. Zero if it was aborted.
    pub expires_at: u64,
    /// Text that the creator attached. It has no meaning to the metadata service.
    pub tag: String,
    /// The HTTP headers and user metadata of the file.
    pub headers: ObjectHeaders,
    /// The status with which the file was published, once the upload has been completed.
    pub completed: Option<Box<FileStatus>>,
}

/// A change to the record of one multipart upload.
#[derive(Debug, Clone, PartialEq)]
pub struct UploadChange {
    /// The path of the file that the upload creates.
    pub path: FsPath,
    /// The upload's ID.
    pub id: WriteId,
    /// What to do.
    pub step: UploadStep,
}

/// A step in the life of an upload record. Completion is
/// [`Command::BeginCompletion`](crate::meta::Command::BeginCompletion).
#[derive(Debug, Clone, PartialEq)]
pub enum UploadStep {
    /// Creates the record, before the upload is started in the store. It expires within minutes
    /// unless [`Activate`](Self::Activate) follows.
    Create {
        /// See [`UploadRecord::tag`].
        tag: String,
        /// See [`UploadRecord::headers`].
        headers: Box<ObjectHeaders>,
    },
    /// Records the store's ID for the upload, which makes it usable.
    Activate {
        /// The ID that the store assigned.
        store_id: String,
        /// How long from now the upload may be used.
        expires_in: Duration,
    },
    /// Makes the upload expire now. Waits while it is being completed.
    Abort,
    /// Deletes the record, after [`Abort`](Self::Abort) and after the store has aborted the upload.
    Remove,
}

impl UploadChange {
    /// Returns the change that applies `step` to `upload`.
    pub fn of(upload: &UploadRecord, step: UploadStep) -> Self {
        let path = upload.path.clone();
        let id = upload.id;
        Self { path, id, step }
    }
}

impl UploadRecord {
    /// Returns whether the upload accepts parts at `now`, in milliseconds on the cluster clock.
    pub fn is_open(&self, now: u64) -> bool {
        self.store_id.is_some() && self.completed.is_none() && now < self.expires_at
    }
}

/// Selects upload records. Only [`One`](Self::One) returns their headers.
#[derive(Debug, Clone, PartialEq)]
pub enum UploadQuery {
    /// One of the caller's uploads that is open, being started or recently completed.
    One {
        /// The path of the file that the upload creates.
        path: FsPath,
        /// The upload's ID.
        id: WriteId,
    },
    /// The caller's open uploads, ordered by path and ID.
    Open {
        /// The text with which the paths start.
        prefix: String,
        /// The path and ID after which the page starts.
        after: Option<(String, WriteId)>,
        /// The maximum number of records, capped at [`MAX_PAGE`](crate::meta::query::MAX_PAGE).
        limit: usize,
    },
    /// The unfinished uploads of all users to one path.
    OnPath(FsPath),
    /// Some of the expired uploads of each mount that the caller can write to.
    Expired,
}

/// The response to an [`UploadQuery`].
#[derive(Debug, Clone, PartialEq)]
pub struct UploadList {
    /// The selected records.
    pub uploads: Vec<UploadRecord>,
    /// The current time on the cluster clock, in milliseconds.
    pub now: u64,
    /// For [`UploadQuery::OnPath`], whether a writer's claim or an effect covers the path.
    pub has_pending_op: bool,
}
