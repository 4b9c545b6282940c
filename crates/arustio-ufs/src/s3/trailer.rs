//! Sends a streamed body in the `aws-chunked` encoding, followed by its checksum.
//!
//! The format is described under "Trailing checksums" in the Amazon S3 user guide. Stores that do
//! not know it may store the framing as data, so it is used only after the probe has tested it.

use arustio_types::ChecksumAlgorithm;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use ring::digest;

use crate::error::Result;
use crate::write::Payload;

/// The size in bytes of every frame except the last. Amazon needs 8 KiB, and MinIO allows 16 MiB.
const FRAME_BYTES: u64 = 1 << 20;

/// Returns the headers that announce an encoded body with `length` bytes of data.
pub(super) fn headers(algorithm: ChecksumAlgorithm, length: u64) -> [(&'static str, String); 3] {
    [
        ("content-encoding", "aws-chunked".to_owned()),
        ("x-amz-decoded-content-length", length.to_string()),
        ("x-amz-trailer", algorithm.header().to_owned()),
    ]
}

/// Returns the size in bytes of the encoding of `length` bytes.
pub(super) fn encoded_length(algorithm: ChecksumAlgorithm, length: u64) -> u64 {
    let framed = |bytes: u64| match bytes {
        0 => 0,
        _ => frame_header(bytes).len() as u64 + bytes + 2,
    };
    length / FRAME_BYTES * framed(FRAME_BYTES)
        + framed(length % FRAME_BYTES)
        + trailer(algorithm, &Hasher::new(algorithm)).len() as u64
}

/// Encodes `chunks`, which have `length` bytes, without copying them. `length` must not be zero.
pub(super) fn encode(
    algorithm: ChecksumAlgorithm,
    length: u64,
    chunks: BoxStream<'static, Result<Bytes>>,
) -> BoxStream<'static, Result<Bytes>> {
    let mut position = 0;
    let mut hasher = Hasher::new(algorithm);
    let encoded = chunks.map_ok(move |mut chunk| {
        hasher.update(&chunk);
        let mut output = Vec::new();
        while !chunk.is_empty() && position < length {
            let offset = position % FRAME_BYTES;
            let rest_of_frame = (FRAME_BYTES - offset).min(length - position);
            let taken = rest_of_frame.min(chunk.len() as u64);
            position += taken;
            output.extend((offset == 0).then(|| frame_header(rest_of_frame)));
            output.push(chunk.split_to(taken as usize));
            output.extend((taken == rest_of_frame).then(|| Bytes::from_static(b"\r\n")));
            output.extend((position == length).then(|| trailer(algorithm, &hasher)));
        }
        stream::iter(output).map(Ok)
    });
    encoded.try_flatten().boxed()
}

/// Returns the checksum of a body that is in memory, for the header of `algorithm`.
pub(super) fn checksum(algorithm: ChecksumAlgorithm, body: &Payload) -> String {
    let mut hasher = Hasher::new(algorithm);
    body.chunks().iter().for_each(|chunk| hasher.update(chunk));
    hasher.value()
}

fn frame_header(bytes: u64) -> Bytes {
    format!("{bytes:x}\r\n").into()
}

fn trailer(algorithm: ChecksumAlgorithm, hasher: &Hasher) -> Bytes {
    format!("0\r\n{}:{}\r\n\r\n", algorithm.header(), hasher.value()).into()
}

/// Computes a checksum incrementally.
enum Hasher {
    /// A CRC, and its size in bytes.
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<digest::Context>),
}

impl Hasher {
    fn new(algorithm: ChecksumAlgorithm) -> Self {
        let crc = |crc, bytes| Self::Crc(Box::new(crc_fast::Digest::new(crc)), bytes);
        let sha = |sha| Self::Sha(Box::new(digest::Context::new(sha)));
        match algorithm {
            ChecksumAlgorithm::Crc32 => crc(CrcAlgorithm::Crc32IsoHdlc, 4),
            ChecksumAlgorithm::Crc32c => crc(CrcAlgorithm::Crc32Iscsi, 4),
            ChecksumAlgorithm::Crc64Nvme => crc(CrcAlgorithm::Crc64Nvme, 8),
            ChecksumAlgorithm::Sha1 => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            ChecksumAlgorithm::Sha256 => sha(&digest::SHA256),
        }
    }

    fn update(&mut self, data: &[u8]) {
        match self {
            Self::Crc(crc, _) => crc.update(data),
            Self::Sha(sha) => sha.update(data),
        }
    }

    /// Returns the checksum of the data so far, in Base64.
    fn value(&self) -> String {
        match self {
            Self::Crc(crc, bytes) => {
                BASE64_STANDARD.encode(&crc.finalize().to_be_bytes()[8 - bytes..])
            }
            Self::Sha(sha) => BASE64_STANDARD.encode(digest::Context::clone(sha).finish()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn encoded(data: &[u8], chunk_bytes: usize) -> Vec<u8> {
        let chunks: Vec<_> = data
            .chunks(chunk_bytes)
            .map(Bytes::copy_from_slice)
            .collect();
        let chunks = stream::iter(chunks).map(Ok).boxed();
        let output = encode(ChecksumAlgorithm::Crc32c, data.len() as u64, chunks);
        output.try_collect::<Vec<_>>().await.unwrap().concat()
    }

    #[test]
    fn every_algorithm_returns_its_check_value() {
        let expected = [
            "y/Q5Jg==",
            "4waSgw==",
            "rosUhgp5mIg=",
            "98O8HYCO",
            "FeKw08M4",
        ];
        for (algorithm, start) in ChecksumAlgorithm::ALL.into_iter().zip(expected) {
            assert!(checksum(algorithm, &"123456789".into()).starts_with(start));
        }
    }

    #[tokio::test]
    async fn the_encoding_has_its_announced_length_however_the_data_arrives() {
        let expected = b"9\r\n123456789\r\n0\r\nx-amz-checksum-crc32c:4waSgw==\r\n\r\n";
        assert_eq!(encoded(b"123456789", 2).await, expected);
        for length in [1, FRAME_BYTES, 2 * FRAME_BYTES + 17] {
            let data = vec![7; length as usize];
            let whole = encoded(&data, data.len()).await;
            assert_eq!(
                whole.len() as u64,
                encoded_length(ChecksumAlgorithm::Crc32c, length)
            );
            assert!(encoded(&data, 100_000).await == whole);
        }
    }
}
