//! The state of a mount, for its metrics.

use std::sync::{Arc, Weak};

use crate::budget::Budget;
use crate::operations::counters::OPERATION_NAMES;
use crate::operations::files::Files;

/// Reads the current state of a mount. It does not keep the mount alive.
#[derive(Debug, Clone)]
pub struct MountMonitor {
    pub(crate) files: Weak<Files>,
    pub(crate) space: Arc<Budget>,
}

/// The state of a mount at one instant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MountStats {
    /// The number of open file handles.
    pub open_files: u64,
    /// The number of files that are open for writing or have a staging file.
    pub written_files: u64,
    /// The space that staging files and the read cache use in the cache directory, in bytes.
    pub cache_used_bytes: u64,
    /// The limit for `cache_used_bytes`.
    pub cache_capacity_bytes: u64,
    /// The name of each FUSE operation, and its number of calls so far.
    pub calls: [(&'static str, u64); OPERATION_NAMES.len()],
    /// The number of bytes in all write calls so far.
    pub written_bytes: u64,
}

impl MountMonitor {
    /// Returns the current state, or zeros after the mount has ended.
    pub fn stats(&self) -> MountStats {
        let Some(files) = self.files.upgrade() else {
            return MountStats::default();
        };
        MountStats {
            open_files: files.handles.all().len() as u64,
            written_files: files.inodes.written().len() as u64,
            cache_used_bytes: self.space.limit() - self.space.available(),
            cache_capacity_bytes: self.space.limit(),
            calls: files.counters.calls(),
            written_bytes: files.counters.written_bytes(),
        }
    }
}
