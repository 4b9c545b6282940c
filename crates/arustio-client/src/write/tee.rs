//! Blocks of a write on their way to nodes, best effort.
//!
//! Large blocks are offered in pieces, so that a writer holds no more of them than of its
//! parts (W5). A node wants to know how long a block is with its first piece: the last one of
//! a file may be shorter, which is known when the writer was told the length of the file, and
//! guessed else. A block about which the guess was wrong is forgotten.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::sync::oneshot;

use arustio_types::{BlockKey, BlockSize, ContentId, MountId};

use super::take_front;
use crate::block::{BlockSelector, NodeWrite};
use crate::cache::fill::{Filler, checksum};

/// Bytes that are offered at once; smaller blocks are offered whole.
const PIECE: u64 = 4 << 20;
/// Most that is held back of a block while its length is not known.
const MOST_HELD: u64 = 16 << 20;

/// Offers what is written to nodes.
#[derive(Debug)]
pub(crate) struct Tee {
    filler: Filler,
    content: ContentId,
    mount: MountId,
    cutter: WriteSplitter,
    /// Of each block, what nodes say to its pieces; `None` for one that was dropped.
    answers: BTreeMap<u64, Vec<Option<oneshot::Receiver<bool>>>>,
}

impl Tee {
    /// `length` is that of the file, where it is known.
    pub(crate) fn new(
        filler: Filler,
        content: ContentId,
        size: BlockSize,
        mount: MountId,
        length: Option<u64>,
    ) -> Self {
        Self {
            filler,
            content,
            mount,
            cutter: WriteSplitter::new(size, length),
            answers: BTreeMap::new(),
        }
    }

    pub(crate) fn push(&mut self, bytes: Bytes) {
        for cut in self.cutter.push(bytes) {
            self.offer(cut);
        }
    }

    /// No more bytes come: offers the last block.
    pub(crate) fn end(&mut self) {
        for cut in self.cutter.finish() {
            self.offer(cut);
        }
    }

    /// Waits for the answers; the number of blocks that nodes took.
    pub(crate) async fn finish(&mut self) -> u64 {
        for index in std::mem::take(&mut self.cutter.misjudged) {
            let before = self.answers.remove(&index).unwrap_or_default();
            let block = BlockSelector::Block(self.key(index));
            self.filler
                .remove_in_background(block, before.into_iter().flatten());
        }
        let mut taken = 0;
        for pieces in std::mem::take(&mut self.answers).into_values() {
            let mut whole = true;
            for answer in pieces {
                whole &= match answer {
                    Some(answer) => answer.await == Ok(true),
                    None => false,
                };
            }
            taken += u64::from(whole);
        }
        taken
    }

    /// The write is given up.
    pub(crate) fn abandon(&mut self) {
        let before: Vec<_> = std::mem::take(&mut self.answers)
            .into_values()
            .flatten()
            .flatten()
            .collect();
        if !before.is_empty() {
            let content = BlockSelector::Content(self.content);
            self.filler.remove_in_background(content, before);
        }
    }

    fn key(&self, index: u64) -> BlockKey {
        BlockKey {
            content: self.content,
            size: self.cutter.size,
            index,
        }
    }

    fn offer(&mut self, cut: WritePiece) {
        let write = NodeWrite {
            key: self.key(cut.index),
            mount: self.mount,
            block_length: cut.block_length,
            offset: cut.offset,
            checksum: checksum(&cut.pieces),
            pieces: cut.pieces,
            wanted: false,
        };
        let answer = self.filler.try_fill(write);
        self.answers.entry(cut.index).or_default().push(answer);
    }
}

/// Bytes of a block.
#[derive(Debug, PartialEq, Eq)]
struct WritePiece {
    index: u64,
    block_length: u64,
    offset: u64,
    pieces: Vec<Bytes>,
}

/// Cuts a file into what nodes are offered.
#[derive(Debug)]
struct WriteSplitter {
    size: BlockSize,
    /// Of the file, as the writer was told.
    expected: Option<u64>,
    index: u64,
    /// Bytes of the block that are cut off already, and how long it was said to be.
    cut: u64,
    said: Option<u64>,
    pieces: Vec<Bytes>,
    held: u64,
    /// Blocks that were said to be longer or shorter than they are.
    misjudged: Vec<u64>,
}

impl WriteSplitter {
    fn new(size: BlockSize, expected: Option<u64>) -> Self {
        Self {
            size,
            expected,
            index: 0,
            cut: 0,
            said: None,
            pieces: Vec::new(),
            held: 0,
            misjudged: Vec::new(),
        }
    }

    fn push(&mut self, mut bytes: Bytes) -> Vec<WritePiece> {
        let mut cuts = Vec::new();
        while !bytes.is_empty() {
            let size = self.size.bytes();
            // In steps, so that one large run of bytes is not held longer than many small ones.
            let left = (size - self.cut - self.held).min(PIECE);
            let take = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len());
            self.pieces.push(bytes.split_to(take));
            self.held += take as u64;
            if self.cut + self.held == size {
                self.end_block(&mut cuts);
            } else if let Some(length) = self.foreseen() {
                while self.held >= PIECE {
                    cuts.push(self.cut_off(length));
                }
            }
        }
        cuts
    }

    /// What is left of the last block.
    fn finish(&mut self) -> Vec<WritePiece> {
        let mut cuts = Vec::new();
        if self.cut + self.held > 0 {
            self.end_block(&mut cuts);
        }
        cuts
    }

    /// How long the block will be, if pieces of it are to be cut off before it ends.
    fn foreseen(&self) -> Option<u64> {
        let size = self.size.bytes();
        if size <= PIECE {
            return None;
        }
        let start = self.index.saturating_mul(size);
        let told = self
            .expected
            .map(|length| length.saturating_sub(start).min(size));
        let told = told.filter(|told| *told >= self.cut + self.held);
        let guessed = (self.held >= MOST_HELD).then_some(size);
        self.said.or(told).or(guessed)
    }

    fn end_block(&mut self, cuts: &mut Vec<WritePiece>) {
        let length = self.cut + self.held;
        if self.said.is_some_and(|said| said != length) {
            self.misjudged.push(self.index);
            (self.pieces, self.held) = (Vec::new(), 0);
        }
        while self.held > 0 {
            cuts.push(self.cut_off(length));
        }
        self.index += 1;
        (self.cut, self.said) = (0, None);
    }

    fn cut_off(&mut self, block_length: u64) -> WritePiece {
        let length = self.held.min(PIECE);
        let offset = self.cut;
        self.cut += length;
        self.held -= length;
        self.said = Some(block_length);
        WritePiece {
            index: self.index,
            block_length,
            offset,
            pieces: take_front(&mut self.pieces, length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes `length` bytes in runs of `run`. What was offered as (block, its length, offset,
    /// bytes), the most that was held back, and the blocks that are to be forgotten.
    fn offered(
        block: u64,
        length: u64,
        told: Option<u64>,
        run: u64,
    ) -> (Vec<[u64; 4]>, u64, Vec<u64>) {
        let size = BlockSize::from_bytes(block).unwrap();
        let mut cutter = WriteSplitter::new(size, told);
        let mut offers = Vec::new();
        let mut most = 0;
        let mut note = |cuts: Vec<WritePiece>| {
            for cut in cuts {
                let bytes = cut.pieces.iter().map(|piece| piece.len() as u64).sum();
                offers.push([cut.index, cut.block_length, cut.offset, bytes]);
            }
        };
        let mut left = length;
        while left > 0 {
            let take = run.min(left);
            note(cutter.push(Bytes::from(vec![0; take as usize])));
            most = most.max(cutter.held);
            left -= take;
        }
        note(cutter.finish());
        (offers, most, cutter.misjudged)
    }

    #[test]
    fn small_blocks_are_offered_whole() {
        let (offers, most, _) = offered(4 * MIB, 9 * MIB, None, MIB);
        let expect = [
            [0, 4 * MIB, 0, 4 * MIB],
            [1, 4 * MIB, 0, 4 * MIB],
            [2, MIB, 0, MIB],
        ];
        assert_eq!(offers, expect);
        assert!(most < 4 * MIB);
    }

    #[test]
    fn w5_large_blocks_are_offered_in_pieces_and_hardly_held() {
        for run in [MIB, 100 * MIB] {
            for told in [Some(70 * MIB), None] {
                let (offers, most, misjudged) = offered(64 * MIB, 70 * MIB, told, run);
                assert_eq!(
                    misjudged, [0; 0],
                    "the last one is small enough to wait for"
                );
                assert!(most <= MOST_HELD, "{most}");
                let mut end = 0;
                for [index, block_length, offset, bytes] in offers {
                    assert!(bytes <= PIECE);
                    assert_eq!(index * 64 * MIB + offset, end);
                    assert_eq!(block_length, [64 * MIB, 6 * MIB][index as usize]);
                    end += bytes;
                }
                assert_eq!(end, 70 * MIB);
            }
        }
    }

    #[test]
    fn a_block_that_was_said_to_have_another_length_is_forgotten() {
        let forgotten = |length, told| offered(64 * MIB, length, told, MIB).2;
        assert_eq!(forgotten(100 * MIB, Some(100 * MIB)), [0; 0]);
        assert_eq!(
            forgotten(100 * MIB, None),
            [1],
            "it was taken for a full one"
        );
        assert_eq!(
            forgotten(100 * MIB, Some(110 * MIB)),
            [1],
            "it came out shorter"
        );
        assert_eq!(forgotten(110 * MIB, Some(100 * MIB)), [1], "and longer");
    }
}
