//! The self-describing on-disk format of a block.
//!
//! Each file holds one block: a header, padded to whole pages so that the body can be mapped and
//! sent, followed by the cached chunks, packed in order. Integers are little-endian:
//!
//! ```text
//!   0  magic "ARUSTBLK"        8  format version u16     10  zero u16
//!  12  header length u32      16  content id u128        32  log2 of the block size u8, zeros
//!  40  index u64              48  mount id u64           56  block length u64
//!  64  body length u64        72  chunks u32             76  CRC32C of the body u32
//!  80  bitmap of the cached chunks, padded to 4 bytes
//!   .  CRC32C of each chunk u32, 0 for a missing chunk
//!   .  CRC32C of all preceding bytes u32, then zeros to a multiple of 4096
//! ```
//!
//! Every length is derived from the block length and the bitmap, and is checked against the stored
//! lengths and the file size. No allocation is sized by unvalidated input. Any change to this
//! layout requires a new format version. Files of any other version are dropped, which is safe for
//! a cache.

use std::ops::Range;

use arustio_types::{BlockKey, BlockSize, ContentId, MountId};

use crate::chunk;
use crate::image::BlockImage;
use crate::store::Presence;

/// The format version that this code writes, and the only one that it reads.
pub(crate) const VERSION: u16 = 1;
/// Page size in bytes. Headers are padded to a multiple of it, and disk usage is rounded up to it.
pub(crate) const PAGE_SIZE: u64 = 4096;

const MAGIC: &[u8; 8] = b"ARUSTBLK";
const FIXED_HEADER_LEN: usize = 80;

/// The reason why a file is not a usable block file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unusable {
    /// The file does not start with the block file magic.
    Foreign,
    /// The file was written in a newer format version.
    Newer,
    /// The file is damaged, or holds a different block than its name specifies.
    Corrupt,
}

/// The decoded header of a block file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) key: BlockKey,
    pub(crate) mount: MountId,
    pub(crate) block_len: u64,
    /// The CRC32C of each chunk of the block, or `None` for a chunk that is not in the file.
    checksums: Vec<Option<u32>>,
}

/// A run of consecutive chunks and its location in a block file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChunkRun {
    pub(crate) chunks: Range<u32>,
    /// Byte offset of the run in the file.
    pub(crate) offset: u64,
    /// Length of the run in bytes.
    pub(crate) len: u64,
}

impl Header {
    pub(crate) fn from_image(image: &BlockImage) -> Header {
        let mut checksums = vec![None; chunk::count(image.block_len) as usize];
        for run in &image.runs {
            for (at, checksum) in run.chunks().zip(&run.checksums) {
                checksums[at as usize] = Some(*checksum);
            }
        }
        Header {
            key: image.key,
            mount: image.mount,
            block_len: image.block_len,
            checksums,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let header_len = header_len(self.block_len);
        let present: Vec<u32> = self.checksums.iter().copied().flatten().collect();
        let mut out = Vec::with_capacity(header_len as usize);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&(header_len as u32).to_le_bytes());
        out.extend_from_slice(&self.key.content.get().to_le_bytes());
        out.extend_from_slice(&[self.key.size.log2(), 0, 0, 0, 0, 0, 0, 0]);
        out.extend_from_slice(&self.key.index.to_le_bytes());
        out.extend_from_slice(&self.mount.get().to_le_bytes());
        out.extend_from_slice(&self.block_len.to_le_bytes());
        out.extend_from_slice(&self.body_len().to_le_bytes());
        out.extend_from_slice(&(self.checksums.len() as u32).to_le_bytes());
        let body = chunk::combine(&present, self.body_len());
        out.extend_from_slice(&body.to_le_bytes());
        out.extend_from_slice(&self.bitmap());
        for checksum in &self.checksums {
            out.extend_from_slice(&checksum.unwrap_or(0).to_le_bytes());
        }
        let crc = chunk::checksum(&out).0;
        out.extend_from_slice(&crc.to_le_bytes());
        out.resize(header_len as usize, 0);
        out
    }

    /// Returns the header's length in bytes, given its first page. The result is at most the header
    /// length of the largest block.
    pub(crate) fn peek_len(page: &[u8]) -> Result<u64, Unusable> {
        let magic = page.get(..8).ok_or(Unusable::Corrupt)?;
        if magic != MAGIC {
            return Err(Unusable::Foreign);
        }
        let version = u16::from_le_bytes(read_array(page, 8)?);
        if version > VERSION {
            return Err(Unusable::Newer);
        }
        let block_len = u64::from_le_bytes(read_array(page, 56)?);
        let len = u64::from(u32::from_le_bytes(read_array(page, 12)?));
        let is_valid = version == VERSION
            && (1..=BlockSize::MAX.bytes()).contains(&block_len)
            && len == header_len(block_len);
        is_valid.then_some(len).ok_or(Unusable::Corrupt)
    }

    /// Decodes a complete header and validates it against its checksum, the expected `key` and the
    /// file's length.
    pub(crate) fn decode(bytes: &[u8], key: BlockKey, file_len: u64) -> Result<Header, Unusable> {
        Self::peek_len(bytes)?;
        let block_len = u64::from_le_bytes(read_array(bytes, 56)?);
        let chunks = chunk::count(block_len) as usize;
        let checksums_offset = FIXED_HEADER_LEN + bitmap_len(chunks);
        let crc_offset = checksums_offset + 4 * chunks;
        let crc = u32::from_le_bytes(read_array(bytes, crc_offset)?);
        let stored_key = BlockKey {
            content: ContentId::new(u128::from_le_bytes(read_array(bytes, 16)?)),
            size: BlockSize::from_log2(bytes[32]).ok_or(Unusable::Corrupt)?,
            index: u64::from_le_bytes(read_array(bytes, 40)?),
        };
        let is_valid = chunk::checksum(&bytes[..crc_offset]).0 == crc
            && stored_key == key
            && block_len <= key.size.bytes()
            && u32::from_le_bytes(read_array(bytes, 72)?) as usize == chunks;
        if !is_valid {
            return Err(Unusable::Corrupt);
        }
        let bit = |at: usize| bytes[FIXED_HEADER_LEN + at / 8] >> (at % 8) & 1 == 1;
        let checksum =
            |at: usize| read_array(bytes, checksums_offset + 4 * at).map(u32::from_le_bytes);
        let checksums = (0..chunks)
            .map(|at| {
                if bit(at) {
                    checksum(at).map(Some)
                } else {
                    Ok(None)
                }
            })
            .collect::<Result<Vec<_>, _>>()?;
        let header = Header {
            key,
            mount: MountId::new(u64::from_le_bytes(read_array(bytes, 48)?)),
            block_len,
            checksums,
        };
        let body_len = u64::from_le_bytes(read_array(bytes, 64)?);
        let lengths_match = header.body_len() == body_len && header.file_len() == file_len;
        lengths_match.then_some(header).ok_or(Unusable::Corrupt)
    }

    /// Returns the offset of the header's own checksum, based on the block length in `bytes`.
    /// Returns `None` if `bytes` is too short.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn checksum_offset(bytes: &[u8]) -> Option<usize> {
        let block_len = u64::from_le_bytes(read_array(bytes, 56).ok()?);
        let chunks = chunk::count(block_len) as usize;
        let at = FIXED_HEADER_LEN + bitmap_len(chunks) + 4 * chunks;
        (at + 4 <= bytes.len()).then_some(at)
    }

    /// Returns the total length in bytes of the chunks in the file.
    pub(crate) fn body_len(&self) -> u64 {
        let present = self.checksums.iter().flatten().count() as u64;
        let has_last_chunk = matches!(self.checksums.last(), Some(Some(_)));
        let last_chunk_shortfall = self.checksums.len() as u64 * chunk::CHUNK - self.block_len;
        present * chunk::CHUNK
            - if has_last_chunk {
                last_chunk_shortfall
            } else {
                0
            }
    }

    pub(crate) fn file_len(&self) -> u64 {
        header_len(self.block_len) + self.body_len()
    }

    pub(crate) fn presence(&self) -> Presence {
        Presence {
            block_len: self.block_len,
            present: self.body_len(),
        }
    }

    /// Returns `true` if the in-memory block data `image` conflicts with this file: it has a
    /// different block length, or a different checksum for a chunk that both have.
    pub(crate) fn disagrees(&self, image: &BlockImage) -> bool {
        let differs = |(at, checksum): (u32, &u32)| {
            let stored = self.checksums.get(at as usize).copied().flatten();
            stored.is_some_and(|stored| stored != *checksum)
        };
        self.block_len != image.block_len
            || image
                .runs
                .iter()
                .any(|run| run.chunks().zip(&run.checksums).any(differs))
    }

    /// Returns the checksums of `chunks`, with 0 for any chunk that is not in the file.
    pub(crate) fn checksums_of(&self, chunks: &Range<u32>) -> Vec<u32> {
        let slice = &self.checksums[chunks.start as usize..chunks.end as usize];
        slice.iter().map(|checksum| checksum.unwrap_or(0)).collect()
    }

    /// Returns the locations of those `chunks` that are in the file, as runs of consecutive chunks.
    pub(crate) fn runs(&self, chunks: &Range<u32>) -> Vec<ChunkRun> {
        let mut found: Vec<ChunkRun> = Vec::new();
        let mut offset = header_len(self.block_len);
        for (at, checksum) in (0u32..).zip(&self.checksums).take(chunks.end as usize) {
            if checksum.is_none() {
                continue;
            }
            let bytes = chunk::byte_range(&(at..at + 1), self.block_len);
            let len = bytes.end - bytes.start;
            if at >= chunks.start {
                match found.last_mut() {
                    Some(last) if last.chunks.end == at => {
                        last.chunks.end += 1;
                        last.len += len;
                    }
                    _ => found.push(ChunkRun {
                        chunks: at..at + 1,
                        offset,
                        len,
                    }),
                }
            }
            offset += len;
        }
        found
    }

    fn bitmap(&self) -> Vec<u8> {
        let mut bitmap = vec![0; bitmap_len(self.checksums.len())];
        for (at, _) in self
            .checksums
            .iter()
            .enumerate()
            .filter(|(_, checksum)| checksum.is_some())
        {
            bitmap[at / 8] |= 1 << (at % 8);
        }
        bitmap
    }
}

fn read_array<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N], Unusable> {
    let slice = bytes.get(at..at + N).ok_or(Unusable::Corrupt)?;
    slice.try_into().map_err(|_| Unusable::Corrupt)
}

fn bitmap_len(chunks: usize) -> usize {
    chunks.div_ceil(32) * 4
}

fn header_len(block_len: u64) -> u64 {
    let chunks = chunk::count(block_len) as usize;
    let used = FIXED_HEADER_LEN + bitmap_len(chunks) + 4 * chunks + 4;
    (used as u64).next_multiple_of(PAGE_SIZE)
}

/// Returns the disk space of a block's file in bytes, rounded up to whole pages.
pub(crate) fn disk_usage(presence: Presence) -> u64 {
    (header_len(presence.block_len) + presence.present).next_multiple_of(PAGE_SIZE)
}

/// Returns the names of the 256 subdirectories that block files are sharded across.
pub(crate) fn shard_dirs() -> impl Iterator<Item = String> {
    (0..=u8::MAX).map(|byte| format!("{byte:02x}"))
}

/// Returns the path of a block's file, relative to the cache directory. The blocks of one cached
/// object are spread over all subdirectories, so a large object does not make any one of them
/// large.
pub(crate) fn file_name(key: BlockKey) -> String {
    let name = key.to_string();
    let dir = chunk::checksum(name.as_bytes()).0 as u8;
    format!("{dir:02x}/{name}.blk")
}

/// Parses the block key from a path relative to the cache directory. Returns `None` if
/// [`file_name`] could not have produced the path.
pub(crate) fn parse_name(path: &str) -> Option<BlockKey> {
    let (_, name) = path.split_once('/')?;
    let mut fields = name.strip_suffix(".blk")?.split('-');
    let key = BlockKey {
        content: fields.next()?.parse().ok()?,
        size: BlockSize::from_log2(fields.next()?.parse().ok()?)?,
        index: fields.next()?.parse().ok()?,
    };
    (file_name(key) == path).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::CachedRun;
    use bytes::Bytes;
    use proptest::prelude::*;

    fn key() -> BlockKey {
        BlockKey {
            content: ContentId::new(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef),
            size: BlockSize::DEFAULT,
            index: 7,
        }
    }

    fn image(block_len: u64, chunks: &[u32]) -> BlockImage {
        let run = |&first: &u32| {
            let len = chunk::byte_range(&(first..first + 1), block_len);
            let bytes = Bytes::from(vec![first as u8; (len.end - len.start) as usize]);
            CachedRun {
                first_chunk: first,
                checksums: chunk::checksums(&bytes),
                bytes,
                file: None,
            }
        };
        BlockImage {
            runs: chunks.iter().map(run).collect(),
            ..BlockImage::empty(key(), MountId::new(3), block_len)
        }
    }

    #[test]
    fn headers_round_trip_and_runs_skip_what_is_missing() {
        let len = 5 * chunk::CHUNK + 9;
        let header = Header::from_image(&image(len, &[1, 2, 5]));
        let bytes = header.encode();
        assert_eq!(header.file_len(), PAGE_SIZE + 2 * chunk::CHUNK + 9);
        let decoded = Header::decode(&bytes, key(), header.file_len()).unwrap();
        assert_eq!(decoded, header);
        let run = |chunks, offset, len| ChunkRun {
            chunks,
            offset,
            len,
        };
        assert_eq!(
            decoded.runs(&(0..6)),
            [
                run(1..3, PAGE_SIZE, 2 * chunk::CHUNK),
                run(5..6, PAGE_SIZE + 2 * chunk::CHUNK, 9)
            ]
        );
        assert_eq!(
            decoded.runs(&(2..4)),
            [run(2..3, PAGE_SIZE + chunk::CHUNK, chunk::CHUNK)]
        );
    }

    #[test]
    fn header_encoding_matches_the_golden_checksum() {
        let bytes = Header::from_image(&image(2 * chunk::CHUNK, &[0, 1])).encode();
        assert_eq!(bytes.len() as u64, PAGE_SIZE);
        assert_eq!(&bytes[..12], b"ARUSTBLK\x01\0\0\0");
        // Golden value: blocks written by earlier builds stay readable only if the layout is
        // unchanged.
        assert_eq!(chunk::checksum(&bytes).0, 677_733_727);
    }

    #[test]
    fn decode_distinguishes_foreign_newer_and_misplaced_files() {
        let header = Header::from_image(&image(100, &[0]));
        let good = header.encode();
        let read = |bytes: &[u8]| Header::decode(bytes, key(), header.file_len()).unwrap_err();
        let mut newer = good.clone();
        newer[8] = 2;
        assert_eq!(read(&newer), Unusable::Newer);
        assert_eq!(read(b"#!/bin/sh plus something"), Unusable::Foreign);
        assert_eq!(read(b""), Unusable::Corrupt);
        let other = BlockKey { index: 8, ..key() };
        let misplaced = Header::decode(&good, other, header.file_len());
        assert_eq!(misplaced, Err(Unusable::Corrupt));
        let torn = Header::decode(&good, key(), header.file_len() - 1);
        assert_eq!(torn, Err(Unusable::Corrupt));
    }

    #[test]
    fn file_names_round_trip_and_foreign_names_do_not_parse() {
        assert_eq!(parse_name(&file_name(key())), Some(key()));
        assert_eq!(parse_name("00/README.blk"), None);
        let elsewhere = format!("zz/{}.blk", key());
        assert_eq!(parse_name(&elsewhere), None);
    }

    proptest! {
        #[test]
        fn any_flipped_header_bit_is_detected(bit in 0usize..84 * 8) {
            let header = Header::from_image(&image(100, &[0]));
            let mut bytes = header.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(Header::decode(&bytes, key(), header.file_len()).is_err());
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
            let mut ours = bytes.clone();
            ours.splice(..ours.len().min(10), Header::from_image(&image(100, &[0])).encode()[..10].iter().copied());
            let _ = Header::decode(&bytes, key(), 1);
            let _ = Header::decode(&ours, key(), 1);
        }
    }
}
