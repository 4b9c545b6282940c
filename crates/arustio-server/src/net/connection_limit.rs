//! Limits the number of open connections, so that peers cannot exhaust the process's file
//! descriptors or lock out other peers.
//!
//! A connection is *anonymous* until its peer has been authenticated. When a port is full, or has
//! [`MAX_ANONYMOUS_CONNECTIONS`] of those, a new connection evicts the oldest anonymous one of the
//! host that has the most. A host that holds connections open, or opens them quickly, therefore
//! displaces only its own. Connections to the HTTP port are always anonymous.
//!
//! If there is nothing to evict, the new connection is closed immediately. Leaving it in the kernel's
//! accept queue would make the peer hang without an error. A remote host may use at most half of the
//! slots.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Maximum number of anonymous connections on one port. It bounds their total memory.
const MAX_ANONYMOUS_CONNECTIONS: usize = 1024;

/// Delay before retrying a failed `accept`, for example when the system is out of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Minimum time between warnings about the limit, which can be reached thousands of times a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Counts open connections per host and enforces the per-host limit.
#[derive(Debug, Clone)]
struct HostLimiter {
    max_per_host: usize,
    connections_by_host: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// One connection counted against a host's limit. Released on drop.
#[derive(Debug)]
struct HostPermit {
    hosts: HostLimiter,
    host: IpAddr,
}

impl HostLimiter {
    /// Creates a limiter that allows each remote host half of `total_slots`.
    fn new(total_slots: usize) -> Self {
        Self {
            max_per_host: total_slots.div_ceil(2),
            connections_by_host: Arc::default(),
        }
    }

    /// Counts a connection from `peer`, or returns `None` if the host is at its limit. Loopback
    /// addresses are exempt.
    fn try_acquire(&self, peer: IpAddr) -> Option<HostPermit> {
        let host = match peer.to_canonical() {
            // Treat a /64 network as one host, since a host usually controls all of its addresses.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        let mut connections_by_host = self.connections_by_host.lock();
        let count = connections_by_host.entry(host).or_default();
        if *count >= self.max_per_host && !peer.to_canonical().is_loopback() {
            return None;
        }
        *count += 1;
        let hosts = self.clone();
        Some(HostPermit { hosts, host })
    }
}

impl Drop for HostPermit {
    fn drop(&mut self) {
        let mut connections_by_host = self.hosts.connections_by_host.lock();
        if let Some(count) = connections_by_host.get_mut(&self.host) {
            *count -= 1;
            if *count == 0 {
                connections_by_host.remove(&self.host);
            }
        }
    }
}

/// A connection's host, which is `None` for a UNIX socket, and its ID. IDs increase over time.
type ConnectionKey = (Option<IpAddr>, u64);
/// The tokens that close the connections of one host, by ID.
type HostConnections = BTreeMap<u64, CancellationToken>;

/// The anonymous connections of one port.
#[derive(Debug, Clone, Default)]
pub(crate) struct AnonymousConnections(Arc<Mutex<HashMap<Option<IpAddr>, HostConnections>>>);

impl AnonymousConnections {
    /// Closes all of them, so that they do not delay a shutdown.
    pub(crate) fn close_all(&self) {
        while self.evict() {}
    }

    fn len(&self) -> usize {
        self.0.lock().values().map(BTreeMap::len).sum()
    }

    fn insert(&self, (host, id): ConnectionKey, close: CancellationToken) {
        self.0.lock().entry(host).or_default().insert(id, close);
    }

    fn remove(&self, (host, id): ConnectionKey) {
        let mut by_host = self.0.lock();
        if let Some(connections) = by_host.get_mut(&host) {
            connections.remove(&id);
            if connections.is_empty() {
                by_host.remove(&host);
            }
        }
    }

    /// Closes the oldest connection of the host that has the most. Returns `false` if there is none.
    fn evict(&self) -> bool {
        let mut by_host = self.0.lock();
        let priority = |connections: &&mut HostConnections| {
            let oldest = connections.keys().next().copied();
            (connections.len(), Reverse(oldest))
        };
        let connections = by_host.values_mut().max_by_key(priority);
        // If this leaves the host's map empty, `remove` deletes it when the slot is dropped.
        let evicted = connections.and_then(BTreeMap::pop_first);
        evicted.map(|(_, close)| close.cancel()).is_some()
    }
}

/// Limits the number of open connections on one port.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    port: &'static str,
    slots: Arc<Semaphore>,
    hosts: HostLimiter,
    pub(crate) anonymous: AnonymousConnections,
    last_id: u64,
    last_warning: Option<Instant>,
}

/// A connection's share of the limit. Released on drop.
#[derive(Debug)]
pub(crate) struct Slot {
    /// Canceled when the connection is evicted, and on drop. The owner must then drop the connection
    /// and this slot promptly, because the accept loop may be waiting for it.
    pub(crate) close: CancellationToken,
    pub(crate) authentication: Arc<Authentication>,
    _permits: (OwnedSemaphorePermit, Option<HostPermit>),
}

/// Records whether the peer of one connection has been authenticated.
#[derive(Debug)]
pub(crate) struct Authentication {
    key: ConnectionKey,
    anonymous: AnonymousConnections,
    is_complete: AtomicBool,
    waiter: AtomicWaker,
}

impl ConnectionLimiter {
    /// Creates a limiter for `capacity` connections. `port` is the name used in logs.
    pub(crate) fn new(port: &'static str, capacity: usize) -> Self {
        Self {
            port,
            slots: Arc::new(Semaphore::new(capacity.min(Semaphore::MAX_PERMITS))),
            hosts: HostLimiter::new(capacity),
            anonymous: AnonymousConnections::default(),
            last_id: 0,
            last_warning: None,
        }
    }

    /// Returns a slot for a new connection from `peer`, or `None` if it must be rejected. `peer` is
    /// `None` for a UNIX socket.
    pub(crate) async fn admit(&mut self, peer: Option<IpAddr>) -> Option<Slot> {
        // This check comes first, so that no connection is evicted for a peer that is then rejected.
        let host = peer.map(|peer| self.hosts.try_acquire(peer));
        if matches!(host, Some(None)) {
            self.warn();
            return None;
        }
        let mut permit = Arc::clone(&self.slots).try_acquire_owned().ok();
        if permit.is_none() || self.anonymous.len() >= MAX_ANONYMOUS_CONNECTIONS {
            self.warn();
            if self.anonymous.evict() && permit.is_none() {
                permit = Arc::clone(&self.slots).acquire_owned().await.ok();
            }
        }
        let permits = (permit?, host.flatten());
        let close = CancellationToken::new();
        self.last_id += 1;
        let key = (permits.1.as_ref().map(|permit| permit.host), self.last_id);
        self.anonymous.insert(key, close.clone());
        let authentication = Arc::new(Authentication {
            key,
            anonymous: self.anonymous.clone(),
            is_complete: AtomicBool::new(false),
            waiter: AtomicWaker::new(),
        });
        Some(Slot {
            close,
            authentication,
            _permits: permits,
        })
    }

    fn warn(&mut self) {
        let is_due = |last_warning: Instant| last_warning.elapsed() >= WARNING_INTERVAL;
        if self.last_warning.is_none_or(is_due) {
            tracing::warn!(
                port = self.port,
                "connection limit reached; closing anonymous connections or rejecting new ones"
            );
            self.last_warning = Some(Instant::now());
        }
    }

    /// Logs a failed `accept` and waits, because retrying in a tight loop would occupy a CPU core.
    pub(crate) async fn back_off(&self, error: &io::Error) {
        tracing::warn!(port = self.port, "failed to accept a connection: {error}");
        sleep(ACCEPT_RETRY_DELAY).await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.authentication.unregister();
        self.close.cancel();
    }
}

impl Authentication {
    /// Records that the peer has been authenticated, which protects its connection from eviction.
    pub(crate) fn complete(&self) {
        if !self.is_complete() {
            self.unregister();
            self.is_complete.store(true, Ordering::Release);
            self.waiter.wake();
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    /// Waits until the peer has been authenticated. Only one task may wait.
    pub(crate) fn poll_complete(&self, cx: &Context<'_>) -> Poll<()> {
        self.waiter.register(cx.waker());
        if self.is_complete() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn unregister(&self) {
        self.anonymous.remove(self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_host_is_limited_to_half_the_slots_and_loopback_is_exempt() {
        let hosts = HostLimiter::new(4);
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let first = hosts.try_acquire(ip("10.0.0.1"));
        let second = hosts.try_acquire(ip("::ffff:10.0.0.1"));
        assert!(first.is_some() && second.is_some());
        assert!(hosts.try_acquire(ip("10.0.0.1")).is_none());
        assert!(hosts.try_acquire(ip("10.0.0.2")).is_some());
        drop(first);
        assert!(hosts.try_acquire(ip("10.0.0.1")).is_some());
        let network: Vec<_> = (1..=3)
            .map(|at| hosts.try_acquire(ip(&format!("2001:db8::{at}"))))
            .collect();
        assert!(network[1].is_some() && network[2].is_none());
        let local: Vec<_> = (0..9).map(|_| hosts.try_acquire(ip("127.0.0.1"))).collect();
        assert!(local.iter().all(Option::is_some));
        drop((second, network, local));
        assert!(hosts.connections_by_host.lock().is_empty());
    }

    #[tokio::test]
    async fn no_connection_is_evicted_for_a_host_at_its_limit() {
        let mut limiter = ConnectionLimiter::new("test", 2);
        let other = limiter.admit(None).await.unwrap();
        let greedy = Some(IpAddr::from([10, 0, 0, 1]));
        let first = limiter.admit(greedy).await.unwrap();
        assert!(limiter.admit(greedy).await.is_none());
        assert!(!other.close.is_cancelled() && !first.close.is_cancelled());
    }

    #[tokio::test]
    async fn a_full_port_evicts_its_oldest_anonymous_connection_and_no_authenticated_one() {
        let mut limiter = ConnectionLimiter::new("test", 3);
        drop(limiter.admit(None).await);
        let user = limiter.admit(None).await.unwrap();
        user.authentication.complete();
        let older = limiter.admit(None).await.unwrap();
        let newer = limiter.admit(None).await.unwrap();
        let (newest, ()) = tokio::join!(limiter.admit(None), async move {
            older.close.cancelled().await;
            drop(older);
        });
        let slots = [user, newer, newest.unwrap()];
        slots.iter().for_each(|slot| slot.authentication.complete());
        assert!(limiter.admit(None).await.is_none());
        assert!(slots.iter().all(|slot| !slot.close.is_cancelled()));
    }

    #[tokio::test]
    async fn a_host_that_opens_connections_quickly_evicts_only_its_own() {
        let mut limiter = ConnectionLimiter::new("test", usize::MAX);
        let user = limiter.admit(Some([10, 0, 0, 1].into())).await.unwrap();
        let mut flood = Vec::new();
        for _ in 0..2 * MAX_ANONYMOUS_CONNECTIONS {
            flood.push(limiter.admit(Some([10, 0, 0, 2].into())).await.unwrap());
        }
        assert!(flood[0].close.is_cancelled() && !user.close.is_cancelled());
        user.authentication.complete();
        limiter.anonymous.close_all();
        assert!(flood.iter().all(|slot| slot.close.is_cancelled()));
        assert!(!user.close.is_cancelled());
        drop(flood);
        assert!(limiter.anonymous.0.lock().is_empty());
    }

    #[tokio::test]
    async fn anonymous_connections_are_limited_on_a_port_that_is_not_full() {
        let mut limiter = ConnectionLimiter::new("test", usize::MAX);
        let mut slots = Vec::new();
        for _ in 0..MAX_ANONYMOUS_CONNECTIONS + 5 {
            slots.push(limiter.admit(None).await.unwrap());
        }
        let (evicted, open) = slots.split_at(5);
        assert!(evicted.iter().all(|slot| slot.close.is_cancelled()));
        assert!(open.iter().all(|slot| !slot.close.is_cancelled()));
    }
}
