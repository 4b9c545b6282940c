//! Tracks the known metadata servers and which one to use next.
//!
//! A [`ServerDirectory`] holds the configured servers, those learned from leader hints, the current
//! leader, the addresses that failed recently, and the connections. It sends no requests itself. A
//! leader hint is only advice, because the leader's address may be unreachable from this network.
//! Hints to an address that failed are therefore ignored for a while, and discovery always probes
//! every configured server directly.
//!
//! A server that belongs to a different cluster than the first one that responded is never used.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use arustio_client_core::config::ClientConfig;
use arustio_client_core::error::{FsError, Result};
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_types::input::server_addresses;
use arustio_types::{ErrorKind, NodeId};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use super::ClusterIdentity;

/// The maximum number of servers learned from leader hints, in addition to the configured ones. The
/// oldest is evicted first.
const MAX_HINTED_SERVERS: usize = 16;
/// How long leader hints to an address are ignored after a request to it has failed.
const FAILED_ADDRESS_COOLDOWN: Duration = Duration::from_secs(5);
/// How often a client whose requests are forwarded checks whether it can reach the leader directly.
const LEADER_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The known metadata servers, their state, and the connections to them.
#[derive(Debug, Default)]
pub(super) struct ServerDirectory {
    configured: Vec<String>,
    hinted: VecDeque<String>,
    leader: Option<String>,
    /// A follower that forwards requests to the leader. It is used only while `leader` is unknown.
    relay: Option<String>,
    /// The member ID of the leader that the last probe was for, and when that probe started.
    last_probe: Option<(NodeId, Instant)>,
    /// The server for requests that accept stale data. It is kept until it fails.
    preferred: Option<String>,
    cooldown_until: HashMap<String, Instant>,
    /// The servers that have responded since their last failure.
    responsive: HashSet<String>,
    /// The cluster identity of the first server that responded.
    identity: Option<ClusterIdentity>,
    channels: HashMap<String, Channel>,
    connect_timeout: Duration,
    credentials: Credentials,
}

impl ServerDirectory {
    /// Creates a directory without connecting. `random` selects the preferred server, which spreads
    /// clients across the servers.
    pub(super) fn new(
        config: &ClientConfig,
        credentials: Credentials,
        random: usize,
    ) -> Result<Self> {
        let mut configured: Vec<String> = Vec::new();
        for address in &server_addresses(&config.addresses) {
            endpoint(address, config.connect_timeout)?;
            if !configured.contains(address) {
                configured.push(address.clone());
            }
        }
        if configured.is_empty() {
            let message = "no metadata server address is configured";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        Ok(Self {
            preferred: configured.get(random % configured.len()).cloned(),
            configured,
            connect_timeout: config.connect_timeout,
            credentials,
            ..Self::default()
        })
    }

    /// Returns the addresses of all known servers, configured ones first.
    pub(super) fn all(&self) -> Vec<String> {
        let all = self.configured.iter().chain(&self.hinted);
        all.cloned().collect()
    }

    /// Returns the address of the presumed leader.
    pub(super) fn leader(&self) -> Option<String> {
        self.leader.clone()
    }

    /// Returns the server for requests that need the leader: the leader itself, or else a follower
    /// that forwards to it.
    pub(super) fn leader_or_relay(&self) -> Option<String> {
        self.leader().or_else(|| self.relay.clone())
    }

    /// Selects the follower at `address` as the relay, the server that forwards this client's
    /// requests to the leader. Does nothing if a relay is already selected.
    pub(super) fn offer_relay(&mut self, address: &str) {
        self.relay.get_or_insert_with(|| address.to_owned());
    }

    /// Stops using the server at `address` as the relay, which forwards this client's requests to
    /// the leader.
    pub(super) fn drop_relay(&mut self, address: &str) {
        self.relay.take_if(|relay| relay == address);
    }

    /// Records that the server at `address` forwarded a request to `leader`. Returns `true` if the
    /// caller should probe for a direct route: immediately for a new leader, and then periodically.
    pub(super) fn record_forwarded(&mut self, address: &str, leader: NodeId, now: Instant) -> bool {
        self.clear_leader(address);
        self.relay = Some(address.to_owned());
        let probed_recently = self
            .last_probe
            .is_some_and(|(probed, at)| probed == leader && now < at + LEADER_PROBE_INTERVAL);
        if !probed_recently {
            self.last_probe = Some((leader, now));
        }
        !probed_recently
    }

    /// Returns the server for requests that any server can serve. A client keeps the same one while
    /// it responds, and different clients use different ones.
    pub(super) fn preferred(&self) -> Option<String> {
        self.preferred.clone().or_else(|| self.leader.clone())
    }

    /// Records that the server at `address` is the leader.
    pub(super) fn set_leader(&mut self, address: &str) {
        self.leader = Some(address.to_owned());
    }

    /// Records that the server at `address` has responded.
    pub(super) fn record_response(&mut self, address: &str) {
        self.responsive.insert(address.to_owned());
        self.cooldown_until.remove(address);
        self.preferred.get_or_insert_with(|| address.to_owned());
    }

    /// Records that the server at `address` is not the leader.
    pub(super) fn clear_leader(&mut self, address: &str) {
        self.leader.take_if(|leader| leader == address);
    }

    /// Records that the server at `address` was unreachable or timed out.
    pub(super) fn record_failure(&mut self, address: &str, now: Instant) {
        self.clear_leader(address);
        self.drop_relay(address);
        self.preferred.take_if(|preferred| preferred == address);
        self.responsive.remove(address);
        self.cooldown_until.retain(|_, until| *until > now);
        self.cooldown_until
            .insert(address.to_owned(), now + FAILED_ADDRESS_COOLDOWN);
    }

    /// Handles a hint from the server `from` that the leader's address is `leader`. If that address
    /// is valid, differs from `from`, has not failed recently and suits the client's credentials,
    /// remembers it and returns `true`.
    pub(super) fn accept_hint(&mut self, from: &str, leader: &str, now: Instant) -> bool {
        let in_cooldown = self
            .cooldown_until
            .get(leader)
            .is_some_and(|until| *until > now);
        if leader == from || in_cooldown || endpoint(leader, self.connect_timeout).is_err() {
            return false;
        }
        if !self.allows(leader) {
            return false;
        }
        if !self.all().iter().any(|known| known == leader) {
            if self.hinted.len() == MAX_HINTED_SERVERS {
                self.hinted.pop_front();
            }
            self.hinted.push_back(leader.to_owned());
        }
        true
    }

    /// Returns whether the server at `address` has responded since its last failure.
    pub(super) fn is_responsive(&self, address: &str) -> bool {
        self.responsive.contains(address)
    }

    /// Returns whether the host at `address` has accepted this client's TCP connection.
    pub(super) fn has_accepted(&self, address: &str) -> bool {
        self.channels
            .get(address)
            .is_some_and(Channel::was_accepted)
    }

    /// Returns the cluster's identity, or `None` if no server has responded yet.
    pub(super) fn identity(&self) -> Option<ClusterIdentity> {
        self.identity
    }

    /// Returns whether a server that reports `identity` belongs to this client's cluster. The first
    /// call records its `identity` as the client's cluster.
    ///
    /// Only cluster IDs are compared. The incarnation, which changes when the cluster is restored
    /// from a backup, is ignored because the service itself rejects requests from before a restore.
    pub(super) fn check_cluster(&mut self, identity: ClusterIdentity) -> bool {
        self.identity.get_or_insert(identity).cluster == identity.cluster
    }

    /// Returns the channel to the server at `address`, creating it on first use.
    pub(super) fn channel(&mut self, address: &str) -> Result<Channel> {
        if let Some(channel) = self.channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = endpoint(address, self.connect_timeout)?;
        if !self.allows(address) {
            let message =
                "the local token is not valid on this server; set ARUSTIO_TOKEN to use it";
            return Err(FsError::new(ErrorKind::Unauthenticated, message));
        }
        let channel = net::channel(&endpoint, &self.credentials);
        // Drop the channels of evicted servers.
        let known = self.all();
        self.channels.retain(|address, _| known.contains(address));
        self.channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    fn allows(&self, address: &str) -> bool {
        let is_configured = self.configured.iter().any(|known| known == address);
        self.credentials.allows(address, is_configured)
    }
}

/// Parses a `host:port` address into a gRPC endpoint.
fn endpoint(address: &str, connect_timeout: Duration) -> Result<Endpoint> {
    let invalid_address = || {
        let message =
            format!("{address:?} is not a valid address; use host:port, such as 127.0.0.1:7411");
        FsError::new(ErrorKind::InvalidArgument, message)
    };
    let port = address
        .rsplit_once(':')
        .map(|(_, port)| port.parse::<u16>());
    if address.contains('/') || !matches!(port, Some(Ok(_))) {
        return Err(invalid_address());
    }
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|_| invalid_address())?;
    Ok(endpoint
        .connect_timeout(connect_timeout)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5)))
}

#[cfg(test)]
mod tests {
    use arustio_types::{ClusterId, Incarnation};

    use super::*;

    fn new_directory() -> ServerDirectory {
        let mut config = ClientConfig::default();
        config.addresses = ["a:1", "b:1", "a:1", "c:1"].map(str::to_owned).to_vec();
        ServerDirectory::new(&config, Credentials::none(), 5).unwrap()
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for bad in ["", "localhost", "http://x:1", "host:99999", "host:"] {
            let error = endpoint(bad, Duration::from_secs(1)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{bad}");
        }
        assert!(endpoint("127.0.0.1:7411", Duration::from_secs(1)).is_ok());
        assert!(endpoint("[::1]:7411", Duration::from_secs(1)).is_ok());
    }

    #[tokio::test]
    async fn duplicate_addresses_are_listed_once() {
        assert_eq!(new_directory().all(), ["a:1", "b:1", "c:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hint_to_a_failed_address_is_ignored_during_the_cooldown() {
        let mut directory = new_directory();
        assert!(directory.accept_hint("a:1", "inside:1", Instant::now()));
        directory.set_leader("inside:1");
        directory.record_failure("inside:1", Instant::now());
        assert_eq!(directory.leader(), None);
        assert!(!directory.accept_hint("b:1", "inside:1", Instant::now()));
        tokio::time::advance(FAILED_ADDRESS_COOLDOWN).await;
        assert!(directory.accept_hint("b:1", "inside:1", Instant::now()));
    }

    #[test]
    fn a_relay_is_used_only_until_the_leader_is_reachable() {
        let mut directory = new_directory();
        let now = Instant::now();
        let [old, new] = [1, 2].map(NodeId::new);
        directory.set_leader("c:1");
        assert!(directory.record_forwarded("c:1", old, now));
        assert_eq!(directory.leader(), None);
        assert_eq!(directory.leader_or_relay().as_deref(), Some("c:1"));
        assert!(!directory.record_forwarded("c:1", old, now));
        assert!(directory.record_forwarded("c:1", new, now));
        assert!(directory.record_forwarded("c:1", new, now + LEADER_PROBE_INTERVAL));
        directory.set_leader("b:1");
        assert_eq!(directory.leader_or_relay().as_deref(), Some("b:1"));
        directory.record_failure("b:1", now);
        directory.record_failure("c:1", now);
        assert_eq!(directory.leader_or_relay(), None);
    }

    #[tokio::test]
    async fn a_server_that_hints_at_itself_is_ignored() {
        assert!(!new_directory().accept_hint("a:1", "a:1", Instant::now()));
    }

    #[tokio::test]
    async fn the_oldest_hinted_servers_are_evicted() {
        let mut directory = new_directory();
        for number in 0..100 {
            directory.accept_hint("a:1", &format!("h{number}:1"), Instant::now());
        }
        let all = directory.all();
        assert_eq!(all.len(), 3 + MAX_HINTED_SERVERS);
        assert_eq!(all[0], "a:1");
        assert_eq!(all.last().map(String::as_str), Some("h99:1"));
    }

    #[test]
    fn the_first_response_determines_the_cluster() {
        let identity = |cluster, incarnation| ClusterIdentity {
            cluster: ClusterId::new(cluster),
            incarnation: Incarnation::new(incarnation),
        };
        let mut directory = new_directory();
        assert!(directory.check_cluster(identity(7, 1)));
        assert!(!directory.check_cluster(identity(8, 1)));
        assert!(
            directory.check_cluster(identity(7, 2)),
            "a restored cluster is still the same cluster"
        );
        assert_eq!(directory.identity(), Some(identity(7, 1)));
    }

    #[tokio::test]
    async fn a_failed_server_is_no_longer_preferred() {
        let mut directory = new_directory();
        assert_eq!(directory.preferred().as_deref(), Some("c:1"));
        directory.record_failure("c:1", Instant::now());
        directory.record_response("b:1");
        directory.set_leader("b:1");
        assert_eq!(directory.preferred().as_deref(), Some("b:1"));
        assert!(directory.is_responsive("b:1"));
        directory.record_failure("b:1", Instant::now());
        assert_eq!((directory.leader(), directory.preferred()), (None, None));
        assert!(!directory.is_responsive("b:1"));
    }
}
