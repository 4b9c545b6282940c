//! Join tokens, with which a new server proves that an administrator invited it (A3).
//!
//! The body of a token is `roles (1) | expiry in milliseconds (8) | HMAC-SHA-256 (32)`. The HMAC also
//! covers the CA's fingerprint, and its key is derived from the cluster key. No server stores a
//! token, so one can be created offline, and rotating the cluster key revokes all of them.

use std::time::Duration;

use arustio_types::token::{BearerToken, CaFingerprint, InvalidToken, TokenKind};
use arustio_types::unit::format_duration;
use arustio_types::{Classify, ErrorKind, Timestamp};
use ring::hmac;

use crate::keys::{ClusterKey, KeyRing, Purpose};

const METADATA_BIT: u8 = 1;
const BLOCK_BIT: u8 = 2;
const S3_BIT: u8 = 4;

/// The role in which a server joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinRole {
    /// A metadata server, with or without a cache. It receives the cluster key.
    Metadata,
    /// A block-only node. It receives only a certificate.
    Block,
    /// A standalone S3 server. It receives certificates, and may resolve S3 keys.
    S3,
}

impl JoinRole {
    /// Returns the role's name, as it is written after `--role`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Metadata => "metadata",
            Self::Block => "block",
            Self::S3 => "s3",
        }
    }

    fn bit(self) -> u8 {
        match self {
            Self::Metadata => METADATA_BIT,
            Self::Block => BLOCK_BIT,
            Self::S3 => S3_BIT,
        }
    }
}

/// The reason why a join token was rejected. The message never contains the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// The text is not a complete token.
    #[error("invalid join token: {0}")]
    Invalid(#[from] InvalidToken),
    /// The token is an access token.
    #[error("this is an access token, not a join token; create one with: arustio admin join-token")]
    NotAJoinToken,
    /// The token names another CA.
    #[error(
        "the join token was issued by another cluster; check the address, or create a token for \
         this cluster with: arustio admin join-token"
    )]
    OtherCluster,
    /// None of the cluster's keys has signed the token.
    #[error(
        "the join token is not valid: it was altered, or the cluster key has been rotated since it \
         was issued; create a new one with: arustio admin join-token"
    )]
    UnknownKey,
    /// The token's lifetime has passed.
    #[error(
        "the join token expired {} ago; create a new one with: arustio admin join-token --role {}",
        format_duration(*.since), .role.name()
    )]
    Expired {
        /// The time since the expiry, in whole seconds.
        since: Duration,
        /// The role that the server requested.
        role: JoinRole,
    },
    /// The token does not admit servers in this role.
    #[error(
        "the join token is not valid for the role {0}; start the server with the token's --role, or \
         create another token with: arustio admin join-token --role {0}",
        .role.name()
    )]
    WrongRole {
        /// The role that the server requested.
        role: JoinRole,
    },
}

impl Classify for JoinTokenError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::WrongRole { .. } => ErrorKind::PermissionDenied,
            Self::Invalid(_)
            | Self::NotAJoinToken
            | Self::OtherCluster
            | Self::UnknownKey
            | Self::Expired { .. } => ErrorKind::Unauthenticated,
        }
    }
}

/// Creates a token that admits any number of servers in `roles` until `expires`.
pub fn issue(
    ring: &KeyRing,
    ca: CaFingerprint,
    roles: &[JoinRole],
    expires: Timestamp,
) -> BearerToken {
    let mut body = vec![roles.iter().fold(0, |bits, role| bits | role.bit())];
    body.extend(expires.millis().to_be_bytes());
    let tag = hmac::sign(&hmac_key(&ring.current), &[&ca.0[..], &body].concat());
    body.extend(tag.as_ref());
    BearerToken {
        kind: TokenKind::Join,
        ca,
        body,
    }
}

/// Parses a join token without verifying it.
///
/// # Errors
///
/// Fails if `text` is not a complete token, or is a token of another kind.
pub fn parse(text: &str) -> Result<BearerToken, JoinTokenError> {
    let token: BearerToken = text.parse()?;
    if token.kind != TokenKind::Join {
        return Err(JoinTokenError::NotAJoinToken);
    }
    Ok(token)
}

/// Checks that the token `text` admits a server in `role` to the cluster with the CA `ca` at the
/// time `now`.
///
/// # Errors
///
/// Returns the first reason why it does not.
pub fn verify(
    ring: &KeyRing,
    ca: CaFingerprint,
    text: &str,
    role: JoinRole,
    now: Timestamp,
) -> Result<(), JoinTokenError> {
    let token = parse(text)?;
    if token.ca != ca {
        return Err(JoinTokenError::OtherCluster);
    }
    let parts = token.body.split_first_chunk::<9>();
    let (claims, tag) = parts.ok_or(InvalidToken::Damaged)?;
    let message = [&ca.0[..], claims].concat();
    let has_signed = |key: &ClusterKey| hmac::verify(&hmac_key(key), &message, tag).is_ok();
    if !ring.all().any(has_signed) {
        return Err(JoinTokenError::UnknownKey);
    }
    let [roles, expires @ ..] = *claims;
    let expires = Timestamp::from_millis(i64::from_be_bytes(expires));
    if now >= expires {
        let since = Duration::from_secs(now.since(expires).as_secs());
        return Err(JoinTokenError::Expired { since, role });
    }
    if roles & role.bit() == 0 {
        return Err(JoinTokenError::WrongRole { role });
    }
    Ok(())
}

/// Fuzzes the decoders that a join uses (feature `testing`). Panics if `bytes` pass for a token, or
/// are a key file that does not round-trip.
#[cfg(any(test, feature = "testing"))]
pub fn fuzz(bytes: &[u8]) {
    use crate::rotation::StoredKeys;

    let _ = crate::ca::block_instance(&bytes.into());
    let text = String::from_utf8_lossy(bytes);
    if let Some(keys) = StoredKeys::parse(&text) {
        assert_eq!(StoredKeys::parse(&keys.reveal()), Some(keys));
    }
    // Wrapping the input as a token's body gets it past the checksum.
    let kind = TokenKind::Join;
    let ca = CaFingerprint([3; 32]);
    let body = bytes.to_vec();
    let wrapped = BearerToken { kind, ca, body }.reveal();
    let ring = StoredKeys::from_first_key([4; 32]).ring();
    for token in [&*text, &wrapped] {
        assert!(verify(&ring, ca, token, JoinRole::Block, Timestamp::default()).is_err());
    }
}

fn hmac_key(key: &ClusterKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &key.derive(Purpose::JoinToken))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: CaFingerprint = CaFingerprint([1; 32]);
    const EXPIRES: Timestamp = Timestamp::from_millis(3_600_000);
    const BEFORE: Timestamp = Timestamp::from_millis(3_599_999);

    fn ring(byte: u8) -> KeyRing {
        KeyRing::from_first_key(ClusterKey::new([byte; 32]))
    }

    #[test]
    fn a3_a_token_admits_only_its_roles_until_it_expires() {
        let roles = [JoinRole::Metadata, JoinRole::Block];
        for (role, other) in [(roles[0], roles[1]), (roles[1], roles[0])] {
            let text = issue(&ring(1), CA, &[role], EXPIRES).reveal();
            let check = |role, now| verify(&ring(1), CA, &text, role, now);
            assert_eq!(check(role, BEFORE), Ok(()));
            let wrong_role = JoinTokenError::WrongRole { role: other };
            assert_eq!(check(other, BEFORE), Err(wrong_role));
            let since = Duration::ZERO;
            let expired = JoinTokenError::Expired { since, role };
            assert_eq!(check(role, EXPIRES), Err(expired));
        }
    }

    #[test]
    fn the_decoders_survive_any_corruption_of_valid_input() {
        let ca = crate::ca::CertificateAuthority::cluster(&ring(1));
        let key = crate::ca::LeafKey::generate().unwrap().public_key();
        let certificate = ca.issue_to_block_node(7, &key, BEFORE).unwrap();
        assert_eq!(crate::ca::block_instance(&certificate), Some(7));
        let keys = crate::rotation::StoredKeys::from_first_key([1; 32]).reveal();
        let token = issue(&ring(1), CA, &[JoinRole::Block], EXPIRES).reveal();
        for valid in [&certificate[..], keys.as_bytes(), token.as_bytes()] {
            for at in 0..valid.len() {
                fuzz(&valid[..at]);
                fuzz(&[&valid[..at], &[valid[at] ^ 1], &valid[at + 1..]].concat());
            }
        }
    }

    #[test]
    fn a3_an_altered_or_foreign_token_is_rejected() {
        let token = issue(&ring(1), CA, &[JoinRole::Block], EXPIRES);
        let check = |ring, ca, token: &BearerToken| {
            verify(&ring, ca, &token.reveal(), JoinRole::Block, BEFORE)
        };
        assert_eq!(check(ring(1), CA, &token), Ok(()));
        assert_eq!(check(ring(2), CA, &token), Err(JoinTokenError::UnknownKey));
        let other_ca = check(ring(1), CaFingerprint([2; 32]), &token);
        assert_eq!(other_ca, Err(JoinTokenError::OtherCluster));
        for at in 0..token.body.len() {
            let mut altered = token.clone();
            altered.body[at] ^= METADATA_BIT;
            let result = check(ring(1), CA, &altered);
            assert_eq!(result, Err(JoinTokenError::UnknownKey), "{at}");
            altered.body = token.body[..at].to_vec();
            assert!(check(ring(1), CA, &altered).is_err(), "{at}");
        }
    }
}
