//! The secret of a user's access token.
//!
//! The body of the token is its ID, by which a server finds the user, followed by 256 random bits.
//! Servers store only the SHA-256 of the body. A slow password hash is unnecessary, because the
//! secret cannot be guessed.

use arustio_types::token::{BearerToken, CaFingerprint, TokenKind};
use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq as _;

/// The number of random bytes in an access token.
pub const ACCESS_TOKEN_BYTES: usize = 40;

/// What identifies an access token without revealing it.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("TokenDigest({id:016x})")]
pub struct TokenDigest {
    /// The token's ID, which is not a secret.
    pub id: u64,
    /// The SHA-256 of the token's body.
    pub hash: [u8; 32],
}

/// Creates an access token for the cluster with the CA `ca` from `random`, which must come from a
/// secure random number generator. Returns it with the digest to store.
pub fn create(ca: CaFingerprint, random: [u8; ACCESS_TOKEN_BYTES]) -> (BearerToken, TokenDigest) {
    let token = BearerToken {
        kind: TokenKind::User,
        ca,
        body: random.to_vec(),
    };
    let digest = TokenDigest::of(&token).expect("the token has the right kind and length");
    (token, digest)
}

impl TokenDigest {
    /// Returns the digest of `token`, or `None` if it is not an access token.
    pub fn of(token: &BearerToken) -> Option<Self> {
        if token.kind != TokenKind::User || token.body.len() != ACCESS_TOKEN_BYTES {
            return None;
        }
        Some(Self {
            id: u64::from_be_bytes(*token.body.first_chunk()?),
            hash: digest(&SHA256, &token.body).as_ref().try_into().ok()?,
        })
    }

    /// Compares the hash with a `stored` one in constant time.
    pub fn matches(&self, stored: &[u8; 32]) -> bool {
        self.hash.ct_eq(stored).into()
    }
}

/// Fuzzes the decoder of access tokens. `bytes` are also used as a token's body, because a fuzzer
/// cannot guess the checksum.
///
/// # Panics
/// Panics if a token does not round-trip, or if it has a digest although it is not an access token.
#[cfg(any(test, feature = "testing"))]
pub fn fuzz(bytes: &[u8]) {
    let kind = TokenKind::User;
    let ca = CaFingerprint([3; 32]);
    let body = bytes.to_vec();
    let wrapped = BearerToken { kind, ca, body }.reveal();
    for text in [&*String::from_utf8_lossy(bytes), &wrapped] {
        if let Ok(token) = text.parse::<BearerToken>() {
            assert!(token.reveal().eq_ignore_ascii_case(text.trim()));
            let is_access_token = token.kind == kind && token.body.len() == ACCESS_TOKEN_BYTES;
            assert_eq!(TokenDigest::of(&token).is_some(), is_access_token);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutated_tokens_are_rejected_or_round_trip() {
        let (token, _) = create(CaFingerprint([1; 32]), [7; ACCESS_TOKEN_BYTES]);
        let seed = token.reveal().into_bytes();
        for at in 0..seed.len() {
            fuzz(&seed[..at]);
            for byte in [seed[at].to_ascii_uppercase(), b' ', b'_', b'0', 0xff] {
                fuzz(&[&seed[..at], &[byte], &seed[at + 1..]].concat());
            }
        }
    }

    #[test]
    fn a_token_matches_its_digest_only_with_every_byte_intact() {
        let (token, stored) = create(CaFingerprint([1; 32]), [7; ACCESS_TOKEN_BYTES]);
        assert!(TokenDigest::of(&token).unwrap().matches(&stored.hash));
        for index in 0..ACCESS_TOKEN_BYTES {
            let mut forged = token.clone();
            forged.body[index] ^= 1;
            assert!(!TokenDigest::of(&forged).unwrap().matches(&stored.hash));
            forged.body.truncate(index);
            assert!(TokenDigest::of(&forged).is_none());
        }
    }
}
