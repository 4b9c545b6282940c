//! The records with which the metadata service lists and revokes join tokens.

use crate::time::Timestamp;

/// The maximum number of records. Adding one and removing a user read all of them.
pub const MAX_JOIN_TOKENS: usize = 1_000;

/// The record of a join token. It contains no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokenRecord {
    /// The token's random ID.
    pub id: u64,
    /// The roles that the token admits, as they are written after `--role`.
    pub roles: String,
    /// The administrator who created the token, or `system`. `None` for an *offline* token, which
    /// was created from the key file and is recorded at its first use.
    pub creator: Option<String>,
    /// When the token expires.
    pub expires: Timestamp,
    /// The ID of the cluster key that has signed the token.
    pub key_id: u64,
    /// The number of join requests that the token has admitted.
    pub uses: u64,
    /// Whether this is the tombstone of a revoked offline token, which is valid without a record.
    pub revoked: bool,
}

impl JoinTokenRecord {
    /// Returns whether the token has expired at `now`, or its key is not among `key_ids`.
    pub fn is_obsolete(&self, now: Timestamp, key_ids: &[u64]) -> bool {
        self.expires <= now || !key_ids.contains(&self.key_id)
    }
}

/// A change to the records of join tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinTokenChange {
    /// Adds a record unless its ID exists, and deletes the obsolete ones. For servers only.
    Add {
        /// The new record.
        record: JoinTokenRecord,
        /// The IDs of the cluster keys that the proposer accepts.
        key_ids: Vec<u64>,
    },
    /// Counts a join with the token that has this ID, or fails if it was revoked. For servers only.
    Use(u64),
    /// Revokes the token with this ID.
    Revoke(u64),
}
