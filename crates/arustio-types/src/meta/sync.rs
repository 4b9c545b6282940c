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

/// A request to acquire or renew the sync lock for a directory or entry.
#[derive(Debug, Clone, PartialEq)]
pub struct SyncRequest {
    /// The directory or entry to sync.
    pub target: SyncTarget,
    /// The maximum metadata age at which no sync is needed. Zero forces a sync, and `None` uses the
    /// path's `sync.interval`.
    pub max_age: Option<Duration>,
    /// The ticket of a sync lock that the caller holds and wants to renew for another period, or
    /// `None` to acquire the lock.
    pub keep: Option<u64>,
    /// With `keep`, whether the holder is waiting for its own caller. If so, the next client that
    /// requests the sync lock takes it over.
    pub paused: bool,
}

/// The maximum number of directories in [`SyncCompletion::below`].
pub const MAX_SYNCED_SUBDIRS: usize = 1 << 16;

/// The result that a client reports when it releases a sync lock.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncCompletion {
    /// Whether the sync finished and its result was merged. If `false`, the lock simply passes to
    /// the next client.
    pub complete: bool,
    /// The descendant directories that the same sync listed completely, up to
    /// [`MAX_SYNCED_SUBDIRS`].
    pub below: Vec<InodeId>,
}

/// The response to a request for a sync lock.
#[derive(Debug, Clone, PartialEq)]
pub enum SyncLockResult {
    /// No lock is needed, because the target was synced recently enough.
    Fresh {
        /// The wall-clock time of the last sync.
        checked_at: Timestamp,
    },
    /// The caller now holds the lock and must release it with the ticket. It must also renew the
    /// lock periodically, or the lock passes to another client.
    Acquired {
        /// The token that identifies this hold of the lock, for renewing and releasing it.
        ticket: u64,
        /// The applied log index before the caller contacts the store. The caller passes it as the
        /// merge's `seen`.
        seen: LogIndex,
    },
    /// Another client holds the lock.
    Busy {
        /// How long to wait before requesting the lock again.
        retry_in: Duration,
    },
}
