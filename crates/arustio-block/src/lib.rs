//! The block cache of one node.
//!
//! A block key identifies immutable bytes ([`arustio_types::block`]), so cached data is never
//! stale. A cache miss is a normal result, a fault is handled by dropping the block, and concurrent
//! writes to one key need no ordering. This crate knows nothing about transports or object stores:
//! clients fetch missing data and write it to the cache.
//!
//! - [`store`]: the [`BlockStore`] trait and its contract. Read it first.
//! - [`memory`], [`disk`], [`tier`]: the memory tier, the disk tier, and their combination.
//! - [`fills`]: single-flight fills. When several clients miss the same bytes, only one fetches
//!   them.
//! - [`eviction_map`]: the per-tier block index, and [`eviction`]: the eviction policy.
//! - [`PinnedContents`] and [`QuotaStore`]: the pins and quotas that an operator sets.
//! - [`config`], [`metrics`], [`error`]: settings, counters and errors.
//!
//! # Limits are exact
//! The memory tier counts bytes until their last reader drops them. That includes checksums, whole
//! pages for blocks in a memfd, index entries and the index of the disk tier. The disk tier counts
//! files in whole pages, including files that are being written or are shared with readers. Buffers
//! of in-flight reads and writes are not counted; the number of disk threads bounds them.
//!
//! # Non-goals
//! Blocks are not moved between directories when capacities change. They are served from where they
//! are until they are evicted.
//!
//! This crate hands out file descriptors ([`BlockStore::share`]), but passing them to other
//! processes is up to the server.
// Only `sealed::map` uses unsafe code, to map memory.
#![deny(unsafe_code)]

pub mod chunk;
pub mod config;
pub mod disk;
pub mod error;
pub mod eviction;
pub mod eviction_map;
pub mod fills;
pub mod memory;
pub mod metrics;
mod outcome;
mod quota;
pub mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tier;

mod image;
mod scan;
mod sealed;

pub use arustio_types::pinned::{NodePlacement, PinnedContents};
pub use config::{BlockConfig, CheckedBlockConfig, FillConfig, MachineResources};
pub use disk::{DiskBackend, DiskTier, Disks, LocalDisk};
pub use error::BlockError;
pub use fills::lease::{
    FillGrant, FillHolder, FillMetrics, FillRejection, LeaseEndReason, LeaseId,
};
pub use fills::{FillCoordinator, FillLookup, FillOffer, FillOutcome, FillQuery, FillWaiter};
pub use memory::MemoryTier;
pub use metrics::TierMetrics;
pub use quota::{QuotaStore, QuotaUsage};
pub use sealed::{MemfdSealError, SealedMemfd};
pub use store::{
    BlockPin, BlockStore, BlockSummary, BlockWrite, Part, Parts, Presence, Removed, SharedFile,
    SharedRange, Tier, TierUsage, WriteOutcome, WriteRejection,
};
pub use tier::TieredStore;
