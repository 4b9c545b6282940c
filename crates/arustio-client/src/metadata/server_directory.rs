//! Which metadata servers there are, and which of them to ask next.
//!
//! A [`ServerDirectory`] knows the configured servers, those that hints have named, who
//! leads, whose address led nowhere lately, and the connections. It sends nothing itself.
//! A hint is advice and not a fact: the address of a leader may mean nothing on
//! this network, so an address that led nowhere is not followed again for a while, and
//! looking around always asks every configured server itself.
//!
//! A server that belongs to another cluster than the first one that answered is never
//! asked for anything.

use std::collections::{HashMap, HashSet, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use arustio_types::{ErrorKind, NodeId};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use super::ClusterIdentity;
use crate::config::ClientConfig;
use crate::error::{FsError, Result};
use crate::net::{self, Channel};

/// Servers that are known beside the configured ones, from hints; the oldest are forgotten.
const MOST_LEARNT: usize = 16;
/// How long an address that led nowhere is not followed when a hint names it.
const DOUBT: Duration = Duration::from_secs(5);
/// How often a client whose requests are forwarded checks whether it can reach the leader directly.
const LEADER_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// What is known of the servers, and the connections to them.
#[derive(Debug, Default)]
pub(super) struct ServerDirectory {
    configured: Vec<String>,
    learnt: VecDeque<String>,
    leader: Option<String>,
    /// A follower that forwards requests to the leader. It is used only while `leader` is unknown.
    relay: Option<String>,
    /// The member ID of the leader that the last probe was for, and when that probe started.
    last_probe: Option<(NodeId, Instant)>,
    /// Answers whoever accepts old answers, until it fails.
    usual: Option<String>,
    doubted: HashMap<String, Instant>,
    /// Have answered since they last failed.
    proven: HashSet<String>,
    /// The cluster of the first server that ever answered.
    identity: Option<ClusterIdentity>,
    channels: HashMap<String, Channel>,
    connect_timeout: Duration,
    token_file: Option<PathBuf>,
}

impl ServerDirectory {
    /// Connects to nobody yet; `chance` spreads clients over the servers.
    pub(super) fn new(config: &ClientConfig, chance: usize) -> Result<Self> {
        let mut configured: Vec<String> = Vec::new();
        for address in &config.addresses {
            endpoint(address, config.connect_timeout)?;
            if !configured.contains(address) {
                configured.push(address.clone());
            }
        }
        if configured.is_empty() {
            let message = "no address of a metadata server is configured";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        Ok(Self {
            usual: configured.get(chance % configured.len()).cloned(),
            configured,
            connect_timeout: config.connect_timeout,
            token_file: config.token_file.clone(),
            ..Self::default()
        })
    }

    /// Everybody who may be asked, the configured ones first.
    pub(super) fn all(&self) -> Vec<String> {
        let all = self.configured.iter().chain(&self.learnt);
        all.cloned().collect()
    }

    /// Who is thought to lead.
    pub(super) fn leader(&self) -> Option<String> {
        self.leader.clone()
    }

    /// Returns the server for requests that need the leader: the leader itself, or else a follower
    /// that forwards to it.
    pub(super) fn leader_or_relay(&self) -> Option<String> {
        self.leader().or_else(|| self.relay.clone())
    }

    /// Selects a follower as the relay, unless there already is one.
    pub(super) fn offer_relay(&mut self, address: &str) {
        self.relay.get_or_insert_with(|| address.to_owned());
    }

    /// Stops using a server as the relay.
    pub(super) fn drop_relay(&mut self, address: &str) {
        self.relay.take_if(|relay| relay == address);
    }

    /// Records that the server at `address` forwarded a request to `leader`. Returns `true` if the
    /// caller should probe for a direct route: immediately for a new leader, and then periodically.
    pub(super) fn record_forwarded(&mut self, address: &str, leader: NodeId, now: Instant) -> bool {
        self.follows(address);
        self.relay = Some(address.to_owned());
        let probed_recently = self
            .last_probe
            .is_some_and(|(probed, at)| probed == leader && now < at + LEADER_PROBE_INTERVAL);
        if !probed_recently {
            self.last_probe = Some((leader, now));
        }
        !probed_recently
    }

    /// Whom to ask where any server will do: always the same one while it answers, and
    /// not the same one for all clients.
    pub(super) fn usual(&self) -> Option<String> {
        self.usual.clone().or_else(|| self.leader.clone())
    }

    /// A server says that it leads, or did what only a leader does.
    pub(super) fn leads(&mut self, address: &str) {
        self.leader = Some(address.to_owned());
    }

    /// A server has answered.
    pub(super) fn answered(&mut self, address: &str) {
        self.proven.insert(address.to_owned());
        self.doubted.remove(address);
        self.usual.get_or_insert_with(|| address.to_owned());
    }

    /// A server does not lead.
    pub(super) fn follows(&mut self, address: &str) {
        self.leader.take_if(|leader| leader == address);
    }

    /// A server could not be reached, or did not answer in time.
    pub(super) fn failed(&mut self, address: &str, now: Instant) {
        self.follows(address);
        self.drop_relay(address);
        self.usual.take_if(|usual| usual == address);
        self.proven.remove(address);
        self.doubted.retain(|_, until| *until > now);
        self.doubted.insert(address.to_owned(), now + DOUBT);
    }

    /// A server names another one as the leader; says whether that can be an address, and is
    /// worth a try.
    pub(super) fn hint(&mut self, from: &str, leader: &str, now: Instant) -> bool {
        let doubted = self.doubted.get(leader).is_some_and(|until| *until > now);
        if leader == from || doubted || endpoint(leader, self.connect_timeout).is_err() {
            return false;
        }
        if !self.all().iter().any(|known| known == leader) {
            if self.learnt.len() == MOST_LEARNT {
                self.learnt.pop_front();
            }
            self.learnt.push_back(leader.to_owned());
        }
        true
    }

    /// Whether a server has answered since it last failed.
    pub(super) fn is_proven(&self, address: &str) -> bool {
        self.proven.contains(address)
    }

    /// The cluster, once any server of it has answered.
    pub(super) fn identity(&self) -> Option<ClusterIdentity> {
        self.identity
    }

    /// A server says which cluster it belongs to; says whether it is ours. Another incarnation
    /// is the same cluster after a restore; requests of the earlier one are refused by the service.
    pub(super) fn belongs(&mut self, identity: ClusterIdentity) -> bool {
        self.identity.get_or_insert(identity).cluster == identity.cluster
    }

    /// The connection to a server, made when it is first used.
    pub(super) fn channel(&mut self, address: &str) -> Result<Channel> {
        if let Some(channel) = self.channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = net::channel(
            &endpoint(address, self.connect_timeout)?,
            self.token_file.as_deref(),
        );
        // Connections to servers that were forgotten go with them.
        let known = self.all();
        self.channels.retain(|address, _| known.contains(address));
        self.channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// What an address stands for.
fn endpoint(address: &str, connect_timeout: Duration) -> Result<Endpoint> {
    let refuse = || {
        let message =
            format!("{address:?} is not an address; write host:port, such as 127.0.0.1:7411");
        FsError::new(ErrorKind::InvalidArgument, message)
    };
    let port = address
        .rsplit_once(':')
        .map(|(_, port)| port.parse::<u16>());
    if address.contains('/') || !matches!(port, Some(Ok(_))) {
        return Err(refuse());
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| refuse())?;
    Ok(endpoint
        .connect_timeout(connect_timeout)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::{ClusterId, Incarnation};

    fn book() -> ServerDirectory {
        let config = ClientConfig {
            addresses: ["a:1", "b:1", "a:1", "c:1"].map(str::to_owned).to_vec(),
            ..ClientConfig::default()
        };
        ServerDirectory::new(&config, 5).unwrap()
    }

    #[test]
    fn addresses_that_cannot_be_one_are_refused_at_once() {
        for bad in ["", "localhost", "http://x:1", "host:99999", "host:"] {
            let error = endpoint(bad, Duration::from_secs(1)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{bad}");
        }
        assert!(endpoint("127.0.0.1:7411", Duration::from_secs(1)).is_ok());
        assert!(endpoint("[::1]:7411", Duration::from_secs(1)).is_ok());
    }

    #[tokio::test]
    async fn a_server_that_is_given_twice_is_asked_once() {
        assert_eq!(book().all(), ["a:1", "b:1", "c:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hint_to_an_address_that_led_nowhere_is_not_followed_for_a_while() {
        let mut book = book();
        assert!(book.hint("a:1", "inside:1", Instant::now()));
        book.leads("inside:1");
        book.failed("inside:1", Instant::now());
        assert_eq!(book.leader(), None);
        assert!(!book.hint("b:1", "inside:1", Instant::now()));
        tokio::time::advance(DOUBT).await;
        assert!(book.hint("b:1", "inside:1", Instant::now()));
    }

    #[test]
    fn a_relay_is_used_only_until_the_leader_is_reachable() {
        let (mut directory, now) = (book(), Instant::now());
        let [old, new] = [1, 2].map(NodeId::new);
        directory.leads("c:1");
        assert!(directory.record_forwarded("c:1", old, now));
        assert_eq!(directory.leader(), None);
        assert_eq!(directory.leader_or_relay().as_deref(), Some("c:1"));
        assert!(!directory.record_forwarded("c:1", old, now));
        assert!(directory.record_forwarded("c:1", new, now));
        assert!(directory.record_forwarded("c:1", new, now + LEADER_PROBE_INTERVAL));
        directory.leads("b:1");
        assert_eq!(directory.leader_or_relay().as_deref(), Some("b:1"));
        directory.failed("b:1", now);
        directory.failed("c:1", now);
        assert_eq!(directory.leader_or_relay(), None);
    }

    #[tokio::test]
    async fn a_server_that_names_itself_while_it_refuses_is_not_believed() {
        assert!(!book().hint("a:1", "a:1", Instant::now()));
    }

    #[tokio::test]
    async fn hints_without_end_are_forgotten_again() {
        let mut book = book();
        for number in 0..100 {
            book.hint("a:1", &format!("h{number}:1"), Instant::now());
        }
        let all = book.all();
        assert_eq!(all.len(), 3 + MOST_LEARNT);
        assert_eq!(all[0], "a:1");
        assert_eq!(all.last().map(String::as_str), Some("h99:1"));
    }

    #[test]
    fn the_first_server_that_answers_says_which_cluster_it_is() {
        let identity = |cluster, incarnation| ClusterIdentity {
            cluster: ClusterId::new(cluster),
            incarnation: Incarnation::new(incarnation),
        };
        let mut book = book();
        assert!(book.belongs(identity(7, 1)));
        assert!(!book.belongs(identity(8, 1)));
        assert!(book.belongs(identity(7, 2)), "it was restored meanwhile");
        assert_eq!(book.identity(), Some(identity(7, 1)));
    }

    #[tokio::test]
    async fn whoever_fails_is_no_longer_asked_first() {
        let mut book = book();
        assert_eq!(book.usual().as_deref(), Some("c:1"));
        book.failed("c:1", Instant::now());
        book.answered("b:1");
        book.leads("b:1");
        assert_eq!(book.usual().as_deref(), Some("b:1"));
        assert!(book.is_proven("b:1"));
        book.failed("b:1", Instant::now());
        assert_eq!((book.leader(), book.usual()), (None, None));
        assert!(!book.is_proven("b:1"));
    }
}
