//! Copies the data of a write to block nodes (write-through caching), on a best-effort basis.
//!
//! Large blocks are sent in segments, so that a writer buffers no more for them than for its upload
//! parts. A block node needs the block's length with the first segment, but the last block of a
//! file may be short. Its length is known if the caller specified the file's length, and is guessed
//! otherwise. A block whose guess was wrong is removed from the cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_block_client::{BlockSelector, NodeWrite};
use arustio_types::meta::command::WriteGrant;
use arustio_types::{BlockKey, BlockSize, ContentId};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::take_front;

/// The size in bytes of the segments in which a written block is sent to a block node. A block that
/// is no larger than this is sent in one segment.
const SEGMENT_SIZE: u64 = 4 << 20;
/// The maximum number of bytes of a block that are buffered while its length is unknown.
const MAX_BUFFERED_BYTES: u64 = 16 << 20;

/// Sends the data of one write to the block nodes that cache it.
#[derive(Debug)]
pub(crate) struct Tee {
    cache: Arc<BlockCache>,
    content: ContentId,
    replicas: usize,
    splitter: WriteSplitter,
    /// The pending acknowledgments for each block's segments, by block index. `None` marks a
    /// segment that was dropped.
    acks: BTreeMap<u64, Vec<Option<oneshot::Receiver<bool>>>>,
}

impl Tee {
    /// Creates a tee, which copies the data of one file to the block cache while it is written.
    /// `length` is the file's length in bytes, if known.
    pub(crate) fn new(cache: Arc<BlockCache>, grant: &WriteGrant, length: Option<u64>) -> Self {
        Self {
            cache,
            content: grant.content,
            replicas: grant.replicas.map_or(1, usize::from),
            splitter: WriteSplitter::new(grant.block_size, length),
            acks: BTreeMap::new(),
        }
    }

    pub(crate) fn push(&mut self, bytes: Bytes) {
        for segment in self.splitter.push(bytes) {
            self.offer(segment);
        }
    }

    /// Sends the last block. Call it after all data has been pushed.
    pub(crate) fn end(&mut self) {
        for segment in self.splitter.finish() {
            self.offer(segment);
        }
    }

    /// Waits for all acknowledgments, and returns the number of blocks that nodes accepted
    /// completely.
    pub(crate) async fn finish(&mut self) -> u64 {
        for index in std::mem::take(&mut self.splitter.wrong_length) {
            let acks = self.acks.remove(&index).unwrap_or_default();
            let block = BlockSelector::Block(self.key(index));
            self.cache
                .remove_in_background(block, acks.into_iter().flatten());
        }
        let mut cached_blocks = 0;
        for block_acks in std::mem::take(&mut self.acks).into_values() {
            let mut all_accepted = true;
            for ack in block_acks {
                all_accepted &= match ack {
                    Some(ack) => ack.await == Ok(true),
                    None => false,
                };
            }
            cached_blocks += u64::from(all_accepted);
        }
        cached_blocks
    }

    /// Removes the blocks of an aborted write from the cache.
    pub(crate) fn abandon(&mut self) {
        let acks: Vec<_> = std::mem::take(&mut self.acks)
            .into_values()
            .flatten()
            .flatten()
            .collect();
        if !acks.is_empty() {
            let content = BlockSelector::Content(self.content);
            self.cache.remove_in_background(content, acks);
        }
    }

    fn key(&self, index: u64) -> BlockKey {
        BlockKey {
            content: self.content,
            size: self.splitter.size,
            index,
        }
    }

    fn offer(&mut self, segment: BlockSegment) {
        let key = self.key(segment.index);
        let write = NodeWrite {
            for_reader: true,
            replicas: self.replicas,
            ..NodeWrite::new(key, segment.block_length, segment.offset, segment.buffers)
        };
        let ack = self.cache.try_fill(write);
        self.acks.entry(segment.index).or_default().push(ack);
    }
}

/// A contiguous range of bytes within one block.
#[derive(Debug, PartialEq, Eq)]
struct BlockSegment {
    index: u64,
    block_length: u64,
    offset: u64,
    buffers: Vec<Bytes>,
}

/// Splits the data of a file into block segments.
#[derive(Debug)]
struct WriteSplitter {
    size: BlockSize,
    /// The file's length in bytes, if the caller specified it.
    expected_length: Option<u64>,
    index: u64,
    /// The number of bytes of the current block that have already been emitted as segments.
    emitted: u64,
    declared_length: Option<u64>,
    buffers: Vec<Bytes>,
    buffered: u64,
    /// The indexes of blocks that were sent to a block node with a wrong length. The length is
    /// declared with a block's first segment, before all of its data has been written.
    wrong_length: Vec<u64>,
}

impl WriteSplitter {
    fn new(size: BlockSize, expected_length: Option<u64>) -> Self {
        Self {
            size,
            expected_length,
            index: 0,
            emitted: 0,
            declared_length: None,
            buffers: Vec::new(),
            buffered: 0,
            wrong_length: Vec::new(),
        }
    }

    fn push(&mut self, mut bytes: Bytes) -> Vec<BlockSegment> {
        let mut segments = Vec::new();
        while !bytes.is_empty() {
            let size = self.size.bytes();
            // Consume the input in steps, so that one large write is buffered no longer than many
            // small ones.
            let remaining = (size - self.emitted - self.buffered).min(SEGMENT_SIZE);
            let take = usize::try_from(remaining)
                .unwrap_or(usize::MAX)
                .min(bytes.len());
            self.buffers.push(bytes.split_to(take));
            self.buffered += take as u64;
            if self.emitted + self.buffered == size {
                self.end_block(&mut segments);
            } else if let Some(length) = self.predicted_length() {
                while self.buffered >= SEGMENT_SIZE {
                    segments.push(self.take_segment(length));
                }
            }
        }
        segments
    }

    /// Returns the remaining segments of the last block.
    fn finish(&mut self) -> Vec<BlockSegment> {
        let mut segments = Vec::new();
        if self.emitted + self.buffered > 0 {
            self.end_block(&mut segments);
        }
        segments
    }

    /// Returns the length of the current block to declare to the block node, or `None` if it is
    /// unknown and the data has to stay buffered for now.
    fn predicted_length(&self) -> Option<u64> {
        let size = self.size.bytes();
        if size <= SEGMENT_SIZE {
            return None;
        }
        let start = self.index.saturating_mul(size);
        let known_length = self
            .expected_length
            .map(|length| length.saturating_sub(start).min(size));
        let known_length =
            known_length.filter(|known_length| *known_length >= self.emitted + self.buffered);
        let guessed = (self.buffered >= MAX_BUFFERED_BYTES).then_some(size);
        self.declared_length.or(known_length).or(guessed)
    }

    fn end_block(&mut self, segments: &mut Vec<BlockSegment>) {
        let length = self.emitted + self.buffered;
        if self
            .declared_length
            .is_some_and(|declared_length| declared_length != length)
        {
            self.wrong_length.push(self.index);
            (self.buffers, self.buffered) = (Vec::new(), 0);
        }
        while self.buffered > 0 {
            segments.push(self.take_segment(length));
        }
        self.index += 1;
        (self.emitted, self.declared_length) = (0, None);
    }

    fn take_segment(&mut self, block_length: u64) -> BlockSegment {
        let length = self.buffered.min(SEGMENT_SIZE);
        let offset = self.emitted;
        self.emitted += length;
        self.buffered -= length;
        self.declared_length = Some(block_length);
        BlockSegment {
            index: self.index,
            block_length,
            offset,
            buffers: take_front(&mut self.buffers, length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes `length` bytes in writes of `write_size`. Returns the segments as `[block index,
    /// block length, offset, bytes]`, the peak number of buffered bytes, and the blocks to discard.
    fn offered(
        block: u64,
        length: u64,
        known_length: Option<u64>,
        write_size: u64,
    ) -> (Vec<[u64; 4]>, u64, Vec<u64>) {
        let size = BlockSize::from_bytes(block).unwrap();
        let mut splitter = WriteSplitter::new(size, known_length);
        let mut offers = Vec::new();
        let mut max_buffered = 0;
        let mut record = |segments: Vec<BlockSegment>| {
            for segment in segments {
                let bytes = segment
                    .buffers
                    .iter()
                    .map(|buffer| buffer.len() as u64)
                    .sum();
                offers.push([segment.index, segment.block_length, segment.offset, bytes]);
            }
        };
        let mut remaining = length;
        while remaining > 0 {
            let take = write_size.min(remaining);
            record(splitter.push(Bytes::from(vec![0; take as usize])));
            max_buffered = max_buffered.max(splitter.buffered);
            remaining -= take;
        }
        record(splitter.finish());
        (offers, max_buffered, splitter.wrong_length)
    }

    #[test]
    fn small_blocks_are_sent_as_one_segment() {
        let (offers, max_buffered, _) = offered(4 * MIB, 9 * MIB, None, MIB);
        let expect = [
            [0, 4 * MIB, 0, 4 * MIB],
            [1, 4 * MIB, 0, 4 * MIB],
            [2, MIB, 0, MIB],
        ];
        assert_eq!(offers, expect);
        assert!(max_buffered < 4 * MIB);
    }

    #[test]
    fn large_blocks_are_sent_in_segments_with_bounded_buffering() {
        for write_size in [MIB, 100 * MIB] {
            for known_length in [Some(70 * MIB), None] {
                let (offers, max_buffered, wrong_length) =
                    offered(64 * MIB, 70 * MIB, known_length, write_size);
                assert_eq!(
                    wrong_length, [0; 0],
                    "the last block is small enough to buffer"
                );
                assert!(max_buffered <= MAX_BUFFERED_BYTES, "{max_buffered}");
                let mut end = 0;
                for [index, block_length, offset, bytes] in offers {
                    assert!(bytes <= SEGMENT_SIZE);
                    assert_eq!(index * 64 * MIB + offset, end);
                    assert_eq!(block_length, [64 * MIB, 6 * MIB][index as usize]);
                    end += bytes;
                }
                assert_eq!(end, 70 * MIB);
            }
        }
    }

    #[test]
    fn a_block_with_a_wrongly_declared_length_is_discarded() {
        let discarded = |length, known_length| offered(64 * MIB, length, known_length, MIB).2;
        assert_eq!(discarded(100 * MIB, Some(100 * MIB)), [0; 0]);
        assert_eq!(
            discarded(100 * MIB, None),
            [1],
            "the block was assumed to be full"
        );
        assert_eq!(
            discarded(100 * MIB, Some(110 * MIB)),
            [1],
            "the file is shorter than declared"
        );
        assert_eq!(
            discarded(110 * MIB, Some(100 * MIB)),
            [1],
            "the file is longer than declared"
        );
    }
}
