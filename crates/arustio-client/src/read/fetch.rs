//! Reads one range: from the block nodes on a cache hit, or from the store on a cache miss, in
//! which case the data also fills the cache.
//!
//! Every store request specifies the pinned version, and every response's version and total length
//! are checked. Data from the store is split into blocks and checksummed on arrival, so that a node
//! never accepts different bytes.

mod replicas;
pub(super) mod source;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arustio_block_client::{BlockPart, BlockRead, NodeError, NodeWrite, PartSink};
use arustio_client_core::error::{FsError, Result};
use arustio_types::block::slices;
use arustio_types::{BlockKey, Classify, ErrorKind};
use arustio_ufs::UfsError;
use bytes::{Buf as _, Bytes};
use futures::future::{BoxFuture, join_all};
use futures::stream::{BoxStream, try_unfold};
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc::UnboundedSender;

use self::source::RangeSource;
use super::open_content::{Counters, OpenContent, StoredObject};
use crate::read::ReadPath;

/// After this many consecutive cache misses, small files are assumed to be uncached and skip the
/// separate cache lookup.
const MISSES_BEFORE_SKIPPING_LOOKUP: u64 = 16;

/// A buffer and its byte offset in the content.
#[derive(Debug, Clone)]
pub(crate) struct Piece {
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

impl Piece {
    /// Converts a part of the block `key`.
    pub(super) fn from_part(key: BlockKey, part: BlockPart) -> Self {
        Self {
            offset: key.start() + part.offset,
            bytes: part.bytes,
        }
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }

    /// Returns the part of this piece that is within `range`, or `None` if they do not overlap.
    pub(crate) fn within(&self, range: &Range<u64>) -> Option<Piece> {
        let own_range = self.range();
        let start = own_range.start.max(range.start);
        let end = own_range.end.min(range.end);
        if start >= end {
            return None;
        }
        let relative =
            |offset: u64| usize::try_from(offset - own_range.start).unwrap_or(usize::MAX);
        Some(Piece {
            offset: start,
            bytes: self.bytes.slice(relative(start)..relative(end)),
        })
    }
}

/// Fetches byte ranges of one fixed version of a file on behalf of one file handle.
#[derive(Debug, Clone)]
pub(crate) struct Fetcher {
    pub(crate) read_path: Arc<ReadPath>,
    pub(crate) content: Arc<OpenContent>,
    pub(crate) counters: Arc<Counters>,
    /// The tag that all requests of a stream carry, so that block nodes serve them in the order in
    /// which they are consumed. `None` for a random read.
    pub(crate) lane: Option<u32>,
}

impl Fetcher {
    /// Fails with `Stale` if the file's mount has been removed. Its blocks may still be cached, but
    /// must not be returned.
    pub(crate) async fn check_mount(&self) -> Result<()> {
        let result = self
            .read_path
            .mounts
            .check_still_mounted(self.content.mounted.id())
            .await;
        result.map_err(|_| self.content.stale_error())
    }

    /// Returns the parts of `range` that the block nodes have cached, in order. A node error counts
    /// as a cache miss.
    pub(crate) async fn read_cached(&self, range: &Range<u64>) -> Vec<Piece> {
        if !self.read_path.config.cache || range.is_empty() {
            return Vec::new();
        }
        let size = self.content.block_size;
        let blocks = slices(size, range.clone(), self.content.length());
        let reads = blocks.map(|slice| {
            let key = self.key(slice.index);
            async move {
                let parts = self.read_block(key, slice.range.clone(), None).await;
                let to_piece = move |part: BlockPart| Piece::from_part(key, part);
                parts.into_iter().map(to_piece).collect::<Vec<_>>()
            }
        });
        let found = join_all(reads).await;
        let pieces = found
            .into_iter()
            .flatten()
            .filter_map(|piece| piece.within(range));
        let mut pieces: Vec<Piece> = pieces.collect();
        pieces.sort_by_key(|piece| piece.offset);
        pieces
    }

    /// Sends the cached parts of `range` to `pieces` as they arrive. The parts of each block are in
    /// order, but some may be sent twice.
    pub(crate) async fn read_cached_into(
        &self,
        range: &Range<u64>,
        pieces: UnboundedSender<Piece>,
    ) {
        if !self.read_path.config.cache || range.is_empty() {
            return;
        }
        let blocks = slices(
            self.content.block_size,
            range.clone(),
            self.content.length(),
        );
        let reads = blocks.map(|slice| {
            let key = self.key(slice.index);
            let pieces = pieces.clone();
            let sink: PartSink = Arc::new(move |part| {
                // The reader may have dropped the receiver.
                let _ = pieces.send(Piece::from_part(key, part));
            });
            async move {
                let parts = self.read_block(key, slice.range, Some(&sink)).await;
                parts.into_iter().for_each(|part| sink(part));
            }
        });
        join_all(reads).await;
    }

    /// Reads a block range from its owner, and falls back to other replicas on a cache miss.
    /// Returns the parts that were not already passed to `sink`.
    async fn read_block(
        &self,
        key: BlockKey,
        range: Range<u64>,
        sink: Option<&PartSink>,
    ) -> Vec<BlockPart> {
        let cache = &self.read_path.cache;
        if !cache.may_read(key.content.mount()).await {
            return Vec::new();
        }
        let Ok(view) = cache.view().await else {
            return Vec::new();
        };
        let request = BlockRead {
            key,
            range,
            epoch: view.epoch,
            lane: self.lane,
        };
        let replicas = self.content.replicas;
        if self.is_likely_cold() && replicas == 1 {
            return Vec::new();
        }
        if let Some(local) = cache.copy_target(&view, &key, replicas) {
            let copy = Box::pin(cache.read_local_copy(&view, local, &request, replicas)).await;
            let rest_follows = replicas == 1 && self.miss_reads_owner();
            if let Some(parts) = copy.filter(|parts| rest_follows || request.is_covered_by(parts)) {
                self.record_cached_parts(&parts);
                return parts;
            }
        }
        let Some(node) = cache.choose_replica(&view, &key, replicas) else {
            return Vec::new();
        };
        let mut parts = Vec::new();
        let bytes = if let Some(sink) = sink {
            let read = cache.read_into(node, request.clone(), Arc::clone(sink));
            self.count_corruption(read.await).unwrap_or(0)
        } else {
            let read = cache.read(node, request.clone());
            parts = self.count_corruption(read.await).unwrap_or_default();
            parts.iter().map(|part| part.bytes.len() as u64).sum()
        };
        if bytes == 0 {
            self.read_path
                .consecutive_misses
                .fetch_add(1, Ordering::Relaxed);
            return Box::pin(self.read_other_replicas(&view, node, &request)).await;
        }
        self.record_cached_bytes(bytes);
        parts
    }

    /// Returns `true` if the separate cache lookup should be skipped, because the file is small and
    /// many recent reads were cache misses.
    ///
    /// The lookup would cost as much as the rest of the read. Skipping it loses no cache hits: the
    /// reader next requests a fill lease or a loader's job from the same node, and the node returns
    /// the data if it is cached.
    fn is_likely_cold(&self) -> bool {
        let read_path = &self.read_path;
        let length = self.content.length();
        length <= read_path.config.min_fetch.get()
            && read_path.consecutive_misses.load(Ordering::Relaxed) >= MISSES_BEFORE_SKIPPING_LOOKUP
            && self.miss_reads_owner()
    }

    /// Returns whether the handling of a cache miss also finds what the block's owner has.
    pub(super) fn miss_reads_owner(&self) -> bool {
        let content = &self.content;
        self.can_use_fill_leases(&(0..content.length()))
            || self
                .read_path
                .cache
                .delegates_fills(content.content_id.mount())
    }

    /// Counts a corrupt block in this handle's statistics if `result` reports one. Returns `result`.
    pub(crate) fn count_corruption<T>(&self, result: Result<T, NodeError>) -> Result<T, NodeError> {
        if matches!(result, Err(NodeError::Corrupt { .. })) {
            Counters::add(&self.counters.corrupt_blocks, 1);
        }
        result
    }

    pub(super) fn record_cached_parts(&self, parts: &[BlockPart]) {
        let bytes = parts.iter().map(|part| part.bytes.len() as u64).sum();
        self.record_cached_bytes(bytes);
    }

    pub(super) fn record_cached_bytes(&self, bytes: u64) {
        if bytes > 0 {
            self.read_path
                .consecutive_misses
                .store(0, Ordering::Relaxed);
        }
        Counters::add(&self.counters.cache_bytes, bytes);
        self.content.mounted.usage.record_node_read(bytes);
    }

    /// Streams `range` from its previous owners or the store without a fill lease, so without
    /// coordinating with other readers, and fills the cache with it in the background.
    pub(super) async fn read_without_lease(
        &self,
        range: Range<u64>,
    ) -> impl Stream<Item = Result<Piece>> + Send + use<> {
        let splitter = BlockSplitter::new(range.start, self.content.block_size.bytes());
        let source = RangeSource::open(self, range, Vec::new()).await;
        let state = (self.clone(), source, splitter);
        try_unfold(state, |(fetcher, mut source, mut splitter)| async move {
            let Some(piece) = source.next(&fetcher).await? else {
                if source.cacheable {
                    fetcher.try_fill(splitter.finish());
                }
                return Ok(None);
            };
            for block_piece in splitter.push(piece.bytes.clone()) {
                if source.cacheable {
                    fetcher.try_fill(block_piece);
                }
            }
            Ok(Some((piece, (fetcher, source, splitter))))
        })
    }

    /// Starts reading `range` of the pinned version from the store, following the object if it was
    /// renamed. Fails with `Stale` if that version no longer exists.
    pub(super) async fn open_store_range(&self, range: Range<u64>) -> Result<StoreRangeReader> {
        let content = &self.content;
        let min_fetch = self.read_path.config.min_fetch.get();
        let (object, read) = loop {
            let object = content.object();
            let mut options = object.read_options(Some(range.clone()));
            options.is_whole = range == (0..content.length());
            Counters::add(&self.counters.ufs_requests, 1);
            if let Some(read) = content.lookup_body.take(&range, min_fetch)
                && content.accept_response(&object, &read.entry)
            {
                break (object, read);
            }
            match content.mounted.ufs.read(&object.source.key, options).await {
                Ok(read)
                    if read.range == range && content.accept_response(&object, &read.entry) =>
                {
                    if !object.noncurrent {
                        let read_headers = &self.read_path.read_headers;
                        read_headers.observe_read(&content.mounted, &content.status, &read.entry);
                    }
                    break (object, read);
                }
                Ok(_) => self.recover(&object, content.stale_error()).await?,
                Err(error) => self.recover(&object, self.map_store_error(error)).await?,
            }
        };
        if read.entry.link && !content.status.is_link() {
            self.record_symlink().await;
        }
        Ok(StoreRangeReader {
            cacheable: self.read_path.config.cache && !read.entry.recently_modified,
            is_load: false,
            position: range.start,
            range,
            object,
            body: read.body,
        })
    }

    /// Checks with one request that the store has the pinned version, following the object if it
    /// was renamed. Fails with `Stale` if that version no longer exists.
    pub(crate) async fn check_version(&self) -> Result<()> {
        let content = &self.content;
        if content.mounted.entry.spec.is_immutable() {
            return Ok(());
        }
        let ufs = &content.mounted.ufs;
        loop {
            let object = content.object();
            let key = &object.source.key;
            Counters::add(&self.counters.ufs_requests, 1);
            // Neither a presigned URL nor a noncurrent version can be used with `head`.
            let found = if content.mounted.is_reader() || object.noncurrent {
                let options = object.read_options((content.length() > 0).then_some(0..1));
                ufs.read(key, options).await.map(|read| Some(read.entry))
            } else {
                ufs.head(key).await
            };
            match found {
                Ok(Some(entry)) if content.accept_response(&object, &entry) => return Ok(()),
                Ok(_) => self.recover(&object, content.stale_error()).await?,
                Err(error) => self.recover(&object, self.map_store_error(error)).await?,
            }
        }
    }

    /// Handles a request for `object` that failed with `error`. Succeeds if the content is now in
    /// another object, so that the caller can retry.
    fn recover<'a>(
        &'a self,
        object: &'a StoredObject,
        error: FsError,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if error.kind() != ErrorKind::Stale {
                return Err(error);
            }
            let relocated = self.content.relocate(&self.read_path, object).await;
            let cached = &self.read_path.lookup.cached;
            cached.expire(&self.content.status.path);
            relocated
        })
    }

    /// Refreshes the file's metadata from the store, so that the namespace records the file as a
    /// symbolic link. Store listings do not identify links, so a reader can be the first to
    /// discover that a file is a link.
    pub(super) async fn record_symlink(&self) {
        let file = &self.content.status;
        if let Err(error) = self.read_path.entry_sync.refresh(file, true).await {
            // The next reader retries.
            tracing::debug!(path = %file.path, %error, "failed to record a symbolic link in the namespace");
        }
    }

    /// Returns whether this client may cache the content's blocks.
    pub(crate) fn may_fill(&self) -> bool {
        let mount = self.content.content_id.mount();
        self.read_path.cache.may_fill(mount)
    }

    fn try_fill(&self, block_piece: BlockPiece) {
        if !self.may_fill() {
            return;
        }
        let Some(write) = self.to_node_write(block_piece) else {
            return;
        };
        self.record_fill(self.read_path.cache.try_fill(write).is_some());
    }

    pub(super) fn record_fill(&self, accepted: bool) {
        let counter = if accepted {
            &self.counters.fills
        } else {
            &self.counters.fills_dropped
        };
        Counters::add(counter, 1);
    }

    /// Builds the write request that caches `block_piece`. Returns `None` if it is empty.
    pub(super) fn to_node_write(&self, block_piece: BlockPiece) -> Option<NodeWrite> {
        if block_piece.pieces.is_empty() {
            return None;
        }
        let key = self.key(self.content.block_size.index_of(block_piece.offset));
        let length = key.len_in(self.content.length());
        let offset = block_piece.offset - key.start();
        Some(NodeWrite {
            replicas: self.content.replicas,
            ..NodeWrite::new(key, length, offset, block_piece.pieces)
        })
    }

    pub(crate) fn key(&self, index: u64) -> BlockKey {
        BlockKey {
            content: self.content.content_id,
            size: self.content.block_size,
            index,
        }
    }

    pub(super) fn map_store_error(&self, error: UfsError) -> FsError {
        if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound) {
            return self.content.stale_error();
        }
        let path = &self.content.status.path;
        self.read_path
            .mounts
            .ufs_failed(&self.content.mounted, path, error)
    }

    fn wrong_length_error(&self, range: &Range<u64>, received_end: u64) -> FsError {
        let mount = &self.content.mounted;
        let location = mount
            .ufs
            .describe()
            .location(&self.content.object().source.key);
        FsError::on(
            ErrorKind::Unavailable,
            &self.content.status.path,
            format!(
                "{location} responded to a read of bytes {}..{} with data that ends at byte \
                 {received_end}",
                range.start, range.end
            ),
        )
    }
}

/// Reads the body of a store response for one range of the pinned version.
pub(super) struct StoreRangeReader {
    /// Whether the data may be cached. It is `false` if the object was modified so recently that a
    /// further change might not produce a different version identifier.
    pub(super) cacheable: bool,
    /// Whether the data is for a load, which does not count toward the hit ratio.
    pub(super) is_load: bool,
    position: u64,
    range: Range<u64>,
    object: StoredObject,
    body: BoxStream<'static, Result<Bytes, UfsError>>,
}

impl StoreRangeReader {
    /// Returns whether the whole range has been received.
    pub(super) fn is_done(&self) -> bool {
        self.position == self.range.end
    }

    /// Returns the next piece, or `None` at the end of the range. Fails if the body is shorter or
    /// longer than the range.
    pub(super) async fn next(&mut self, fetcher: &Fetcher) -> Result<Option<Piece>> {
        let bytes = loop {
            match self.body.next().await {
                Some(Ok(bytes)) => break bytes,
                None if self.is_done() => return Ok(None),
                None => return Err(fetcher.wrong_length_error(&self.range, self.position)),
                Some(Err(error)) => Box::pin(self.resume(fetcher, error)).await?,
            }
        };
        let offset = self.position;
        if bytes.len() as u64 > self.range.end - offset {
            return Err(fetcher.wrong_length_error(&self.range, offset + bytes.len() as u64));
        }
        Counters::add(&fetcher.counters.ufs_bytes, bytes.len() as u64);
        if !self.is_load && !bytes.is_empty() {
            fetcher
                .content
                .mounted
                .usage
                .record_store_read(bytes.len() as u64, u64::from(offset == self.range.start));
        }
        self.position += bytes.len() as u64;
        Ok(Some(Piece { offset, bytes }))
    }

    /// Continues a response that ended with `error`, if that is because a rename moved its object.
    async fn resume(&mut self, fetcher: &Fetcher, error: UfsError) -> Result<()> {
        let error = fetcher.map_store_error(error);
        fetcher.recover(&self.object, error).await?;
        if self.is_done() {
            self.body = futures::stream::empty().boxed();
            return Ok(());
        }
        let rest = fetcher.open_store_range(self.position..self.range.end);
        let rest = rest.await?;
        self.cacheable &= rest.cacheable;
        self.object = rest.object;
        self.body = rest.body;
        Ok(())
    }
}

/// Contiguous data that does not cross an alignment boundary, and so belongs to a single block.
#[derive(Debug)]
pub(super) struct BlockPiece {
    pub(super) offset: u64,
    pub(super) pieces: Vec<Bytes>,
}

impl BlockPiece {
    /// Returns the total length in bytes.
    pub(super) fn length(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len() as u64).sum()
    }
}

/// Splits a byte stream at multiples of an alignment, without copying.
#[derive(Debug)]
pub(super) struct BlockSplitter {
    alignment: u64,
    position: u64,
    piece_start: u64,
    pieces: Vec<Bytes>,
}

impl BlockSplitter {
    pub(super) fn new(position: u64, alignment: u64) -> Self {
        Self {
            alignment,
            position,
            piece_start: position,
            pieces: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, mut bytes: Bytes) -> Vec<BlockPiece> {
        let mut block_pieces = Vec::new();
        while bytes.has_remaining() {
            let until_boundary = self.alignment - self.position % self.alignment;
            let take = usize::try_from(until_boundary)
                .unwrap_or(usize::MAX)
                .min(bytes.len());
            self.pieces.push(bytes.split_to(take));
            self.position += take as u64;
            if self.position.is_multiple_of(self.alignment) {
                block_pieces.push(self.finish());
            }
        }
        block_pieces
    }

    pub(super) fn finish(&mut self) -> BlockPiece {
        let block_piece = BlockPiece {
            offset: self.piece_start,
            pieces: std::mem::take(&mut self.pieces),
        };
        self.piece_start = self.position;
        block_piece
    }
}
