//! An LRU cache of shared block descriptors and mappings, with backoff after misses and errors. It
//! does no I/O, and callers pass in the current time.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use arustio_types::{BlockKey, NodeId};
use tokio::time::Instant;

use super::CachedBlock;

/// How long the client waits before it requests a block's file descriptor again, after the node
/// reported the block as missing or incomplete.
const MISS_BACKOFF: Duration = Duration::from_secs(1);
/// How long the client stops requesting file descriptors from a node after that node rejected a
/// request or was unreachable.
const NODE_ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum number of mapped blocks. By default, Linux allows a process 65,530 mappings.
const MAX_MAPPED_BLOCKS: usize = 16_384;
/// The maximum size of each of the two maps that record which blocks and which nodes recently
/// failed a descriptor request. A full map is cleared, which costs one extra request per entry.
const MAX_BACKOFF_ENTRIES: usize = 1024;

/// An LRU cache of the blocks that nodes on this host have shared by file descriptor. It also
/// tracks which descriptor requests are in flight, and which must not be retried yet.
#[derive(Debug)]
pub(super) struct FdCache {
    max_files: usize,
    max_bytes: u64,
    blocks: HashMap<BlockKey, CacheEntry>,
    files: LruOrder,
    mapped: LruOrder,
    bytes: u64,
    tick: u64,
    in_flight: HashSet<BlockKey>,
    miss_backoff: HashMap<BlockKey, Instant>,
    node_backoff: HashMap<NodeId, Instant>,
}

/// The cached blocks in LRU order, least recently used first. Each map key is the value of a
/// counter at the block's last use.
type LruOrder = BTreeMap<u64, BlockKey>;

#[derive(Debug)]
struct CacheEntry {
    block: CachedBlock,
    bytes: u64,
    last_used: u64,
}

impl CachedBlock {
    /// Returns `files` if this block is an open file, or `mapped` if it is a mapping.
    fn select_by_kind<'a, T>(&self, files: &'a mut T, mapped: &'a mut T) -> &'a mut T {
        match self {
            Self::File(_) => files,
            Self::Mapped(_) => mapped,
        }
    }
}

/// The result of looking up a block in the descriptor cache.
#[derive(Debug)]
pub(super) enum Lookup {
    /// The block is cached.
    Hit(CachedBlock),
    /// The caller must request the descriptor from the node, and then call
    /// [`FdCache::finish_request`].
    Request,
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
            blocks: HashMap::new(),
            files: LruOrder::new(),
            mapped: LruOrder::new(),
            bytes: 0,
            tick: 0,
            in_flight: HashSet::new(),
            miss_backoff: HashMap::new(),
            node_backoff: HashMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.blocks.len()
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
        if let Some(block) = self.touch(key) {
            return Lookup::Hit(block);
        }
        let in_backoff =
            |backoff: Option<&Instant>| backoff.is_some_and(|in_backoff| now < *in_backoff);
        if in_backoff(self.miss_backoff.get(&key)) || in_backoff(self.node_backoff.get(&node)) {
            return Lookup::Skip;
        }
        if may_request && self.in_flight.insert(key) {
            Lookup::Request
        } else {
            Lookup::Skip
        }
    }

    /// Returns whether the block is cached, without marking it as used.
    pub(super) fn contains(&self, key: &BlockKey) -> bool {
        self.blocks.contains_key(key)
    }

    /// Records that the descriptor request for `key` is no longer in flight.
    pub(super) fn finish_request(&mut self, key: BlockKey) {
        self.in_flight.remove(&key);
    }

    /// Returns the block, if it is cached, and marks it as most recently used.
    fn touch(&mut self, key: BlockKey) -> Option<CachedBlock> {
        let entry = self.blocks.get_mut(&key)?;
        self.tick += 1;
        let order = entry
            .block
            .select_by_kind(&mut self.files, &mut self.mapped);
        order.remove(&entry.last_used);
        order.insert(self.tick, key);
        entry.last_used = self.tick;
        Some(entry.block.clone())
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
        self.tick += 1;
        let last_used = self.tick;
        let order = block.select_by_kind(&mut self.files, &mut self.mapped);
        order.insert(last_used, key);
        self.bytes += bytes;
        self.blocks.insert(
            key,
            CacheEntry {
                block,
                bytes,
                last_used,
            },
        );
        while let Some(oldest) = self.next_victim() {
            evicted.extend(self.remove(&oldest));
        }
        evicted
    }

    /// Returns the next block to evict, or `None` if the cache is within all its limits.
    fn next_victim(&self) -> Option<BlockKey> {
        let (file, mapped) = (self.files.iter().next(), self.mapped.iter().next());
        let oldest = if self.files.len() > self.max_files {
            file
        } else if self.mapped.len() > MAX_MAPPED_BLOCKS {
            mapped
        } else if self.bytes > self.max_bytes {
            file.into_iter().chain(mapped).min()
        } else {
            None
        };
        oldest.map(|(_, key)| *key)
    }

    fn remove(&mut self, key: &BlockKey) -> Option<CachedBlock> {
        let entry = self.blocks.remove(key)?;
        let order = entry
            .block
            .select_by_kind(&mut self.files, &mut self.mapped);
        order.remove(&entry.last_used);
        self.bytes -= entry.bytes;
        Some(entry.block)
    }

    /// Removes the blocks that match `selected` and returns them for the caller to drop.
    #[must_use]
    pub(super) fn remove_matching(
        &mut self,
        selected: impl Fn(&BlockKey) -> bool,
    ) -> Vec<CachedBlock> {
        let keys: Vec<BlockKey> = self
            .blocks
            .keys()
            .filter(|k| selected(k))
            .copied()
            .collect();
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Records that the node does not have the complete block, so that the block's descriptor is
    /// not requested again for a while.
    pub(super) fn record_miss(&mut self, key: BlockKey, now: Instant) {
        if self.miss_backoff.len() >= MAX_BACKOFF_ENTRIES {
            self.miss_backoff.clear();
        }
        self.miss_backoff.insert(key, now + MISS_BACKOFF);
    }

    /// Allows the block's descriptor to be requested again after a miss, because data was written
    /// to the block and it may be complete now.
    pub(super) fn clear_miss(&mut self, key: BlockKey) {
        self.miss_backoff.remove(&key);
    }

    /// Records a failed descriptor request, which starts a backoff for that node.
    pub(super) fn record_node_error(&mut self, node: NodeId, now: Instant) {
        if self.node_backoff.len() >= MAX_BACKOFF_ENTRIES {
            self.node_backoff.clear();
        }
        self.node_backoff.insert(node, now + NODE_ERROR_BACKOFF);
    }
}
