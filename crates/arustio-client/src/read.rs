//! Reading: plan, cache, store, fill.
//!
//! A handle is pinned to one content at one version (`pin`); whatever served a part,
//! the bytes are of that content or the call fails (R1). `plan` is the arithmetic of
//! ranges, `fetch` asks nodes and the store for one range, `cold` shares what is cold with
//! other readers, `stream` keeps several such ranges in flight, `reader` is the handle,
//! [`sequential`] dresses it as `AsyncRead` and `AsyncSeek`. `load` brings files to the block nodes
//! for readers that come later.

pub(crate) mod cold;
mod elsewhere;
pub(crate) mod fetch;
mod fill_coalescer;
pub(crate) mod load;
pub(crate) mod open_content;
pub(crate) mod plan;
pub(crate) mod reader;
pub mod sequential;
pub(crate) mod stream;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::cache::BlockCache;
use crate::config::ReadConfig;
use crate::mounts::MountTable;
use crate::namespace::NamespaceOps;
use crate::tasks::ClientTasks;

/// Opens files, and brings their bytes from block nodes or from their store.
#[derive(Debug)]
pub(crate) struct ReadPath {
    pub(crate) namespace: Arc<NamespaceOps>,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) tasks: ClientTasks,
    pub(crate) config: ReadConfig,
    /// Blocks that were asked for in vain since a node last had anything.
    pub(crate) misses: AtomicU64,
}
