//! Short-circuit reads: reads blocks of a node on this host directly from their file descriptors.
//!
//! Each cached block is a separate file. A node with the same boot id shares a read-only descriptor
//! for it, after which reads no longer use the socket. A sealed memfd cannot change, so it is
//! mapped and read without a copy. A file on disk can change, so it is read with `pread`.
//!
//! If no descriptor is available (no socket, a rejected request, too many descriptors, an
//! incomplete block), reads silently fall back to the inner client. Descriptors and mappings are
//! kept in an LRU cache that limits the number of each and their total size. Entries never become
//! stale, because the bytes of a block never change, even if its node evicts it or is replaced.
//!
//! - `map`: the only code that maps memory.
//! - `fd_cache`: the LRU cache and the backoff state, without I/O.
//!
//! Checksums are not verified here, because a node only shares blocks that it has verified. With
//! [`Verify::Always`](arustio_client_core::config::Verify::Always), this client is not used.

mod fd_cache;
mod map;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_frames::{Buffer, BufferPool};
use arustio_proto::node::v1::{LoadRequest, LoadResult};
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, EvictionHint};
use async_trait::async_trait;
use bytes::Bytes;
use memmap2::Mmap;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use arustio_frames::boot_id;

use arustio_client_core::config::LocalConfig;

use super::{
    BlockClient, BlockExtent, BlockPart, BlockRead, BlockSelector, BlockWriteResult, LeaseAction,
    NodeError, NodeWrite, PartSink, ReadOrLeaseRequest, ReadOrLeaseResponse, SharedBlockFile,
    WholeBlock, send_to_sink,
};
use fd_cache::{FdCache, Lookup};

/// Reads of up to this many bytes are copied from the page cache on the async worker thread. A
/// larger copy would delay the worker's other tasks for longer than it takes to switch to a
/// blocking thread.
const MAX_INLINE_READ_BYTES: usize = 1 << 20;
/// For a read of at least this many bytes, another request to a node on this host costs little
/// compared with a copy of the data.
const LARGE_READ_BYTES: u64 = 1 << 20;

/// A [`BlockClient`] that reads blocks on this host through shared file descriptors, and delegates
/// everything else to an inner client.
#[derive(derive_more::Debug)]
#[debug("LocalBlocks {{ inner: {:?}, .. }}", self.inner)]
pub struct LocalBlocks {
    inner: Box<dyn BlockClient>,
    host: String,
    fd_cache: Mutex<FdCache>,
    /// Notified whenever a descriptor request ends.
    request_finished: Notify,
    buffers: BufferPool,
}

/// A block that a node on this host has shared with this client by file descriptor. Clones share
/// the same mapping or file.
#[derive(Debug, Clone)]
enum CachedBlock {
    /// The whole block, mapped into memory.
    Mapped(Bytes),
    /// An open file that is read with `pread`.
    File(Arc<SharedBlockFile>),
}

impl LocalBlocks {
    /// Wraps `inner`. `host` is this host's [`boot_id`]. Blocks on disk are read into buffers from
    /// `buffers`.
    pub fn new(
        inner: Box<dyn BlockClient>,
        host: String,
        config: &LocalConfig,
        buffers: BufferPool,
    ) -> Self {
        Self {
            inner,
            host,
            fd_cache: Mutex::new(FdCache::new(config.descriptors, config.bytes.get())),
            request_finished: Notify::new(),
            buffers,
        }
    }

    /// Returns the number of blocks that this client holds open or mapped through file descriptors
    /// shared by nodes.
    pub fn cached_block_count(&self) -> usize {
        self.fd_cache.lock().len()
    }

    /// Reads the requested range through a shared descriptor. Returns `None` if the caller must
    /// fall back to the socket.
    async fn read_local(
        &self,
        node: &NodeInfo,
        request: &BlockRead,
        timeout: Duration,
    ) -> Option<Vec<BlockPart>> {
        let may_request = self.is_local(node) && self.fd_cache.lock().admits(request);
        let started = Instant::now();
        let mut now = started;
        let cached = loop {
            let finished = self.request_finished.notified();
            let lookup = self
                .fd_cache
                .lock()
                .lookup(request.key, node.id, may_request, now);
            match lookup {
                Lookup::Hit(cached) => break cached,
                Lookup::Request => {
                    let _guard = FdRequestGuard(self, request.key);
                    break self.request_fd(node, request, timeout).await?;
                }
                // Waiting for the descriptor is much cheaper than copying the data from the socket.
                Lookup::InFlight => {
                    let deadline = started + fd_request_timeout(timeout);
                    tokio::time::timeout_at(deadline, finished).await.ok()?;
                    now = Instant::now();
                }
                Lookup::Skip => return None,
            }
        };
        let result = cached.read(request.range.clone(), &self.buffers).await;
        // A node shares at most half of each tier. If a scan retained its blocks, it would get the
        // rest of a large file through the socket.
        let length = cached.length();
        let is_scanned =
            is_scan(request, length) && request.range.end >= length && length > LARGE_READ_BYTES;
        if is_scanned || result.is_err() {
            let _released = self.fd_cache.lock().remove(&request.key);
        }
        if let Err(error) = &result {
            tracing::debug!(%error, block = %request.key, "failed to read a block from its shared descriptor");
        }
        result.ok()
    }

    /// Requests and caches the file descriptor that `read` needs. Returns `None` on a cache miss,
    /// which suspends such requests for this block, or on an error, which suspends them for the node.
    async fn request_fd(
        &self,
        node: &NodeInfo,
        read: &BlockRead,
        timeout: Duration,
    ) -> Option<CachedBlock> {
        let key = read.key;
        let timeout = fd_request_timeout(timeout);
        match self.inner.open_shared_file(node, key, timeout).await {
            Ok(Some(shared_file)) => {
                let length = shared_file.length;
                let cached = CachedBlock::from_shared_file(shared_file, is_scan(read, length));
                // Dropping an evicted block sends a `Release` frame, so that follows the unlock.
                let _evicted = self.fd_cache.lock().insert(key, cached.clone(), length);
                return Some(cached);
            }
            Ok(None) => self.fd_cache.lock().record_miss(key, Instant::now()),
            Err(error) => {
                tracing::debug!(%error, "failed to get a descriptor from the block node on this host");
                let now = Instant::now();
                self.fd_cache.lock().record_node_error(node.id, now);
            }
        }
        None
    }

    fn is_local(&self, node: &NodeInfo) -> bool {
        node.data.socket.is_some() && node.data.host.as_ref() == Some(&self.host)
    }
}

/// Returns whether `read` belongs to a stream, or covers all `length` bytes of its block.
fn is_scan(read: &BlockRead, length: u64) -> bool {
    read.lane.is_some() || (read.range.start == 0 && read.range.end >= length)
}

/// Returns how long a read waits for a block's file descriptor before it falls back to the socket:
/// a quarter of the read's `timeout`.
fn fd_request_timeout(timeout: Duration) -> Duration {
    timeout / 4
}

/// Marks a descriptor request for a block as in flight until dropped, so that only one caller sends
/// it (single-flight).
struct FdRequestGuard<'a>(&'a LocalBlocks, BlockKey);

impl Drop for FdRequestGuard<'_> {
    fn drop(&mut self) {
        self.0.fd_cache.lock().finish_request(self.1);
        self.0.request_finished.notify_waiters();
    }
}

impl CachedBlock {
    fn from_shared_file(shared_file: SharedBlockFile, populate: bool) -> Self {
        match map::map_if_sealed(&shared_file, populate) {
            // Close the descriptor: the mapping does not need it, and descriptors are scarce.
            Some(mapping) => Self::Mapped(Bytes::from_owner(MappedBlock {
                mapping,
                _release_guard: shared_file.release_guard,
            })),
            None => Self::File(Arc::new(shared_file)),
        }
    }

    fn length(&self) -> u64 {
        match self {
            Self::Mapped(bytes) => bytes.len() as u64,
            Self::File(shared_file) => shared_file.length,
        }
    }

    async fn read(&self, range: Range<u64>, buffers: &BufferPool) -> io::Result<Vec<BlockPart>> {
        let end = range.end.min(self.length());
        let range = range.start.min(end)..end;
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let bytes = match self {
            // Offsets within a mapping fit in `usize`.
            Self::Mapped(bytes) => bytes.slice(range.start as usize..range.end as usize),
            Self::File(shared_file) => read_from_file(shared_file, &range, buffers).await?,
        };
        Ok(vec![BlockPart {
            offset: range.start,
            bytes,
        }])
    }
}

/// Owns a block's mapping, and releases the block at the node when the last `Bytes` that refers to
/// it is dropped.
#[derive(derive_more::AsRef)]
struct MappedBlock {
    #[as_ref([u8])]
    mapping: Mmap,
    _release_guard: Box<dyn Send + Sync>,
}

/// Reads `range` of a block from its file. A small read that the page cache can serve completes
/// inline; any other read runs on a blocking thread.
async fn read_from_file(
    shared_file: &Arc<SharedBlockFile>,
    range: &Range<u64>,
    buffers: &BufferPool,
) -> io::Result<Bytes> {
    // The cast is safe because a block is at most 256 MiB.
    let mut buffer = buffers.take((range.end - range.start) as usize);
    let offset = shared_file.offset + range.start;
    if buffer.length() <= MAX_INLINE_READ_BYTES {
        let read = read_if_cached(shared_file, offset, buffer.unfilled_mut(usize::MAX));
        buffer.advance(read);
        if buffer.filled().len() == buffer.length() {
            return Ok(buffer.freeze());
        }
    }
    let _phase = arustio_client_core::telemetry::timing::nodes();
    let shared_file = Arc::clone(shared_file);
    let read = tokio::task::spawn_blocking(move || read_remaining(&shared_file, offset, buffer));
    read.await.map_err(io::Error::other)?
}

/// Reads as many bytes as the page cache has at `offset` without blocking, and returns their number.
#[cfg(target_os = "linux")]
fn read_if_cached(shared_file: &SharedBlockFile, offset: u64, buffer: &mut [u8]) -> usize {
    let flags = rustix::io::ReadWriteFlags::NOWAIT;
    let slices = &mut [io::IoSliceMut::new(buffer)];
    rustix::io::preadv2(&shared_file.file, slices, offset, flags).unwrap_or(0)
}

#[cfg(not(target_os = "linux"))]
fn read_if_cached(_: &SharedBlockFile, _: u64, _: &mut [u8]) -> usize {
    0
}

/// Fills the rest of `buffer`, whose first byte corresponds to `offset` in the file.
fn read_remaining(
    shared_file: &SharedBlockFile,
    offset: u64,
    mut buffer: Buffer,
) -> io::Result<Bytes> {
    while buffer.filled().len() < buffer.length() {
        let at = offset + buffer.filled().len() as u64;
        match rustix::io::pread(&shared_file.file, buffer.unfilled_mut(usize::MAX), at) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => buffer.advance(read),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(buffer.freeze())
}

#[async_trait]
impl BlockClient for LocalBlocks {
    async fn read(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
    ) -> Result<Vec<BlockPart>, NodeError> {
        if let Some(parts) = self.read_local(node, &request, timeout).await {
            return Ok(parts);
        }
        self.inner.read(node, request, timeout).await
    }

    async fn read_into(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
        sink: PartSink,
    ) -> Result<u64, NodeError> {
        if let Some(parts) = self.read_local(node, &request, timeout).await {
            return Ok(send_to_sink(&sink, parts));
        }
        self.inner.read_into(node, request, timeout, sink).await
    }

    async fn load(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        hint: Option<EvictionHint>,
        request: &LoadRequest,
        timeout: Duration,
    ) -> Result<Option<LoadResult>, NodeError> {
        let result = self.inner.load(node, key, hint, request, timeout).await?;
        if result.as_ref().is_some_and(|result| result.is_complete) {
            // The read that follows would otherwise copy the blocks through the socket.
            let blocks = request.blocks.max(request.end.div_ceil(key.size.bytes()));
            let mut fd_cache = self.fd_cache.lock();
            for index in key.index..key.index.saturating_add(blocks) {
                fd_cache.clear_miss(BlockKey { index, ..key });
            }
        }
        Ok(result)
    }

    async fn read_checked(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
    ) -> Result<(Vec<BlockPart>, u64), NodeError> {
        self.inner.read_checked(node, request, timeout).await
    }

    /// Reads through the socket, because one request for all blocks is cheaper than a descriptor
    /// request for each.
    async fn read_many(
        &self,
        node: &NodeInfo,
        blocks: &[WholeBlock],
        epoch: u64,
        timeout: Duration,
    ) -> Result<Vec<Option<Bytes>>, NodeError> {
        self.inner.read_many(node, blocks, epoch, timeout).await
    }

    async fn write(
        &self,
        node: &NodeInfo,
        write: NodeWrite,
        timeout: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        let key = write.key;
        // A node cannot evict shared blocks, which can fill half of it. A block that is still in use
        // costs one more request, which a small file does not justify.
        if write.for_reader && write.block_length == key.size.bytes() && self.is_local(node) {
            let released = self.fd_cache.lock().remove_oldest(write.len());
            drop(released);
        }
        let stored = self.inner.write(node, write, timeout).await?;
        if stored == BlockWriteResult::Stored {
            self.fd_cache.lock().clear_miss(key);
        }
        Ok(stored)
    }

    /// Waits for another client's fill without receiving its data, and then requests the descriptor.
    async fn read_or_lease(
        &self,
        node: &NodeInfo,
        mut request: ReadOrLeaseRequest,
        timeout: Duration,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        let is_large = request.range.end - request.range.start >= LARGE_READ_BYTES;
        if is_large && !request.omit_data && self.is_local(node) {
            let wait = self
                .inner
                .read_or_lease(node, request.without_data(), timeout);
            let response = wait.await?;
            if !response.leases.is_empty() {
                return Ok(response);
            }
            self.fd_cache.lock().clear_miss(request.key);
            if let Some(parts) = self.read_local(node, &request.to_read(), timeout).await {
                return Ok(ReadOrLeaseResponse { parts, ..response });
            }
            request.wait = Duration::ZERO;
        }
        self.inner.read_or_lease(node, request, timeout).await
    }

    async fn fill(
        &self,
        node: &NodeInfo,
        lease: u64,
        write: NodeWrite,
        timeout: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        let key = write.key;
        let filled = self.inner.fill(node, lease, write, timeout).await?;
        if filled == BlockWriteResult::Stored {
            self.fd_cache.lock().clear_miss(key);
        }
        Ok(filled)
    }

    async fn update_lease(
        &self,
        node: &NodeInfo,
        lease: u64,
        action: LeaseAction,
        timeout: Duration,
    ) -> Result<bool, NodeError> {
        self.inner.update_lease(node, lease, action, timeout).await
    }

    async fn cached_bytes(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        hint: Option<EvictionHint>,
        timeout: Duration,
    ) -> Result<Vec<u64>, NodeError> {
        self.inner.cached_bytes(node, extents, hint, timeout).await
    }

    /// Removes the selected blocks from the node, and closes this client's shared descriptors for
    /// them. The client does not track which mount a descriptor belongs to, so selecting a mount
    /// closes all of them. Returns the number of blocks that the node removed.
    async fn remove(
        &self,
        node: &NodeInfo,
        selector: BlockSelector,
        timeout: Duration,
    ) -> Result<u64, NodeError> {
        let evicted = self.fd_cache.lock().remove_matching(|key| match selector {
            BlockSelector::Block(block) => *key == block,
            BlockSelector::Content(content) => key.content == content,
            BlockSelector::Mount(_) => true,
        });
        drop(evicted);
        self.inner.remove(node, selector, timeout).await
    }

    async fn open_shared_file(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        timeout: Duration,
    ) -> Result<Option<SharedBlockFile>, NodeError> {
        self.inner.open_shared_file(node, key, timeout).await
    }
}
