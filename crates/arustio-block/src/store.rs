//! The [`BlockStore`] trait, which the cache tiers implement, and its types.
//!
//! A block key identifies immutable bytes, so cached data never has to be invalidated for
//! correctness. That is why a cache miss is a normal result and not an error, why concurrent writes
//! to one key need no ordering, and why any fault can be handled by dropping the block.
//!
//! Blocks are cached at the granularity of one chunk (32 KiB, [`crate::chunk::CHUNK`]). A read may
//! request any range, and returns the parts that are cached.

use std::fmt;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use arustio_types::block::gaps;
use arustio_types::pinned::PinnedContents;
use arustio_types::{BlockKey, BlockSelector, Checksum, EvictionHint, MountId};
use async_trait::async_trait;
use bytes::Bytes;

use crate::error::BlockError;
use crate::metrics::TierMetrics;
use crate::sealed::SealedMemfd;

pub use crate::outcome::{Tier, WriteOutcome, WriteRejection};

/// The block cache of one node.
///
/// # Contract
/// - The node's endpoints call it from async tasks on any thread. No method blocks an async worker
///   on disk I/O.
/// - It never returns a block whose header has a different key, or bytes from disk that fail their
///   checksum. Such a block is dropped and counted, and the read is a cache miss. Bytes from memory
///   come with a checksum derived from the one computed on arrival, so that the client can verify
///   them end to end.
/// - Memory and disk faults result in cache misses and rejected writes. `Err` means an invalid
///   call, never a fault of the cache.
/// - Writes are best effort: a stored block may be evicted immediately.
/// - Writing the same bytes again is harmless. Different bytes for the same key are rejected, and
///   the first ones stay.
/// - All methods are cancel safe: if the future is dropped, the operation either does not happen or
///   completes in the background.
/// - After [`close`](Self::close), reads miss and writes are rejected.
#[async_trait]
pub trait BlockStore: Send + Sync + fmt::Debug {
    /// Returns `range` if all of it is in memory, or else `None`. Never waits.
    ///
    /// `None` does not imply that [`read`](Self::read) would miss.
    fn try_read_memory(&self, key: BlockKey, range: Range<u64>) -> Option<Parts>;

    /// Returns the cached parts of `range`, which is relative to the block. The parts are ascending
    /// and disjoint, but may be adjacent. A range that extends past the end of the block is
    /// clipped.
    async fn read(&self, key: BlockKey, range: Range<u64>) -> Result<Parts, BlockError>;

    /// Returns `range` in a form that can be sent or passed without copying, or `None` if any of it
    /// is missing. A block that is shared as a file is not evicted, and counts against the
    /// capacity, until the result is dropped.
    async fn share(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<SharedRange>, BlockError>;

    /// Writes bytes to the cache. Chunks that `offset..offset + payload.len()` covers only partly
    /// are discarded.
    ///
    /// # Errors
    /// Fails if the block length is invalid, or if the payload extends past the end of the block.
    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError>;

    /// Returns how much of a block is cached, or `None` if nothing is. This does not count as a
    /// read.
    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError>;

    /// Removes the selected blocks from the cache. Data that a reader already holds, as a buffer
    /// or a file descriptor, stays readable.
    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError>;

    /// Returns whether the largest tier has free or idle space for `bytes` of the block `key`.
    fn has_spare_space(&self, key: BlockKey, bytes: u64) -> bool;

    /// Applies an eviction hint to a cached block. A hint affects only the eviction order.
    fn hint(&self, key: BlockKey, hint: EvictionHint);

    /// Protects the blocks of exactly `contents` from eviction, including those that are written
    /// later, as long as they take at most 90% of the slowest tier. They can still be removed.
    ///
    /// This visits every cached block, so call it on a thread that may block, and not concurrently.
    fn protect(&self, contents: &PinnedContents);

    /// Returns the space usage of each tier, fastest tier first.
    fn usage(&self) -> Vec<TierUsage>;

    /// Returns each tier's counters since the cache was opened, fastest tier first.
    fn metrics(&self) -> Vec<TierMetrics>;

    /// Lists up to `limit` cached blocks in key order, starting after the key `after`. A block that
    /// is in two tiers is listed once.
    async fn scan(
        &self,
        after: Option<BlockKey>,
        limit: usize,
    ) -> Result<Vec<BlockSummary>, BlockError>;

    /// Stops background work, flushes the blocks worth keeping to disk, and waits for completion.
    /// Idempotent.
    async fn close(&self);
}

/// A request to write some or all bytes of a block to the cache.
#[derive(Debug, Clone)]
pub struct BlockWrite {
    /// The block's key.
    pub key: BlockKey,
    /// Byte offset of the payload in the block.
    pub offset: u64,
    /// The bytes to cache.
    pub payload: Bytes,
    /// CRC32C of `payload`, computed at its origin. It is verified before anything is stored.
    pub checksum: Checksum,
    /// Length of the whole block in bytes; shorter than the block size for a last block.
    pub block_len: u64,
    /// The mount (attached bucket or directory) that the block's file belongs to, so that an
    /// unmount can remove its blocks.
    pub mount: MountId,
    /// The memfd that backs `payload`, if the payload is the entire contents of one. For a whole
    /// block, the cache may keep this file instead of copying it.
    pub sealed: Option<SealedMemfd>,
    /// Whether to mark the block as expected to be read ([`EvictionHint::Wanted`]), so that the
    /// cache retains it. The hint is part of the write because the block could be evicted before a
    /// separate hint arrives.
    pub wanted: bool,
    /// Whether another node owns the block, and this one caches it only for readers on its host.
    /// Such a block is evicted before the node's own, unless it is hinted as wanted or protected.
    /// This has no effect on a block that is already cached, and does not survive a restart.
    pub local_copy: bool,
    /// Whether no reader has had the data yet, because a writer or a loader sends it. The next read
    /// is then the first, not a reuse. Otherwise blocks that were read once would displace those that
    /// are still waiting for their reader.
    pub for_reader: bool,
    /// Whether no user has requested the data. The write is then rejected unless the cache has
    /// [spare space](BlockStore::has_spare_space), and the block yields to others until it is read.
    pub prefetched: bool,
}

impl BlockWrite {
    /// Creates a best-effort write of a whole block, and computes its checksum.
    pub fn whole(key: BlockKey, mount: MountId, payload: Bytes) -> Self {
        Self {
            key,
            offset: 0,
            checksum: crate::chunk::checksum(&payload),
            block_len: payload.len() as u64,
            payload,
            mount,
            sealed: None,
            wanted: false,
            local_copy: false,
            for_reader: false,
            prefetched: false,
        }
    }

    /// Returns the byte range of the block that the payload covers.
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.payload.len() as u64)
    }
}

/// The result of a read: the cached parts of the requested range of a block.
#[derive(Debug, Clone, Default)]
pub struct Parts {
    /// Length of the whole block in bytes, or `None` if the cache knows nothing about the block.
    pub block_len: Option<u64>,
    /// The cached parts. They are ascending and disjoint, and each is non-empty.
    pub parts: Vec<Part>,
}

/// A contiguous range of cached bytes of a block.
#[derive(Debug, Clone)]
pub struct Part {
    /// The part's byte range within the block.
    pub range: Range<u64>,
    /// The part's data.
    pub bytes: Bytes,
    /// CRC32C that the bytes had when they arrived at this node.
    pub checksum: Checksum,
    /// The sealed memfd that holds the block from offset 0, if there is one. Sending from it avoids
    /// a copy.
    pub file: Option<Arc<File>>,
}

impl Part {
    /// Returns whether the bytes still match their checksum.
    pub fn verify(&self) -> bool {
        crate::chunk::checksum(&self.bytes) == self.checksum
    }
}

impl Parts {
    /// Returns an empty result, which represents a cache miss.
    pub fn none() -> Self {
        Self::default()
    }

    /// Returns `true` if no bytes were found.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the total length of the parts, in bytes.
    pub fn len(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes.len() as u64).sum()
    }

    /// Returns the subranges of `range` that no part covers, clipped to the block's length if it is
    /// known.
    pub fn missing(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let end = range.end.min(self.block_len.unwrap_or(u64::MAX));
        let present = self.parts.iter().map(|part| part.range.clone());
        gaps(&(range.start..end), present)
    }

    /// Returns whether the parts cover all of `range` that is inside the block.
    pub fn covers(&self, range: &Range<u64>) -> bool {
        self.missing(range).is_empty() && (self.block_len.is_some() || range.is_empty())
    }
}

/// A range of a block that can be sent without copying.
#[derive(Debug)]
pub enum SharedRange {
    /// The range as reference-counted buffers in memory.
    Memory(Parts),
    /// The range as a region of an open file.
    File(SharedFile),
}

/// A range of a block, as a region of a read-only open file.
///
/// The bytes were verified when this process first wrote or checked the file. The block is not
/// evicted until this value is dropped.
#[derive(derive_more::Debug)]
#[debug("BorrowedFile {{ offset: {offset:?}, range: {range:?}, .. }}")]
pub struct SharedFile {
    /// The open file. Use positional reads, because its file offset is shared.
    pub file: Arc<File>,
    /// Byte offset in the file at which the range starts.
    pub offset: u64,
    /// The byte range of the block that is stored in `file` at `offset`.
    pub range: Range<u64>,
    /// CRC32C that the range had when it arrived, or `None` if it is not aligned to chunk
    /// boundaries.
    pub checksum: Option<Checksum>,
    /// The tier that holds the block.
    pub tier: Tier,
    /// Distinguishes this copy of the block from earlier ones in the same tier, which occupy their
    /// own space while they are pinned.
    pub generation: u64,
    pub(crate) pin: BlockPin,
}

/// A guard that protects a shared block from eviction until it is dropped.
pub type BlockPin = Box<dyn Send + Sync>;

impl SharedFile {
    /// Splits this into the file and the guard that pins the block, so that the file can be closed
    /// before the block is released.
    pub fn into_parts(self) -> (Arc<File>, BlockPin) {
        (self.file, self.pin)
    }
}

/// How much of a block is cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Presence {
    /// Length of the whole block in bytes.
    pub block_len: u64,
    /// A lower bound on the number of cached bytes of the block.
    pub present: u64,
}

impl Presence {
    /// Returns whether the whole block is cached.
    pub fn is_complete(&self) -> bool {
        self.present == self.block_len
    }
}

/// The totals of a removal from the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Removed {
    /// Number of blocks removed. A block that was in two tiers counts twice.
    pub blocks: u64,
    /// Bytes that the removed blocks occupied.
    pub bytes: u64,
}

impl std::ops::AddAssign for Removed {
    fn add_assign(&mut self, other: Self) {
        self.blocks += other.blocks;
        self.bytes += other.bytes;
    }
}

/// The capacity and space usage of one cache tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TierUsage {
    /// The tier that these numbers describe.
    pub tier: Tier,
    /// The tier's capacity in bytes.
    pub capacity: u64,
    /// Bytes in use, including headers, the index and in-flight writes.
    pub used: u64,
    /// An estimate of the bytes in `used` whose blocks are idle or unwanted.
    pub idle: u64,
    /// Number of cached blocks, including partial ones.
    pub blocks: u64,
    /// Bytes that are pinned and cannot currently be evicted.
    pub pinned: u64,
    /// Bytes that [`BlockStore::protect`] protects from eviction.
    pub protected: u64,
    /// Whether the tier currently accepts writes.
    pub writable: bool,
    /// Whether the startup scan is still running. Until it ends, these numbers and
    /// [`BlockStore::scan`] omit some cached blocks.
    pub scanning: bool,
    /// Number of the disk tier's directories that are offline or have writes suspended.
    pub off: u64,
}

/// One cached block in the result of [`BlockStore::scan`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockSummary {
    /// The block's key.
    pub key: BlockKey,
    /// The mount that the block belongs to.
    pub mount: MountId,
    /// How much of the block is cached, in the tier that has the most of it.
    pub presence: Presence,
}
