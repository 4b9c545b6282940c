//! Join tokens, with which a new server proves that an administrator invited it.
//!
//! The body of a token is `ID (8) | flags (1) | expiry in milliseconds (8) | HMAC-SHA-256 (32)`.
//! The HMAC also covers the CA's fingerprint, and its key is derived from the cluster key. So a
//! token can be created offline, and rotating the cluster key revokes all of them. To revoke a
//! single token, the metadata service has a record under its ID.

use std::time::Duration;

use arustio_types::meta::join_tokens::JoinTokenRecord;
use arustio_types::token::{BearerToken, CaFingerprint, InvalidToken, TokenKind};
use arustio_types::unit::format_duration;
use arustio_types::{Classify, ErrorKind, Timestamp};
use ring::hmac;

use crate::keys::{ClusterKey, KeyRing, Purpose};

const METADATA_BIT: u8 = 1;
const BLOCK_BIT: u8 = 2;
const S3_BIT: u8 = 4;
const OFFLINE_BIT: u8 = 128;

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
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Metadata, Self::Block, Self::S3];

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

/// The contents of a join token, which admits any number of servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinClaims {
    /// The token's random ID, which is not secret.
    pub id: u64,
    /// The roles that the token admits.
    pub roles: Vec<JoinRole>,
    /// When the token expires.
    pub expires: Timestamp,
    /// Whether the token was created from the key file. Any other is valid only with a record.
    pub is_offline: bool,
}

impl JoinClaims {
    /// Returns the initial record of the token that `key` has signed.
    pub fn record(&self, key: &ClusterKey, creator: Option<String>) -> JoinTokenRecord {
        let names: Vec<_> = self.roles.iter().map(|role| role.name()).collect();
        JoinTokenRecord {
            id: self.id,
            roles: names.join(","),
            creator,
            expires: self.expires,
            key_id: key_id(key),
            uses: 0,
            revoked: false,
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
    /// The token has no record, or a tombstone.
    #[error(
        "the join token was revoked, or its creator is no longer an administrator; create a new \
         one with: arustio admin join-token"
    )]
    Revoked,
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
            | Self::Revoked
            | Self::Expired { .. } => ErrorKind::Unauthenticated,
        }
    }
}

/// Returns the ID under which the records of tokens refer to `key`. It is not secret.
pub fn key_id(key: &ClusterKey) -> u64 {
    let tag = hmac::sign(&hmac_key(key), b"key ID");
    u64::from_be_bytes(*tag.as_ref().first_chunk().expect("a tag has 32 bytes"))
}

/// Returns the token with `claims`, signed with the current key.
pub fn issue(ring: &KeyRing, ca: CaFingerprint, claims: &JoinClaims) -> BearerToken {
    let offline = if claims.is_offline { OFFLINE_BIT } else { 0 };
    let mut body = claims.id.to_be_bytes().to_vec();
    body.push(
        claims
            .roles
            .iter()
            .fold(offline, |bits, role| bits | role.bit()),
    );
    body.extend(claims.expires.millis().to_be_bytes());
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
/// time `now`. Returns its claims and the key that has signed it. The caller checks its record.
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
) -> Result<(JoinClaims, ClusterKey), JoinTokenError> {
    let token = parse(text)?;
    if token.ca != ca {
        return Err(JoinTokenError::OtherCluster);
    }
    let (id, rest) = token
        .body
        .split_first_chunk::<8>()
        .ok_or(InvalidToken::Damaged)?;
    let (claims, tag) = rest.split_first_chunk::<9>().ok_or(InvalidToken::Damaged)?;
    let message = [&ca.0[..], id, claims].concat();
    let has_signed = |key: &&ClusterKey| hmac::verify(&hmac_key(key), &message, tag).is_ok();
    let key = ring
        .all()
        .find(has_signed)
        .ok_or(JoinTokenError::UnknownKey)?;
    let [flags, expires @ ..] = *claims;
    let expires = Timestamp::from_millis(i64::from_be_bytes(expires));
    if now >= expires {
        let since = Duration::from_secs(now.since(expires).as_secs());
        return Err(JoinTokenError::Expired { since, role });
    }
    if flags & role.bit() == 0 {
        return Err(JoinTokenError::WrongRole { role });
    }
    let roles = JoinRole::ALL.into_iter();
    let claims = JoinClaims {
        id: u64::from_be_bytes(*id),
        roles: roles.filter(|role| flags & role.bit() != 0).collect(),
        expires,
        is_offline: flags & OFFLINE_BIT != 0,
    };
    Ok((claims, key.clone()))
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

    fn claims(role: JoinRole) -> JoinClaims {
        JoinClaims {
            id: 7,
            roles: vec![role],
            expires: EXPIRES,
            is_offline: role == JoinRole::Block,
        }
    }

    #[test]
    fn a_token_admits_only_its_roles_until_it_expires() {
        let roles = [JoinRole::Metadata, JoinRole::Block];
        for (role, other) in [(roles[0], roles[1]), (roles[1], roles[0])] {
            let text = issue(&ring(1), CA, &claims(role)).reveal();
            let check = |role, now| verify(&ring(1), CA, &text, role, now).map(|found| found.0);
            assert_eq!(check(role, BEFORE), Ok(claims(role)));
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
        let token = issue(&ring(1), CA, &claims(JoinRole::Block)).reveal();
        for valid in [&certificate[..], keys.as_bytes(), token.as_bytes()] {
            for at in 0..valid.len() {
                fuzz(&valid[..at]);
                fuzz(&[&valid[..at], &[valid[at] ^ 1], &valid[at + 1..]].concat());
            }
        }
    }

    #[test]
    fn an_altered_or_foreign_token_is_rejected() {
        let token = issue(&ring(1), CA, &claims(JoinRole::Block));
        let check = |ring, ca, token: &BearerToken| {
            verify(&ring, ca, &token.reveal(), JoinRole::Block, BEFORE).map(drop)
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
