//! The table of the clients that have reported recently, with a bounded size.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use arustio_client::ClientKind;
use arustio_proto::admin::v1 as admin;
use arustio_proto::meta::v1 as wire;
use arustio_types::client_usage::ClientUsage;
use tokio::time::Instant;

/// The maximum number of clients in the table. Each takes at most about 2.5 KiB.
pub(super) const MAX_CLIENTS: usize = 16_384;
/// The maximum number of clients in a response, which keeps it below gRPC's limit of 4 MiB.
pub(super) const MAX_LISTED_CLIENTS: usize = 1_000;
/// The maximum length of a host name or version that is stored, in bytes. It is Linux's limit for
/// host names.
const MAX_TEXT_BYTES: usize = 64;
/// The maximum length of a path that is stored, in bytes.
const MAX_PATH_BYTES: usize = 512;
/// The maximum number of clients whose failed publishes are in a summary.
const MAX_LISTED_FAILURES: usize = 10;
/// The maximum number of unreachable nodes that are stored for a client.
const MAX_UNREACHABLE_NODES: usize = 16;
/// How long a report describes a client's state. An idle client reports every 30 s.
const ACTIVE_TTL: Duration = Duration::from_secs(90);
/// How long the rates of a report are shown. A busy client reports every 5 s.
const RATE_TTL: Duration = Duration::from_secs(12);
/// How long a client stays in the table after its last report.
const RETENTION: Duration = Duration::from_secs(600);

/// The last report of each client, by user and client ID. The user is part of the key so that a
/// client cannot replace the entry of another user's client.
#[derive(Debug, Default)]
pub(crate) struct ClientTable(HashMap<ClientKey, Box<Client>>);

/// A user and a client ID.
type ClientKey = (String, u128);

#[derive(Debug)]
struct Client {
    sequence: u64,
    reported_at: Instant,
    is_closed: bool,
    host: String,
    pid: u32,
    kind: ClientKind,
    version: String,
    total: ClientUsage,
    read_bytes_per_second: u64,
    ufs_requests_per_second: u64,
    unreachable_nodes: Vec<u64>,
    failed_publishes: Option<wire::FailedPublishes>,
    serves_expired: bool,
}

impl ClientTable {
    /// Stores a report whose mounts add up to `delta`. Returns `false` if it is a repeated one.
    pub(super) fn record(
        &mut self,
        user: &str,
        report: wire::ReportUsageRequest,
        delta: &ClientUsage,
        now: Instant,
    ) -> bool {
        let id = report.caller.and_then(|caller| caller.client);
        let key = (user.to_owned(), id.map(u128::from).unwrap_or_default());
        match self.0.get(&key) {
            Some(known) if report.sequence <= known.sequence => return false,
            None if self.0.len() >= MAX_CLIENTS => self.evict(),
            _ => {}
        }
        let description = report.description.unwrap_or_default();
        let period = report.period.map(Duration::from).unwrap_or_default();
        let per_second = |count: u64| {
            let rate = (u128::from(count) * 1_000).div_ceil(period.as_millis().max(1));
            u64::try_from(rate).unwrap_or(u64::MAX)
        };
        let unreachable_nodes = report.unreachable_nodes.iter().copied();
        let bounded = |failed: wire::FailedPublishes| wire::FailedPublishes {
            count: failed.count,
            path: truncated(&failed.path, MAX_PATH_BYTES),
            staging_file: truncated(&failed.staging_file, MAX_PATH_BYTES),
        };
        let client = Client {
            sequence: report.sequence,
            reported_at: now,
            is_closed: report.closed,
            host: truncated(&description.host, MAX_TEXT_BYTES),
            pid: description.pid,
            kind: ClientKind::from_name(&description.kind),
            version: truncated(&description.version, MAX_TEXT_BYTES),
            total: report.total.map(Into::into).unwrap_or_default(),
            read_bytes_per_second: per_second(delta.read_bytes()),
            ufs_requests_per_second: per_second(delta.ufs_total().requests),
            unreachable_nodes: unreachable_nodes.take(MAX_UNREACHABLE_NODES).collect(),
            failed_publishes: report.failed_publishes.map(bounded),
            serves_expired: report.serves_expired,
        };
        self.0.insert(key, Box::new(client));
        true
    }

    /// Removes the clients that have not reported for ten minutes.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, client| client.age(now) < RETENTION);
    }

    /// Returns the number of connected clients of each kind, in the order of [`ClientKind::ALL`].
    pub(crate) fn active_by_kind(&self, now: Instant) -> [u64; ClientKind::ALL.len()] {
        let mut counts = [0; ClientKind::ALL.len()];
        for client in self.0.values().filter(|client| client.is_active(now)) {
            counts[client.kind as usize] += 1;
        }
        counts
    }

    /// Returns how many connected clients of each user cannot reach one of `live_nodes`.
    pub(crate) fn cut_off_by_user(
        &self,
        live_nodes: &BTreeSet<u64>,
        now: Instant,
    ) -> BTreeMap<&str, u64> {
        let mut counts = BTreeMap::new();
        for ((user, _), client) in &self.0 {
            if client.is_active(now) && client.is_cut_off(live_nodes, now) {
                *counts.entry(user.as_str()).or_default() += 1;
            }
        }
        counts
    }

    /// Returns the number of clients that have recently failed to reach one of `live_nodes`,
    /// including those that have closed since.
    pub(crate) fn count_cut_off(&self, live_nodes: &BTreeSet<u64>, now: Instant) -> u64 {
        let clients = self.0.values();
        clients
            .filter(|client| client.is_cut_off(live_nodes, now))
            .count() as u64
    }

    /// Returns the number of clients that have recently served expired metadata, including those
    /// that have closed since.
    pub(crate) fn count_serving_expired(&self, now: Instant) -> u64 {
        let recent = self
            .0
            .values()
            .filter(|client| client.age(now) < ACTIVE_TTL);
        recent.filter(|client| client.serves_expired).count() as u64
    }

    /// Returns the failed publishes of some clients, with a fair share for each user. A closed client
    /// counts until it expires, because a job often unmounts right after such a failure.
    pub(crate) fn failed_publishes(&self) -> Vec<admin::ClientFailedPublishes> {
        let clients = self.0.iter();
        let failing = clients.filter(|(_, client)| client.failed_publishes.is_some());
        let failing: BTreeMap<_, _> = failing.collect();
        let is_listed = select_fairly(failing.keys().copied(), MAX_LISTED_FAILURES);
        let listed = failing.into_iter().zip(is_listed);
        let listed = listed.filter_map(|(entry, is_listed)| is_listed.then_some(entry));
        let listed = listed.map(|((user, _), client)| admin::ClientFailedPublishes {
            user: user.clone(),
            host: client.host.clone(),
            files: client.failed_publishes.clone(),
        });
        listed.collect()
    }

    /// Returns the clients that matter most to an operator, in descending order. If there are too
    /// many, it omits clients of the users who have the most.
    pub(crate) fn list(
        &self,
        live_nodes: &BTreeSet<u64>,
        now: Instant,
    ) -> admin::ListClientsResponse {
        let mut clients: Vec<_> = self.0.iter().collect();
        clients.sort_by_cached_key(|((_, id), client)| {
            let state = (client.is_cut_off(live_nodes, now), client.is_active(now));
            let load = (client.rates(now).1, client.total.ufs_total().requests);
            Reverse((state, load, *id))
        });
        let is_listed = select_fairly(clients.iter().map(|(key, _)| *key), MAX_LISTED_CLIENTS);
        let listed = clients.into_iter().zip(is_listed);
        let listed = listed.filter_map(|(entry, is_listed)| is_listed.then_some(entry));
        let listed = listed.map(|((user, id), client)| admin::ReportedClient {
            id: Some((*id).into()),
            user: user.clone(),
            description: Some(wire::ClientDescription {
                host: client.host.clone(),
                pid: client.pid,
                kind: client.kind.name().to_owned(),
                version: client.version.clone(),
            }),
            active: client.is_active(now),
            report_age: Some(client.age(now).into()),
            usage: Some((&client.total).into()),
            read_bytes_per_second: client.rates(now).0,
            ufs_requests_per_second: client.rates(now).1,
            unreachable_nodes: client.unreachable(live_nodes, now).collect(),
        });
        admin::ListClientsResponse {
            clients: listed.collect(),
            total: self.0.len() as u64,
        }
    }

    /// Removes 10% of the clients, so that the sort is rare. They are taken from the users who have
    /// the most: first closed ones, then those whose last report is the oldest.
    fn evict(&mut self) {
        let ranked = self
            .0
            .iter()
            .map(|(key, client)| (!client.is_closed, client.reported_at, key.clone()));
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        ranked.reverse();
        let keys = ranked.iter().map(|(.., key)| key);
        let is_retained = select_fairly(keys, MAX_CLIENTS - MAX_CLIENTS / 10);
        for ((.., key), is_retained) in ranked.into_iter().zip(is_retained) {
            if !is_retained {
                self.0.remove(&key);
            }
        }
    }
}

impl Client {
    fn age(&self, now: Instant) -> Duration {
        now.duration_since(self.reported_at)
    }

    fn is_active(&self, now: Instant) -> bool {
        !self.is_closed && self.age(now) < ACTIVE_TTL
    }

    /// Returns the bytes read and the store requests per second, or zeros if they are outdated.
    fn rates(&self, now: Instant) -> (u64, u64) {
        if self.is_closed || self.age(now) >= RATE_TTL {
            return (0, 0);
        }
        (self.read_bytes_per_second, self.ufs_requests_per_second)
    }

    /// Returns the nodes that the client cannot reach although they are alive. A closed client
    /// counts too, because short commands would otherwise never be flagged.
    fn unreachable(&self, live_nodes: &BTreeSet<u64>, now: Instant) -> impl Iterator<Item = u64> {
        let is_current = self.age(now) < ACTIVE_TTL;
        let nodes = self.unreachable_nodes.iter().copied();
        nodes.filter(move |node| is_current && live_nodes.contains(node))
    }

    fn is_cut_off(&self, live_nodes: &BTreeSet<u64>, now: Instant) -> bool {
        self.unreachable(live_nodes, now).next().is_some()
    }
}

/// Selects up to `limit` of `keys` with max-min fairness: the first client of every user, then the
/// second one, and so on. Returns whether each key is selected.
fn select_fairly<'a>(keys: impl Iterator<Item = &'a ClientKey>, limit: usize) -> Vec<bool> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    let mut ranks = Vec::new();
    for (index, (user, _)) in keys.enumerate() {
        let count = counts.entry(user.as_str()).or_default();
        *count += 1;
        ranks.push((*count, index));
    }
    ranks.sort_unstable();
    let mut is_selected = vec![false; ranks.len()];
    for (_, index) in ranks.into_iter().take(limit) {
        is_selected[index] = true;
    }
    is_selected
}

fn truncated(text: &str, max_bytes: usize) -> String {
    let fits = |(start, c): &(usize, char)| start + c.len_utf8() <= max_bytes;
    text.char_indices()
        .take_while(fits)
        .map(|(_, c)| c)
        .collect()
}
