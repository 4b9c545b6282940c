//! Intents: durable records of writes that are in progress (W3).

use crate::content::{ContentId, ObjectVersion, UfsKey, WriteId};
use crate::id::{FileId, IntentId, LogIndex, MountId, SessionId};
use crate::meta::command::AttributeChange;
use crate::path::FsPath;

/// The durable record of a write in progress, which lets another client recover the write if the
/// writer dies.
///
/// It is recorded before the writer's first request to the store. It is cleared when the file is
/// published, or when it is certain that the object was not written and never will be.
#[derive(Debug, Clone, PartialEq)]
pub struct Intent {
    /// The ID of this record of a write in progress.
    pub id: IntentId,
    /// The mount whose store receives the write.
    pub mount: MountId,
    /// The path at which the file will be published.
    pub path: FsPath,
    /// The object key being written.
    pub key: UfsKey,
    /// The object version that the write may replace, or `None` if the object must not exist.
    pub expected: Option<ObjectVersion>,
    /// A random ID for this write attempt, which is stored in the object's metadata to identify the
    /// object as this writer's.
    pub write_id: WriteId,
    /// The ID under which the data being written is cached.
    pub content: ContentId,
    /// The base-2 logarithm of the block size in bytes.
    pub block_size_log2: u8,
    /// The IDs of the multipart uploads recorded for this write so far.
    pub upload_ids: Vec<String>,
    /// The only client session that may continue this write. Another session can take it over once
    /// that session's lease has expired.
    pub holder: SessionId,
    /// The time until which a request that got no response may still reach the store, in
    /// milliseconds of replicated time (the cluster clock that the Raft log carries).
    pub in_doubt_until: u64,
    /// Whether the file is already published. This record then remains only until no earlier
    /// request from the writer can still reach the store (P5).
    pub published: bool,
    /// The metadata log index at which the start of this write was recorded.
    pub recorded_at: LogIndex,
    /// When the start of this write was recorded, in milliseconds of replicated time (the cluster
    /// clock that the Raft log carries).
    pub recorded_time: u64,
    /// The file ID that the new version gets; `None` assigns one from the inode counter.
    pub file_id: Option<FileId>,
    /// The mode, owner and group that the file gets when it is committed, whether by the writer or
    /// by recovery.
    pub attributes: AttributeChange,
}
