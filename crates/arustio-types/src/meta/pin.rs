//! Pins, which protect the cached blocks of a tree from eviction.

use std::time::Duration;

use crate::id::{LogIndex, MountId};
use crate::path::FsPath;
use crate::time::Timestamp;

/// The maximum number of pins in a cluster.
pub const MAX_PINS: usize = 1_000;
/// The maximum number of files in all pins. Each takes 16 bytes of memory on every block node.
pub const MAX_PINNED_FILES: u64 = 2_000_000;

/// A reservation of cache space for the files at and under a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pin {
    /// The pinned file or directory.
    pub path: FsPath,
    /// The mount that contains the path.
    pub mount: MountId,
    /// The maximum number of files that the pin protects.
    pub files: u64,
    /// The maximum total size of the files that the pin protects, in bytes.
    pub bytes: u64,
    /// When the pin expires by the leader's clock, or `None` if it never does.
    pub expires: Option<Timestamp>,
    /// The log index at which the pin was created or last renewed.
    pub changed_at: LogIndex,
}

impl Pin {
    /// Returns whether the pin has expired at the time `now`.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

/// The arguments of [`Command::Pin`](crate::meta::Command::Pin).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinRequest {
    /// The file or directory to pin.
    pub path: FsPath,
    /// The number of files to reserve space for.
    pub files: u64,
    /// The total size of those files, in bytes.
    pub bytes: u64,
    /// How long the pin lasts, or `None` if it lasts until it is removed.
    pub ttl: Option<Duration>,
    /// The cache space that all pins together may take, in bytes. The leader sets this field.
    pub capacity: u64,
}

/// A pin and what it currently protects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinStatus {
    /// The pin's path, reservation and expiry.
    pub pin: Pin,
    /// Whether every live block node has applied the pin.
    pub active: bool,
    /// The total size of the files that do not fit in the reservation, in bytes. It is above 0 if
    /// the tree has grown since it was pinned.
    pub unprotected_bytes: u64,
}
