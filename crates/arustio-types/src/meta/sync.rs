//! Sync locks, which let only one client at a time refresh a directory or entry from the store
//! (L4).
//!
//! The locks are soft state of a metadata server and are not replicated. Losing them costs an extra
//! store request but never affects correctness.

use std::time::Duration;

use crate::id::{InodeId, LogIndex};
use crate::time::Timestamp;

/// A directory, or one entry in it, whose metadata is to be refreshed from the store. Targets sort
/// by directory. Within a directory, the target for the whole listing comes first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SyncTarget {
    /// The inode of the directory.
    pub dir: InodeId,
    /// The name of one entry in the directory, or `None` for the whole listing.
    pub name: Option<String>,
}

/// A request to acquire or renew a sync lock, which lets only one client at a time refresh a
/// directory or entry from the store.
#[derive(Debug, Clone, PartialEq)]
pub struct SyncRequest {
    /// The directory or entry to refresh from the store.
    pub target: SyncTarget,
    /// The maximum age at which cached metadata needs no refresh from the store. Zero forces a
    /// refresh, and `None` uses the path's `sync.interval`.
    pub max_age: Option<Duration>,
    /// `None` to acquire the lock for refreshing the target from the store. To renew the lock
    /// instead, pass the ticket that was returned when it was acquired.
    pub keep: Option<u64>,
    /// `true` if the lock holder has paused its store listing because the application is not
    /// reading the results. The next client that requests the lock then takes it over. Used only
    /// when renewing the lock.
    pub paused: bool,
}

/// The maximum number of subdirectories that a client can report as refreshed from the store in
/// [`SyncCompletion::below`].
pub const MAX_SYNCED_SUBDIRS: usize = 1 << 16;

/// The result that a client reports when it releases a sync lock (the exclusive right to refresh a
/// directory or entry from the store).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncCompletion {
    /// Whether the refresh from the store finished and its result was applied to the namespace. If
    /// `false`, the lock simply passes to the next client.
    pub complete: bool,
    /// The subdirectories, at any depth, that the client also listed completely during this refresh
    /// from the store. Contains at most [`MAX_SYNCED_SUBDIRS`] inodes.
    pub below: Vec<InodeId>,
}

/// The response to a request for a sync lock (the exclusive right to refresh a directory or entry
/// from the store).
#[derive(Debug, Clone, PartialEq)]
pub enum SyncLockResult {
    /// No lock is needed, because the directory or entry was refreshed from the store recently
    /// enough.
    Fresh {
        /// The wall-clock time at which the directory or entry was last refreshed from the store.
        checked_at: Timestamp,
    },
    /// The caller acquired the lock, and is now the only client that refreshes the target from the
    /// store. The caller must renew the lock periodically, or another client gets it. When the
    /// refresh ends, the caller must release the lock with `ticket`.
    Acquired {
        /// The token that identifies this hold of the lock, for renewing and releasing it.
        ticket: u64,
        /// The metadata log index that was applied when the lock was granted. The caller submits it
        /// with its store listing, so that the listing does not undo later changes.
        seen: LogIndex,
    },
    /// Another client holds the lock and is refreshing the same directory or entry from the store.
    Busy {
        /// How long to wait before requesting the lock again.
        retry_in: Duration,
    },
}
