//! Advisory locks on whole files, which sessions hold under their leases.

use std::time::Duration;

use crate::id::{InodeId, MountId, SessionId};
use crate::meta::status::FileStatus;
use crate::path::FsPath;
use crate::time::Timestamp;

/// The mode of a lock. The stronger mode compares greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LockMode {
    /// Allows other shared locks.
    Shared,
    /// Allows no other lock.
    Exclusive,
}

impl LockMode {
    /// Returns whether two holders cannot have these modes at the same time.
    pub fn conflicts_with(self, other: Self) -> bool {
        self.max(other) == Self::Exclusive
    }

    /// Returns `shared` or `exclusive`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Exclusive => "exclusive",
        }
    }
}

/// Identifies the file of a lock. A rewrite or rename keeps the key, and a file that is deleted and
/// created again has a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockKey {
    /// The file's mount, on which the holder needs a write grant.
    pub mount: MountId,
    /// The file's inode.
    pub inode: InodeId,
}

impl LockKey {
    /// Returns the key of the file with `status`, or `None` if it is outside all mounts.
    pub fn of(status: &FileStatus) -> Option<Self> {
        Some(Self {
            mount: status.mount?,
            inode: status.inode,
        })
    }
}

/// The arguments of [`Command::Lock`](super::Command::Lock).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRequest {
    /// The file to lock, which may have been deleted.
    pub key: LockKey,
    /// The mode that the session needs.
    pub mode: LockMode,
    /// The file's last known path.
    pub path: FsPath,
    /// The client's host name, as the client states it.
    pub host: String,
}

/// One session's lock on one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldLock {
    /// The request that acquired the lock, with the current mode.
    pub request: LockRequest,
    /// The session that holds the lock.
    pub session: SessionId,
    /// The session's user.
    pub user: String,
    /// When the lock was acquired or upgraded, on the client's clock.
    pub since: Timestamp,
}

/// The arguments of [`Query::Lock`](super::Query::Lock).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockQuery {
    /// The file to check.
    pub key: LockKey,
    /// The caller's session, or the default value if it has none.
    pub session: SessionId,
    /// The mode that the session is trying to acquire, if any.
    pub wanted: Option<LockMode>,
    /// Whether the session joins the queue for `wanted`. The leader then delays its response briefly
    /// while the lock is unavailable.
    pub wait: bool,
}

/// The locks on a file, as one session sees them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LockState {
    /// The mode in which this session holds the lock.
    pub own: Option<LockMode>,
    /// The mode in which other sessions hold the lock.
    pub held: Option<LockMode>,
    /// The lock of one of those sessions.
    pub holder: Option<Box<HeldLock>>,
    /// What remained of another holder's lease at the time of the last log entry.
    pub expires_in: Duration,
    /// Whether another session has tried to acquire the lock in the last few seconds.
    pub is_wanted: bool,
    /// Whether a session that waits for a conflicting mode is ahead of this one in the queue.
    pub is_reserved: bool,
}

impl LockState {
    /// Returns whether another session's lock prevents a lock in `mode`.
    pub fn blocks(&self, mode: LockMode) -> bool {
        self.held.is_some_and(|held| held.conflicts_with(mode))
    }
}

/// One page of all locks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LockPage {
    /// The locks, sorted by key and session. A page can be empty although more follow.
    pub locks: Vec<HeldLock>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Vec<u8>>,
}
