//! Intents: durable records of writes that are in progress.

use std::sync::Arc;

use crate::content::{ContentId, ContentMd5, ObjectVersion, UfsKey, WriteId};
use crate::headers::ObjectHeaders;
use crate::id::{FileId, InodeId, IntentId, LogIndex, MountId, SessionId};
use crate::meta::attributes::AttributeChange;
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
    /// The client session that owns this write and alone is allowed to continue it. If the owner's
    /// lease expires, another session can take the write over.
    pub holder: SessionId,
    /// The latest time at which the store could still execute a request of this write that got no
    /// response. It is in milliseconds on the cluster clock, which is replicated through the Raft
    /// log.
    pub in_doubt_until: u64,
    /// `true` if the written file is already visible in the namespace. In that case this record is
    /// kept only while the store could still execute an earlier request from the writer.
    pub published: bool,
    /// The metadata log index at which the start of this write was recorded.
    pub recorded_at: LogIndex,
    /// When the start of this write was recorded. It is in milliseconds on the cluster clock, which
    /// is replicated through the Raft log.
    pub recorded_time: u64,
    /// The file ID that the new version gets; `None` assigns one from the inode counter.
    pub file_id: Option<FileId>,
    /// The mode, owner and group of the new file. They also apply if the writer crashes and another
    /// client completes the write.
    pub attributes: AttributeChange,
    /// The headers of the new file if its commit has none. Listings of pending operations omit them.
    pub headers: Option<Arc<ObjectHeaders>>,
    /// Whether the write may have created parent directories, which an abort removes again.
    pub parents: bool,
    /// The MD5 of the data, if it is to be the file's entity tag.
    pub md5: Option<ContentMd5>,
    /// What the write keeps other commands from doing.
    pub hold: PathHold,
}

/// What an [`Intent`] blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathHold {
    /// The writer may send the request that creates the object. All other changes of the path wait,
    /// and so does a rename or delete of a directory above it.
    Claimed,
    /// The writer may only upload parts, and blocks nothing.
    Unclaimed,
    /// Like `Unclaimed`, but no other command can create the path while its parent is this directory.
    Reserved(InodeId),
}
