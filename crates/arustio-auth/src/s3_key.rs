//! The ID, the secret and the delegation token of an S3 key.
//!
//! The secret and the token consist of separate random bits, so the key's user, who knows the secret,
//! learns nothing about the token. The body of the token is the key's ID followed by 256 such bits.

use arustio_types::meta::s3_keys::{S3_KEY_ID_LEN, is_s3_key_id};
use arustio_types::token::{BearerToken, CaFingerprint, TokenKind};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq as _;

/// The number of random bytes in an access key ID.
pub const S3_KEY_ID_BYTES: usize = 9;
/// The number of random bytes in a secret, which has twice as many hexadecimal digits.
const SECRET_BYTES: usize = 20;
/// The number of random bytes in a delegation token.
const TOKEN_BYTES: usize = 32;
/// The length of a line of a PEM file (RFC 7468).
const PEM_LINE_LEN: usize = 64;

/// Returns the access key ID for these `random` bytes. Its prefix differs from those of AWS.
pub fn key_id(random: [u8; S3_KEY_ID_BYTES]) -> String {
    format!("AR{}", hex::encode_upper(random))
}

/// The random bytes of a key's secret and delegation token. They must come from a secure random
/// number generator. `Debug` omits them.
#[derive(Clone, derive_more::Debug)]
#[debug("S3KeySecrets {{ .. }}")]
pub struct S3KeySecrets(pub [u8; SECRET_BYTES + TOKEN_BYTES]);

impl S3KeySecrets {
    /// Returns the secret access key, with which the user signs requests.
    pub fn secret(&self) -> String {
        hex::encode(&self.0[..SECRET_BYTES])
    }

    /// Returns the delegation token of the key `id`, in the cluster with the CA `ca`.
    pub fn delegation_token(&self, id: &str, ca: CaFingerprint) -> BearerToken {
        let kind = TokenKind::Delegation;
        let body = self.token_body(id);
        BearerToken { kind, ca, body }
    }

    /// Returns the hash with which servers verify the delegation token of the key `id`.
    pub fn token_hash(&self, id: &str) -> [u8; 32] {
        sha256(&self.token_body(id))
    }

    fn token_body(&self, id: &str) -> Vec<u8> {
        [id.as_bytes(), &self.0[SECRET_BYTES..]].concat()
    }
}

/// What identifies a delegation token without revealing it.
#[derive(Clone, derive_more::Debug)]
#[debug("DelegationDigest({key_id})")]
pub struct DelegationDigest {
    /// The ID of the token's key.
    pub key_id: String,
    hash: [u8; 32],
}

impl DelegationDigest {
    /// Returns the digest of `token`, or `None` if it is not a delegation token.
    pub fn of(token: &BearerToken) -> Option<Self> {
        let (id, random) = token.body.split_at_checked(S3_KEY_ID_LEN)?;
        let id = std::str::from_utf8(id).ok().filter(|id| is_s3_key_id(id))?;
        (token.kind == TokenKind::Delegation && random.len() == TOKEN_BYTES).then(|| Self {
            key_id: id.to_owned(),
            hash: sha256(&token.body),
        })
    }

    /// Compares the hash with a `stored` one in constant time.
    pub fn matches(&self, stored: &[u8; 32]) -> bool {
        self.hash.ct_eq(stored).into()
    }
}

/// Converts a DER-encoded certificate to the PEM format, in which S3 clients expect a CA.
pub fn certificate_pem(der: &[u8]) -> String {
    let mut text = "-----BEGIN CERTIFICATE-----\n".to_owned();
    for bytes in der.chunks(PEM_LINE_LEN / 4 * 3) {
        STANDARD.encode_string(bytes, &mut text);
        text.push('\n');
    }
    text + "-----END CERTIFICATE-----\n"
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let hash = digest(&SHA256, bytes);
    *hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_s3_key_token_matches_its_hash_only_with_every_byte_intact() {
        let id = key_id([0xab; S3_KEY_ID_BYTES]);
        let secrets = S3KeySecrets(std::array::from_fn(|index| index as u8));
        let token = secrets.delegation_token(&id, CaFingerprint([1; 32]));
        let matches = |token: &BearerToken| {
            DelegationDigest::of(token).is_some_and(|found| found.matches(&secrets.token_hash(&id)))
        };
        assert!(is_s3_key_id(&id) && matches(&token.reveal().parse().unwrap()));
        assert_eq!(secrets.secret().len(), 40);
        assert!(!token.reveal().contains(&secrets.secret()[24..]));
        for index in 0..token.body.len() {
            let mut forged = token.clone();
            forged.body[index] ^= 1;
            assert!(!matches(&forged));
            forged.body.truncate(index);
            assert!(DelegationDigest::of(&forged).is_none());
        }
        let kind = TokenKind::User;
        assert!(!matches(&BearerToken { kind, ..token }));
    }
}
