//! The read path: plans ranges, reads from the cache, falls back to the store on a cache miss, and
//! fills the cache.
//!
//! A handle is pinned to one version of one content (`open_content`). Whichever source serves a
//! range, the bytes belong to that content or the call fails.
//!
//! - `plan`: range arithmetic.
//! - `fetch`: reads one range from the nodes or the store.
//! - `cold`: handles a cache miss, sharing one store request among concurrent readers.
//! - `delegated`: has loaders handle the cache misses of a client that may not fill the cache.
//! - `on_demand`: reads a range that the caller is waiting for.
//! - `ahead`: reads ahead of sequential streams, within one memory budget.
//! - `reader`: the file handle.
//! - `batch`: reads many small files with one request per server.

mod ahead;
pub(crate) mod batch;
pub(crate) mod cold;
mod delegated;
pub(crate) mod fetch;
pub(crate) mod on_demand;
pub(crate) mod open_content;
pub(crate) mod plan;
pub(crate) mod reader;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use arustio_block_client::cache::BlockCache;
use arustio_client_core::config::ReadConfig;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::miss_log::MissLog;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::MountTable;

use self::ahead::history::ReadHistory;
use crate::base_services::BaseServices;
use crate::sync::entry::EntrySync;
use crate::sync::lookup::PathLookup;
use crate::sync::read_headers::ReadHeaders;

/// What a read does with a symbolic link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkPolicy {
    /// Reads the link itself, which contains its target.
    Keep,
    /// Reads the file that the link leads to.
    Follow,
}

/// Opens files and reads their data from block nodes or from the store.
#[derive(Debug)]
pub(crate) struct ReadPath {
    lookup: Arc<PathLookup>,
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) entry_sync: Arc<EntrySync>,
    pub(crate) read_headers: Arc<ReadHeaders>,
    mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    misses: Arc<MissLog>,
    pub(crate) tasks: ClientTasks,
    pub(crate) config: ReadConfig,
    /// The number of block cache misses since the last cache hit.
    consecutive_misses: AtomicU64,
    /// Whether a batch has had a listed entry whose bytes were gone.
    has_outdated_entries: AtomicBool,
    history: Arc<ReadHistory>,
}

impl ReadPath {
    /// Creates the read path of a client.
    pub(crate) fn new(base: &BaseServices, config: ReadConfig) -> Self {
        Self {
            lookup: Arc::clone(&base.sync.lookup),
            metadata: Arc::clone(&base.metadata),
            entry_sync: Arc::clone(&base.sync.entry_sync),
            read_headers: Arc::clone(&base.sync.read_headers),
            mounts: Arc::clone(&base.mounts),
            cache: Arc::clone(&base.cache),
            misses: Arc::clone(&base.misses),
            tasks: base.tasks.clone(),
            config,
            consecutive_misses: AtomicU64::new(0),
            has_outdated_entries: AtomicBool::new(false),
            history: ReadHistory::new(),
        }
    }

    /// Returns how many store requests a sequential read of a file with `size` bytes sends, if the
    /// sorted ranges in `missing` are not cached. A stream sends one for each gap in each segment.
    pub(crate) fn count_store_reads(&self, size: u64, missing: &[Range<u64>]) -> u64 {
        let part = self.config.part.get();
        let segments = |gap: Range<u64>| {
            if size <= self.config.whole_object.get() {
                return 1;
            }
            gap.end.div_ceil(part) - gap.start / part
        };
        plan::widen(missing, 1, size)
            .into_iter()
            .map(segments)
            .sum()
    }
}
