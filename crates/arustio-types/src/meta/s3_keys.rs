//! The keys with which users sign requests to the S3 endpoint, as the metadata service stores them.

use std::time::Duration;

use crate::access::OIDC_PREFIX;
use crate::time::Timestamp;

/// The owner of the keys that the system principal creates. No stored user can have this name.
pub const SYSTEM_USER: &str = "system";
/// The length of an access key ID, in characters.
pub const S3_KEY_ID_LEN: usize = 20;
/// The maximum number of unexpired S3 keys of one user.
pub const MAX_USER_S3_KEYS: usize = 32;
/// How long a download can continue after the temporary key that signed it has expired. At four keys
/// per hour, a job stays below [`MAX_USER_S3_KEYS`].
const DOWNLOAD_GRACE: Duration = Duration::from_secs(6 * 3_600);

/// Returns whether `text` has the form of an access key ID: 20 uppercase letters or digits.
pub fn is_s3_key_id(text: &str) -> bool {
    let is_allowed = |c: u8| c.is_ascii_uppercase() || c.is_ascii_digit();
    text.len() == S3_KEY_ID_LEN && text.bytes().all(is_allowed)
}

/// Returns whether `text` has the form of the IDs that a cluster issues: `AR` and 18 hexadecimal
/// digits. Such a key is not valid at a store.
pub fn is_issued_key_id(text: &str) -> bool {
    let is_hex = |digits: &str| digits.bytes().all(|c| c.is_ascii_hexdigit());
    is_s3_key_id(text) && text.strip_prefix("AR").is_some_and(is_hex)
}

/// The record of an S3 key. `Debug` shows only its ID and its user.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("S3KeyRecord({id} of {user})")]
pub struct S3KeyRecord {
    /// The access key ID, which is unique in the cluster and not secret.
    pub id: String,
    /// The name of a stored user, [`SYSTEM_USER`], or the prefixed name of an OIDC user.
    pub user: String,
    /// For an OIDC user, the groups of its token. A long list is reduced to those with a grant.
    pub groups: Vec<String>,
    /// When the key was created.
    pub created: Timestamp,
    /// When the key expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
    /// Whether the user can retrieve the secret again. A user has one such key per expiry time and
    /// set of groups.
    pub is_default: bool,
    /// The SHA-256 of the body of the key's delegation token.
    pub token_hash: [u8; 32],
    /// The secret and the delegation token, encrypted with the cluster key.
    pub sealed: Vec<u8>,
}

impl S3KeyRecord {
    /// Returns whether the key has expired at the time `now`.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// Returns whether the key's delegation token has expired at the time `now`. For an OIDC user,
    /// that is later than the key itself, because a download cannot switch to the next key.
    pub fn is_delegation_expired(&self, now: Timestamp) -> bool {
        let is_in_grace = |expires| now.since(expires) < DOWNLOAD_GRACE;
        self.is_expired(now)
            && !(self.user.starts_with(OIDC_PREFIX) && self.expires.is_some_and(is_in_grace))
    }
}

/// A change to S3 keys. Only a metadata server can propose one, because a user who could choose
/// `token_hash` would know the delegation token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum S3KeyChange {
    /// Adds a key, and deletes its user's expired keys. Fails with `AlreadyExists` if it is a
    /// default key and the user has one with the same expiry and groups.
    Add(S3KeyRecord),
    /// Deletes the key with this ID.
    Remove(String),
    /// Replaces a key's record with one that is sealed with a new cluster key. Does nothing if the
    /// record has changed since it was read.
    Reseal {
        /// The record that was read.
        old: S3KeyRecord,
        /// The new value of [`S3KeyRecord::sealed`].
        sealed: Vec<u8>,
    },
}
