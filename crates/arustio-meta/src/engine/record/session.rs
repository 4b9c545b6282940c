//! The stored records of sessions, ID counters, the cluster identity and the applied position.

use arustio_types::{ClusterId, Incarnation};

use super::{Reader, Record, RecordError, Writer};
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
}

impl Record for SessionRecord {
    const WHAT: &'static str = "a session";

    fn write(&self, to: &mut Writer) {
        to.fixed128(self.nonce);
        to.varint(self.ttl);
        to.varint(self.expires_at);
        to.flag(self.closed);
        to.varint(self.first_unacked);
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            nonce: from.fixed128()?,
            ttl: from.varint()?,
            expires_at: from.varint()?,
            closed: from.flag()?,
            first_unacked: from.varint()?,
        })
    }
}

/// The next ID to allocate for each kind of entity. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counters {
    /// The next inode ID, for files and directories.
    pub inode: u64,
    /// The next mount ID.
    pub mount: u64,
    /// The next session ID.
    pub session: u64,
    /// The next ID for an intent (the record of an unfinished write).
    pub intent: u64,
    /// The next ID for an effect (a recorded change that the object store still needs).
    pub effect: u64,
    /// The next block node ID.
    pub node: u64,
    /// Number of changes to the set of block nodes so far.
    pub epoch: u64,
}

impl Default for Counters {
    /// Returns the counters of a new cluster. Inode IDs start at 2, because 1 is the initial root
    /// directory.
    fn default() -> Self {
        Self {
            inode: 2,
            mount: 1,
            session: 1,
            intent: 1,
            effect: 1,
            node: 1,
            epoch: 0,
        }
    }
}

impl Record for Counters {
    const WHAT: &'static str = "the ID counters";

    fn write(&self, to: &mut Writer) {
        for value in [
            self.inode,
            self.mount,
            self.session,
            self.intent,
            self.effect,
            self.node,
            self.epoch,
        ] {
            to.varint(value);
        }
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            inode: from.varint()?,
            mount: from.varint()?,
            session: from.varint()?,
            intent: from.varint()?,
            effect: from.varint()?,
            node: from.varint()?,
            epoch: from.varint()?,
        })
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

impl Record for IdentityRecord {
    const WHAT: &'static str = "the cluster identity";

    fn write(&self, to: &mut Writer) {
        to.fixed128(self.cluster.get());
        to.varint(self.incarnation.get());
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            cluster: ClusterId::new(from.fixed128()?),
            incarnation: Incarnation::new(from.varint()?),
        })
    }
}

impl Record for Applied {
    const WHAT: &'static str = "the applied position";

    fn write(&self, to: &mut Writer) {
        to.varint(self.position.index.get());
        to.varint(self.position.term);
        to.varint(self.time.millis());
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        Ok(Self {
            position: LogPosition::new(from.varint()?, from.varint()?),
            time: ReplicatedTime::from_millis(from.varint()?),
        })
    }
}
