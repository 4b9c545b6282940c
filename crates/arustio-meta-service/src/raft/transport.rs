//! The gRPC transport between the members of the Raft group.
//!
//! ```text
//!   consensus thread --send----------> per-peer queue --task--> one stream of batches
//!                    --send_snapshot-> queued task ------------> one stream of chunks
//! ```
//!
//! The transport never blocks the consensus thread, and its memory is bounded: a message is dropped
//! if its queue is full, which Raft tolerates. A broken stream is reopened after a backoff with
//! jitter. Its queued messages are dropped as outdated, and the peer is reported as unreachable.
//! Peer addresses come from the Raft membership. If it has no address for a peer, or an outdated
//! one, the transport falls back to the address at which the peer was configured or found, or to
//! the one that it advertises.

mod link;
mod queue;
mod snapshot_receiver;
mod snapshot_sender;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_meta::consensus::{Envelope, Membership, OutgoingSnapshot, RaftTransport};
use arustio_meta::namespace::Namespace;
use arustio_meta::{Consensus, MemberIdentity};
use arustio_types::{Backoff, ByteSize, NodeId};
use link::Link;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
pub(crate) use snapshot_receiver::{IncomingSnapshot, SnapshotReceiver, free_space};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::raft::handshake::PeerHandshake;
use arustio_service::tasks::Tasks;

/// Maximum size of one chunk of a snapshot or backup stream, in bytes.
pub(crate) const SNAPSHOT_CHUNK_SIZE: usize = 1 << 20;
/// Backoff for reopening a broken stream. It is short so that a restarted member is reconnected
/// before an election starts.
const RECONNECT_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(50),
    max: Duration::from_millis(500),
};
/// Maximum number of peers for which a fallback address is stored.
const MAX_ADDRESS_HINTS: usize = 64;
/// Maximum number of outgoing snapshots, counting those queued and the one being sent.
const MAX_PENDING_SNAPSHOTS: usize = 16;

/// Sends one member's Raft messages and snapshots to its peers over gRPC.
#[derive(Debug, Clone)]
pub(crate) struct GrpcTransport(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    identity: MemberIdentity,
    handshake: Arc<PeerHandshake>,
    snapshot_rate: ByteSize,
    runtime: Handle,
    tasks: Tasks,
    links: Mutex<Links>,
    member: watch::Sender<Option<Weak<Consensus<Namespace>>>>,
    /// Ensures that only one snapshot is sent at a time.
    snapshot_lock: tokio::sync::Mutex<()>,
    snapshot_slots: Arc<Semaphore>,
    /// A value unique to this process, from which the IDs of outgoing Raft snapshots are derived.
    run_id: u64,
    rng: Mutex<StdRng>,
}

#[derive(Debug, Default)]
struct Links {
    open: BTreeMap<NodeId, Arc<Link>>,
    /// Peer addresses from the Raft membership.
    members: BTreeMap<NodeId, String>,
    /// Fallback addresses, from the configuration or advertised by the peers.
    hints: BTreeMap<NodeId, String>,
    removed: BTreeSet<NodeId>,
}

impl GrpcTransport {
    /// Creates a transport that spawns its tasks on the current Tokio runtime.
    ///
    /// `snapshot_rate` limits outgoing snapshots, in bytes per second. `seed` seeds the backoff
    /// jitter and identifies this process in snapshot IDs.
    pub(crate) fn new(
        identity: MemberIdentity,
        handshake: Arc<PeerHandshake>,
        snapshot_rate: ByteSize,
        seed: u64,
    ) -> Self {
        let listed = handshake.me.others();
        let hints = listed.map(|(member, address)| (member, address.to_owned()));
        let links = Links {
            hints: hints.collect(),
            ..Links::default()
        };
        Self(Arc::new(Inner {
            identity,
            handshake,
            snapshot_rate,
            runtime: Handle::current(),
            tasks: Tasks::default(),
            links: Mutex::new(links),
            member: watch::Sender::new(None),
            snapshot_lock: tokio::sync::Mutex::default(),
            snapshot_slots: Arc::new(Semaphore::new(MAX_PENDING_SNAPSHOTS)),
            run_id: seed,
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
        }))
    }

    /// Sets the Raft member that is notified of unreachable peers and snapshot results.
    pub(crate) fn attach(&self, member: &Arc<Consensus<Namespace>>) {
        self.0.member.send_replace(Some(Arc::downgrade(member)));
    }

    /// Records an address that a peer advertises or has responded at, as a fallback for the one in
    /// the membership. Ignores malformed addresses.
    pub(crate) fn add_address_hint(&self, member: NodeId, address: &str) {
        let mut links = self.0.links.lock();
        let known = links.hints.contains_key(&member);
        if !arustio_service::net::dial::is_address(address)
            || !known && links.hints.len() >= MAX_ADDRESS_HINTS
        {
            return;
        }
        links.hints.insert(member, address.to_owned());
        links.update_addresses(member);
    }

    /// Returns a description of each currently unreachable voter, with its address and the error.
    pub(crate) fn unreachable_voters(&self, members: &Membership) -> Vec<String> {
        let links = self.0.links.lock();
        let voters = links.open.iter().filter(|(id, _)| members.is_voter(**id));
        voters
            .filter_map(|(_, link)| link.describe_error())
            .collect()
    }

    /// Closes all streams and waits up to `timeout` for their tasks. Returns `false` if a task is
    /// still running.
    pub(crate) async fn close(&self, timeout: Duration) -> bool {
        self.0.tasks.close(timeout).await
    }
}

impl RaftTransport for GrpcTransport {
    fn send(&self, envelope: Envelope) {
        let Some(link) = Inner::link(&self.0, envelope.to) else {
            tracing::debug!(
                ?envelope,
                "dropped a Raft message: no address is known for the recipient"
            );
            return;
        };
        link.queue.push(envelope.bytes.into());
    }

    fn send_snapshot(&self, shipment: OutgoingSnapshot) {
        let inner = Arc::clone(&self.0);
        let snapshot_permit = Arc::clone(&inner.snapshot_slots).try_acquire_owned();
        let _runtime_guard = self.0.runtime.enter();
        self.0.tasks.spawn("snapshot", async move {
            let to = shipment.envelope.to;
            let delivered = match snapshot_permit {
                Ok(_permit) => snapshot_sender::send_snapshot(&inner, shipment).await,
                Err(_) => false,
            };
            if let Some(member) = inner.member().await {
                member.snapshot_sent(to, delivered).await;
            }
        });
    }

    fn members(&self, members: &Membership) {
        let mut links = self.0.links.lock();
        links.removed.clone_from(&members.removed);
        links.members = members
            .members
            .keys()
            .filter_map(|member| Some((*member, members.address(*member)?.to_owned())))
            .collect();
        let linked: Vec<_> = links.open.keys().copied().collect();
        for member in linked {
            if links.addresses(member).is_empty() || members.removed.contains(&member) {
                if let Some(link) = links.open.remove(&member) {
                    link.stop.cancel();
                }
            } else {
                links.update_addresses(member)
            }
        }
    }
}

impl Links {
    /// Returns the known addresses of `member`, the one from the membership first.
    fn addresses(&self, member: NodeId) -> Vec<String> {
        let known = [&self.members, &self.hints].map(|source| source.get(&member));
        let mut addresses: Vec<_> = known.into_iter().flatten().cloned().collect();
        addresses.dedup();
        addresses
    }

    fn update_addresses(&self, member: NodeId) {
        if let Some(link) = self.open.get(&member) {
            link.set_addresses(self.addresses(member));
        }
    }
}

impl Inner {
    /// Returns the link to member `to`, opening it if necessary. Returns `None` if the member has
    /// no known address, was removed, or is this server.
    fn link(this: &Arc<Self>, to: NodeId) -> Option<Arc<Link>> {
        let mut links = this.links.lock();
        if let Some(link) = links.open.get(&to) {
            return Some(Arc::clone(link));
        }
        let addresses = links.addresses(to);
        if addresses.is_empty() || to == this.identity.member || links.removed.contains(&to) {
            return None;
        }
        let link = Arc::new(Link::new(to, addresses));
        links.open.insert(to, Arc::clone(&link));
        let _runtime_guard = this.runtime.enter();
        let work = link::run(Arc::clone(this), Arc::clone(&link));
        this.tasks.spawn("raft link", work);
        Some(link)
    }

    /// Waits for the Raft member to be attached and returns it. Returns `None` if it has been
    /// dropped or the transport stops first.
    async fn member(&self) -> Option<Arc<Consensus<Namespace>>> {
        let mut member = self.member.subscribe();
        let stop = self.stopping();
        tokio::select! {
            found = member.wait_for(Option::is_some) => found.ok()?.as_ref()?.upgrade(),
            () = stop.cancelled() => None,
        }
    }

    fn stopping(&self) -> CancellationToken {
        self.tasks.stop_token()
    }

    /// Returns the retry delay, with jitter, after `failures` earlier consecutive failures.
    fn backoff_delay(&self, failures: u32) -> Duration {
        RECONNECT_BACKOFF
            .delay(failures)
            .mul_f64(self.rng.lock().random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests;
