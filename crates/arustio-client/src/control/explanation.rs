//! What determines the cost of reading a path, as returned by
//! [`Client::explain`](crate::Client::explain).

use std::time::Duration;

use arustio_block_client::location::{CachedRange, NodeShare};
use arustio_meta_client::PathConfView;
use arustio_types::ByteSize;
use arustio_types::meta::FileStatus;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::pin::PinStatus;

/// The mount, settings, version, metadata age and cached ranges of a path.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Explanation {
    /// The entry as the namespace has it, which may be older than `sync.interval` allows. Its
    /// `source` is the object key and version.
    pub status: FileStatus,
    /// The mount that contains the entry, or `None` if it is outside all mounts.
    pub mount: Option<MountEntry>,
    /// The `cache.quota` of that mount, or `None` if it has none.
    pub cache_quota: Option<ByteSize>,
    /// The settings that apply to the path.
    pub settings: PathConfView,
    /// The time since the entry was last checked against the store, or `None` if the metadata
    /// leader has no record of a check.
    pub metadata_age: Option<Duration>,
    /// The age at which the metadata expires, or `None` if it never does. It exceeds the default
    /// `sync.interval` while the entry belongs to a large working set.
    pub metadata_max_age: Option<Duration>,
    /// Whether the next lookup checks the store first, because the metadata has expired.
    pub is_metadata_expired: bool,
    /// Whether the namespace did not have the entry, so that this call loaded it from the store.
    pub is_newly_loaded: bool,
    /// The pins on the path and on its ancestors in the same mount, or `None` unless the caller is an
    /// administrator.
    pub pins: Option<Vec<PinStatus>>,
    /// Each live block node's share of the file, ordered by node ID. Empty for a directory.
    pub nodes: Vec<NodeShare>,
    /// Consecutive ranges that cover the file, with the nodes that have them. Empty if `cost` is
    /// `None`.
    pub ranges: Vec<CachedRange>,
    /// What reading the whole file would cost now. `None` for a directory, and for a file with more
    /// than 100,000 blocks.
    pub cost: Option<ReadCost>,
}

impl Explanation {
    /// Returns the key and the value of every setting that applies to the path, including defaults,
    /// sorted by key. `settings.origin` returns where each one was set.
    pub fn settings_with_defaults(&self) -> Vec<(&'static str, String)> {
        self.settings.effective.with_defaults().entries()
    }
}

/// An estimate of what one sequential read of a whole file costs, with this client's settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadCost {
    /// The number of bytes that block nodes would serve.
    pub cache_bytes: u64,
    /// The number of bytes that the store would serve.
    pub store_bytes: u64,
    /// The number of `GET` requests to the store. A partly cached block can need more.
    pub store_reads: u64,
    /// The number of `HEAD` requests to the store: 1 if the metadata has expired, otherwise 0.
    pub store_checks: u64,
}
