//! Copies the parts of recorded uploads to block nodes, on a best-effort basis (ADR 0117).
//!
//! The offset of a part is known only at the completion, so it is predicted: parts are numbered from
//! 1, and all but the last have the same size. The blocks get a content id that only this client
//! knows. A completion publishes that id only if this client has sent exactly the selected parts, and
//! the prediction was right. Otherwise the blocks are removed, and no file ever refers to them.
//!
//! The lock of the table is never held together with that of an upload.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_types::meta::mount::WriteType;
use arustio_types::meta::upload::UploadRecord;
use arustio_types::{BlockKey, BlockSize, ContentId, MountId, WriteId};
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::WritePath;
use crate::block::{BlockSelector, NodeWrite};
use crate::cache::fill::{Filler, checksum};
use crate::runtime::budget::Budget;

/// The number of uploads that one client tracks. The least recently used is not cached.
const MAX_UPLOADS: NonZeroUsize = NonZeroUsize::new(256).unwrap();
/// How long buffered data waits for the rest of its block, so that an abandoned upload frees it.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(60);

/// The uploads to which this client has sent parts.
#[derive(Debug)]
pub(super) struct UploadFills(Mutex<LruCache<WriteId, Arc<UploadFill>>>);

impl Default for UploadFills {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_UPLOADS)))
    }
}

impl UploadFills {
    /// Stops tracking an upload. Dropping the result removes its blocks, unless they are published.
    pub(super) fn take(&self, upload: WriteId) -> Option<Arc<UploadFill>> {
        self.0.lock().pop(&upload)
    }
}

/// The cached data of one upload.
#[derive(derive_more::Debug)]
#[debug("UploadFill {{ .. }}")]
pub(super) struct UploadFill {
    filler: Filler,
    /// Limits the data that waits for the rest of its block, or for its offset.
    budget: Budget,
    mount: MountId,
    pub(super) block_size: BlockSize,
    state: Mutex<FillState>,
}

struct FillState {
    content: ContentId,
    parts: BTreeMap<u32, SentPart>,
    attempts: u64,
    /// The predicted size of every part except the last, in bytes.
    part_size: Option<u64>,
    /// The data that arrived before `part_size` was known.
    unplaced: Vec<(PartData, Buffered)>,
    /// The incomplete blocks, by index.
    open_blocks: BTreeMap<u64, OpenBlock>,
    /// The acknowledgments that block nodes have yet to send.
    acks: Vec<oneshot::Receiver<bool>>,
    has_sent_blocks: bool,
    /// Whether a completion has started, after which no data is accepted.
    is_closed: bool,
    is_published: bool,
}

struct SentPart {
    attempt: u64,
    length: u64,
    /// `None` until the store has the part.
    etag: Option<String>,
}

/// Bytes at `offset` within the part `number`.
struct PartData {
    number: u32,
    offset: u64,
    bytes: Bytes,
}

/// A share of the budget.
struct Buffered {
    _permit: OwnedSemaphorePermit,
    used_at: Instant,
}

struct OpenBlock {
    data: Vec<u8>,
    filled_bytes: usize,
    buffered: Buffered,
}

/// A block that is ready to be sent, with the share of the budget that it holds until then.
struct FullBlock {
    key: BlockKey,
    data: Bytes,
    _buffered: Option<Buffered>,
}

/// One attempt to send a part.
#[derive(Debug, Clone)]
pub(super) struct PartFill {
    upload: Arc<UploadFill>,
    number: u32,
    attempt: u64,
}

impl WritePath {
    /// Starts caching a part of `length` bytes. Returns `None` if the path is not cached.
    pub(super) async fn begin_part_fill(
        &self,
        upload: &UploadRecord,
        number: u32,
        length: u64,
    ) -> Option<PartFill> {
        let known = self.upload_fills.0.lock().get(&upload.id).cloned();
        let fill = match known {
            Some(fill) => fill,
            None => self.begin_upload_fill(upload).await?,
        };
        let unused_content = self.entropy.content_id().in_mount(upload.mount);
        Some(PartFill {
            attempt: fill.begin_part(number, length, unused_content)?,
            upload: fill,
            number,
        })
    }

    async fn begin_upload_fill(&self, upload: &UploadRecord) -> Option<Arc<UploadFill>> {
        let filler = self.cache.write_through()?;
        let conf = self.metadata.path_conf(&upload.path).await.ok()?.effective;
        if conf.effective_write_type() != WriteType::CacheThrough {
            return None;
        }
        let fill = Arc::new(UploadFill {
            filler,
            budget: self.cache.upload_budget(),
            mount: upload.mount,
            block_size: conf.effective_block_size(),
            state: Mutex::new(FillState {
                content: self.entropy.content_id().in_mount(upload.mount),
                parts: BTreeMap::new(),
                attempts: 0,
                part_size: None,
                unplaced: Vec::new(),
                open_blocks: BTreeMap::new(),
                acks: Vec::new(),
                has_sent_blocks: false,
                is_closed: false,
                is_published: false,
            }),
        });
        self.tasks
            .background(drop_idle_buffers(Arc::downgrade(&fill)));
        let mut uploads = self.upload_fills.0.lock();
        Some(Arc::clone(uploads.get_or_insert(upload.id, || fill)))
    }
}

impl PartFill {
    /// Returns `body`, whose chunks are cached as they pass. It has the same size hint.
    pub(super) fn observe(
        &self,
        body: BoxStream<'static, io::Result<Bytes>>,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        let part = self.clone();
        let mut end = 0;
        let cache = move |bytes: Bytes| {
            let data = PartData {
                number: part.number,
                offset: end,
                bytes: bytes.clone(),
            };
            end += bytes.len() as u64;
            let blocks = part.upload.push(part.attempt, data);
            let upload = Arc::clone(&part.upload);
            async move {
                upload.send(blocks).await;
                Ok(bytes)
            }
        };
        body.and_then(cache).boxed()
    }

    /// Records that the store has the part under `etag`.
    pub(super) fn set_stored(&self, etag: &str) {
        let mut state = self.upload.state.lock();
        let part = state.parts.get_mut(&self.number);
        if let Some(part) = part.filter(|part| part.attempt == self.attempt) {
            part.etag = Some(etag.to_owned());
        }
    }
}

impl UploadFill {
    /// Sends the last block, and returns the content id of the blocks if they hold the file that
    /// consists of `selected`. Waits up to `timeout` for the block nodes.
    pub(super) async fn finish(
        &self,
        selected: &[(u32, String)],
        timeout: Duration,
    ) -> Option<ContentId> {
        let mut blocks = Vec::new();
        let content = {
            let mut state = self.state.lock();
            state.is_closed = true;
            let length = state.length_of(selected)?;
            self.place_waiting_data(&mut state, &mut blocks);
            let index = length / self.block_size.bytes();
            let last = state.open_blocks.remove(&index);
            let last_bytes = length % self.block_size.bytes();
            if let Some(mut last) = last.filter(|last| last.filled_bytes as u64 == last_bytes) {
                last.data.truncate(last.filled_bytes);
                blocks.push(self.full_block(&state, index, last.data.into(), Some(last.buffered)));
            }
            state.content
        };
        let send = async {
            self.send(blocks).await;
            let acks = std::mem::take(&mut self.state.lock().acks);
            join_all(acks).await
        };
        // A block that is late or lost only causes a cache miss.
        let _ = tokio::time::timeout(timeout, send).await;
        Some(content)
    }

    /// Retains the blocks if a file was published with their id `content`.
    pub(super) fn set_published(&self, content: ContentId) {
        let mut state = self.state.lock();
        state.is_published = state.content == content;
    }

    /// Records an attempt to send a part, and returns its number.
    fn begin_part(&self, number: u32, length: u64, unused_content: ContentId) -> Option<u64> {
        let mut state = self.state.lock();
        if state.is_closed {
            return None;
        }
        state.attempts += 1;
        let attempt = state.attempts;
        let part = SentPart {
            attempt,
            length,
            etag: None,
        };
        if state.parts.insert(number, part).is_some() {
            // The earlier attempt may have had other bytes, and a cached block never changes.
            self.remove_blocks(&mut state);
            state.content = unused_content;
        }
        // Any part except the last shows the size.
        let first = state.parts.first_key_value();
        let first = first.filter(|(number, _)| **number == 1 || state.parts.len() > 1);
        state.part_size = state.part_size.or(first.map(|(_, part)| part.length));
        Some(attempt)
    }

    /// Adds `data`, unless its attempt has been superseded. Returns the blocks that it completes.
    fn push(&self, attempt: u64, data: PartData) -> Vec<FullBlock> {
        let mut blocks = Vec::new();
        let mut state = self.state.lock();
        let part = state.parts.get(&data.number);
        if state.is_closed || part.is_none_or(|part| part.attempt != attempt) {
            return blocks;
        }
        if state.part_size.is_some() {
            self.place_waiting_data(&mut state, &mut blocks);
            self.place(&mut state, data, &mut blocks);
        } else if let Some(buffered) = self.reserve(data.bytes.len() as u64) {
            // The caller's buffer can be much larger, and count against the caller's own budget.
            let bytes = Bytes::copy_from_slice(&data.bytes);
            state.unplaced.push((PartData { bytes, ..data }, buffered));
        }
        blocks
    }

    fn place_waiting_data(&self, state: &mut FillState, blocks: &mut Vec<FullBlock>) {
        for (data, buffered) in std::mem::take(&mut state.unplaced) {
            drop(buffered);
            self.place(state, data, blocks);
        }
    }

    /// Copies `data` to its predicted offset, and appends the blocks that it completes to `blocks`.
    fn place(&self, state: &mut FillState, data: PartData, blocks: &mut Vec<FullBlock>) {
        let Some(part_size) = state.part_size else {
            return;
        };
        let size = self.block_size.bytes();
        let part_start = u64::from(data.number.saturating_sub(1)).saturating_mul(part_size);
        let mut position = part_start.saturating_add(data.offset);
        let mut rest = data.bytes;
        while !rest.is_empty() {
            let index = position / size;
            let start = (position % size) as usize;
            let is_first_of_part = start == 0 || position == part_start;
            let bytes = rest.split_to(rest.len().min(size as usize - start));
            position = position.saturating_add(bytes.len() as u64);
            if bytes.len() as u64 == size {
                blocks.push(self.full_block(state, index, bytes, None));
                continue;
            }
            // A block whose earlier bytes were dropped cannot be completed.
            let open_new = || {
                let buffered = is_first_of_part.then(|| self.reserve(size)).flatten()?;
                Some(OpenBlock {
                    data: vec![0; size as usize],
                    filled_bytes: 0,
                    buffered,
                })
            };
            let Some(mut block) = state.open_blocks.remove(&index).or_else(open_new) else {
                continue;
            };
            block.data[start..start + bytes.len()].copy_from_slice(&bytes);
            block.filled_bytes += bytes.len();
            block.buffered.used_at = Instant::now();
            if block.filled_bytes == block.data.len() {
                blocks.push(self.full_block(state, index, block.data.into(), Some(block.buffered)));
            } else {
                state.open_blocks.insert(index, block);
            }
        }
    }

    fn reserve(&self, bytes: u64) -> Option<Buffered> {
        Some(Buffered {
            _permit: self.budget.try_acquire(bytes)?,
            used_at: Instant::now(),
        })
    }

    fn full_block(
        &self,
        state: &FillState,
        index: u64,
        data: Bytes,
        buffered: Option<Buffered>,
    ) -> FullBlock {
        let key = BlockKey {
            content: state.content,
            size: self.block_size,
            index,
        };
        FullBlock {
            key,
            data,
            _buffered: buffered,
        }
    }

    async fn send(&self, blocks: Vec<FullBlock>) {
        for block in blocks {
            let pieces = vec![block.data.clone()];
            let write = NodeWrite {
                key: block.key,
                mount: self.mount,
                block_length: block.data.len() as u64,
                offset: 0,
                checksum: checksum(&pieces),
                pieces,
                wanted: false,
                copy: false,
                for_reader: true,
                replicas: self.filler.default_replicas(),
            };
            let ack = self.filler.fill(write).await;
            let mut state = self.state.lock();
            state.has_sent_blocks = true;
            let is_pending = Err(oneshot::error::TryRecvError::Empty);
            state.acks.retain_mut(|ack| ack.try_recv() == is_pending);
            state.acks.extend(ack);
        }
    }

    fn remove_blocks(&self, state: &mut FillState) {
        state.unplaced.clear();
        state.open_blocks.clear();
        if std::mem::take(&mut state.has_sent_blocks) {
            let blocks = BlockSelector::Content(state.content);
            let acks = std::mem::take(&mut state.acks);
            self.filler.remove_in_background(blocks, acks);
        }
    }
}

impl Drop for UploadFill {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if !state.is_published {
            self.remove_blocks(&mut state);
        }
    }
}

impl FillState {
    /// Returns the length in bytes of the file that consists of `selected`, or `None` unless these
    /// are exactly the parts that were sent, at the predicted offsets.
    fn length_of(&self, selected: &[(u32, String)]) -> Option<u64> {
        if selected.len() != self.parts.len() {
            return None;
        }
        let mut length = 0;
        for ((number, etag), (sent_number, sent)) in selected.iter().zip(&self.parts) {
            let predicted_offset =
                u64::from(number.checked_sub(1)?).checked_mul(self.part_size?)?;
            if number != sent_number
                || sent.etag.as_ref() != Some(etag)
                || predicted_offset != length
            {
                return None;
            }
            length = length.checked_add(sent.length)?;
        }
        Some(length)
    }
}

/// Drops the buffers of `fill` that have waited for [`BUFFER_TIMEOUT`], until `fill` is dropped.
async fn drop_idle_buffers(fill: Weak<UploadFill>) {
    loop {
        tokio::time::sleep(BUFFER_TIMEOUT / 4).await;
        let Some(fill) = fill.upgrade() else { return };
        let is_recent = |buffered: &Buffered| buffered.used_at.elapsed() < BUFFER_TIMEOUT;
        let mut state = fill.state.lock();
        state.unplaced.retain(|(_, buffered)| is_recent(buffered));
        state
            .open_blocks
            .retain(|_, block| is_recent(&block.buffered));
    }
}
