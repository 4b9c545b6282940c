//! The transport between Raft members: a message envelope and an infallible trait for sending it.
//!
//! Raft messages are opaque bytes here and on the wire. The envelope identifies the recipient and
//! the sender's cluster and incarnation, so that a message from a restored or foreign cluster is
//! rejected before it is decoded.

use std::fmt;
use std::sync::Arc;

use arustio_types::NodeId;

use crate::consensus::MemberIdentity;
use crate::consensus::membership::Membership;
use crate::consensus::snapshot::SnapshotDir;
use crate::state_machine::LogPosition;

/// An encoded Raft message with its sender and recipient.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Envelope {{ from: {:?}, to: {to:?}, bytes: {} }}", from.member, bytes.len())]
pub struct Envelope {
    /// The identity of the sending Raft member, including the cluster that it belongs to.
    pub from: MemberIdentity,
    /// The recipient's member ID.
    pub to: NodeId,
    /// The encoded Raft message.
    pub bytes: Vec<u8>,
}

/// A snapshot to send to another member. The directory must be delivered before the message.
#[derive(Debug, Clone)]
pub struct OutgoingSnapshot {
    /// The Raft message to deliver to the receiver together with the directory.
    pub envelope: Envelope,
    /// The directory with the snapshot's data. It is deleted when the last reference is dropped.
    pub dir: Arc<SnapshotDir>,
    /// Position of the last log entry that the snapshot includes.
    pub position: LogPosition,
}

/// Sends Raft messages and snapshots to other members.
///
/// # Contract
/// Called by the consensus thread. Never blocks: a message that does not fit in the send queue is
/// dropped. Messages may be lost, duplicated, delayed or reordered. The methods cannot fail: the
/// transport handles its own errors, and Raft tolerates the consequences.
pub trait RaftTransport: Send + Sync + fmt::Debug {
    /// Sends a message on a best-effort basis.
    fn send(&self, envelope: Envelope);

    /// Sends a snapshot's directory and then its message to another member. Must report the result
    /// exactly once through [`Consensus::snapshot_sent`](super::Consensus::snapshot_sent).
    fn send_snapshot(&self, snapshot: OutgoingSnapshot);

    /// Updates the group's members and their addresses. Called before the first message is sent.
    fn members(&self, members: &Membership);
}

/// A transport that drops every message, for a single-member group.
#[derive(Debug, Clone, Copy, Default)]
pub struct NullTransport;

impl RaftTransport for NullTransport {
    fn send(&self, envelope: Envelope) {
        tracing::debug!(
            ?envelope,
            "dropped a Raft message because the group has no other members"
        );
    }

    fn send_snapshot(&self, snapshot: OutgoingSnapshot) {
        tracing::debug!(
            ?snapshot,
            "dropped a snapshot because the group has no other members"
        );
    }

    fn members(&self, _: &Membership) {}
}
