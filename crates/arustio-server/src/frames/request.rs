//! From a header to an answer: look at what was asked for, ask the store, put the answer
//! into frames. No reading and no writing of sockets here.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use arustio_block::{BlockWrite, Parts, SealedMemfd, SharedRange, WriteOutcome};
use arustio_proto::failure::Failure;
use arustio_proto::frame::io::{FrameSender, PayloadSegment, ReceivedPayload, SenderClosed};
use arustio_proto::frame::{Flags, FrameOperation, Header, Status, body};
use arustio_types::{BlockExtent, BlockKey, BlockSelector, Checksum, ErrorKind, EvictionHint};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::Endpoint;
use super::pass::Holds;
use crate::blocks;
use crate::error::failure;
use crate::metrics::Traffic;

/// Longest time that a request is worked on, whatever its client says.
const MOST_PATIENCE: Duration = Duration::from_secs(60);

/// When to come back, in milliseconds, for whom there is no descriptor or no place now.
pub(super) const AGAIN: u32 = 1000;

/// The frames that answer a request.
#[derive(Debug)]
pub(super) struct Reply {
    frames: Vec<(Header, PayloadSegment)>,
    /// Bytes that are counted until they are sent.
    held: Vec<OwnedSemaphorePermit>,
    /// What goes with the only frame.
    file: Option<Arc<File>>,
}

impl Reply {
    fn one(header: Header, payload: Bytes) -> Self {
        Self {
            frames: vec![(header, payload.into())],
            held: Vec::new(),
            file: None,
        }
    }

    pub(super) fn status(asked: &Header, status: Status) -> Self {
        let header = Header::response(asked.operation, asked.request_id, status);
        Self::one(header, Bytes::new())
    }

    pub(super) fn words(asked: &Header, status: Status, words: &str) -> Self {
        let words = body::encode_text(words);
        let header =
            Header::response(asked.operation, asked.request_id, status).with_payload(&words);
        Self::one(header, words.into())
    }

    /// What a failure says.
    pub(super) fn refused(asked: &Header, failure: &Failure) -> Self {
        Self::words(asked, Status::Failed(failure.kind), &failure.message)
    }

    /// One frame for each part, or a miss.
    pub(super) fn parts(asked: &Header, parts: Parts, held: Vec<OwnedSemaphorePermit>) -> Self {
        let block_length = parts
            .block_len
            .and_then(|length| u32::try_from(length).ok());
        let answer = |status| Header {
            content: asked.content,
            size_log2: asked.size_log2,
            index: asked.index,
            block_length: block_length.unwrap_or(0),
            ..Header::response(FrameOperation::Read, asked.request_id, status)
        };
        let Some(last) = parts.parts.len().checked_sub(1) else {
            return Self::one(answer(Status::Miss), Bytes::new());
        };
        let frame = |(at, part): (usize, arustio_block::Part)| {
            let mut header = answer(Status::Ok);
            header.offset = part.range.start;
            header.length = part.bytes.len() as u64;
            // A part lies in a block, and a block has at most 256 MiB.
            header.payload_length = part.bytes.len() as u32;
            header.payload_crc32c = part.checksum.0;
            if at < last {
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
            held,
            file: None,
        }
    }

    /// With one frame more; a miss before it goes without saying.
    pub(super) fn and(mut self, more: Option<(Header, Bytes)>) -> Self {
        let Some(more) = more else {
            return self;
        };
        self.frames
            .retain(|(header, _)| header.status != Status::Miss);
        for (header, _) in &mut self.frames {
            header.flags = header.flags.with(Flags::MORE);
        }
        self.frames.push((more.0, more.1.into()));
        self
    }

    /// Tells a peer that brings bytes that others wait for more of them.
    pub(super) fn awaited(mut self, awaited: bool) -> Self {
        if let Some((header, _)) = self.frames.first_mut().filter(|_| awaited) {
            header.flags = header.flags.with(Flags::AWAITED);
        }
        self
    }

    /// Tells the peer of the newest view that this node heard of.
    pub(super) fn at_epoch(mut self, epoch: u64) -> Self {
        for (header, _) in &mut self.frames {
            header.epoch = epoch;
        }
        self
    }

    /// The kind of failure, where it is one.
    pub(super) fn failed(&self) -> Option<ErrorKind> {
        match self.frames.first()?.0.status {
            Status::Failed(kind) => Some(kind),
            _ => None,
        }
    }

    /// Hands it to the connection, and counts it.
    pub(super) fn send(self, sender: &FrameSender, traffic: &Traffic) -> Result<(), SenderClosed> {
        let last = self.frames.len().saturating_sub(1);
        let mut held = self.held;
        let mut file = self.file;
        for (at, (header, payload)) in self.frames.into_iter().enumerate() {
            let held = match at == last {
                true => std::mem::take(&mut held),
                false => Vec::new(),
            };
            traffic.answered(&header);
            match file.take() {
                Some(file) => sender.send_with_fd(&header, payload, file)?,
                None => sender.send_segment(&header, payload, held)?,
            }
        }
        Ok(())
    }
}

/// The answer to somebody for whom there is no room, who may come again after so many
/// milliseconds.
pub(super) fn busy(asked: &Header, again: u32) -> Header {
    let mut busy = Header::response(asked.operation, asked.request_id, Status::Busy);
    busy.millis = again;
    busy
}

/// How long a request may take.
pub(super) fn patience(header: &Header) -> Duration {
    match header.millis {
        0 => MOST_PATIENCE,
        millis => Duration::from_millis(millis.into()).min(MOST_PATIENCE),
    }
}

/// The answer to a read that needs no waiting: from memory, or a refusal.
pub(super) fn in_memory(endpoint: &Endpoint, header: &Header) -> Option<Reply> {
    let key = match key(header) {
        Ok(key) => key,
        Err(failure) => return Some(Reply::refused(header, &failure)),
    };
    let range = blocks::clip_to_block(&key, header.offset, header.length);
    let parts = endpoint.store.try_read_memory(key, range)?;
    let reply = Reply::parts(header, parts, Vec::new());
    Some(reply.at_epoch(endpoint.identity.epoch()))
}

/// The answer to a read, from wherever the bytes are. `held` is kept until it is sent.
pub(super) async fn read(
    endpoint: &Endpoint,
    header: &Header,
    mut held: Vec<OwnedSemaphorePermit>,
) -> Result<Reply, Failure> {
    let key = key(header)?;
    let range = blocks::clip_to_block(&key, header.offset, header.length);
    // Bytes from disk are ours until they are sent; those from memory are shared.
    held.extend(endpoint.sending.acquire(range.end - range.start).await);
    let parts = endpoint.store.read(key, range).await.map_err(failure)?;
    Ok(Reply::parts(header, parts, held).at_epoch(endpoint.identity.epoch()))
}

/// The answer to a peer that wants a descriptor: what the store lends, if it is all of the
/// block, and kept for the peer from now on.
pub(super) async fn pass(
    endpoint: &Endpoint,
    holds: &Holds,
    header: &Header,
) -> Result<Reply, Failure> {
    let key = key(header)?;
    let busy = || Ok(Reply::one(busy(header, AGAIN), Bytes::new()));
    let miss = || Ok(Reply::status(header, Status::Miss));
    let Some(place) = holds.place() else {
        return busy();
    };
    let there = endpoint.store.contains(key).await.map_err(failure)?;
    let Some(there) = there.filter(|there| there.is_complete()) else {
        return miss();
    };
    let borrowed = endpoint.store.share(key, 0..there.block_len).await;
    let Some(SharedRange::File(file)) = borrowed.map_err(failure)? else {
        return miss();
    };
    let Some(checksum) = file.checksum else {
        return miss();
    };
    let usage = endpoint.store.usage();
    let usage = usage.iter().find(|usage| usage.tier == file.tier);
    let capacity = usage.map_or(0, |usage| usage.capacity);
    let share = endpoint
        .lending
        .try_reserve(file.tier, there.block_len, capacity);
    let Some(share) = share else {
        // About this tier, and so about this block: others may lie on another one.
        return miss();
    };
    let payload = body::encode_pass_checksum(checksum);
    let mut answer =
        Header::response(FrameOperation::Pass, header.request_id, Status::Ok).with_key(&key);
    answer.offset = file.offset;
    answer.length = there.block_len;
    // A block has at most 256 MiB.
    answer.block_length = there.block_len as u32;
    let (file, hold) = file.into_parts();
    holds.keep(header.request_id, (hold, share, place));
    Ok(Reply {
        file: Some(file),
        ..Reply::one(answer.with_payload(&payload), payload.into())
    })
}

/// The most bytes that the answer to a read can have.
pub(super) fn most(header: &Header) -> u64 {
    let range = key(header).map(|key| blocks::clip_to_block(&key, header.offset, header.length));
    range.map_or(0, |range| range.end - range.start)
}

/// Whether so many bytes may come to where a header says: they have to lie inside their block.
pub(super) fn check_place(header: &Header, length: u64) -> Result<(), Failure> {
    let (key, block_length) = (key(header)?, u64::from(header.block_length));
    let end = header.offset.saturating_add(length);
    if length == 0 || end > block_length || block_length > key.size.bytes() {
        let message = "the bytes do not lie inside the block";
        return Err(Failure::new(ErrorKind::InvalidArgument, message));
    }
    Ok(())
}

/// Bytes that were brought, as the cache takes them, and the file that they came in, if in one.
pub(super) fn brought(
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
        wanted: regard(header) == Some(EvictionHint::Wanted),
    })
}

/// The answer to a write whose payload is there.
pub(super) async fn write(
    endpoint: &Endpoint,
    header: &Header,
    write: BlockWrite,
) -> Result<Reply, Failure> {
    let key = write.key;
    let outcome = endpoint.store.write(write).await;
    heed(endpoint, header, key);
    Ok(match outcome.map_err(failure)? {
        WriteOutcome::Stored => {
            endpoint.fills.notify_written(&key);
            Reply::status(header, Status::Ok)
        }
        WriteOutcome::AlreadyPresent => Reply::status(header, Status::AlreadyPresent),
        WriteOutcome::Rejected(why) => Reply::words(
            header,
            Status::Rejected,
            blocks::write_rejection_message(why),
        ),
    })
}

/// What is expected of the blocks of a request.
fn regard(header: &Header) -> Option<EvictionHint> {
    let of = |flag| header.flags.has(flag);
    match (of(Flags::WANTED), of(Flags::UNWANTED)) {
        (true, false) => Some(EvictionHint::Wanted),
        (false, true) => Some(EvictionHint::Unwanted),
        // Advice that contradicts itself is none.
        (true, true) | (false, false) => None,
    }
}

/// Tells the store what is expected of a block that was brought.
pub(super) fn heed(endpoint: &Endpoint, header: &Header, key: BlockKey) {
    if let Some(regard) = regard(header) {
        endpoint.store.hint(key, regard);
    }
}

/// How much is there of the contents that a payload names.
pub(super) async fn stat(
    endpoint: &Endpoint,
    header: &Header,
    payload: &ReceivedPayload,
) -> Result<Reply, Failure> {
    let wrong = |what: String| Failure::new(ErrorKind::InvalidArgument, what);
    if payload.crc32c != header.payload_crc32c {
        return Err(wrong("the payload does not match its checksum".to_owned()));
    }
    let extents = body::decode_extents(&payload.bytes);
    let extents = extents.map_err(|error| wrong(error.to_string()))?;
    let first = |extent: &BlockExtent| {
        let key = BlockKey {
            content: extent.content,
            size: extent.size,
            index: extent.first,
        };
        (key, extent.blocks)
    };
    let extents: Vec<_> = extents.iter().map(first).collect();
    let counts = blocks::count_cached_bytes(&*endpoint.store, &extents, regard(header)).await?;
    let payload = body::encode_counts(&counts);
    let answer = Header::response(FrameOperation::Stat, header.request_id, Status::Ok);
    Ok(Reply::one(answer.with_payload(&payload), payload.into()))
}

/// Forgets blocks.
pub(super) async fn remove(endpoint: &Endpoint, header: &Header) -> Result<Reply, Failure> {
    let of = |flag| header.flags.has(flag);
    let selector = match (of(Flags::OF_CONTENT), of(Flags::OF_MOUNT)) {
        (false, false) => BlockSelector::Block(key(header)?),
        (true, false) => BlockSelector::Content(header.content),
        (false, true) => BlockSelector::Mount(header.mount),
        (true, true) => {
            let message = "it says twice what to remove";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
    };
    let removed = endpoint.store.remove(selector).await.map_err(failure)?;
    let mut answer = Header::response(FrameOperation::Remove, header.request_id, Status::Ok);
    answer.length = removed.blocks;
    Ok(Reply::one(answer, Bytes::new()))
}

pub(super) fn key(header: &Header) -> Result<BlockKey, Failure> {
    let wrong = || Failure::new(ErrorKind::InvalidArgument, "no block is named");
    header.key().ok_or_else(wrong)
}
