//! Read-only queries to the metadata service, and their responses.

use std::time::Duration;

use crate::block::BlockSize;
use crate::cluster::{ClusterView, NodeEntry};
use crate::content::{ContentId, Source};
use crate::id::{ClusterId, Incarnation, InodeId, LogIndex, MountId};
use crate::meta::command::{PendingOp, Rejection};
use crate::meta::credential::SecretOptions;
use crate::meta::effect::Effect;
use crate::meta::entries::Entries;
use crate::meta::guard::Guard;
use crate::meta::intent::Intent;
use crate::meta::lock::{LockPage, LockQuery, LockState};
use crate::meta::mount::MountEntry;
use crate::meta::pin::PinStatus;
use crate::meta::setting::{Origin, PathConf, SyncInterval};
use crate::meta::status::FileStatus;
use crate::meta::store_access::StoreAccessMode;
use crate::meta::upload::{UploadList, UploadQuery};
use crate::meta::watch::{ReadLease, WatchGrant, WatchQuery};
use crate::path::FsPath;

/// The maximum number of items per page, for all queries except directory listings.
pub const MAX_PAGE: usize = 1_000;
/// The maximum number of entries per page of a directory listing. It is large enough to amortize
/// the per-page overhead, and small enough to build a page in a few milliseconds.
pub const MAX_LIST_ENTRIES: usize = 4_096;
/// The maximum number of entries in a listing that is batched with other queries. A full batch then
/// has fewer entries than one page.
const MAX_BATCHED_LIST_ENTRIES: usize = 32;

/// The consistency level of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// The response reflects every change that was acknowledged before the query was sent.
    #[default]
    Linearizable,
    /// The response reflects at least all changes up to this log index.
    AtLeast(LogIndex),
    /// The response comes from the contacted server's local state, which may be out of date. Used
    /// only if the caller opts in.
    Stale,
}

/// A read-only request to the metadata service.
#[derive(Debug, Clone, PartialEq)]
pub enum Query {
    /// Requests the status of one file or directory.
    Stat {
        /// The path to resolve.
        path: FsPath,
        /// Preconditions of the request: each requires that a path still resolves to a given file
        /// ID.
        guards: Vec<Guard>,
        /// Whether the status includes the file's headers, if the namespace has recorded them.
        headers: bool,
    },
    /// Requests a status like [`Query::Stat`], and permission to cache its directory. The response
    /// is that of a stat if the directory cannot be cached.
    Watch(WatchQuery),
    /// Requests another read lease for the directories of a mount.
    RenewLease {
        /// The mount for which the client has received a lease before.
        mount: MountId,
    },
    /// Requests one page of a directory's entries, in name order.
    List {
        /// The directory to list.
        path: FsPath,
        /// The name after which the page starts, or `None` for the first page.
        after: Option<String>,
        /// The maximum number of entries to return, capped at [`MAX_LIST_ENTRIES`].
        limit: usize,
        /// Preconditions of the request: each requires that a path still resolves to a given file
        /// ID.
        guards: Vec<Guard>,
    },
    /// Requests the current status and path of a directory, or of a file whose object a rename has
    /// moved or is moving. Fails with `NotFound` for any other file, and if the entry was deleted.
    Locate {
        /// The inode of the directory or file.
        inode: InodeId,
    },
    /// Requests the mount table.
    Mounts,
    /// Requests a mount together with its secrets, so that the caller can access its store.
    OpenMount {
        /// The ID of the mount to open.
        mount: MountId,
    },
    /// Requests the settings of a path.
    Conf {
        /// The path whose settings to return.
        path: FsPath,
    },
    /// Requests one page of the intents and effects, oldest first.
    Pending {
        /// The operation after which the page starts, or `None` for the first page.
        after: Option<PendingOp>,
        /// The maximum number of operations to return.
        limit: usize,
    },
    /// Requests one page of the files in a detached (deleted) tree whose objects still have to be
    /// deleted.
    Detached {
        /// The root inode of the detached tree.
        root: InodeId,
        /// The inode after which the page starts, or `None` for the first page.
        after: Option<InodeId>,
        /// The maximum number of files to return.
        limit: usize,
    },
    /// Requests the file, directory and byte counts at and under a path. Each response covers a
    /// bounded part of the tree.
    Usage {
        /// The root of the tree to count.
        path: FsPath,
        /// The [`UsagePart::next`] cursor from the previous response, or `None` for the first part.
        after: Option<FsPath>,
    },
    /// Requests records of multipart uploads.
    Uploads(UploadQuery),
    /// Requests the current view of the live block nodes.
    ClusterView,
    /// Requests the records of all block nodes, including removed ones.
    Nodes,
    /// Requests the state of the locks on one file.
    Lock(LockQuery),
    /// Requests one page of all locks.
    Locks {
        /// The [`LockPage::next`] cursor of the previous page. It is empty for the first page.
        cursor: Vec<u8>,
    },
    /// Requests all pins.
    Pins,
    /// Requests the cluster's ID, its incarnation (which changes when it is restored from a
    /// backup), and the responding server's applied log index.
    Identity,
}

impl Query {
    /// Returns whether the response is small enough for this query to share an RPC with others.
    pub fn is_batchable(&self) -> bool {
        match self {
            Self::Stat { .. } | Self::Watch(_) | Self::RenewLease { .. } => true,
            Self::List { limit, .. } => *limit <= MAX_BATCHED_LIST_ENTRIES,
            _ => false,
        }
    }
}

/// The response to a [`Query`]. Where it matters, a response includes the log index that it
/// reflects.
#[derive(Debug, Clone, PartialEq)]
pub enum QueryResponse {
    /// The path exists and has this status.
    Status(FileStatus),
    /// The path is not in the namespace. It is up to the client to check whether the store has it.
    Absent(Absent),
    /// The result of a stat, and the terms on which its directory may be cached.
    Watched(Box<Watched>),
    /// A renewed read lease, or `None` if the server grants none at present.
    Lease(Option<ReadLease>),
    /// One page of a directory listing.
    Page(Page),
    /// All mounts, sorted by path.
    Mounts(Vec<MountEntry>),
    /// A mount and its secrets, in response to [`Query::OpenMount`].
    OpenedMount {
        /// The mount's entry, without its credential.
        entry: MountEntry,
        /// The mount's secrets in plaintext. If empty, the client uses the cloud's credential
        /// provider chain.
        secrets: SecretOptions,
        /// How the caller accesses the store. `secrets` is empty unless this is `Direct`.
        mode: StoreAccessMode,
    },
    /// The settings of a path.
    Conf {
        /// The settings that are set on the path itself.
        own: PathConf,
        /// The path's own settings combined with those that it inherits.
        effective: PathConf,
        /// The path on which each effective setting was set. Settings that are not listed have
        /// their defaults.
        origins: Vec<Origin>,
    },
    /// One page of the intents and effects.
    Pending {
        /// The unfinished writes in this page.
        intents: Vec<Intent>,
        /// The effects in this page.
        effects: Vec<Effect>,
        /// The current time on the cluster clock that the Raft log carries, in milliseconds, for
        /// computing the ages of the pending operations.
        now: u64,
        /// The `after` cursor for the next page, or `None` if this is the last page.
        next: Option<PendingOp>,
    },
    /// One page of the files in a detached (deleted) tree.
    Detached {
        /// The deleted files in this page, each with the object version that may be deleted from
        /// the store.
        files: Vec<DetachedFile>,
        /// The `after` cursor for the next page, or `None` if this is the last page.
        next: Option<InodeId>,
        /// The cluster's incarnation, a value that changes when the cluster is restored from a
        /// backup. The client needs it to compute the IDs under which the deleted files are cached.
        incarnation: Incarnation,
    },
    /// The file, directory and byte counts for one part of a tree.
    Usage(UsagePart),
    /// Records of multipart uploads.
    Uploads(UploadList),
    /// The current view of the live block nodes.
    ClusterView(ClusterView),
    /// The records of all block nodes, sorted by ID.
    Nodes(Vec<NodeEntry>),
    /// The state of the locks on one file.
    Lock(LockState),
    /// One page of all locks.
    Locks(LockPage),
    /// All pins, sorted by path.
    Pins(Vec<PinStatus>),
    /// The identity of the cluster and the progress of the responding server.
    Identity {
        /// The cluster's ID.
        cluster: ClusterId,
        /// The cluster's current incarnation, a value that changes each time the cluster is
        /// restored from a backup.
        incarnation: Incarnation,
        /// The last log index that the responding server has applied.
        applied: LogIndex,
    },
    /// The query was rejected.
    Rejected(Rejection),
    /// Access control denied the query. The value is the response that the caller gets, which for a
    /// hidden target is the same as for a missing one.
    ///
    /// This variant exists for the server's audit log. It is encoded as its value, so a client
    /// never receives it.
    Denied(Box<QueryResponse>),
}

impl QueryResponse {
    /// Marks this response as a denial.
    pub fn denied(self) -> Self {
        Self::Denied(Box::new(self))
    }

    /// Returns whether access control denied the query.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied(_))
    }

    /// Returns the response as the client receives it.
    pub fn into_visible(self) -> Self {
        match self {
            Self::Denied(visible) => *visible,
            other => other,
        }
    }
}

/// Describes a path that is not in the namespace, with the information needed to check for it in
/// the store.
#[derive(Debug, Clone, PartialEq)]
pub struct Absent {
    /// The deepest ancestor directory of the path that exists.
    pub dir: FsPath,
    /// The inode of `dir`.
    pub dir_inode: InodeId,
    /// The mount that contains `dir`. If `None`, no store can have the path, so it does not exist.
    /// That includes a completely listed directory of an immutable mount.
    pub mount: Option<MountId>,
    /// The first missing path component, which is a child of `dir`.
    pub name: String,
    /// The metadata log index at which the path was found missing. A client that then checks the
    /// store submits this index with its result, so that the result cannot undo newer namespace
    /// changes.
    pub position: LogIndex,
    /// If the path is also missing in the store, how long the client is allowed to cache that
    /// negative result.
    pub interval: SyncInterval,
    /// Whether a lookup has to check the store, however recent the last sync is. It does unless the user
    /// has set `sync.interval` to more than zero.
    pub checks_each_use: bool,
    /// The time since the start of the last sync that covered the name, if the server has a record
    /// of one that has not expired early.
    pub age: Option<Duration>,
    /// The log index at which `dir` appeared at its path, or `None` if it is fully loaded.
    pub unloaded_since: Option<LogIndex>,
    /// A check of the store that started at a lower log index no longer shows that the name is
    /// missing, because a new name has since been found in `dir` or above it.
    pub expired_before: LogIndex,
}

/// The response to a [`WatchQuery`] for a directory that can be cached.
#[derive(Debug, Clone, PartialEq)]
pub struct Watched {
    /// The result of the stat: [`QueryResponse::Status`] or [`QueryResponse::Absent`].
    pub response: QueryResponse,
    /// The log index that the response reflects.
    pub position: LogIndex,
    /// An upper bound for the log index of the last change to the directory's entries or path.
    pub changed_at: LogIndex,
    /// `None` if the directory has changed recently, or its metadata is about to expire.
    pub grant: Option<WatchGrant>,
}

/// One page of a directory listing.
#[derive(Debug, Clone, PartialEq)]
pub struct Page {
    /// The status of the listed directory.
    pub dir: FileStatus,
    /// The entries in this page, in name order.
    pub entries: Entries,
    /// The `after` cursor for the next page, or `None` if this is the last page.
    pub next: Option<String>,
    /// The log index that the page reflects.
    pub position: LogIndex,
}

/// The maximum number of directories in [`UsagePart::unloaded`].
pub const MAX_UNLOADED: usize = 64;

/// The file, directory and byte counts for one part of a tree. The sum of all parts is the tree's
/// total.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UsagePart {
    /// The number of files in this part.
    pub files: u64,
    /// The number of directories in this part. The queried path itself is counted too.
    pub directories: u64,
    /// The total size of the files in this part, in bytes.
    pub bytes: u64,
    /// Directories whose entries have not all been loaded from the store; the missing entries are
    /// not counted. Contains at most [`MAX_UNLOADED`] paths.
    pub unloaded: Vec<FsPath>,
    /// The `after` cursor for the next part, or `None` if this is the last part.
    pub next: Option<FsPath>,
    /// The log index that the counts reflect.
    pub position: LogIndex,
}

/// A file or directory in a detached (deleted) tree, with the information needed to delete its
/// object and evict its blocks.
#[derive(Debug, Clone, PartialEq)]
pub struct DetachedFile {
    /// The inode number of the file or directory.
    pub inode: InodeId,
    /// The object version to delete, or `None` for a directory that has no marker object in the
    /// store.
    pub source: Option<Source>,
    /// The file's size in bytes, or 0 for a directory.
    pub size: u64,
    /// The content id (cache ID) that the file's writer assigned, or `None` if the id is derived
    /// from the object instead.
    pub content: Option<ContentId>,
    /// The block size that the file's writer chose, or `None` if it did not fix one.
    pub block_size: Option<BlockSize>,
}
