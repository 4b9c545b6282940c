//! How members of the metadata group reach one another: the transport over gRPC.
//!
//! ```text
//! consensus thread --send--> queue of one peer --its task--> one stream of batches
//!                  --send_snapshot--> a task, in line     --> one stream of chunks
//! ```
//!
//! Nothing here blocks the consensus thread, and nothing grows: a message that finds its
//! queue full is dropped, which the protocol survives. A stream that breaks is made anew
//! after a pause with some chance in it; what had queued up for it is dropped, since it is
//! old, and the peer is reported as unreachable. Peers and their addresses follow the
//! group; where it knows none, or only one that a server has moved away from, the list of
//! the settings and what a peer says of itself are tried.

mod arrival;
mod link;
mod queue;
mod shipping;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_meta::consensus::{Envelope, Membership, OutgoingSnapshot, RaftTransport};
use arustio_meta::namespace::Namespace;
use arustio_meta::{Consensus, MemberIdentity};
use arustio_types::{Backoff, ByteSize, NodeId};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use arrival::{Arrival, Arrivals, free_space};
use link::Link;

use crate::introduction::Introduction;
use crate::tasks::Tasks;

/// Bytes of one piece of a copy of the state.
pub(crate) const PIECE: usize = 1 << 20;
/// Pauses after a stream broke: short, so that a member that was started
/// again is heard before anybody calls an election.
const PAUSES: Backoff = Backoff {
    initial: Duration::from_millis(50),
    max: Duration::from_millis(500),
};
/// Peers outside the group whose addresses are remembered.
const MOST_HINTS: usize = 64;
/// Snapshots that wait in line, with the one that is on its way.
const MOST_SHIPMENTS: usize = 16;

/// The transport of one member.
#[derive(Debug, Clone)]
pub(crate) struct GrpcTransport(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    identity: MemberIdentity,
    introduction: Arc<Introduction>,
    rate: ByteSize,
    runtime: Handle,
    tasks: Tasks,
    links: Mutex<Links>,
    member: watch::Sender<Option<Weak<Consensus<Namespace>>>>,
    /// One snapshot at a time.
    shipping: tokio::sync::Mutex<()>,
    in_line: Arc<Semaphore>,
    /// Names the snapshots of this process.
    run: u64,
    chance: Mutex<StdRng>,
}

#[derive(Debug, Default)]
struct Links {
    open: BTreeMap<NodeId, Arc<Link>>,
    /// What the group knows.
    members: BTreeMap<NodeId, String>,
    /// What the settings say, and what peers say of themselves.
    hints: BTreeMap<NodeId, String>,
    removed: BTreeSet<NodeId>,
}

impl GrpcTransport {
    /// Its tasks live in the runtime that it is made in. At most `rate` bytes of snapshots leave in a
    /// second; `seed` is chance for pauses, and a name for this run.
    pub(crate) fn new(
        identity: MemberIdentity,
        introduction: Arc<Introduction>,
        rate: ByteSize,
        seed: u64,
    ) -> Self {
        let listed = introduction.me.others();
        let hints = listed.map(|(member, address)| (member, address.to_owned()));
        let links = Links {
            hints: hints.collect(),
            ..Links::default()
        };
        Self(Arc::new(Inner {
            identity,
            introduction,
            rate,
            runtime: Handle::current(),
            tasks: Tasks::default(),
            links: Mutex::new(links),
            member: watch::Sender::new(None),
            shipping: tokio::sync::Mutex::default(),
            in_line: Arc::new(Semaphore::new(MOST_SHIPMENTS)),
            run: seed,
            chance: Mutex::new(StdRng::seed_from_u64(seed)),
        }))
    }

    /// Reports to this member from now on.
    pub(crate) fn attach(&self, member: &Arc<Consensus<Namespace>>) {
        self.0.member.send_replace(Some(Arc::downgrade(member)));
    }

    /// A peer says where it is reached; used where the group does not say so.
    pub(crate) fn hint(&self, member: NodeId, address: &str) {
        let mut links = self.0.links.lock();
        let known = links.hints.contains_key(&member);
        if !crate::config::is_address(address) || !known && links.hints.len() >= MOST_HINTS {
            return;
        }
        links.hints.insert(member, address.to_owned());
        links.readdress(member);
    }

    /// The voters that do not answer at the moment, and why, in words.
    pub(crate) fn silent(&self, members: &Membership) -> Vec<String> {
        let links = self.0.links.lock();
        let voters = links.open.iter().filter(|(id, _)| members.is_voter(**id));
        voters.filter_map(|(_, link)| link.silent()).collect()
    }

    /// Ends every stream and waits. False: something still runs.
    pub(crate) async fn close(&self, most: Duration) -> bool {
        self.0.tasks.close(most).await
    }
}

impl RaftTransport for GrpcTransport {
    fn send(&self, envelope: Envelope) {
        let Some(link) = Inner::link(&self.0, envelope.to) else {
            tracing::debug!(?envelope, "dropped: no address of this member is known");
            return;
        };
        link.queue.push(envelope.bytes.into());
    }

    fn send_snapshot(&self, shipment: OutgoingSnapshot) {
        let inner = Arc::clone(&self.0);
        let in_line = Arc::clone(&inner.in_line).try_acquire_owned();
        let _in = self.0.runtime.enter();
        self.0.tasks.spawn("snapshot", async move {
            let to = shipment.envelope.to;
            let arrived = match in_line {
                Ok(_in_line) => shipping::ship(&inner, shipment).await,
                Err(_) => false,
            };
            if let Some(member) = inner.member().await {
                member.snapshot_sent(to, arrived).await;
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
        let gone: Vec<_> = links.open.keys().copied().collect();
        for member in gone {
            match links.addresses(member).is_empty() || members.removed.contains(&member) {
                true => drop(links.open.remove(&member).map(|link| link.stop.cancel())),
                false => links.readdress(member),
            }
        }
    }
}

impl Links {
    /// Where a member may be reached, the likeliest address first.
    fn addresses(&self, member: NodeId) -> Vec<String> {
        let known = [&self.members, &self.hints].map(|of| of.get(&member));
        let mut addresses: Vec<_> = known.into_iter().flatten().cloned().collect();
        addresses.dedup();
        addresses
    }

    fn readdress(&self, member: NodeId) {
        if let Some(link) = self.open.get(&member) {
            link.readdress(self.addresses(member));
        }
    }
}

impl Inner {
    /// The link to a member, opened where there is none; `None` where there is no address,
    /// or the member was removed.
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
        let _in = this.runtime.enter();
        let work = link::run(Arc::clone(this), Arc::clone(&link));
        this.tasks.spawn("raft link", work);
        Some(link)
    }

    /// The member that this transport works for; `None` when it is no more, or everything
    /// stops before it was there.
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

    /// The pause after a failure that so many came before in a row, with jitter.
    fn pause(&self, failures: u32) -> Duration {
        PAUSES
            .delay(failures)
            .mul_f64(self.chance.lock().random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests;
