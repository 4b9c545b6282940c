//! The checksum algorithms of the S3 API. The endpoint verifies all of them.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use s3s::crypto::{Checksum as _, Crc32, Crc32c, Crc64Nvme, Md5, Sha1, Sha256};
use s3s::{S3Result, s3_error};
use sha2::{Digest as _, Sha512};
use xxhash_rust::xxh3::Xxh3;
use xxhash_rust::xxh64::Xxh64;

/// The prefix of the headers and trailers that carry a checksum. The algorithm's name follows.
pub(crate) const HEADER_PREFIX: &str = "x-amz-checksum-";

/// Returns the algorithm of a checksum header such as `x-amz-checksum-crc32`, or `None` if `header`
/// does not carry a checksum.
pub(crate) fn algorithm_of(header: &str) -> Option<&str> {
    let name = header.strip_prefix(HEADER_PREFIX)?;
    (!matches!(name, "algorithm" | "mode" | "type")).then_some(name)
}

/// Computes a checksum incrementally.
pub(crate) enum Hasher {
    Crc32(Box<Crc32>),
    Crc32c(Box<Crc32c>),
    Crc64Nvme(Box<Crc64Nvme>),
    Md5(Box<Md5>),
    Sha1(Box<Sha1>),
    Sha256(Box<Sha256>),
    Sha512(Box<Sha512>),
    XxHash64(Box<Xxh64>),
    XxHash3(Box<Xxh3>),
    XxHash128(Box<Xxh3>),
}

impl Hasher {
    /// Creates a hasher for an algorithm's lowercase name, or returns `NotImplemented`.
    pub(crate) fn new(algorithm: &str) -> S3Result<Self> {
        Ok(match algorithm {
            "crc32" => Self::Crc32(Box::default()),
            "crc32c" => Self::Crc32c(Box::default()),
            "crc64nvme" => Self::Crc64Nvme(Box::default()),
            "md5" => Self::Md5(Box::default()),
            "sha1" => Self::Sha1(Box::default()),
            "sha256" => Self::Sha256(Box::default()),
            "sha512" => Self::Sha512(Box::default()),
            "xxhash64" => Self::XxHash64(Box::default()),
            "xxhash3" => Self::XxHash3(Box::default()),
            "xxhash128" => Self::XxHash128(Box::default()),
            _ => {
                return Err(s3_error!(
                    NotImplemented,
                    "the checksum algorithm {algorithm} is not implemented; use CRC32 or SHA256"
                ));
            }
        })
    }

    /// Adds `data` to the checksum.
    pub(crate) fn update(&mut self, data: &[u8]) {
        match self {
            Self::Crc32(hasher) => hasher.update(data),
            Self::Crc32c(hasher) => hasher.update(data),
            Self::Crc64Nvme(hasher) => hasher.update(data),
            Self::Md5(hasher) => hasher.update(data),
            Self::Sha1(hasher) => hasher.update(data),
            Self::Sha256(hasher) => hasher.update(data),
            Self::Sha512(hasher) => hasher.update(data),
            Self::XxHash64(hasher) => hasher.update(data),
            Self::XxHash3(hasher) | Self::XxHash128(hasher) => hasher.update(data),
        }
    }

    /// Returns the checksum in big-endian byte order.
    pub(crate) fn finish(self) -> Vec<u8> {
        match self {
            Self::Crc32(hasher) => hasher.finalize().to_vec(),
            Self::Crc32c(hasher) => hasher.finalize().to_vec(),
            Self::Crc64Nvme(hasher) => hasher.finalize().to_vec(),
            Self::Md5(hasher) => hasher.finalize().to_vec(),
            Self::Sha1(hasher) => hasher.finalize().to_vec(),
            Self::Sha256(hasher) => hasher.finalize().to_vec(),
            Self::Sha512(hasher) => hasher.finalize().to_vec(),
            Self::XxHash64(hasher) => hasher.digest().to_be_bytes().to_vec(),
            Self::XxHash3(hasher) => hasher.digest().to_be_bytes().to_vec(),
            Self::XxHash128(hasher) => hasher.digest128().to_be_bytes().to_vec(),
        }
    }
}

/// Returns whether `expected` is the checksum of an object with the given parts, each of which is
/// a Base64 checksum and a size in bytes.
///
/// A composite checksum is the checksum of the parts' checksums, optionally followed by `-COUNT`. A
/// CRC can also cover the object's bytes, in which case the parts' CRCs are combined.
pub(crate) fn matches_parts(algorithm: &str, expected: &str, parts: &[(&str, u64)]) -> bool {
    let decode_part = |(checksum, size): &(&str, u64)| Some((decode(checksum)?, *size));
    let (Ok(mut hasher), Some(parts)) = (
        Hasher::new(algorithm),
        parts.iter().map(decode_part).collect::<Option<Vec<_>>>(),
    ) else {
        return false;
    };
    parts.iter().for_each(|(part, _)| hasher.update(part));
    let composite = encode(&hasher.finish());
    if expected == composite || expected == format!("{composite}-{}", parts.len()) {
        return true;
    }
    let crc = match algorithm {
        "crc32" => CrcAlgorithm::Crc32IsoHdlc,
        "crc32c" => CrcAlgorithm::Crc32Iscsi,
        "crc64nvme" => CrcAlgorithm::Crc64Nvme,
        _ => return false,
    };
    let number = |bytes: &[u8]| bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
    let combined = parts.iter().fold(0, |combined, (part, size)| {
        crc_fast::checksum_combine(crc, combined, number(part), *size)
    });
    decode(expected).is_some_and(|expected| number(&expected) == combined)
}

/// Encodes a checksum in Base64.
pub(crate) fn encode(checksum: &[u8]) -> String {
    BASE64_STANDARD.encode(checksum)
}

/// Decodes a Base64 checksum.
pub(crate) fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum(algorithm: &str, data: &[u8]) -> Vec<u8> {
        let mut hasher = Hasher::new(algorithm).unwrap();
        hasher.update(data);
        hasher.finish()
    }

    #[test]
    fn every_algorithm_returns_its_published_check_value() {
        for (algorithm, input, prefix) in [
            ("crc32", "123456789", "cbf43926"),
            ("crc32c", "123456789", "e3069283"),
            ("crc64nvme", "123456789", "ae8b14860a799888"),
            ("md5", "abc", "900150983cd24fb0"),
            ("sha1", "abc", "a9993e364706816a"),
            ("sha256", "abc", "ba7816bf8f01cfea414140de5dae2223"),
            ("sha512", "abc", "ddaf35a193617aba"),
            ("xxhash64", "", "ef46db3751d8e999"),
            ("xxhash3", "", "2d06800538d394c2"),
            ("xxhash128", "", "99aa06d3014798d8"),
        ] {
            let actual = hex::encode(checksum(algorithm, input.as_bytes()));
            assert!(actual.starts_with(prefix), "{algorithm}: {actual}");
        }
    }

    #[test]
    fn the_checksum_of_an_object_is_derived_from_those_of_its_parts() {
        for algorithm in ["crc32", "crc32c", "crc64nvme", "sha256"] {
            let encoded = |data: &[u8]| encode(&checksum(algorithm, data));
            let first = encoded(b"hello ");
            let second = encoded(b"world");
            let parts = [(first.as_str(), 6), (second.as_str(), 5)];
            let both = [
                checksum(algorithm, b"hello "),
                checksum(algorithm, b"world"),
            ];
            let composite = format!("{}-2", encoded(&both.concat()));
            assert!(matches_parts(algorithm, &composite, &parts));
            assert_eq!(
                matches_parts(algorithm, &encoded(b"hello world"), &parts),
                algorithm != "sha256"
            );
            assert!(!matches_parts(algorithm, &encoded(b"other"), &parts));
        }
    }
}
