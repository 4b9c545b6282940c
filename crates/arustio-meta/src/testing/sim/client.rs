//! Simulated clients: session handling, request retries and the main workload loop.

mod cache_changes;
pub(super) mod cached_reads;
mod directories;
pub(super) mod files;
mod pending_ops;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use arustio_types::meta::command::Principal;
use arustio_types::meta::credential::Credential;
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::{Command, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{
    ClusterId, ContentId, Incarnation, IntentId, NodeId, RequestId, SessionId, Timestamp, WriteId,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::histories::Histories;
use super::invariants::cached_reads::CachedReads;
use super::lease_clock::LeaseTime;
use super::port::{Port, PortRequest, PortResponse};
use super::scenario::Scenario;
use crate::error::StoreError;
use crate::namespace::Namespace;
use crate::state_machine::StateMachine as _;

/// How long a session lasts without renewal.
pub(super) const SESSION_TTL: Duration = Duration::from_secs(3);
/// Fraction of a lease that the client uses. The rest allows for clock drift and for the latency of
/// the renewal.
const USABLE_LEASE_FRACTION: f64 = 0.7;
/// Time after which a small request to the store expires and can no longer execute.
const STORE_REQUEST_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Minimum and maximum time to sleep while waiting for a store request that got no response to
/// expire.
const MIN_IN_DOUBT_WAIT: Duration = Duration::from_millis(10);
const MAX_IN_DOUBT_WAIT: Duration = Duration::from_millis(500);
/// Range of the random backoff between retries, in milliseconds.
const BACKOFF_MS: std::ops::Range<u64> = 5..60;

/// State shared by all simulated clients.
#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) now: Cell<Duration>,
    /// Set when clients must stop starting new operations.
    pub(super) stopping: Cell<bool>,
    /// Set when all user clients have exited, so that the recovery client can check one last time
    /// for abandoned operations.
    pub(super) users_done: Cell<bool>,
    pub(super) names: RefCell<Histories>,
    pub(super) files: RefCell<Histories>,
    pub(super) servers: RefCell<Vec<NodeId>>,
    last_id: Cell<u128>,
    /// Number of client operations that have completed or been abandoned.
    pub(super) operations: Cell<u64>,
    /// Set when all clients have finished and no writes or store operations are known to be
    /// unfinished.
    pub(super) all_done: Cell<bool>,
    /// Maps the content ID of each written object to the unique number (token) of its write. The
    /// content ID is the one derived from the object's key and version. A file has that ID if its
    /// write reached the store but was aborted, and a later listing discovered the object.
    pub(super) written_contents: RefCell<BTreeMap<ContentId, u128>>,
    /// Writes that were aborted without a final check of the store. If such a write had already
    /// executed, the next sync discovers its object.
    pub(super) aborted: RefCell<BTreeSet<WriteId>>,
    /// The scenario of the caching workload, which alone uses the remaining fields.
    pub(super) scenario: Option<Scenario>,
    pub(super) cached_reads: RefCell<CachedReads>,
    pub(super) lease_time: LeaseTime,
    /// The server that most recently became the leader. It may have been deposed.
    pub(super) leader: Cell<Option<NodeId>>,
    /// Set when the mount has its tree, settings and grant.
    is_prepared: Cell<bool>,
    /// Number of rounds that the writer has completed.
    pub(super) rounds: Cell<u64>,
    /// Number of parts that the external producer has started.
    parts: Cell<u64>,
}

impl SharedState {
    pub(super) fn new(scenario: Option<Scenario>) -> Self {
        Self {
            now: Cell::new(Duration::ZERO),
            stopping: Cell::new(false),
            users_done: Cell::new(false),
            names: RefCell::default(),
            files: RefCell::default(),
            servers: RefCell::default(),
            last_id: Cell::new(0),
            operations: Cell::new(0),
            all_done: Cell::new(false),
            written_contents: RefCell::default(),
            aborted: RefCell::default(),
            scenario,
            cached_reads: RefCell::new(CachedReads::new()),
            lease_time: LeaseTime::default(),
            leader: Cell::new(None),
            is_prepared: Cell::new(false),
            rounds: Cell::new(0),
            parts: Cell::new(0),
        }
    }

    /// Returns the unique numbers (tokens) of writes that reached the store but were aborted
    /// without a final check. Other clients treat such an object as an external write, which can
    /// replace files and block renames, so histories that contain these writes cannot be checked
    /// for linearizability.
    pub(super) fn aborted_but_written(&self) -> BTreeSet<u128> {
        let written_contents = self.written_contents.borrow();
        let aborted = self.aborted.borrow();
        let tokens = written_contents.values().copied();
        tokens
            .filter(|token| aborted.contains(&WriteId::new(*token)))
            .collect()
    }

    /// Returns a number that is unique within the simulation.
    fn next_id(&self) -> u128 {
        self.last_id.set(self.last_id.get() + 1);
        self.last_id.get()
    }
}

/// What is known about a request that produced no outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NoOutcome {
    /// The request may have taken effect, or may still do so.
    Unknown,
    /// The request has not taken effect and never will.
    NotApplied,
}

#[derive(Debug)]
struct ClientState {
    rng: StdRng,
    session: Option<Lease>,
    sequence: u64,
    /// Writes that are committed, but whose intents cannot be deleted yet, because a store request
    /// that got no response could still execute.
    published: Vec<(IntentId, SessionId)>,
    /// Whether the client has finished its workload.
    finished: bool,
    /// The server that the client tries first.
    server: NodeId,
}

#[derive(Debug, Clone, Copy)]
struct Lease {
    session: SessionId,
    until: Duration,
}

/// A simulated client. Clones share the same session and RNG.
#[derive(Debug, Clone)]
pub(super) struct Client {
    port: Port,
    shared: Rc<SharedState>,
    state: Rc<RefCell<ClientState>>,
}

/// The workload that a simulated client runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientRole {
    /// Operates on directories outside mounts and on files under the mount.
    User {
        /// Percentage of operations that are on files.
        file_percent: u32,
    },
    /// Reads through a directory cache, in two concurrent tasks.
    CachingReader(Scenario),
    /// Changes what the caching readers have cached.
    CacheWriter(Scenario),
    /// Completes unfinished writes and store operations that other clients have abandoned.
    Recoverer,
    /// Mounts the store and exits.
    Mounter,
}

impl Client {
    pub(super) fn new(shared: Rc<SharedState>, seed: u64) -> (Self, Port) {
        let mut rng = StdRng::seed_from_u64(seed);
        let server = NodeId::new(rng.random_range(1..=3));
        let port = Port::default();
        let state = ClientState {
            rng,
            session: None,
            sequence: 0,
            published: Vec::new(),
            finished: false,
            server,
        };
        let client = Self {
            port: port.clone(),
            shared,
            state: Rc::new(RefCell::new(state)),
        };
        (client, port)
    }

    /// Returns a handle to the same client for use by a concurrent task, and that task's own port
    /// (its channel to the simulation).
    pub(super) fn fork(&self) -> (Self, Port) {
        let port = Port::default();
        let other = Self {
            port: port.clone(),
            ..self.clone()
        };
        (other, port)
    }

    /// Runs the workload for `role` until the simulation stops.
    pub(super) async fn run(self, role: ClientRole) {
        if role == ClientRole::Mounter {
            self.mount().await;
            if self.shared.scenario.is_some() {
                self.prepare_caching().await;
            }
            return;
        }
        while !self.shared.stopping.get() {
            let think_ms = self.draw(1..120);
            self.sleep(Duration::from_millis(think_ms)).await;
            match role {
                ClientRole::User { file_percent }
                    if self.draw(0..100) < u64::from(file_percent) =>
                {
                    self.use_files().await;
                }
                ClientRole::User { .. } => self.use_directories().await,
                ClientRole::CacheWriter(scenario) => self.change_cached(scenario).await,
                ClientRole::Recoverer if self.shared.scenario.is_some() => {
                    // Leave most of the steps to the readers.
                    self.sleep(SESSION_TTL / 4).await;
                    self.recover_pending().await;
                }
                _ => drop(self.recover_pending().await),
            }
            self.count_operation();
        }
        if role == ClientRole::Recoverer {
            while !self.shared.users_done.get() || self.recover_pending().await {
                self.sleep(Duration::from_millis(50)).await;
            }
            self.sync_all().await;
        }
        self.state.borrow_mut().finished = true;
    }

    async fn mount(&self) {
        let spec = MountSpec {
            path: directories::path(files::MOUNT),
            uri: "mem://simulated".to_owned(),
            options: BTreeMap::new(),
            credential: Credential::Provider,
            readonly: false,
            capabilities: MountCapabilities::default(),
            bound_to: None,
        };
        loop {
            let session = self.session().await;
            let mounted = self.propose_in(session, Command::Mount(spec.clone())).await;
            if let Ok(Outcome::Mounted { .. }) = mounted {
                return;
            }
        }
    }

    /// Periodically renews the client's session, if it has one, until the client finishes.
    pub(super) async fn keep_alive(self) {
        while !self.shared.all_done.get() && !self.state.borrow().finished {
            self.sleep(SESSION_TTL / 5).await;
            let session = self.state.borrow().session.map(|lease| lease.session);
            if let Some(session) = session {
                self.renew(session).await;
            }
        }
    }

    fn count_operation(&self) {
        let operations = &self.shared.operations;
        operations.set(operations.get() + 1);
    }

    fn draw(&self, range: std::ops::Range<u64>) -> u64 {
        self.state.borrow_mut().rng.random_range(range)
    }

    fn choose<T: Clone>(&self, items: &[T]) -> T {
        items[self.draw(0..items.len() as u64) as usize].clone()
    }

    fn with_probability(&self, percent: u64) -> bool {
        self.draw(0..100) < percent
    }

    async fn sleep(&self, time: Duration) {
        self.port.request(PortRequest::Sleep(time)).await;
    }

    async fn backoff(&self) {
        let millis = self.draw(BACKOFF_MS);
        self.sleep(Duration::from_millis(millis)).await;
    }

    /// Switches to another server after a failed request: `hint` if it is a known server, otherwise
    /// a random one.
    fn switch_server(&self, hint: Option<NodeId>) {
        let servers = self.shared.servers.borrow();
        let mut state = self.state.borrow_mut();
        let random_server = state.rng.random_range(0..servers.len().max(1));
        let random_server = servers
            .get(random_server)
            .copied()
            .unwrap_or(NodeId::new(1));
        state.server = hint
            .filter(|hint| servers.contains(hint))
            .unwrap_or(random_server);
    }

    // ---- requests ----

    /// Proposes a command, retrying until it gets an outcome. Returns the outcome and the number of
    /// attempts.
    async fn propose_with_retry(
        &self,
        context: RequestContext,
        command: &Command,
    ) -> (Outcome, u32) {
        let payload = Namespace::encode(&context, command);
        for attempts in 1.. {
            let server = self.state.borrow().server;
            let response = self
                .port
                .request(PortRequest::Propose(server, payload.clone()))
                .await;
            match response {
                PortResponse::Proposed(Ok(outcome)) => return (outcome, attempts),
                PortResponse::Proposed(Err(StoreError::NotLeader { leader })) => {
                    self.switch_server(leader)
                }
                _ => self.switch_server(None),
            }
            self.backoff().await;
        }
        (Outcome::SessionExpired, u32::MAX)
    }

    fn context(&self, id: RequestId, user: u128) -> RequestContext {
        RequestContext {
            cluster: ClusterId::new(7),
            incarnation: Incarnation::new(1),
            id,
            principal: Principal {
                user: user.to_string(),
                ..Principal::default()
            },
            now: Timestamp::from_millis(0),
            ..RequestContext::default()
        }
    }

    /// Returns the current session, opening one if necessary.
    async fn session(&self) -> SessionId {
        loop {
            if let Some(lease) = self.state.borrow().session {
                return lease.session;
            }
            let sent_at = self.shared.now.get();
            let nonce = self.shared.next_id();
            let command = Command::OpenSession {
                nonce,
                ttl: SESSION_TTL,
            };
            let context = self.context(RequestId::default(), 0);
            let (outcome, _) = self.propose_with_retry(context, &command).await;
            if let Outcome::SessionOpened { session } = outcome {
                let mut state = self.state.borrow_mut();
                state.sequence = 0;
                let until = sent_at + SESSION_TTL.mul_f64(USABLE_LEASE_FRACTION);
                state.session = Some(Lease { session, until });
            }
        }
    }

    fn drop_session(&self, session: SessionId) {
        let mut state = self.state.borrow_mut();
        state.session.take_if(|lease| lease.session == session);
    }

    async fn renew(&self, session: SessionId) {
        let sent_at = self.shared.now.get();
        let id = RequestId {
            session,
            ..RequestId::default()
        };
        let context = self.context(id, 0);
        let (outcome, _) = self
            .propose_with_retry(context, &Command::KeepSession)
            .await;
        if outcome == Outcome::SessionExpired {
            self.drop_session(session);
        }
        let mut state = self.state.borrow_mut();
        if let Some(lease) = state
            .session
            .as_mut()
            .filter(|lease| lease.session == session)
        {
            lease.until = lease
                .until
                .max(sent_at + SESSION_TTL.mul_f64(USABLE_LEASE_FRACTION));
        }
    }

    /// Proposes a command in `session`, which must hold any unfinished write or store operation
    /// that the command refers to.
    async fn propose_in(&self, session: SessionId, command: Command) -> Result<Outcome, NoOutcome> {
        self.propose_as(session, command, 0).await
    }

    async fn propose_as(
        &self,
        session: SessionId,
        command: Command,
        user: u128,
    ) -> Result<Outcome, NoOutcome> {
        let id = {
            let mut state = self.state.borrow_mut();
            if state.session.is_none_or(|lease| lease.session != session) {
                return Err(NoOutcome::NotApplied);
            }
            state.sequence += 1;
            RequestId {
                session,
                sequence: state.sequence,
                first_unacked: state.sequence,
            }
        };
        let (outcome, attempts) = self
            .propose_with_retry(self.context(id, user), &command)
            .await;
        if outcome != Outcome::SessionExpired {
            self.shared.cached_reads.borrow_mut().on_outcome(id);
            return Ok(outcome);
        }
        self.drop_session(session);
        match attempts {
            1 => Err(NoOutcome::NotApplied),
            _ => Err(NoOutcome::Unknown),
        }
    }

    /// Runs a linearizable query, retrying until it succeeds.
    async fn query(&self, query: Query) -> QueryResponse {
        loop {
            let server = if self.shared.scenario.is_some() {
                // A follower holds every response, which would slow down the writer's rounds.
                self.switch_server(self.shared.leader.get());
                self.state.borrow().server
            } else if self.with_probability(40) {
                self.state.borrow().server
            } else {
                self.switch_server(None);
                self.state.borrow().server
            };
            let request = PortRequest::Query(server, Principal::default(), query.clone());
            let response = self.port.request(request).await;
            if let PortResponse::Queried(Ok(query_response)) = response {
                return query_response;
            }
            self.switch_server(None);
            self.backoff().await;
        }
    }

    /// Returns the timeout for a store request sent now, renewing the session if its lease is about
    /// to expire. Returns `None` if the lease has run out.
    async fn request_timeout(&self, session: SessionId) -> Option<Duration> {
        let remaining = || {
            let lease = self.state.borrow().session;
            let lease = lease.filter(|lease| lease.session == session)?;
            Some(lease.until.saturating_sub(self.shared.now.get()))
        };
        if remaining()? < STORE_REQUEST_TIMEOUT {
            self.renew(session).await;
        }
        let request_timeout = remaining()?.min(STORE_REQUEST_TIMEOUT);
        (request_timeout > Duration::from_millis(20)).then_some(request_timeout)
    }
}
