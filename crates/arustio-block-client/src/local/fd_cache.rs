//! An LRU cache of shared block descriptors and mappings, with backoff after misses and errors. It
//! does no I/O, and callers pass in the current time.

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::{BlockKey, NodeId};
use lru::LruCache;
use tokio::time::Instant;

use super::{BlockRead, CachedBlock};

/// How long the client waits before it requests a block's file descriptor again, after the node
/// reported the block as missing or incomplete.
const MISS_BACKOFF: Duration = Duration::from_secs(1);
/// How long the client stops requesting file descriptors from a node after that node rejected a
/// request or was unreachable.
const NODE_ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum number of blocks, most of which are usually mapped. By default, Linux allows a
/// process 65,530 mappings.
const MAX_BLOCKS: usize = 16_384;
/// The maximum size of each of the two maps that record which blocks and which nodes recently
/// failed a descriptor request. An evicted entry costs one extra request.
const MAX_BACKOFF_ENTRIES: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// Copying up to this many bytes through the socket is cheaper than passing, mapping and releasing
/// a descriptor that is used only once.
const SMALL_READ_BYTES: u64 = 128 << 10;
/// The number of recent small reads that are remembered in order to detect a repeated one.
const MAX_SMALL_READS: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// An LRU cache of the blocks that nodes on this host have shared by file descriptor. It also
/// tracks which descriptor requests are in flight, and which must not be retried yet.
#[derive(Debug)]
pub(super) struct FdCache {
    max_files: usize,
    max_bytes: u64,
    /// The blocks and their sizes in bytes. [`Self::insert`] enforces the limits.
    blocks: LruCache<BlockKey, (CachedBlock, u64)>,
    /// The keys of the blocks that hold a descriptor.
    files: LruCache<BlockKey, ()>,
    bytes: u64,
    small_reads: LruCache<BlockKey, ()>,
    in_flight: HashSet<BlockKey>,
    miss_backoff: LruCache<BlockKey, Instant>,
    node_backoff: LruCache<NodeId, Instant>,
}

/// The result of looking up a block in the descriptor cache.
#[derive(Debug)]
pub(super) enum Lookup {
    /// The block is cached.
    Hit(CachedBlock),
    /// The caller must request the descriptor from the node, and then call
    /// [`FdCache::finish_request`].
    Request,
    /// Another caller is requesting the descriptor.
    InFlight,
    /// The descriptor must not be requested now. The caller falls back to the socket.
    Skip,
}

impl FdCache {
    /// Creates a cache that holds at most `max_files` descriptors and `max_bytes` bytes of blocks
    /// in total. Mapped blocks do not count as descriptors.
    pub(super) fn new(max_files: usize, max_bytes: u64) -> Self {
        Self {
            max_files,
            max_bytes,
            blocks: LruCache::unbounded(),
            files: LruCache::unbounded(),
            bytes: 0,
            small_reads: LruCache::sparse(MAX_SMALL_READS),
            in_flight: HashSet::new(),
            miss_backoff: LruCache::sparse(MAX_BACKOFF_ENTRIES),
            node_backoff: LruCache::sparse(MAX_BACKOFF_ENTRIES),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Returns whether `read` justifies requesting a descriptor. While the cache is full, a small
    /// read at the start of a file does so only if it is repeated, so that a scan evicts nothing.
    pub(super) fn admits(&mut self, read: &BlockRead) -> bool {
        let is_small = read.key.index == 0 && read.range.end <= SMALL_READ_BYTES;
        let is_full = self.files.len() >= self.max_files
            || self.blocks.len() >= MAX_BLOCKS
            || self.bytes.saturating_add(read.range.end) > self.max_bytes;
        !is_small || !is_full || self.small_reads.put(read.key, ()).is_some()
    }

    /// Looks up a block and, on a cache miss, decides whether the caller should request its
    /// descriptor. `may_request` is `false` if the node is not on this host.
    pub(super) fn lookup(
        &mut self,
        key: BlockKey,
        node: NodeId,
        may_request: bool,
        now: Instant,
    ) -> Lookup {
        if let Some((block, _)) = self.blocks.get(&key) {
            self.files.promote(&key);
            return Lookup::Hit(block.clone());
        }
        let in_backoff =
            |backoff: Option<&Instant>| backoff.is_some_and(|in_backoff| now < *in_backoff);
        if in_backoff(self.miss_backoff.peek(&key)) || in_backoff(self.node_backoff.peek(&node)) {
            return Lookup::Skip;
        }
        if !may_request {
            Lookup::Skip
        } else if self.in_flight.insert(key) {
            Lookup::Request
        } else {
            Lookup::InFlight
        }
    }

    /// Records that the descriptor request for `key` is no longer in flight.
    pub(super) fn finish_request(&mut self, key: BlockKey) {
        self.in_flight.remove(&key);
    }

    /// Inserts a block and returns the evicted blocks, which the caller must drop outside any lock.
    /// A block that is larger than the whole cache is returned instead of inserted.
    #[must_use]
    pub(super) fn insert(
        &mut self,
        key: BlockKey,
        block: CachedBlock,
        bytes: u64,
    ) -> Vec<CachedBlock> {
        if bytes > self.max_bytes || self.max_files == 0 {
            return vec![block];
        }
        let mut evicted: Vec<CachedBlock> = self.remove(&key).into_iter().collect();
        if matches!(block, CachedBlock::File(_)) {
            self.files.put(key, ());
        }
        self.bytes += bytes;
        self.blocks.put(key, (block, bytes));
        while let Some(oldest) = self.next_victim() {
            evicted.extend(self.remove(&oldest));
        }
        evicted
    }

    /// Removes the least recently used blocks until they add up to `bytes`, and returns them for the
    /// caller to drop.
    #[must_use]
    pub(super) fn remove_oldest(&mut self, bytes: u64) -> Vec<CachedBlock> {
        let remaining = self.bytes.saturating_sub(bytes);
        let mut removed = Vec::new();
        while let Some((&oldest, _)) = self.blocks.peek_lru().filter(|_| self.bytes > remaining) {
            removed.extend(self.remove(&oldest));
        }
        removed
    }

    /// Returns the next block to evict, or `None` if the cache is within all its limits.
    fn next_victim(&self) -> Option<BlockKey> {
        if self.files.len() > self.max_files {
            self.files.peek_lru().map(|(key, ())| *key)
        } else if self.blocks.len() > MAX_BLOCKS || self.bytes > self.max_bytes {
            self.blocks.peek_lru().map(|(key, _)| *key)
        } else {
            None
        }
    }

    /// Removes a block and returns it for the caller to drop.
    pub(super) fn remove(&mut self, key: &BlockKey) -> Option<CachedBlock> {
        let (block, bytes) = self.blocks.pop(key)?;
        self.files.pop(key);
        self.bytes -= bytes;
        Some(block)
    }

    /// Removes the blocks that match `selected` and returns them for the caller to drop.
    #[must_use]
    pub(super) fn remove_matching(
        &mut self,
        selected: impl Fn(&BlockKey) -> bool,
    ) -> Vec<CachedBlock> {
        let keys = self.blocks.iter().map(|(key, _)| *key);
        let keys: Vec<BlockKey> = keys.filter(selected).collect();
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Records that the node does not have the complete block, so that the block's descriptor is
    /// not requested again for a while.
    pub(super) fn record_miss(&mut self, key: BlockKey, now: Instant) {
        self.miss_backoff.put(key, now + MISS_BACKOFF);
    }

    /// Allows the block's descriptor to be requested again after a miss, because data was written
    /// to the block and it may be complete now.
    pub(super) fn clear_miss(&mut self, key: BlockKey) {
        self.miss_backoff.pop(&key);
    }

    /// Records a failed descriptor request, which starts a backoff for that node.
    pub(super) fn record_node_error(&mut self, node: NodeId, now: Instant) {
        self.node_backoff.put(node, now + NODE_ERROR_BACKOFF);
    }
}
