//! Frame request handlers. Each validates a request, calls the block store and builds the response
//! frames. There is no socket I/O in this module.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use arustio_block::{BlockWrite, Parts, SealedMemfd, SharedRange, WriteOutcome};
use arustio_frames::{FrameSender, PayloadSegment, ReceivedPayload, SenderClosed};
use arustio_proto::failure::Failure;
use arustio_proto::frame::{Flags, FrameOperation, Header, Status, body};
use arustio_service::error::failure;
use arustio_types::{BlockExtent, BlockKey, BlockSelector, Checksum, ErrorKind, EvictionHint};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::Endpoint;
use super::access::Authorization;
use super::fd_sharing::SharedBlocks;
use crate::metrics::TrafficMetrics;
use crate::resources::{self, BlockCopy, ByteBudget};

/// Upper limit on a request's timeout, and the default if the client sets none.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Retry delay in milliseconds suggested to a client that holds too many block descriptors, or has
/// too many reads waiting for other clients to fill the cache.
pub(super) const RETRY_AFTER_MILLIS: u32 = 1000;

/// The response frames for one request.
#[derive(Debug)]
pub(super) struct Reply {
    frames: Vec<(Header, PayloadSegment)>,
    /// The payload of a response whose only frame is gathered from several buffers.
    gathered: Vec<Bytes>,
    /// Memory budget permits, held until the frames have been sent.
    permits: Vec<OwnedSemaphorePermit>,
    /// A file descriptor to pass with the response, which then has exactly one frame.
    file: Option<Arc<File>>,
}

impl Reply {
    pub(super) fn single(header: Header, payload: Bytes) -> Self {
        Self {
            frames: vec![(header, payload.into())],
            gathered: Vec::new(),
            permits: Vec::new(),
            file: None,
        }
    }

    /// Creates a response of one frame whose payload is the concatenation of `buffers`. `permits`
    /// are memory budget permits, held until the frame is sent.
    pub(super) fn gather(
        header: Header,
        buffers: Vec<Bytes>,
        permits: Vec<OwnedSemaphorePermit>,
    ) -> Self {
        Self {
            gathered: buffers,
            permits,
            ..Self::single(header, Bytes::new())
        }
    }

    pub(super) fn status(request: &Header, status: Status) -> Self {
        let header = Header::response(request.operation, request.request_id, status);
        Self::single(header, Bytes::new())
    }

    pub(super) fn message(request: &Header, status: Status, message: &str) -> Self {
        let message = body::encode_text(message);
        let header =
            Header::response(request.operation, request.request_id, status).with_payload(&message);
        Self::single(header, message.into())
    }

    /// Creates an error response with the kind and message of `failure`.
    pub(super) fn from_failure(request: &Header, failure: &Failure) -> Self {
        Self::message(request, Status::Failed(failure.kind), &failure.message)
    }

    /// Creates a read response with one frame per cached part of the requested range, or a single
    /// `Miss` frame if nothing is cached. `permits` are memory budget permits, held until the
    /// frames are sent.
    pub(super) fn parts(
        request: &Header,
        parts: Parts,
        permits: Vec<OwnedSemaphorePermit>,
    ) -> Self {
        let block_length = parts
            .block_len
            .and_then(|length| u32::try_from(length).ok());
        let make_header = |status| Header {
            content: request.content,
            size_log2: request.size_log2,
            index: request.index,
            block_length: block_length.unwrap_or(0),
            ..Header::response(FrameOperation::Read, request.request_id, status)
        };
        let Some(last) = parts.parts.len().checked_sub(1) else {
            return Self::single(make_header(Status::Miss), Bytes::new());
        };
        let frame = |(index, part): (usize, arustio_block::Part)| {
            let mut header = make_header(Status::Ok);
            header.offset = part.range.start;
            header.length = part.bytes.len() as u64;
            // The cast is lossless: a part is within one block, and a block is at most 256 MiB.
            header.payload_length = part.bytes.len() as u32;
            header.payload_crc32c = part.checksum.0;
            if index < last {
                header.flags = header.flags.with(Flags::MORE);
            }
            let piece = match part.file {
                Some(file) => PayloadSegment::file_backed(part.bytes, file, part.range.start),
                None => part.bytes.into(),
            };
            (header, piece)
        };
        Self {
            frames: parts.parts.into_iter().enumerate().map(frame).collect(),
            gathered: Vec::new(),
            permits,
            file: None,
        }
    }

    /// Appends `final_frame` (a header and its payload) to the response, if it is `Some`. Also
    /// removes any `Miss` frame, because the final frame already reports the cache miss.
    pub(super) fn with_final_frame(mut self, final_frame: Option<(Header, Bytes)>) -> Self {
        let Some(final_frame) = final_frame else {
            return self;
        };
        self.frames
            .retain(|(header, _)| header.status != Status::Miss);
        for (header, _) in &mut self.frames {
            header.flags = header.flags.with(Flags::MORE);
        }
        self.frames.push((final_frame.0, final_frame.1.into()));
        self
    }

    /// Sets the epoch (the version number of the set of block nodes) in every frame, so that the
    /// client can detect that its own list of nodes is outdated.
    pub(super) fn at_epoch(mut self, epoch: u64) -> Self {
        for (header, _) in &mut self.frames {
            header.epoch = epoch;
        }
        self
    }

    /// Adds permits that are held until the response has been sent.
    pub(super) fn holding(
        mut self,
        permits: impl IntoIterator<Item = OwnedSemaphorePermit>,
    ) -> Self {
        self.permits.extend(permits);
        self
    }

    /// Returns the error kind if this is an error response.
    pub(super) fn error_kind(&self) -> Option<ErrorKind> {
        match self.frames.first()?.0.status {
            Status::Failed(kind) => Some(kind),
            _ => None,
        }
    }

    /// Queues the frames for sending and updates the traffic metrics.
    pub(super) fn send(
        self,
        sender: &FrameSender,
        traffic: &TrafficMetrics,
    ) -> Result<(), SenderClosed> {
        let last = self.frames.len().saturating_sub(1);
        let mut permits = self.permits;
        let mut file = self.file;
        let mut gathered = self.gathered;
        for (index, (header, payload)) in self.frames.into_iter().enumerate() {
            let permits = if index == last {
                std::mem::take(&mut permits)
            } else {
                Vec::new()
            };
            traffic.record_response(&header);
            match file.take() {
                Some(file) => sender.send_with_fd(&header, payload, file)?,
                None if gathered.is_empty() => sender.send_segment(&header, payload, permits)?,
                None => sender.send(&header, std::mem::take(&mut gathered), permits)?,
            }
        }
        Ok(())
    }
}

/// Returns a `Busy` response header with a suggested retry delay.
pub(super) fn busy(request: &Header, retry_after_millis: u32) -> Header {
    let mut busy = Header::response(request.operation, request.request_id, Status::Busy);
    busy.millis = retry_after_millis;
    busy
}

/// Returns the request's timeout, capped at `MAX_REQUEST_TIMEOUT`.
pub(super) fn request_timeout(header: &Header) -> Duration {
    match header.millis {
        0 => MAX_REQUEST_TIMEOUT,
        millis => Duration::from_millis(millis.into()).min(MAX_REQUEST_TIMEOUT),
    }
}

/// Limits `work` to the request's timeout, counted from its first poll. A read must not include its
/// wait for memory in `work`, because that wait only means that the node is busy.
pub(super) fn time_limited<T, F: Future<Output = Result<T, Failure>>>(
    header: &Header,
    work: F,
) -> impl Future<Output = Result<T, Failure>> + use<T, F> {
    let limit = request_timeout(header);
    async move {
        let timed_out = |_| {
            Failure::new(
                ErrorKind::Timeout,
                "the request timed out on the block node",
            )
        };
        tokio::time::timeout(limit, work).await.map_err(timed_out)?
    }
}

/// Serves a read from the memory tier, or rejects it if it is invalid. Returns `None` if the read
/// cannot be served without waiting.
pub(super) fn try_read_memory(endpoint: &Endpoint, header: &Header) -> Option<Reply> {
    let key = match key(header) {
        Ok(key) => key,
        Err(failure) => return Some(Reply::from_failure(header, &failure)),
    };
    let range = resources::clip_to_block(&key, header.offset, header.length);
    let parts = endpoint.store.try_read_memory(key, range)?;
    let reply = Reply::parts(header, parts, Vec::new());
    Some(reply.at_epoch(endpoint.identity.epoch()))
}

/// Serves a read from the memory or disk cache. `permits` reserve memory for the response and are
/// held until it has been sent.
pub(super) async fn read(
    endpoint: &Endpoint,
    send_budget: &ByteBudget,
    header: &Header,
    mut permits: Vec<OwnedSemaphorePermit>,
) -> Result<Reply, Failure> {
    let key = key(header)?;
    let range = resources::clip_to_block(&key, header.offset, header.length);
    // Data read from disk occupies our own buffers until sent, whereas the memory tier's are
    // shared.
    permits.extend(send_budget.acquire(range.end - range.start).await);
    let read = async { endpoint.store.read(key, range).await.map_err(failure) };
    let parts = time_limited(header, read).await?;
    Ok(Reply::parts(header, parts, permits).at_epoch(endpoint.identity.epoch()))
}

/// Handles a `Pass` request, in which a local client requests the file descriptor of a fully cached
/// block, and pins the block against eviction. Responds with `Miss` if the block cannot be shared,
/// and `Busy` at the connection's descriptor limit.
pub(super) async fn pass(
    endpoint: &Endpoint,
    shared_blocks: &SharedBlocks,
    header: &Header,
) -> Result<Reply, Failure> {
    let key = key(header)?;
    let busy = || {
        Ok(Reply::single(
            busy(header, RETRY_AFTER_MILLIS),
            Bytes::new(),
        ))
    };
    let miss = || Ok(Reply::status(header, Status::Miss));
    let Some(slot) = shared_blocks.try_reserve() else {
        return busy();
    };
    let presence = endpoint.store.contains(key).await.map_err(failure)?;
    let Some(presence) = presence.filter(|presence| presence.is_complete()) else {
        return miss();
    };
    let borrowed = endpoint.store.share(key, 0..presence.block_len).await;
    let Some(SharedRange::File(file)) = borrowed.map_err(failure)? else {
        return miss();
    };
    let Some(checksum) = file.checksum else {
        return miss();
    };
    let usage = endpoint.store.usage();
    let usage = usage.iter().find(|usage| usage.tier == file.tier);
    let capacity = usage.map_or(0, |usage| usage.capacity);
    let copy = BlockCopy {
        key,
        generation: file.generation,
    };
    let share = endpoint
        .share_limiter
        .try_reserve(file.tier, copy, presence.block_len, capacity);
    let Some(share) = share else {
        // Not `Busy`: only this tier is at its limit, and other blocks may be on another tier.
        return miss();
    };
    let payload = body::encode_pass_checksum(checksum);
    let mut response =
        Header::response(FrameOperation::Pass, header.request_id, Status::Ok).with_key(&key);
    response.offset = file.offset;
    response.length = presence.block_len;
    // The cast is lossless: a block is at most 256 MiB.
    response.block_length = presence.block_len as u32;
    let (file, hold) = file.into_parts();
    shared_blocks.insert(header.request_id, (hold, share, slot));
    Ok(Reply {
        file: Some(file),
        ..Reply::single(response.with_payload(&payload), payload.into())
    })
}

/// Returns the maximum number of payload bytes in the response to a read.
pub(super) fn max_response_len(header: &Header) -> u64 {
    let range = key(header).map(|key| resources::clip_to_block(&key, header.offset, header.length));
    range.map_or(0, |range| range.end - range.start)
}

/// Checks that `length` bytes at the header's offset form a non-empty range within a valid block.
pub(super) fn validate_range(header: &Header, length: u64) -> Result<(), Failure> {
    let key = key(header)?;
    let block_length = u64::from(header.block_length);
    let end = header.offset.saturating_add(length);
    if length == 0 || end > block_length || block_length > key.size.bytes() {
        let message = "the byte range is empty or outside the block";
        return Err(Failure::new(ErrorKind::InvalidArgument, message));
    }
    Ok(())
}

/// Converts a `Write` or `Fill` request into a cache write. `sealed` is the memfd that holds the
/// data, if any.
pub(super) fn to_block_write(
    header: &Header,
    payload: Bytes,
    sealed: Option<SealedMemfd>,
) -> Result<BlockWrite, Failure> {
    Ok(BlockWrite {
        key: key(header)?,
        offset: header.offset,
        payload,
        checksum: Checksum(header.payload_crc32c),
        block_len: header.block_length.into(),
        mount: header.mount,
        sealed,
        wanted: eviction_hint(header) == Some(EvictionHint::Wanted),
        local_copy: header.flags.has(Flags::COPY),
        for_reader: header.flags.has(Flags::FOR_READER),
        prefetched: header.flags.has(Flags::PREFETCHED),
    })
}

/// Handles a `Write` request whose data has been received, by storing the data in the block cache.
pub(super) async fn write(
    endpoint: &Endpoint,
    header: &Header,
    write: BlockWrite,
) -> Result<Reply, Failure> {
    let key = write.key;
    let outcome = endpoint.store.write(write).await;
    apply_eviction_hint(endpoint, header, key);
    Ok(match outcome.map_err(failure)? {
        WriteOutcome::Stored => {
            endpoint.fills.notify_written(&key);
            Reply::status(header, Status::Ok)
        }
        WriteOutcome::AlreadyPresent => Reply::status(header, Status::AlreadyPresent),
        WriteOutcome::Rejected(reason) => Reply::message(
            header,
            Status::Rejected,
            resources::write_rejection_message(reason),
        ),
    })
}

/// Returns the eviction hint in the request's flags, if any.
pub(super) fn eviction_hint(header: &Header) -> Option<EvictionHint> {
    let has_flag = |flag| header.flags.has(flag);
    match (has_flag(Flags::WANTED), has_flag(Flags::UNWANTED)) {
        (true, false) => Some(EvictionHint::Wanted),
        (false, true) => Some(EvictionHint::Unwanted),
        // Contradictory flags are ignored.
        (true, true) | (false, false) => None,
    }
}

/// Passes the request's eviction hint for a block to the block store.
pub(super) fn apply_eviction_hint(endpoint: &Endpoint, header: &Header, key: BlockKey) {
    if let Some(hint) = eviction_hint(header) {
        endpoint.store.hint(key, hint);
    }
}

/// Handles a `Stat` request by returning the number of cached bytes for each extent (a run of
/// blocks of one file) listed in the payload.
pub(super) async fn stat(
    endpoint: &Endpoint,
    authorization: &Authorization,
    header: &Header,
    payload: &ReceivedPayload,
) -> Result<Reply, Failure> {
    let invalid = |message: String| Failure::new(ErrorKind::InvalidArgument, message);
    if payload.crc32c != header.payload_crc32c {
        return Err(invalid(
            "the payload does not match its checksum".to_owned(),
        ));
    }
    let extents = body::decode_extents(&payload.bytes);
    let extents = extents.map_err(|error| invalid(error.to_string()))?;
    let mounts = extents.iter().map(|extent| extent.content.mount());
    authorization.check_items(endpoint, header, mounts)?;
    let first = |extent: &BlockExtent| {
        let key = BlockKey {
            content: extent.content,
            size: extent.size,
            index: extent.first,
        };
        (key, extent.blocks)
    };
    let extents: Vec<_> = extents.iter().map(first).collect();
    let counts =
        resources::count_cached_bytes(&*endpoint.store, &extents, eviction_hint(header)).await?;
    let payload = body::encode_counts(&counts);
    let response = Header::response(FrameOperation::Stat, header.request_id, Status::Ok);
    Ok(Reply::single(
        response.with_payload(&payload),
        payload.into(),
    ))
}

/// Handles a `Remove` request by dropping from the cache one block, all blocks of one file version,
/// or all blocks of a mount.
pub(super) async fn remove(
    endpoint: &Endpoint,
    authorization: &Authorization,
    header: &Header,
) -> Result<Reply, Failure> {
    let has_flag = |flag| header.flags.has(flag);
    let selector = match (has_flag(Flags::OF_CONTENT), has_flag(Flags::OF_MOUNT)) {
        (false, false) => BlockSelector::Block(key(header)?),
        (true, false) => BlockSelector::Content(header.content),
        (false, true) => BlockSelector::Mount(header.mount),
        (true, true) => {
            let message = "a Remove cannot have both the OF_CONTENT and OF_MOUNT flags";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
    };
    authorization.check_unpinned(endpoint, selector)?;
    if let BlockSelector::Mount(mount) = selector {
        authorization.record_discard(endpoint, mount);
    }
    let removed = endpoint.store.remove(selector).await.map_err(failure)?;
    let mut response = Header::response(FrameOperation::Remove, header.request_id, Status::Ok);
    response.length = removed.blocks;
    Ok(Reply::single(response, Bytes::new()))
}

pub(super) fn key(header: &Header) -> Result<BlockKey, Failure> {
    let invalid = || {
        Failure::new(
            ErrorKind::InvalidArgument,
            "the request does not specify a valid block",
        )
    };
    header.key().ok_or_else(invalid)
}
