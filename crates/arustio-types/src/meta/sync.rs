//! Sync locks, which let only one client at a time refresh a directory or entry from the store
//! (L4).
//!
//! The locks are soft state of a metadata server and are not replicated. Losing them costs an extra
//! store request but never affects correctness.

use std::time::Duration;

use crate::id::{InodeId, LogIndex};
use crate::time::Timestamp;

/// The directory or entry that a sync refreshes from the store. Targets sort by directory, with the
/// whole listing before the individual entries.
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
    /// To renew a sync lock (the exclusive right to refresh the target from the store), the ticket
    /// that the caller received with it. `None` acquires the lock.
    pub keep: Option<u64>,
    /// On a lock renewal, whether the holder's store listing is paused because its consumer is not
    /// reading. If so, the next client that requests the lock takes it over.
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
    /// The descendant directories that the same refresh listed completely in the store, up to
    /// [`MAX_SYNCED_SUBDIRS`].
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
    /// The caller now has the exclusive right to refresh the target from the store, and must
    /// release this lock with the ticket. It must also renew the lock periodically, or the lock
    /// passes to another client.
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
