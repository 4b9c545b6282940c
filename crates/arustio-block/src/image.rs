//! The in-memory representation of a possibly partial block: runs of chunks with their checksums.
//!
//! The memory tier, the disk tier and the write-back path all use this type, so the merge rules are
//! implemented only here: a chunk is either present or absent, the first bytes written win, and
//! conflicting bytes are rejected.
//!
//! Invariants: runs are ascending, disjoint and never empty. A run holds whole chunks, of which
//! only the block's last may be short.

use std::ops::Range;

use arustio_types::{BlockKey, Checksum, MountId};
use bytes::Bytes;

use crate::chunk;
use crate::error::BlockError;
use crate::sealed::SealedMemfd;
use crate::store::{BlockWrite, Part, Parts, Presence, WriteRejection};

/// Maximum length of a [`Part`] in bytes. Small parts let a reader process one while it receives
/// the next, and keep its receive buffer in the CPU cache.
const MAX_PART_LEN: u64 = 32 * chunk::CHUNK;

/// A run of consecutive chunks of a block, with their data and checksums.
#[derive(Debug, Clone)]
pub(crate) struct CachedRun {
    /// Index in the block of the run's first chunk.
    pub(crate) first_chunk: u32,
    /// The data of all chunks in the run.
    pub(crate) bytes: Bytes,
    /// The CRC32C of each chunk in the run.
    pub(crate) checksums: Vec<u32>,
    /// The sealed memfd that holds the same bytes at their offsets in the block, if there is one.
    pub(crate) file: Option<SealedMemfd>,
}

impl CachedRun {
    pub(crate) fn chunks(&self) -> Range<u32> {
        let len = u32::try_from(self.checksums.len()).expect("a block has at most 8192 chunks");
        self.first_chunk..self.first_chunk + len
    }

    /// Returns the sub-run for `chunks`, which must be inside this run. Does not copy the data.
    pub(crate) fn slice(&self, chunks: &Range<u32>) -> CachedRun {
        let offset = (chunks.start - self.first_chunk) as usize;
        let len = chunks.len();
        let start = offset * chunk::CHUNK as usize;
        let end = (start + len * chunk::CHUNK as usize).min(self.bytes.len());
        CachedRun {
            first_chunk: chunks.start,
            bytes: self.bytes.slice(start..end),
            checksums: self.checksums[offset..offset + len].to_vec(),
            file: self.file.clone(),
        }
    }

    /// Returns the bytes in `range`, which is relative to the block, with a checksum derived from
    /// the chunk checksums. Returns `None` if a partially covered chunk fails verification.
    fn part(&self, range: Range<u64>) -> Option<Part> {
        let base = u64::from(self.first_chunk) * chunk::CHUNK;
        let local = range.start - base..range.end - base;
        let len = self.bytes.len() as u64;
        let whole = chunk::fully_covered(&local, len);
        let slice = |r: Range<u64>| self.bytes.slice(r.start as usize..r.end as usize);
        let checksum = if whole.is_empty() {
            let is_valid = chunk::overlapping(&local).all(|at| self.verify(at));
            is_valid.then(|| chunk::checksum(&slice(local.clone())))?
        } else {
            let middle = chunk::byte_range(&whole, len);
            let checksums = &self.checksums[whole.start as usize..whole.end as usize];
            let mut crc = chunk::combine(checksums, middle.end - middle.start);
            if local.start < middle.start {
                self.verify(whole.start - 1).then_some(())?;
                let head = chunk::checksum(&slice(local.start..middle.start)).0;
                crc = chunk::append(head, crc, middle.end - middle.start);
            }
            if middle.end < local.end {
                self.verify(whole.end).then_some(())?;
                let tail = chunk::checksum(&slice(middle.end..local.end)).0;
                crc = chunk::append(crc, tail, local.end - middle.end);
            }
            Checksum(crc)
        };
        Some(Part {
            range,
            bytes: slice(local),
            checksum,
            file: self.file.as_ref().map(SealedMemfd::file),
        })
    }

    /// Returns whether the chunk at index `at` within this run still matches its checksum.
    fn verify(&self, at: u32) -> bool {
        let start = at as usize * chunk::CHUNK as usize;
        let end = (start + chunk::CHUNK as usize).min(self.bytes.len());
        chunk::checksum(&self.bytes[start..end]).0 == self.checksums[at as usize]
    }
}

/// Some or all chunks of one block, held in memory.
#[derive(Debug, Clone)]
pub(crate) struct BlockImage {
    pub(crate) key: BlockKey,
    pub(crate) mount: MountId,
    pub(crate) block_len: u64,
    pub(crate) runs: Vec<CachedRun>,
    /// Whether the block was written as a [local copy](BlockWrite::local_copy).
    pub(crate) local_copy: bool,
    /// Whether the block was written [for a reader](BlockWrite::for_reader) that has not read it yet.
    pub(crate) for_reader: bool,
    /// Whether the block was [prefetched](BlockWrite::prefetched) and has not been read yet.
    pub(crate) prefetched: bool,
}

impl BlockImage {
    /// Validates a write and splits it into chunks without copying the data. The outer error is for
    /// an invalid write. The inner error is for a checksum mismatch or a payload that covers no
    /// whole chunk.
    pub(crate) fn from_write(
        write: &BlockWrite,
    ) -> Result<Result<BlockImage, WriteRejection>, BlockError> {
        validate_write(write)?;
        let range = write.range();
        let chunks = chunk::fully_covered(&range, write.block_len);
        let aligned = chunk::byte_range(&chunks, write.block_len);
        let local = aligned.start.max(range.start) - range.start
            ..aligned.end.max(range.start) - range.start;
        let bytes = write
            .payload
            .slice(local.start as usize..local.end as usize);
        let checksums = chunk::checksums(&bytes);
        let whole = aligned == range;
        let actual_checksum = if whole {
            Checksum(chunk::combine(&checksums, bytes.len() as u64))
        } else {
            chunk::checksum(&write.payload)
        };
        if actual_checksum != write.checksum {
            return Ok(Err(WriteRejection::ChecksumMismatch));
        }
        if chunks.is_empty() {
            return Ok(Err(WriteRejection::Unaligned));
        }
        let is_whole_block = bytes.len() as u64 == write.block_len;
        let sealed = write.sealed.as_ref().filter(|_| is_whole_block);
        let run = CachedRun {
            first_chunk: chunks.start,
            file: sealed.filter(|sealed| sealed.backs(&bytes)).cloned(),
            bytes,
            checksums,
        };
        Ok(Ok(BlockImage {
            key: write.key,
            mount: write.mount,
            block_len: write.block_len,
            runs: vec![run],
            local_copy: write.local_copy && !write.wanted,
            for_reader: write.for_reader,
            prefetched: write.prefetched,
        }))
    }

    pub(crate) fn empty(key: BlockKey, mount: MountId, block_len: u64) -> BlockImage {
        BlockImage {
            key,
            mount,
            block_len,
            runs: Vec::new(),
            local_copy: false,
            for_reader: false,
            prefetched: false,
        }
    }

    /// Returns an image of the same block that has no chunks.
    pub(crate) fn without_chunks(&self) -> BlockImage {
        BlockImage {
            runs: Vec::new(),
            ..*self
        }
    }

    pub(crate) fn present_chunks(&self) -> u32 {
        self.runs.iter().map(|run| run.chunks().len() as u32).sum()
    }

    pub(crate) fn present_bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.bytes.len() as u64).sum()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.present_chunks() == chunk::count(self.block_len)
    }

    pub(crate) fn presence(&self) -> Presence {
        Presence {
            block_len: self.block_len,
            present: self.present_bytes(),
        }
    }

    /// Compares `self` with `other`, another partial copy of the same block. Returns the chunks
    /// that only `other` has, grouped into consecutive runs. Fails if the block lengths differ, or
    /// if the two copies have different checksums for the same chunk.
    pub(crate) fn new_runs_in(&self, other: &BlockImage) -> Result<Vec<CachedRun>, WriteRejection> {
        if self.block_len != other.block_len {
            return Err(WriteRejection::Disagrees);
        }
        let mut new_runs = Vec::new();
        for run in &other.runs {
            let mut at = run.first_chunk;
            for existing in &self.runs {
                let common = overlap(&existing.chunks(), &run.chunks());
                if common.is_empty() {
                    continue;
                }
                if existing.slice(&common).checksums != run.slice(&common).checksums {
                    return Err(WriteRejection::Disagrees);
                }
                if at < common.start {
                    new_runs.push(run.slice(&(at..common.start)));
                }
                at = common.end;
            }
            if at < run.chunks().end {
                new_runs.push(run.slice(&(at..run.chunks().end)));
            }
        }
        Ok(new_runs)
    }

    /// Adds missing chunks to this in-memory block. `new_runs` must come from
    /// [`new_runs_in`](Self::new_runs_in).
    pub(crate) fn add(&mut self, new_runs: Vec<CachedRun>) {
        self.runs.extend(new_runs);
        self.runs.sort_by_key(|run| run.first_chunk);
    }

    /// Returns whether this image has every chunk of `other`.
    pub(crate) fn contains(&self, other: &BlockImage) -> bool {
        self.is_complete()
            || self
                .new_runs_in(other)
                .is_ok_and(|new_runs| new_runs.is_empty())
    }

    /// Adds the chunks of `other` that are missing here. Does nothing if the two have different
    /// block lengths, or different checksums for the same chunk.
    pub(crate) fn merge(&mut self, other: &BlockImage) {
        if let Ok(new_runs) = self.new_runs_in(other) {
            self.add(new_runs);
        }
    }

    /// Returns a view of this block with only the chunks that overlap `range`, so that they can be
    /// used after a lock is released. Does not copy the data.
    pub(crate) fn overlapping(&self, range: &Range<u64>) -> BlockImage {
        let chunks = chunk::overlapping(&clip(range, self.block_len));
        let runs = self
            .runs
            .iter()
            .map(|run| (run, overlap(&run.chunks(), &chunks)))
            .filter(|(_, common)| !common.is_empty())
            .map(|(run, common)| run.slice(&common))
            .collect();
        BlockImage { runs, ..*self }
    }

    /// Returns the cached parts of the block's byte range `range`. If `range` starts or ends in the
    /// middle of a chunk, that chunk is verified first, and a checksum mismatch returns `None`.
    pub(crate) fn parts(&self, range: &Range<u64>) -> Option<Parts> {
        let range = clip(range, self.block_len);
        let mut parts = Vec::with_capacity(self.runs.len());
        for run in &self.runs {
            let run_range = chunk::byte_range(&run.chunks(), self.block_len);
            let mut at = range.start.max(run_range.start);
            let end = range.end.min(run_range.end);
            while at < end {
                let part_end = ((at / MAX_PART_LEN + 1) * MAX_PART_LEN).min(end);
                parts.push(run.part(at..part_end)?);
                at = part_end;
            }
        }
        Some(Parts {
            block_len: Some(self.block_len),
            parts,
        })
    }
}

fn validate_write(write: &BlockWrite) -> Result<(), BlockError> {
    if write.block_len == 0 || write.block_len > write.key.size.bytes() {
        return Err(BlockError::BlockLength {
            key: write.key,
            block_len: write.block_len,
        });
    }
    let len = write.payload.len() as u64;
    let end = write.offset.checked_add(len);
    if end.is_none_or(|end| end > write.block_len) {
        return Err(BlockError::OutOfBlock {
            key: write.key,
            offset: write.offset,
            len,
            block_len: write.block_len,
        });
    }
    Ok(())
}

/// Clamps `range` to a block of `block_len` bytes.
pub(crate) fn clip(range: &Range<u64>, block_len: u64) -> Range<u64> {
    let end = range.end.min(block_len);
    range.start.min(end)..end
}

fn overlap(a: &Range<u32>, b: &Range<u32>) -> Range<u32> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;
    use crate::store::WriteRejection::Disagrees;
    use arustio_types::{BlockSize, ContentId};
    use proptest::prelude::*;

    const LEN: u64 = 7 * chunk::CHUNK + 100;

    fn key() -> BlockKey {
        BlockKey {
            content: ContentId::new(1),
            size: BlockSize::from_log2(18).unwrap(),
            index: 0,
        }
    }

    fn content() -> Bytes {
        static CONTENT: LazyLock<Bytes> =
            LazyLock::new(|| (0..LEN).map(|i| (i * 31 / 7) as u8).collect());
        CONTENT.clone()
    }

    fn write(range: Range<u64>) -> BlockWrite {
        let payload = content().slice(range.start as usize..range.end as usize);
        BlockWrite {
            offset: range.start,
            checksum: chunk::checksum(&payload),
            payload,
            block_len: LEN,
            ..BlockWrite::whole(key(), MountId::new(1), Bytes::new())
        }
    }

    #[test]
    fn different_bytes_for_a_cached_chunk_are_rejected() {
        let first_image = BlockImage::from_write(&write(0..LEN)).unwrap().unwrap();
        let mut other = first_image.clone();
        other.runs[0].checksums[3] ^= 1;
        assert_eq!(first_image.new_runs_in(&other).unwrap_err(), Disagrees);
        assert!(first_image.new_runs_in(&first_image).unwrap().is_empty());
    }

    #[test]
    fn a_partial_read_of_a_chunk_corrupted_in_memory_misses() {
        let mut image = BlockImage::from_write(&write(0..LEN)).unwrap().unwrap();
        let mut bad = image.runs[0].bytes.to_vec();
        bad[10] ^= 1;
        image.runs[0].bytes = bad.into();
        assert!(image.parts(&(5..20)).is_none());
        let whole = image.parts(&(0..LEN)).unwrap();
        assert!(!whole.parts[0].verify());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(24, 256)))]

        #[test]
        fn merged_ranges_read_back_exactly(
            ranges in proptest::collection::vec((0..LEN, 0..LEN), 1..12),
            requested in (0..LEN, 0..LEN + 50),
        ) {
            let content = content();
            let mut image = BlockImage::empty(key(), MountId::new(1), LEN);
            let mut present = vec![false; LEN as usize];
            for (a, b) in ranges {
                let range = a.min(b)..a.max(b);
                let Ok(new) = BlockImage::from_write(&write(range.clone())).unwrap() else { continue };
                let chunks = chunk::fully_covered(&range, LEN);
                for byte in chunk::byte_range(&chunks, LEN) {
                    present[byte as usize] = true;
                }
                let new_runs = image.new_runs_in(&new).unwrap();
                image.add(new_runs);
            }
            let requested = requested.0.min(requested.1)..requested.0.max(requested.1);
            let parts = image.overlapping(&requested).parts(&requested).unwrap();
            let mut got = vec![false; LEN as usize];
            for part in &parts.parts {
                prop_assert!(part.verify());
                prop_assert_eq!(&part.bytes[..], &content[part.range.start as usize..part.range.end as usize]);
                for byte in part.range.clone() {
                    prop_assert!(!got[byte as usize]);
                    got[byte as usize] = true;
                }
            }
            for byte in clip(&requested, LEN) {
                prop_assert_eq!(got[byte as usize], present[byte as usize]);
            }
            let missing: u64 = parts.missing(&requested).iter().map(|gap| gap.end - gap.start).sum();
            prop_assert_eq!(missing + parts.len(), clip(&requested, LEN).end - clip(&requested, LEN).start);
        }
    }
}
