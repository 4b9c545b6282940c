//! Chunks, the unit of checksums and of partial caching within a block.
//!
//! A block is split into chunks of 32 KiB (the last one may be shorter). A chunk is cached entirely
//! or not at all, and its CRC32C is computed once, when its bytes arrive. Every checksum that this
//! crate returns is *derived* from the chunk checksums instead of being recomputed from memory. The
//! client's end-to-end check therefore detects a bit that flipped in the cache.

use std::ops::Range;
use std::sync::LazyLock;

use arustio_types::Checksum;

pub use arustio_types::block::CHUNK;

/// Returns the CRC32C of `bytes`, the checksum used in [`crate::store::BlockWrite`].
pub fn checksum(bytes: &[u8]) -> Checksum {
    Checksum(crc32c::crc32c(bytes))
}

/// Returns the number of chunks (the 32 KiB units of checksums) in a block of `block_len` bytes.
pub(crate) fn count(block_len: u64) -> u32 {
    let chunks = block_len.div_ceil(CHUNK);
    u32::try_from(chunks).expect("a block is at most 256 MiB, so at most 8192 chunks")
}

/// Returns the byte range of `chunks`, relative to the start of the block.
pub(crate) fn byte_range(chunks: &Range<u32>, block_len: u64) -> Range<u64> {
    let start = u64::from(chunks.start) * CHUNK;
    let end = (u64::from(chunks.end) * CHUNK).min(block_len);
    start.min(end)..end
}

/// Returns the indexes of the chunks that are entirely inside the byte range `range`.
pub(crate) fn fully_covered(range: &Range<u64>, block_len: u64) -> Range<u32> {
    let first = range.start.div_ceil(CHUNK);
    let last = if range.end >= block_len {
        u64::from(count(block_len))
    } else {
        range.end / CHUNK
    };
    saturate_to_u32(first.min(last))..saturate_to_u32(last)
}

/// Returns the indexes of the chunks that overlap the byte range `range`, which must be inside the
/// block.
pub(crate) fn overlapping(range: &Range<u64>) -> Range<u32> {
    if range.is_empty() {
        return 0..0;
    }
    saturate_to_u32(range.start / CHUNK)..saturate_to_u32(range.end.div_ceil(CHUNK))
}

fn saturate_to_u32(chunk: u64) -> u32 {
    u32::try_from(chunk).unwrap_or(u32::MAX)
}

/// Returns the CRC32C of each chunk of `bytes`, which must start on a chunk boundary.
pub(crate) fn checksums(bytes: &[u8]) -> Vec<u32> {
    bytes.chunks(CHUNK as usize).map(crc32c::crc32c).collect()
}

/// Computes the CRC32C of `len` consecutive bytes from the checksums of their chunks.
pub(crate) fn combine(checksums: &[u32], len: u64) -> u32 {
    let Some((last, whole)) = checksums.split_last() else {
        return 0;
    };
    let head = whole.iter().fold(0, |crc, sum| shift_by_chunk(crc) ^ sum);
    append(head, *last, len - CHUNK * whole.len() as u64)
}

/// Computes the CRC32C of two concatenated byte strings from their checksums. `len` is the length
/// of the second one.
pub(crate) fn append(first: u32, second: u32, len: u64) -> u32 {
    if len == CHUNK {
        return shift_by_chunk(first) ^ second;
    }
    Checksum(first).followed_by(Checksum(second), len).0
}

/// Shifts `crc` by the length of one chunk, so that XOR with the next chunk's checksum gives the
/// combined CRC32C. The shift is linear over GF(2), so 32 precomputed basis vectors replace the
/// general algorithm.
fn shift_by_chunk(crc: u32) -> u32 {
    static BASIS: LazyLock<[u32; 32]> = LazyLock::new(|| {
        std::array::from_fn(|bit| Checksum(1 << bit).followed_by(Checksum(0), CHUNK).0)
    });
    let basis = &*BASIS;
    let mut rest = crc;
    let mut image = 0;
    while rest != 0 {
        image ^= basis[rest.trailing_zeros() as usize];
        rest &= rest - 1;
    }
    image
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_whole_chunks_are_covered_and_the_last_may_be_short() {
        let len = 3 * CHUNK + 5;
        assert_eq!(count(len), 4);
        assert_eq!(fully_covered(&(0..len), len), 0..4);
        assert_eq!(fully_covered(&(1..len), len), 1..4);
        assert_eq!(fully_covered(&(0..len - 1), len), 0..3);
        assert!(fully_covered(&(1..CHUNK), len).is_empty());
        assert_eq!(overlapping(&(CHUNK - 1..CHUNK + 1)), 0..2);
        assert_eq!(byte_range(&(3..4), len), 3 * CHUNK..len);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(32, 256)))]

        #[test]
        fn combined_chunk_checksums_equal_the_checksum_of_the_bytes(
            content in any::<u64>(), len in 1u64..200_000,
        ) {
            let bytes = crate::testing::content_bytes(arustio_types::ContentId::new(content.into()), 0, len);
            let chunk_checksums = checksums(&bytes);
            prop_assert_eq!(combine(&chunk_checksums, bytes.len() as u64), crc32c::crc32c(&bytes));
        }
    }
}
