//! Self-describing file contents.
//!
//! Every write has a unique token, which determines its length and all its bytes. A reader recovers the
//! token from the first bytes and verifies the rest, so it detects corrupted, truncated and mixed
//! versions without knowing which version to expect.

use anyhow::{Context as _, Result, ensure};
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

/// The length of the byte pattern that a test file repeats. It is prime, so it never lines up with
/// checksum chunks or multipart upload parts.
const PATTERN_BYTES: usize = 1021;

/// Returns the file content for `token`, a write's unique number, which determines the length and
/// all bytes.
pub(crate) fn generate(token: u64) -> Vec<u8> {
    let mut rng = SmallRng::seed_from_u64(token);
    let length = match rng.random_range(0..200) {
        // A multipart upload.
        0 => rng.random_range(9 << 20..10 << 20),
        // Large enough for the read cache of a FUSE mount.
        1..5 => rng.random_range(1 << 20..2 << 20),
        _ => rng.random_range(16..100_000),
    };
    let mut pattern = [0; PATTERN_BYTES];
    rng.fill_bytes(&mut pattern);
    let mut bytes = Vec::with_capacity(length + PATTERN_BYTES);
    while bytes.len() < length {
        let stamp = token.wrapping_add(bytes.len() as u64);
        pattern[..8].copy_from_slice(&stamp.to_le_bytes());
        bytes.extend_from_slice(&pattern);
    }
    bytes.truncate(length);
    bytes
}

/// Returns the token (a write's unique number) from which `bytes` were generated, or an error
/// unless they are exactly the content for that token.
pub(crate) fn verify(bytes: &[u8]) -> Result<u64> {
    let length = bytes.len();
    let header = bytes.first_chunk();
    let token = u64::from_le_bytes(*header.with_context(|| format!("only {length} bytes"))?);
    let expected = generate(token);
    ensure!(
        bytes == expected,
        "{length} bytes that differ from the {} bytes of token {token} at offset {}",
        expected.len(),
        std::iter::zip(bytes, &expected)
            .take_while(|(a, b)| a == b)
            .count()
    );
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupted_truncated_and_mixed_contents_are_rejected() {
        let bytes = generate(7);
        let other = generate(8);
        assert_eq!(verify(&bytes).unwrap(), 7);
        let last = bytes.len() - 1;
        let mut flipped = bytes.clone();
        flipped[last] ^= 1;
        let mut mixed = bytes.clone();
        mixed[8..16].copy_from_slice(&other[8..16]);
        for wrong in [&flipped[..], &mixed, &bytes[..last], &[]] {
            assert!(verify(wrong).is_err());
        }
    }
}
