//! The block store: what every tier offers, and what its words mean.
//!
//! A block key names immutable bytes, so a store can only *have* bytes or *not have*
//! them; nothing is ever invalidated for correctness. That is why a miss is a value
//! and not an error, why concurrent writes of one key need no order, and why any
//! fault of a store may be answered by forgetting.
//!
//! Presence has a grain of one chunk (32 KiB, [`crate::chunk::CHUNK`]); reads may ask
//! for any range and get the parts that are there.

use std::fmt;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use arustio_types::block::gaps;
use arustio_types::{BlockKey, BlockSelector, Checksum, EvictionHint, MountId};
use async_trait::async_trait;
use bytes::Bytes;

use crate::error::BlockError;
use crate::metrics::TierMetrics;
use crate::sealed::Sealed;

pub use crate::outcome::{Rejection, Tier, WriteOutcome};

/// Cached blocks of one node.
///
/// # Contract
/// - Called from async tasks of any thread, by the node's endpoints. No method blocks an
///   async worker on disk.
/// - Never returns bytes under a key whose header names another key, and never bytes
///   from disk that do not match their checksum: such a block is dropped, counted, and
///   the answer is a miss (R4). Bytes from memory come with a checksum derived from the
///   one taken at arrival, so that the last reader can check the whole way.
/// - Faults of memory or disk are misses and rejections. `Err` means a call that makes
///   no sense, never a fault of the cache.
/// - A write is best effort and may be forgotten at once.
/// - Writing the same bytes again is harmless. Other bytes under the same key are
///   refused; the first ones stay.
/// - Dropping the future of any method is safe: the work is either not done or done
///   completely, in the background.
/// - After [`close`](Self::close) reads miss and writes are rejected.
#[async_trait]
pub trait BlockStore: Send + Sync + fmt::Debug {
    /// The whole of `range` from memory, or `None` without having waited for anything.
    ///
    /// `None` says nothing about what [`read`](Self::read) would find.
    fn try_read_memory(&self, key: BlockKey, range: Range<u64>) -> Option<Parts>;

    /// The parts of `range` (relative to the block) that are there: all, some or none,
    /// in order and without overlap; neighbours may touch. A range beyond the end of
    /// the block is clipped.
    async fn read(&self, key: BlockKey, range: Range<u64>) -> Result<Parts, BlockError>;

    /// The whole of `range` in a form that can be sent or passed without copying, or
    /// `None` if any of it is missing. What is borrowed as a file is not evicted, and
    /// counts, until the value is dropped.
    async fn borrow(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<Borrowed>, BlockError>;

    /// Offers bytes. Chunks that `offset..offset + payload.len()` covers only partly are
    /// not kept.
    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError>;

    /// What is there of a block, without reading it; `None` for nothing.
    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError>;

    /// Forgets blocks. Borrowed bytes stay readable for the borrower.
    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError>;

    /// Takes advice about a block that is there: the order of eviction follows from it, and
    /// nothing else.
    fn regard(&self, key: BlockKey, regard: EvictionHint);

    /// Bytes in use, one entry for each tier, fastest first.
    fn usage(&self) -> Vec<TierUsage>;

    /// Counters since the store was opened, one entry for each tier, fastest first.
    fn metrics(&self) -> Vec<TierMetrics>;

    /// Summaries in the order of their keys, from the first key after `after`, at most
    /// `limit`. A block in two tiers is listed once.
    async fn scan(
        &self,
        after: Option<BlockKey>,
        limit: usize,
    ) -> Result<Vec<BlockSummary>, BlockError>;

    /// Stops background work, writes out what is worth keeping, waits. Idempotent.
    async fn close(&self);
}

/// Bytes offered to a store.
#[derive(Debug, Clone)]
pub struct BlockWrite {
    /// The block.
    pub key: BlockKey,
    /// Where in the block the payload starts, in bytes.
    pub offset: u64,
    /// The bytes.
    pub payload: Bytes,
    /// CRC32C of `payload`, from where the bytes arrived; checked before anything is kept.
    pub checksum: Checksum,
    /// Length of the whole block in bytes; shorter than the block size for a last block.
    pub block_len: u64,
    /// The mount that the content belongs to, so that an unmount can forget it.
    pub mount: MountId,
    /// The memory file in which `payload` lies, if it lies in one and is all of it: a store
    /// may keep the file of a whole block instead of a copy.
    pub sealed: Option<Sealed>,
    /// Applies the eviction hint [`EvictionHint::Wanted`] together with the write, so that the block cannot
    /// be dropped before a separate hint arrives.
    pub wanted: bool,
}

impl BlockWrite {
    /// A whole block, best effort, with its checksum computed here.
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
        }
    }

    /// The range of the block that the payload covers.
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.payload.len() as u64)
    }
}

/// What is there of a range of a block.
#[derive(Debug, Clone, Default)]
pub struct Parts {
    /// Length of the whole block, where anything is known about it.
    pub block_len: Option<u64>,
    /// The bytes that are there: ascending, disjoint, never empty.
    pub parts: Vec<Part>,
}

/// Some bytes of a block.
#[derive(Debug, Clone)]
pub struct Part {
    /// Where they are in the block.
    pub range: Range<u64>,
    /// The bytes.
    pub bytes: Bytes,
    /// CRC32C that the bytes had when they arrived at this node.
    pub checksum: Checksum,
    /// A sealed memory file in which the block lies from its first byte on, if it lies in
    /// one: what is sent from there is not copied.
    pub file: Option<Arc<File>>,
}

impl Part {
    /// Whether the bytes still are what arrived.
    pub fn verify(&self) -> bool {
        crate::chunk::checksum(&self.bytes) == self.checksum
    }
}

impl Parts {
    /// A miss.
    pub fn none() -> Self {
        Self::default()
    }

    /// Whether nothing is there.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Bytes that are there.
    pub fn len(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes.len() as u64).sum()
    }

    /// What is missing of `range`, clipped to the block where its length is known.
    pub fn missing(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let end = range.end.min(self.block_len.unwrap_or(u64::MAX));
        let present = self.parts.iter().map(|part| part.range.clone());
        gaps(&(range.start..end), present)
    }

    /// Whether all of `range` is there.
    pub fn covers(&self, range: &Range<u64>) -> bool {
        self.missing(range).is_empty() && (self.block_len.is_some() || range.is_empty())
    }
}

/// A range of a block that can be sent without copying.
#[derive(Debug)]
pub enum Borrowed {
    /// From memory.
    Memory(Parts),
    /// From a file.
    File(BorrowedFile),
}

/// A range of a block as a range of an open file, for reading.
///
/// The bytes were checked when this process began to trust the file; the block is not
/// evicted before this value is dropped.
pub struct BorrowedFile {
    /// The file; positions are given with each read, its cursor is nobody's.
    pub file: Arc<File>,
    /// Where in the file the first byte is.
    pub offset: u64,
    /// The range of the block that lies there.
    pub range: Range<u64>,
    /// CRC32C that the range had when it arrived, where it consists of whole chunks.
    pub checksum: Option<Checksum>,
    /// The tier that keeps it.
    pub tier: Tier,
    pub(crate) hold: Hold,
}

/// Keeps a borrowed block from being evicted until it is dropped.
pub type Hold = Box<dyn Send + Sync>;

impl BorrowedFile {
    /// The file, which may be closed before the block is returned, and what keeps the block.
    pub fn into_parts(self) -> (Arc<File>, Hold) {
        (self.file, self.hold)
    }
}

impl fmt::Debug for BorrowedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BorrowedFile")
            .field("offset", &self.offset)
            .field("range", &self.range)
            .finish_non_exhaustive()
    }
}

/// How much of a block is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Presence {
    /// Length of the whole block in bytes.
    pub block_len: u64,
    /// Bytes of it that are there, at least.
    pub present: u64,
}

impl Presence {
    /// Whether all of it is there.
    pub fn is_complete(&self) -> bool {
        self.present == self.block_len
    }
}

/// What was forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Removed {
    /// Blocks; one that was in two tiers counts twice.
    pub blocks: u64,
    /// Bytes that they took up.
    pub bytes: u64,
}

impl std::ops::AddAssign for Removed {
    fn add_assign(&mut self, other: Self) {
        self.blocks += other.blocks;
        self.bytes += other.bytes;
    }
}

/// Space of one tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TierUsage {
    /// Which tier.
    pub tier: Tier,
    /// Bytes it may use.
    pub capacity: u64,
    /// Bytes it uses, headers, index and what is being written included.
    pub used: u64,
    /// Blocks, partial ones included.
    pub blocks: u64,
    /// Bytes that may not be evicted now.
    pub pinned: u64,
    /// Whether the tier takes writes at the moment.
    pub writable: bool,
    /// Directories of a disk tier that take no writes at the moment or are switched off.
    pub off: u64,
}

/// One line of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockSummary {
    /// The block.
    pub key: BlockKey,
    /// Its mount.
    pub mount: MountId,
    /// How much is there; of a block in two tiers, in the fuller one.
    pub presence: Presence,
}
