//! The stored records of sessions, ID counters, the cluster identity and the applied position.

use arustio_proto::common::v1::Bits128;
use arustio_proto::convert::ConvertError;
use arustio_types::{ClusterId, Incarnation, MountId};

use super::{Record, required_bits};
use crate::state_machine::{Applied, LogPosition, ReplicatedTime};

/// The stored record of a client session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRecord {
    /// A nonce chosen by the client, which makes opening the session idempotent.
    pub nonce: u128,
    /// How long the session lasts without renewal, in milliseconds.
    pub ttl: u64,
    /// When the session expires, in milliseconds on the cluster's logical clock.
    pub expires_at: u64,
    /// Whether the client has closed the session. Even after the session is closed, other clients
    /// must wait for it to expire before they take over its unfinished operations.
    pub closed: bool,
    /// The lowest request sequence number whose response the client has not acknowledged. The
    /// stored results of earlier requests have been deleted.
    pub first_unacked: u64,
    /// Identifies the user who opened the session, and who alone can use it. It is empty for a
    /// caller with system authority.
    pub owner: String,
    /// The mounts to which a user has written in this session. The session is usable only while the
    /// user can write to all of them.
    pub written_mounts: Vec<MountId>,
}

/// The stored message of a [`SessionRecord`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredSession {
    #[prost(message, optional, tag = "1")]
    #[serde(skip)]
    nonce: Option<Bits128>,
    #[prost(uint64, tag = "2")]
    ttl: u64,
    #[prost(uint64, tag = "3")]
    expires_at: u64,
    #[prost(bool, tag = "4")]
    closed: bool,
    #[prost(uint64, tag = "5")]
    first_unacked: u64,
    #[prost(string, tag = "6")]
    owner: String,
    #[prost(uint64, repeated, tag = "7")]
    written_mounts: Vec<u64>,
}

impl Record for SessionRecord {
    const WHAT: &'static str = "a session";
    type Message = StoredSession;

    fn to_message(&self) -> StoredSession {
        StoredSession {
            nonce: Some(self.nonce.into()),
            ttl: self.ttl,
            expires_at: self.expires_at,
            closed: self.closed,
            first_unacked: self.first_unacked,
            owner: self.owner.clone(),
            written_mounts: self.written_mounts.iter().map(|id| id.get()).collect(),
        }
    }

    fn from_message(stored: StoredSession) -> Result<Self, ConvertError> {
        Ok(Self {
            nonce: required_bits(stored.nonce, "nonce")?,
            ttl: stored.ttl,
            expires_at: stored.expires_at,
            closed: stored.closed,
            first_unacked: stored.first_unacked,
            owner: stored.owner,
            written_mounts: (stored.written_mounts.into_iter().map(MountId::new)).collect(),
        })
    }
}

/// The next ID to allocate for each kind of entity. IDs are never reused.
///
/// The default value holds the counters of a new cluster.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, serde::Serialize)]
pub struct Counters {
    /// The next inode ID, for files and directories. Inode 1 is the initial root directory.
    #[prost(uint64, tag = "1", default = "2")]
    pub inode: u64,
    /// The next mount ID.
    #[prost(uint64, tag = "2", default = "1")]
    pub mount: u64,
    /// The next session ID.
    #[prost(uint64, tag = "3", default = "1")]
    pub session: u64,
    /// The next ID for an intent.
    #[prost(uint64, tag = "4", default = "1")]
    pub intent: u64,
    /// The next ID for an effect.
    #[prost(uint64, tag = "5", default = "1")]
    pub effect: u64,
    /// The next block node ID.
    #[prost(uint64, tag = "6", default = "1")]
    pub node: u64,
    /// Number of changes to the set of block nodes so far.
    #[prost(uint64, tag = "7")]
    pub epoch: u64,
}

impl Record for Counters {
    const WHAT: &'static str = "the ID counters";
    type Message = Self;

    fn to_message(&self) -> Self {
        *self
    }

    fn from_message(stored: Self) -> Result<Self, ConvertError> {
        Ok(stored)
    }
}

/// Identifies the cluster that the state belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdentityRecord {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The cluster's incarnation, which changes when it is restored from a backup.
    pub incarnation: Incarnation,
}

/// The stored message of an [`IdentityRecord`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredIdentity {
    #[prost(message, optional, tag = "1")]
    cluster: Option<Bits128>,
    #[prost(uint64, tag = "2")]
    incarnation: u64,
}

impl Record for IdentityRecord {
    const WHAT: &'static str = "the cluster identity";
    type Message = StoredIdentity;

    fn to_message(&self) -> StoredIdentity {
        StoredIdentity {
            cluster: Some(self.cluster.get().into()),
            incarnation: self.incarnation.get(),
        }
    }

    fn from_message(stored: StoredIdentity) -> Result<Self, ConvertError> {
        Ok(Self {
            cluster: ClusterId::new(required_bits(stored.cluster, "cluster")?),
            incarnation: Incarnation::new(stored.incarnation),
        })
    }
}

/// The stored message of an [`Applied`] position.
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredApplied {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    time_millis: u64,
}

impl Record for Applied {
    const WHAT: &'static str = "the applied position";
    type Message = StoredApplied;

    fn to_message(&self) -> StoredApplied {
        StoredApplied {
            index: self.position.index.get(),
            term: self.position.term,
            time_millis: self.time.millis(),
        }
    }

    fn from_message(stored: StoredApplied) -> Result<Self, ConvertError> {
        Ok(Self {
            position: LogPosition::new(stored.index, stored.term),
            time: ReplicatedTime::from_millis(stored.time_millis),
        })
    }
}
