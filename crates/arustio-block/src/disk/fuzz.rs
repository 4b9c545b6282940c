//! The fuzz target for the block file parser, also used by property tests.

use arustio_types::{BlockKey, BlockSize, ContentId};

use super::format::{Header, PAGE_SIZE};
use crate::chunk;

/// Byte offset in a block file's header of the content id, the first field of the block key. The
/// next two constants locate the key's block size and index.
const CONTENT_OFFSET: usize = 16;
const SIZE_OFFSET: usize = 32;
const INDEX_OFFSET: usize = 40;
/// Upper bound on the header length in bytes. The header of the largest block fits within it.
const MAX_HEADER_LEN: u64 = 64 << 10;

/// Fuzz target that parses `bytes` as a block file and checks the result. Random input would rarely
/// pass the key and checksum checks, so this uses the key found in the header, and also tries the
/// header with a corrected checksum.
///
/// # Panics
/// Panics if an accepted header does not round-trip, or describes data beyond the end of the file.
pub fn blocks(bytes: &[u8]) {
    let Ok(length) = Header::peek_len(bytes) else {
        return;
    };
    assert!(length <= MAX_HEADER_LEN && length.is_multiple_of(PAGE_SIZE));
    let Some(key) = header_key(bytes) else {
        return;
    };
    let header = &bytes[..bytes.len().min(length as usize)];
    for candidate in [header.to_vec(), with_valid_checksum(header)] {
        if let Ok(header) = Header::decode(&candidate, key, bytes.len() as u64) {
            assert_consistent(&header, bytes.len() as u64);
            let round_tripped = Header::decode(&header.encode(), key, header.file_len());
            assert_eq!(round_tripped, Ok(header));
        }
    }
}

fn assert_consistent(header: &Header, file_len: u64) {
    let chunks = chunk::count(header.block_len);
    for range in [0..chunks, 0..1, chunks - 1..chunks] {
        let mut end = 0;
        for run in header.runs(&range) {
            assert!(run.offset >= end && run.len > 0);
            end = run.offset + run.len;
        }
        assert!(end <= file_len, "{end} of {file_len}");
        assert_eq!(header.checksums_of(&range).len(), range.len());
    }
    assert!(header.presence().present <= header.block_len);
}

fn header_key(bytes: &[u8]) -> Option<BlockKey> {
    let content = bytes.get(CONTENT_OFFSET..)?.first_chunk()?;
    let index = bytes.get(INDEX_OFFSET..)?.first_chunk()?;
    Some(BlockKey {
        content: ContentId::new(u128::from_le_bytes(*content)),
        size: BlockSize::from_log2(bytes[SIZE_OFFSET])?,
        index: u64::from_le_bytes(*index),
    })
}

/// Returns a copy of `header` with a correct header checksum, or unchanged if it is too short to
/// hold one.
fn with_valid_checksum(header: &[u8]) -> Vec<u8> {
    let mut header = header.to_vec();
    if let Some(at) = Header::checksum_offset(&header) {
        let checksum = chunk::checksum(&header[..at]).0;
        header[at..at + 4].copy_from_slice(&checksum.to_le_bytes());
    }
    header
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use arustio_types::MountId;
    use bytes::Bytes;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;
    use crate::image::BlockImage;
    use crate::store::BlockWrite;
    use crate::testing::{content_bytes, small_key};

    /// Returns the seed corpus: the headers of a small block, a one-chunk block, a block with a
    /// short last chunk, and a partial block. Bodies are omitted because header parsing does not
    /// read them.
    fn seeds() -> Vec<Vec<u8>> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let root = root.join("../../proto/fuzz/corpus/blocks");
        let whole = [
            ("small", 100),
            ("chunk", chunk::CHUNK),
            ("short", chunk::CHUNK + 9),
        ];
        let mut seeds: Vec<_> = whole
            .iter()
            .map(|(name, length)| (*name, encoded_header(*length, 0..*length)))
            .collect();
        seeds.push((
            "partial",
            encoded_header(2 * chunk::CHUNK, chunk::CHUNK..2 * chunk::CHUNK),
        ));
        if std::env::var_os("ARUSTIO_UPDATE_GOLDEN").is_some() {
            fs::create_dir_all(&root).unwrap();
            for (name, header) in &seeds {
                fs::write(root.join(name), header).unwrap();
            }
        }
        for (name, header) in &seeds {
            assert!(fs::read(root.join(name)).unwrap() == *header, "{name}");
        }
        seeds.into_iter().map(|(_, header)| header).collect()
    }

    fn encoded_header(length: u64, range: std::ops::Range<u64>) -> Vec<u8> {
        let key = small_key(1, 2);
        let payload = content_bytes(key.content, range.start, range.end - range.start);
        let write = BlockWrite {
            offset: range.start,
            checksum: chunk::checksum(&payload),
            payload,
            block_len: length,
            ..BlockWrite::whole(key, MountId::new(3), Bytes::new())
        };
        Header::from_image(&BlockImage::from_write(&write).unwrap().unwrap()).encode()
    }

    /// Pads `header` with zeros to the file length that it specifies.
    fn file(mut header: Vec<u8>) -> Vec<u8> {
        let body = u64::from_le_bytes(*header[64..].first_chunk().unwrap());
        header.resize(header.len() + body as usize, 0);
        header
    }

    #[test]
    fn every_seed_is_a_valid_block_file() {
        for seed in seeds() {
            let file = file(seed.clone());
            let key = header_key(&seed).unwrap();
            assert!(Header::decode(&seed, key, file.len() as u64).is_ok());
            blocks(&file);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(200, 2000)))]

        #[test]
        fn damaged_files_are_rejected_or_consistent(
            seed in select(seeds()),
            damage in vec((0..140_usize, any::<u8>()), 0..6),
            truncate_at in any::<Index>(),
            truncate in any::<bool>(),
        ) {
            let mut bytes = file(seed);
            for (at, value) in damage {
                bytes[at] = value;
            }
            if truncate {
                bytes.truncate(truncate_at.index(bytes.len() + 1));
            }
            blocks(&bytes);
        }

        #[test]
        fn arbitrary_bytes_after_the_magic_are_rejected_or_consistent(
            bytes in vec(any::<u8>(), 0..9000),
        ) {
            blocks(&[&b"ARUSTBLK\x01\0\0\0"[..], &bytes].concat());
        }
    }
}
