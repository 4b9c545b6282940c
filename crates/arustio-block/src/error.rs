//! Errors of the block cache.
//!
//! There are few, because memory and disk faults are reported as cache misses and rejected writes.
//! Errors are for invalid calls and for failures at startup.

use std::io;
use std::path::PathBuf;

use arustio_types::{BlockKey, Classify, ErrorKind};

/// An error of the block cache.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// The block length is zero or exceeds the block size in the key.
    #[error("invalid length {block_len} for block {key}: it must be between 1 and {} bytes", key.size.bytes())]
    BlockLength {
        /// The block's key.
        key: BlockKey,
        /// The invalid block length, in bytes.
        block_len: u64,
    },
    /// The payload of a write extends past the end of the block.
    #[error(
        "bytes {offset}..{offset}+{len} are outside block {key}, which is {block_len} bytes \
             long"
    )]
    OutOfBlock {
        /// The block's key.
        key: BlockKey,
        /// Byte offset of the payload in the block.
        offset: u64,
        /// Length of the payload in bytes.
        len: u64,
        /// Length of the block in bytes.
        block_len: u64,
    },
    /// The range that a reader offered to fetch into the cache is empty, outside the block, or not
    /// aligned to chunk boundaries.
    #[error("invalid fill range {}..{} for block {key}: it must consist of whole chunks of the \
             block", range.start, range.end)]
    InvalidFillRange {
        /// The block's key.
        key: BlockKey,
        /// The requested byte range within the block.
        range: std::ops::Range<u64>,
    },
    /// Another process uses the cache directory.
    #[error("cache directory {} is in use by another process{}: stop that process, or give this one another directory", dir.display(), pid_suffix(*pid))]
    Locked {
        /// Path of the cache directory.
        dir: PathBuf,
        /// ID of the other process, if it is recorded in the lock file.
        pid: Option<u32>,
    },
    /// An I/O error makes the cache directory unusable.
    #[error("cannot use cache directory {}: {operation} failed: {source}", dir.display())]
    Directory {
        /// Path of the cache directory.
        dir: PathBuf,
        /// The operation that failed, such as "creating it".
        operation: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A setting has an invalid value.
    #[error("invalid block cache setting {name} = {value}: {reason}")]
    Setting {
        /// The setting's path in the configuration.
        name: &'static str,
        /// The invalid value, formatted for display.
        value: String,
        /// The requirement that the value violates.
        reason: &'static str,
    },
    /// The machine's available memory or free disk space could not be determined.
    #[error("cannot determine {what}: {source}; set the cache capacities in the configuration")]
    Probe {
        /// A description of the resource that was queried.
        what: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The block node is shutting down.
    #[error("the block node is shutting down")]
    Closed,
}

fn pid_suffix(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
}

impl Classify for BlockError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::BlockLength { .. }
            | Self::OutOfBlock { .. }
            | Self::InvalidFillRange { .. }
            | Self::Setting { .. } => ErrorKind::InvalidArgument,
            Self::Locked { .. } => ErrorKind::Conflict,
            Self::Directory { .. } | Self::Probe { .. } | Self::Closed => ErrorKind::Unavailable,
        }
    }
}
