//! The payloads of `ReadMany`, which reads several small blocks with one request.
//!
//! A request has 32 bytes per block:
//!
//! ```text
//!  0 content id   16 index   24 length   28 log2 size   29 zero
//! ```
//!
//! A response has one byte per requested block, which is 1 if the block follows and 0 if it is not
//! cached completely, and then the data of those blocks in the same order.

use arustio_types::{BlockKey, BlockSize, ContentId};
use bytes::Bytes;

use super::body::take;
use super::{FrameError, MAX_BATCH_BLOCK_LEN, MAX_BATCH_BLOCKS};

/// Encoded size of one block in a request, in bytes.
const ENTRY_LEN: usize = 32;
/// Maximum size of a request's payload, in bytes.
pub(super) const MAX_REQUEST_LEN: usize = MAX_BATCH_BLOCKS * ENTRY_LEN;
/// Maximum size of a response's payload, in bytes.
pub(super) const MAX_RESPONSE_LEN: usize = MAX_BATCH_BLOCKS * (1 + MAX_BATCH_BLOCK_LEN as usize);

/// A block that a `ReadMany` request reads from start to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WholeBlock {
    /// The block to read.
    pub key: BlockKey,
    /// The length of the block in bytes.
    pub length: u32,
}

impl WholeBlock {
    /// Returns the block `key` of `length` bytes, or `None` if `ReadMany` cannot read it because the
    /// length is 0, or exceeds the block size or [`MAX_BATCH_BLOCK_LEN`].
    pub fn new(key: BlockKey, length: u64) -> Option<Self> {
        let max_length = key.size.bytes().min(MAX_BATCH_BLOCK_LEN.into());
        let length = u32::try_from(length).ok()?;
        (1..=max_length)
            .contains(&length.into())
            .then_some(Self { key, length })
    }
}

/// Encodes the payload of a request.
pub fn encode_request(blocks: &[WholeBlock]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(blocks.len() * ENTRY_LEN);
    for block in blocks {
        bytes.extend(block.key.content.get().to_le_bytes());
        bytes.extend(block.key.index.to_le_bytes());
        bytes.extend(block.length.to_le_bytes());
        bytes.extend(u32::from(block.key.size.log2()).to_le_bytes());
    }
    bytes
}

/// Decodes the payload of a request. Fails if it has more than [`MAX_BATCH_BLOCKS`] blocks, or an
/// invalid block size or length.
pub fn decode_request(bytes: &[u8]) -> Result<Vec<WholeBlock>, FrameError> {
    let invalid = FrameError::InvalidBody("list of blocks");
    if bytes.len() > MAX_REQUEST_LEN {
        return Err(invalid);
    }
    let block = |mut raw: &[u8]| {
        let content = ContentId::new(u128::from_le_bytes(take(&mut raw)?));
        let index = u64::from_le_bytes(take(&mut raw)?);
        let length = u32::from_le_bytes(take(&mut raw)?);
        let size_log2 = u8::try_from(u32::from_le_bytes(take(&mut raw)?)).ok()?;
        let size = BlockSize::from_log2(size_log2)?;
        WholeBlock::new(
            BlockKey {
                content,
                size,
                index,
            },
            length.into(),
        )
    };
    let blocks = bytes.chunks(ENTRY_LEN).map(block);
    blocks.collect::<Option<_>>().ok_or(invalid)
}

/// Splits the payload of the response to a request for `blocks` into the data of each block,
/// without copying. Fails unless the payload has exactly the data that it announces.
pub fn decode_response(
    blocks: &[WholeBlock],
    mut payload: Bytes,
) -> Result<Vec<Option<Bytes>>, FrameError> {
    let invalid = FrameError::InvalidBody("batch of blocks");
    let mut split = |length: usize| {
        let is_available = length <= payload.len();
        is_available
            .then(|| payload.split_to(length))
            .ok_or(invalid)
    };
    let presence = split(blocks.len())?;
    let data = blocks.iter().zip(presence).map(|(block, flag)| match flag {
        0 => Ok(None),
        1 => split(block.length as usize).map(Some),
        _ => Err(invalid),
    });
    let data = data.collect::<Result<_, _>>()?;
    payload.is_empty().then_some(data).ok_or(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(size: BlockSize, length: u32) -> WholeBlock {
        let key = BlockKey {
            content: ContentId::new(7),
            size,
            index: 3,
        };
        WholeBlock { key, length }
    }

    #[test]
    fn read_many_request_is_bounded_in_count_and_length() {
        let largest = block(BlockSize::DEFAULT, MAX_BATCH_BLOCK_LEN);
        let full = vec![largest; MAX_BATCH_BLOCKS];
        let bytes = encode_request(&full);
        assert_eq!(decode_request(&bytes), Ok(full));
        assert!(decode_request(&bytes[..bytes.len() - 1]).is_err());
        for invalid in [
            vec![largest; MAX_BATCH_BLOCKS + 1],
            vec![block(BlockSize::DEFAULT, 0)],
            vec![block(BlockSize::DEFAULT, MAX_BATCH_BLOCK_LEN + 1)],
            vec![block(BlockSize::MIN, MAX_BATCH_BLOCK_LEN)],
        ] {
            assert!(decode_request(&encode_request(&invalid)).is_err());
        }
    }

    #[test]
    fn read_many_response_must_match_its_request() {
        let blocks = [2, 5, 1].map(|length| block(BlockSize::DEFAULT, length));
        let decode = |payload: &'static [u8]| decode_response(&blocks, Bytes::from_static(payload));
        let expected = vec![Some("ab".into()), None, Some("c".into())];
        assert_eq!(decode(b"\x01\x00\x01abc"), Ok(expected));
        assert!(decode(b"\x00\x00").is_err());
        assert!(decode(b"\x01\x00\x01ab").is_err());
        assert!(decode(b"\x01\x00\x01abcd").is_err());
        assert!(decode(b"\x01\x02\x01abc").is_err());
    }
}
