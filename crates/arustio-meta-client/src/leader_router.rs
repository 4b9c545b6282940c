//! Routes each request to a metadata server that can serve it.
//!
//! This module decides which server to use ([`RouteTarget`]), how long to wait for it before trying
//! another, and when to give up. The caller decides whether a retry is safe. Most requests can
//! always be retried, because they are read-only or carry an ID under which they are applied once.
//! Others ([`RetryPolicy::IfNotExecuted`]) are retried only if the earlier attempts certainly had
//! no effect.
//!
//! If the leader is unknown, all servers are probed concurrently and the first that claims to be
//! the leader is used, so a server that is down causes no delay. Concurrent requests share one such
//! discovery (single-flight). A leader that does not respond gets a longer timeout on each attempt,
//! because it may only be slow. Likewise, a new client keeps probing a server that has accepted its
//! connection until the request times out.
//!
//! If the leader is unreachable, requests go to a follower that forwards them. A forwarded response
//! starts a background probe, so the client returns to the direct route as soon as there is one,
//! and no request waits for that check.
//!
//! Invariant: a request is *in doubt* from the first attempt that may have reached a server and was
//! not clearly rejected. No later failure changes that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client_core::config::ClientConfig;
use arustio_client_core::error::Result as FsResult;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_proto::convert::check_peer_format;
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::FORWARDED_TO_MEMBER;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{Channel, is_connect_error, is_connect_timeout};
use arustio_transport::tls::TlsError;
use arustio_types::{Backoff, Classify, ClusterId, ErrorKind, Incarnation, NodeId};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::ClusterIdentity;
use super::any_rpc::{AnyMessage, AnyRpc, downcast};
use super::request_error::{RequestFailure, ServerError, ServerErrors, clean_message};
use super::server_directory::ServerDirectory;

const RETRY_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(50),
    max: Duration::from_secs(1),
};
/// The timeout of a request's first attempt, if the server has responded before. It is longer than
/// a Raft election, so that a failed leader has been replaced by the time the attempt times out.
const INITIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time allowed for a server's first response, in addition to the connect timeout.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long leader discovery waits for the other servers after one has responded that it is not the
/// leader.
const DISCOVERY_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// The maximum number of consecutive retries without backoff. Leader hints can form a cycle.
const MAX_IMMEDIATE_RETRIES: u32 = 3;

/// Which servers can serve a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteTarget {
    /// Only the Raft leader can serve the request, directly or through a follower that forwards it.
    Leader,
    /// The request goes to the leader if the leader is known. Otherwise it goes to any server,
    /// which must make sure that its state is up to date before it responds.
    PreferLeader,
    /// Any metadata server can serve the request.
    Any,
}

/// When a failed request may be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryPolicy {
    /// The request is idempotent and can always be retried.
    Always,
    /// The request is retried only if it is certain that no earlier attempt was executed.
    IfNotExecuted,
}

/// The routing and retry options of one request.
#[derive(Debug, Clone, Copy)]
pub struct CallOptions {
    pub(crate) target: RouteTarget,
    pub(crate) retry: RetryPolicy,
    /// The total timeout, including retries.
    pub(crate) timeout: Duration,
    /// The number of earlier attempts that may have reached a server.
    pub(crate) prior_attempts: u32,
}

impl CallOptions {
    /// Creates the options for a request that has not been sent before.
    pub fn new(target: RouteTarget, retry: RetryPolicy, timeout: Duration) -> Self {
        Self {
            target,
            retry,
            timeout,
            prior_attempts: 0,
        }
    }
}

/// A successful response, and how it was obtained.
#[derive(Debug)]
pub struct RoutedResponse<T> {
    /// The response message.
    pub value: T,
    /// The number of attempts that may have reached a server, including the successful one.
    pub(crate) attempts: u32,
    /// The address of the server that responded.
    pub server: String,
}

/// Sends requests to the metadata servers, with leader discovery and retries.
#[derive(Debug)]
pub struct LeaderRouter {
    servers: Mutex<ServerDirectory>,
    connect_timeout: Duration,
    request_timeout: Duration,
    entropy: Arc<Entropy>,
    /// The total number of retries of all requests.
    retries: AtomicU64,
    /// The end time and result of the last leader discovery. The task that runs a discovery holds
    /// the lock, and the others wait and share its result.
    last_discovery: tokio::sync::Mutex<Option<(Instant, Arc<Discovery>)>>,
    /// The background probe for a direct route to the leader. It ends within the connect timeout.
    probe: Mutex<JoinSet<()>>,
}

/// The text in the transport's error message when the peer does not use gRPC.
const NOT_GRPC_MARKER: &str = "mapped from HTTP status";
/// The text in the transport's error message when the request's gRPC timeout expires.
const GRPC_TIMEOUT_MARKER: &str = "Timeout expired";

/// The result of probing all servers to find the leader.
#[derive(Debug, Default)]
struct Discovery {
    leader: Option<String>,
    /// The servers that responded and are not the leader.
    followers: Vec<String>,
    /// The `followers` that know a leader and forward requests to it.
    relays: Vec<String>,
    /// The error from a server that rejected this client's credentials, or that failed the TLS
    /// handshake.
    auth_failure: Option<Failure>,
    server_errors: ServerErrors,
}

/// One failed attempt of a request.
#[derive(Debug)]
struct FailedAttempt {
    failure: Failure,
    /// Whether the request certainly did not reach the server.
    unsent: bool,
}

impl FailedAttempt {
    fn from_status(server: &str, status: &tonic::Status) -> Self {
        let mut failure = Failure::from(status);
        if let Some(error) = TlsError::find(status) {
            failure.kind = error.kind();
            failure.message = format!("cannot connect securely to {server}: {error}");
        }
        let is_expired = !failure.from_service && failure.message.contains(GRPC_TIMEOUT_MARKER);
        if is_expired || is_connect_timeout(status) {
            failure.kind = ErrorKind::Timeout;
        }
        let unsent = is_connect_error(status);
        Self { failure, unsent }
    }

    /// Returns whether the server failed the TLS handshake. Other servers may still be usable, so
    /// this fails a request only if none of them responds.
    fn is_untrusted(&self) -> bool {
        !self.failure.from_service && self.failure.kind == ErrorKind::Unauthenticated
    }

    /// Returns whether the attempt timed out without a response from the metadata service.
    fn timed_out(&self) -> bool {
        !self.failure.from_service && self.failure.kind == ErrorKind::Timeout
    }

    fn to_server_error(&self) -> ServerError {
        let failure = &self.failure;
        if self.unsent {
            return ServerError::Unreachable(clean_message(&failure.message));
        }
        if failure.message.contains(NOT_GRPC_MARKER) {
            let message = "this is not the gRPC port of an arustio-server; the server prints that \
                         address when it starts (`ready: grpc ...`)";
            return ServerError::WrongPort(message.to_owned());
        }
        if !failure.from_service {
            return ServerError::NoResponse(clean_message(&failure.message));
        }
        if failure.not_leader {
            return ServerError::NotLeader(failure.leader.clone());
        }
        if failure.kind == ErrorKind::Timeout || failure.undecided {
            // The server gave up just before this client did. Its advice to retry has been followed.
            let reason = failure.message.split("; ").next().unwrap_or_default();
            return ServerError::Undecided(reason.to_owned());
        }
        ServerError::Unavailable(failure.message.clone())
    }

    /// Like [`Self::to_server_error`], for a client that has never reached a metadata server. If the
    /// peer accepted the connection and then broke it, the likely cause is a wrong port.
    fn to_first_contact_error(&self) -> ServerError {
        match self.to_server_error() {
            // A block node responds with `Unsupported`, and explains that itself.
            ServerError::NoResponse(reason) if self.failure.kind == ErrorKind::Unsupported => {
                ServerError::WrongPort(reason)
            }
            ServerError::NoResponse(reason) if !self.timed_out() => {
                ServerError::WrongPort(format!(
                    "{reason}; the peer does not look like a metadata server; check that this is \
                     the gRPC port (`ready: grpc ...`, 7411 by default) and not the frame port \
                     or the HTTP port"
                ))
            }
            error => error,
        }
    }

    /// Returns whether the server rejected this client's credentials, and so executed nothing.
    fn is_auth_failure(&self) -> bool {
        self.failure.from_service && self.failure.kind == ErrorKind::Unauthenticated
    }

    /// Returns whether the server responded with an error that a retry cannot fix.
    fn is_final(&self) -> bool {
        let kind = self.failure.kind();
        self.failure.from_service && !matches!(kind, ErrorKind::Unavailable | ErrorKind::Timeout)
    }

    /// Returns the error if the metadata service reported that it is temporarily unable to execute
    /// the request. Returns `None` for any other failure, such as a connection error or a response
    /// that the server is not the leader.
    fn into_transient_failure(self) -> Option<Failure> {
        let failure = self.failure;
        (failure.from_service && !failure.not_leader && !failure.undecided).then_some(failure)
    }

    /// Returns whether the request may have been executed, or may still be.
    fn is_in_doubt(&self) -> bool {
        let failure = &self.failure;
        if !failure.from_service {
            return !self.unsent;
        }
        failure.undecided || failure.kind == ErrorKind::Timeout
    }
}

/// The retry state of one request.
#[derive(Debug)]
struct CallState {
    call: CallOptions,
    started: Instant,
    /// The number of backoff delays so far.
    backoffs: u32,
    immediate_retries: u32,
    timeouts: u32,
    /// The number of leader discoveries in which all servers were busy.
    busy_discoveries: u32,
    attempts_in_doubt: u32,
    transient_failure: Option<Failure>,
    /// An authentication failure from the last discovery, if no server accepted this client.
    auth_failure: Option<Failure>,
    server_errors: ServerErrors,
    /// The servers that this request has already tried, so that the others are tried first.
    tried_servers: Vec<String>,
}

impl CallState {
    fn new(call: CallOptions) -> Self {
        Self {
            call,
            started: Instant::now(),
            backoffs: 0,
            immediate_retries: 0,
            timeouts: 0,
            busy_discoveries: 0,
            attempts_in_doubt: call.prior_attempts,
            transient_failure: None,
            auth_failure: None,
            server_errors: ServerErrors::default(),
            tried_servers: Vec::new(),
        }
    }

    fn time_left(&self) -> Duration {
        self.call.timeout.saturating_sub(self.started.elapsed())
    }

    /// Returns the timeout for the next attempt. For an idempotent request, `base_timeout` doubles
    /// after each timeout, up to 16 times its value. Any other request gets all the remaining time.
    fn attempt_timeout(&self, base_timeout: Duration) -> Duration {
        match self.call.retry {
            RetryPolicy::Always => self
                .time_left()
                .min(base_timeout * (1 << self.timeouts.min(4))),
            RetryPolicy::IfNotExecuted => self.time_left(),
        }
    }

    /// Builds the request's final error, moving the collected errors out of this state.
    fn take_failure(&mut self, final_failure: Option<Failure>) -> RequestFailure {
        RequestFailure {
            final_failure: final_failure.map(Box::new),
            transient_failure: self.transient_failure.take().map(Box::new),
            in_doubt: self.attempts_in_doubt > 0,
            server_errors: std::mem::take(&mut self.server_errors),
            waited: self.started.elapsed(),
        }
    }
}

impl LeaderRouter {
    /// Creates a router. It connects to servers lazily.
    ///
    /// # Errors
    /// `InvalidArgument` if an address is malformed or none is configured.
    pub fn new(
        config: &ClientConfig,
        credentials: Credentials,
        entropy: Arc<Entropy>,
    ) -> FsResult<Arc<Self>> {
        let random = usize::try_from(entropy.bits() >> 96).unwrap_or_default();
        Ok(Arc::new(Self {
            servers: Mutex::new(ServerDirectory::new(config, credentials, random)?),
            connect_timeout: config.connect_timeout,
            request_timeout: config.request_timeout,
            entropy,
            retries: AtomicU64::new(0),
            last_discovery: tokio::sync::Mutex::default(),
            probe: Mutex::default(),
        }))
    }

    /// Returns the total number of retries after a server did not respond or could not serve a
    /// request.
    pub(crate) fn retry_count(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    /// Returns the cluster identity of the first server that responded, if any has.
    pub(crate) fn known_identity(&self) -> Option<ClusterIdentity> {
        self.servers.lock().identity()
    }

    /// Returns the cluster identity of the first server that responded, probing for up to
    /// `timeout`.
    pub(crate) async fn identity(
        &self,
        timeout: Duration,
    ) -> Result<ClusterIdentity, RequestFailure> {
        let mut state = CallState::new(CallOptions::new(
            RouteTarget::Any,
            RetryPolicy::Always,
            timeout,
        ));
        loop {
            if self.known_identity().is_none() {
                self.discover(&mut state).await;
            }
            match self.known_identity() {
                Some(identity) => return Ok(identity),
                None => self.back_off(&mut state).await?,
            }
        }
    }

    /// Sends `request` to a suitable server, and retries until it succeeds, fails permanently or
    /// times out. `request` receives the channel and the timeout of one attempt.
    pub async fn call<T, F>(
        self: &Arc<Self>,
        call: CallOptions,
        request: impl Fn(Channel, Duration) -> F + Send + Sync,
    ) -> Result<RoutedResponse<T>, RequestFailure>
    where
        T: Send + 'static,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        let routed = self.route(call, &request).await?;
        Ok(RoutedResponse {
            value: downcast(routed.value),
            attempts: routed.attempts,
            server: routed.server,
        })
    }

    /// Sends `message`, which must be idempotent, like [`call`](Self::call) and returns the response.
    pub(crate) async fn query<M, T, F>(
        self: &Arc<Self>,
        target: RouteTarget,
        message: M,
        send: impl Fn(Channel, tonic::Request<M>) -> F + Send + Sync,
    ) -> FsResult<T>
    where
        M: Clone + Send + Sync,
        T: Send + 'static,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        let call = CallOptions::new(target, RetryPolicy::Always, self.request_timeout);
        let attempt = |channel, time_left| send(channel, request(message.clone(), time_left));
        let response = self.call(call, attempt).await;
        Ok(response.map_err(RequestFailure::into_query_error)?.value)
    }

    fn route<'a>(
        self: &'a Arc<Self>,
        call: CallOptions,
        request: &'a dyn AnyRpc,
    ) -> BoxFuture<'a, Result<RoutedResponse<AnyMessage>, RequestFailure>> {
        Box::pin(async move {
            let _phase = arustio_client_core::telemetry::timing::metadata();
            let mut state = CallState::new(call);
            loop {
                let cached = self.cached_server(call.target);
                let was_cached = cached.is_some();
                let candidate = match cached {
                    None => self.discover_server(&mut state).await,
                    cached => cached,
                };
                let Some(server) = candidate else {
                    self.back_off(&mut state).await?;
                    continue;
                };
                let attempt_timeout = state.attempt_timeout(self.base_timeout(&server));
                match self.attempt(&server, attempt_timeout, request).await {
                    Ok(response) => {
                        self.record_success(call.target, &server, forwarded_to(&response));
                        return Ok(RoutedResponse {
                            value: response.into_inner(),
                            attempts: state.attempts_in_doubt + 1,
                            server,
                        });
                    }
                    Err(failed) => {
                        self.prepare_retry(&mut state, server, was_cached, failed)
                            .await?
                    }
                }
            }
        })
    }

    /// Sends a request that only `server` can execute, without retries. If `server` is unreachable,
    /// sends the request to another metadata server, which forwards it to `server` using the Raft
    /// member ID.
    pub async fn call_server<T, F>(
        &self,
        server: &str,
        timeout: Duration,
        request: impl Fn(Channel, Duration) -> F + Send + Sync,
    ) -> Result<T, RequestFailure>
    where
        T: Send + 'static,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        let message = self.route_to_server(server, timeout, &request).await?;
        Ok(downcast(message))
    }

    fn route_to_server<'a>(
        &'a self,
        server: &'a str,
        timeout: Duration,
        request: &'a dyn AnyRpc,
    ) -> BoxFuture<'a, Result<AnyMessage, RequestFailure>> {
        Box::pin(async move {
            let mut state = CallState::new(CallOptions::new(
                RouteTarget::Any,
                RetryPolicy::IfNotExecuted,
                timeout,
            ));
            let mut failed = match self.attempt(server, timeout, request).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(failed) => failed,
            };
            let relay = self.cached_server(RouteTarget::Leader);
            if let Some(relay) = relay.filter(|relay| failed.unsent && relay != server) {
                match self.attempt(&relay, state.time_left(), request).await {
                    Ok(response) => return Ok(response.into_inner()),
                    Err(relayed) if relayed.is_final() => failed = relayed,
                    // The direct error is more useful: it names the server that is unreachable.
                    Err(_) => {}
                }
            }
            state.attempts_in_doubt = u32::from(failed.is_in_doubt());
            state.server_errors.record(server, failed.to_server_error());
            let is_final = failed.failure.from_service || failed.is_untrusted();
            let final_failure = is_final.then_some(failed.failure);
            Err(state.take_failure(final_failure))
        })
    }

    /// Records a failed attempt and backs off if necessary. Returns `Ok` when the next attempt may
    /// start, or an error if the request must not be retried. `was_cached` means that `server` was
    /// remembered from earlier requests, which allows an immediate retry.
    async fn prepare_retry(
        &self,
        state: &mut CallState,
        server: String,
        was_cached: bool,
        failed: FailedAttempt,
    ) -> Result<(), RequestFailure> {
        // The server has the same deadline, so either side may report the timeout.
        let timed_out = !failed.unsent && failed.failure.kind == ErrorKind::Timeout;
        state.timeouts += u32::from(timed_out);
        state.attempts_in_doubt += u32::from(failed.is_in_doubt());
        state
            .server_errors
            .record(&server, failed.to_server_error());
        if failed.is_final() {
            return Err(state.take_failure(Some(failed.failure)));
        }
        if state.call.retry == RetryPolicy::IfNotExecuted && state.attempts_in_doubt > 0 {
            return Err(state.take_failure(None));
        }
        if failed.failure.overloaded {
            // Searching for another leader would only add load.
            state.transient_failure = Some(failed.failure);
            return self.back_off(state).await;
        }
        let hinted = self.record_failure(&server, &failed.failure);
        state.transient_failure = failed.into_transient_failure();
        state.tried_servers.push(server);
        state.immediate_retries += 1;
        if (hinted || was_cached)
            && state.immediate_retries <= MAX_IMMEDIATE_RETRIES
            && !state.time_left().is_zero()
        {
            self.retries.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.back_off(state).await
    }

    /// Updates the server directory after a failed attempt. Returns `true` if the failure has a
    /// leader hint that is worth following.
    fn record_failure(&self, server: &str, failure: &Failure) -> bool {
        let mut servers = self.servers.lock();
        let now = Instant::now();
        if !failure.from_service {
            servers.record_failure(server, now);
            return false;
        }
        servers.clear_leader(server);
        servers.drop_relay(server);
        let leader = failure.leader.as_deref();
        let usable = leader.filter(|leader| servers.accept_hint(server, leader, now));
        usable
            .inspect(|leader| servers.set_leader(leader))
            .is_some()
    }

    /// Records a successful response from `server`, which may have forwarded the request.
    fn record_success(
        self: &Arc<Self>,
        target: RouteTarget,
        server: &str,
        forwarded_to: Option<NodeId>,
    ) {
        let mut servers = self.servers.lock();
        servers.record_response(server);
        let Some(leader) = forwarded_to else {
            if target == RouteTarget::Leader {
                servers.set_leader(server);
            }
            return;
        };
        if servers.record_forwarded(server, leader, Instant::now()) {
            drop(servers);
            self.probe_for_leader();
        }
    }

    /// Searches for a direct route to the leader in the background, and cancels an earlier search.
    fn probe_for_leader(self: &Arc<Self>) {
        let router = Arc::clone(self);
        let mut probe = JoinSet::new();
        probe.spawn(async move {
            router
                .probe_servers(router.connect_timeout + FIRST_RESPONSE_TIMEOUT)
                .await;
        });
        *self.probe.lock() = probe;
    }

    fn base_timeout(&self, server: &str) -> Duration {
        if self.servers.lock().is_responsive(server) {
            INITIAL_ATTEMPT_TIMEOUT
        } else {
            self.connect_timeout + FIRST_RESPONSE_TIMEOUT
        }
    }

    /// Sleeps before the next attempt, or fails the request if too little time is left.
    ///
    /// If no server was ever reached, the request is retried for no longer than the connect
    /// timeout. No attempt starts just before the deadline: it could time out, and the caller would
    /// then not know whether the request was executed.
    async fn back_off(&self, state: &mut CallState) -> Result<(), RequestFailure> {
        if let Some(auth_failure) = state.auth_failure.take() {
            return Err(state.take_failure(Some(auth_failure)));
        }
        let known = self.servers.lock().identity().is_some();
        let reached = known || state.attempts_in_doubt > 0 || state.server_errors.any_running();
        let max_wait = if reached {
            state.call.timeout
        } else {
            self.connect_timeout.min(state.call.timeout)
        };
        let delay = RETRY_BACKOFF.delay(state.backoffs);
        if max_wait.saturating_sub(state.started.elapsed()) <= delay + FIRST_RESPONSE_TIMEOUT {
            return Err(state.take_failure(None));
        }
        self.retries.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(self.entropy.jitter(delay)).await;
        state.backoffs += 1;
        state.immediate_retries = 0;
        Ok(())
    }

    fn cached_server(&self, target: RouteTarget) -> Option<String> {
        let servers = self.servers.lock();
        match target {
            RouteTarget::Leader | RouteTarget::PreferLeader => servers.leader_or_relay(),
            RouteTarget::Any => servers.preferred(),
        }
    }

    /// Probes all metadata servers for their roles, and returns the address of one that can serve
    /// the request, if there is one.
    async fn discover_server(&self, state: &mut CallState) -> Option<String> {
        let discovery = self.discover(state).await?;
        if discovery.leader.is_some() {
            return discovery.leader.clone();
        }
        let candidates = match state.call.target {
            // A mutation that times out is in doubt, so do not send one just before the deadline.
            RouteTarget::Leader if state.time_left() <= FIRST_RESPONSE_TIMEOUT => return None,
            RouteTarget::Leader => &discovery.relays,
            RouteTarget::PreferLeader | RouteTarget::Any => &discovery.followers,
        };
        // Try each candidate once, and then start over.
        let untried = candidates
            .iter()
            .find(|other| !state.tried_servers.contains(other));
        if untried.is_none() {
            state.tried_servers.clear();
        }
        untried.or_else(|| candidates.first()).cloned()
    }

    /// Probes all servers for their roles. Concurrent callers share one discovery. Returns `None`
    /// if waiting for another caller's discovery times out.
    async fn discover(&self, state: &mut CallState) -> Option<Arc<Discovery>> {
        let requested_at = Instant::now();
        let lock = timeout(state.time_left(), self.last_discovery.lock());
        let mut last_discovery = lock.await.ok()?;
        let base_timeout = self.connect_timeout + FIRST_RESPONSE_TIMEOUT;
        let time_limit = base_timeout * (1 << state.busy_discoveries.min(2));
        let time_limit = time_limit.min(state.time_left());
        let shared = last_discovery
            .as_ref()
            .filter(|(ended, _)| *ended >= requested_at);
        let discovery = match shared {
            Some((_, discovery)) => Arc::clone(discovery),
            None => {
                let discovery = Arc::new(self.probe_servers(time_limit).await);
                *last_discovery = Some((Instant::now(), Arc::clone(&discovery)));
                discovery
            }
        };
        state.server_errors.extend(&discovery.server_errors);
        state.busy_discoveries += u32::from(discovery.server_errors.all_busy());
        state.auth_failure.clone_from(&discovery.auth_failure);
        Some(discovery)
    }

    fn probe_servers(&self, time_limit: Duration) -> BoxFuture<'_, Discovery> {
        Box::pin(async move {
            let mut probed = self.servers.lock().all();
            let hello = |server: &String| self.hello(server.clone(), time_limit);
            let mut hellos: FuturesUnordered<_> = probed.iter().map(hello).collect();
            let mut deadline = Instant::now() + time_limit;
            let mut discovery = Discovery::default();
            let mut silent = probed.clone();
            while let Ok(Some((server, result))) = timeout_at(deadline, hellos.next()).await {
                if !result.as_ref().is_err_and(FailedAttempt::timed_out) {
                    silent.retain(|other| *other != server);
                }
                let error = match result {
                    Ok(hello) if hello.is_leader => {
                        discovery.leader = Some(server);
                        return discovery;
                    }
                    Ok(wire::HelloResponse { leader, .. }) => {
                        deadline = deadline.min(Instant::now() + DISCOVERY_GRACE_PERIOD);
                        discovery.followers.push(server.clone());
                        if !leader.is_empty() {
                            discovery.relays.push(server.clone());
                        }
                        let hinted = || {
                            self.servers
                                .lock()
                                .accept_hint(&server, &leader, Instant::now())
                        };
                        if !probed.contains(&leader) && hinted() {
                            hellos.push(self.hello(leader.clone(), time_limit));
                            probed.push(leader.clone());
                        }
                        ServerError::NotLeader(Some(leader).filter(|leader| !leader.is_empty()))
                    }
                    Err(failed) => {
                        let error = match self.servers.lock().identity() {
                            Some(_) => failed.to_server_error(),
                            None => failed.to_first_contact_error(),
                        };
                        if failed.is_auth_failure() || failed.is_untrusted() {
                            discovery.auth_failure = Some(failed.failure);
                        }
                        error
                    }
                };
                discovery.server_errors.record(&server, error);
            }
            // A probe that the request's deadline cut short does not show that a server is busy.
            silent.retain(|server| {
                time_limit >= FIRST_RESPONSE_TIMEOUT && self.servers.lock().has_accepted(server)
            });
            for server in silent {
                discovery.server_errors.record(&server, ServerError::Busy);
            }
            if !discovery.followers.is_empty() {
                discovery.auth_failure = None;
            }
            if let Some(relay) = discovery.relays.first() {
                self.servers.lock().offer_relay(relay);
            }
            discovery
        })
    }

    /// Sends a `Hello` RPC to `server` and records the result in the server directory.
    async fn hello(
        &self,
        server: String,
        time_limit: Duration,
    ) -> (String, Result<wire::HelloResponse, FailedAttempt>) {
        let send = |channel, time_left| async move {
            let hello = wire::HelloRequest::current();
            let mut service = MetadataServiceClient::new(channel);
            service.hello(request(hello, time_left)).await
        };
        let result = self.attempt(&server, time_limit, &send).await;
        let result =
            result.and_then(|hello| self.record_hello(&server, downcast(hello.into_inner())));
        if result.is_err() {
            self.servers.lock().record_failure(&server, Instant::now());
        }
        (server, result)
    }

    /// Records the role that `server` reported. Fails if it belongs to another cluster or uses an
    /// older protocol.
    fn record_hello(
        &self,
        server: &str,
        hello: wire::HelloResponse,
    ) -> Result<wire::HelloResponse, FailedAttempt> {
        check_peer_format(hello.command_format, "the server's protocol").map_err(|error| {
            let failure = Failure::of(&error);
            let unsent = false;
            FailedAttempt { failure, unsent }
        })?;
        let cluster = ClusterId::new(hello.cluster.map(u128::from).unwrap_or_default());
        let incarnation = Incarnation::new(hello.incarnation);
        let mut servers = self.servers.lock();
        if !servers.check_cluster(ClusterIdentity {
            cluster,
            incarnation,
        }) {
            let message = format!("belongs to a different cluster ({cluster})");
            let failure = Failure::new(ErrorKind::Conflict, message);
            let unsent = false;
            return Err(FailedAttempt { failure, unsent });
        }
        servers.record_response(server);
        if hello.is_leader {
            servers.set_leader(server)
        } else {
            servers.clear_leader(server)
        }
        Ok(hello)
    }

    async fn attempt(
        &self,
        server: &str,
        time_limit: Duration,
        request: &dyn AnyRpc,
    ) -> Result<tonic::Response<AnyMessage>, FailedAttempt> {
        let channel = self.servers.lock().channel(server);
        let channel = channel.map_err(|error| {
            let mut failure = Failure::of(&error);
            // An address that the credentials exclude is skipped like an unreachable one.
            if failure.kind == ErrorKind::Unauthenticated {
                (failure.kind, failure.from_service) = (ErrorKind::Unavailable, false);
            }
            let unsent = true;
            FailedAttempt { failure, unsent }
        })?;
        let try_once =
            async || match timeout(time_limit, request.send(channel.clone(), time_limit)).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(status)) => Err(FailedAttempt::from_status(server, &status)),
                Err(_) => {
                    let message = format!("no response within {:.1} s", time_limit.as_secs_f64());
                    let mut failure = Failure::new(ErrorKind::Timeout, message);
                    failure.from_service = false;
                    let unsent = false;
                    Err(FailedAttempt { failure, unsent })
                }
            };
        match try_once().await {
            // A server that has just restarted requires a new token, which the first attempt did
            // not have.
            Err(failed) if failed.is_auth_failure() => {
                channel.reload_token();
                try_once().await
            }
            result => result,
        }
    }
}

/// Wraps `message` in a request with a gRPC timeout, so that the server stops working on it when
/// the client stops waiting.
pub fn request<T>(message: T, deadline: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline);
    request
}

/// Returns the member that executed the request, if the server forwarded it.
fn forwarded_to<T>(response: &tonic::Response<T>) -> Option<NodeId> {
    let member = response.metadata().get(FORWARDED_TO_MEMBER)?;
    member.to_str().ok()?.parse().ok().map(NodeId::new)
}
