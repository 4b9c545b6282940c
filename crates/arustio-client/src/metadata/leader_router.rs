//! The way of a request to the server that can answer it.
//!
//! Three things are decided here: whom to ask ([`Want`]), how long to wait for one server
//! before another is tried, and when to give up. What repeating means for the request is
//! the caller's: most may be repeated freely, because they ask or carry an id under which
//! they are applied once; some ([`Repeat::Undone`]) only after a server has said that
//! nothing was done.
//!
//! Nobody knows who leads: all servers are asked at once, and the first that says it does
//! is taken, so that one that is switched off costs no time. Those who ask meanwhile share
//! that look. A leader that does not answer is given longer each time, because it may be
//! slow and not gone.
//!
//! If the leader is unreachable, requests go to a follower that forwards them (ADR 0044). A
//! forwarded response starts a background probe, so the client returns to the direct route as soon
//! as there is one, and no request waits for that check.
//!
//! Invariant: a request is *undecided* from the first try that may have reached a server
//! and was not answered with a plain no; nothing that comes later undoes that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_proto::convert::COMMAND_FORMAT;
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::FORWARDED_TO_MEMBER;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_types::{Backoff, Classify, ClusterId, ErrorKind, Incarnation, NodeId};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::ClusterIdentity;
use super::server_directory::ServerDirectory;
use super::trouble::{ConnectError, Failed, Troubles, plain};
use crate::config::ClientConfig;
use crate::entropy::Entropy;
use crate::error::Result as FsResult;
use crate::net::{Channel, is_connect_error};

const PAUSES: Backoff = Backoff {
    initial: Duration::from_millis(50),
    max: Duration::from_secs(1),
};
/// How long a server that has answered before is waited for at first: longer than an
/// election takes, so that there is somebody else to ask then.
const PATIENCE: Duration = Duration::from_secs(2);
/// What a server that has not answered yet may take beside making the connection.
const FIRST_ANSWER: Duration = Duration::from_millis(300);
/// How long the others are waited for once one has answered that it does not lead.
const GRACE: Duration = Duration::from_millis(500);
/// Tries in a row without a pause: hints may lead in a circle.
const MOST_HOPS: u32 = 3;

/// Which server will do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Want {
    /// The leader, directly or through a follower.
    Leader,
    /// The one that leads, or else any that can find out what is newest.
    Newest,
    /// Any.
    Any,
}

/// Whether a request may be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Always.
    Freely,
    /// After a server has said that it did nothing.
    Undone,
}

/// How a request is carried out.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    pub(crate) want: Want,
    pub(crate) repeat: Repeat,
    /// Repeats included.
    pub(crate) timeout: Duration,
    /// How often it may have reached a server before.
    pub(crate) sent: u32,
}

impl Call {
    /// A request that was never sent before.
    pub(crate) fn new(want: Want, repeat: Repeat, timeout: Duration) -> Self {
        Self {
            want,
            repeat,
            timeout,
            sent: 0,
        }
    }
}

/// An answer.
#[derive(Debug)]
pub(crate) struct Answered<T> {
    pub(crate) value: T,
    /// How often it may have reached a server, this time included.
    pub(crate) attempts: u32,
    /// Whose answer it is.
    pub(crate) server: String,
}

/// The servers, and how they are asked.
#[derive(Debug)]
pub(crate) struct LeaderRouter {
    servers: Mutex<ServerDirectory>,
    connect_timeout: Duration,
    entropy: Arc<Entropy>,
    /// Tries that were not the first of their request.
    repeats: AtomicU64,
    /// The last look, and when it ended. Locked by whoever looks around: the others wait for
    /// what is seen.
    looked: tokio::sync::Mutex<Option<(Instant, Arc<Seen>)>>,
    /// The background probe for a direct route to the leader. It ends within the connect timeout.
    probe: Mutex<JoinSet<()>>,
}

/// In the transport's words about an answer of something that does not speak gRPC.
const NO_GRPC: &str = "mapped from HTTP status";

/// What a look around has shown.
#[derive(Debug, Default)]
struct Seen {
    leader: Option<String>,
    /// Answered, and do not lead.
    others: Vec<String>,
    /// Those of `others` that know a leader and forward requests to it.
    relays: Vec<String>,
    /// Does not answer whoever this is.
    refusal: Option<Failure>,
    troubles: Troubles,
}

/// A try that failed.
#[derive(Debug)]
struct FailedTry {
    failure: Failure,
    /// It certainly did not reach the server.
    unsent: bool,
}

impl FailedTry {
    fn trouble(&self) -> ConnectError {
        let failure = &self.failure;
        if self.unsent {
            return ConnectError::Unreachable(plain(&failure.message));
        }
        if failure.message.contains(NO_GRPC) {
            let words = "what answers there is not the gRPC port of an arustio-server, whose \
                         first line says where that is (`ready: grpc ...`)";
            return ConnectError::Silent(words.to_owned());
        }
        if !failure.from_service {
            return ConnectError::Silent(plain(&failure.message));
        }
        if failure.not_leader {
            return ConnectError::Follows(failure.leader.clone());
        }
        ConnectError::Unable(failure.message.clone())
    }

    /// The server does not answer whoever this is, and did nothing.
    fn is_refusal(&self) -> bool {
        self.failure.from_service && self.failure.kind == ErrorKind::Unauthenticated
    }

    /// Repeating it does not change the answer.
    fn is_last_word(&self) -> bool {
        let kind = self.failure.kind();
        self.failure.from_service && !matches!(kind, ErrorKind::Unavailable | ErrorKind::Timeout)
    }

    /// What a server said that should have done it, and cannot for now.
    fn unable(self) -> Option<Failure> {
        let failure = self.failure;
        (failure.from_service && !failure.not_leader && !failure.undecided).then_some(failure)
    }

    /// What was asked for may have been done, or may yet be.
    fn is_undecided(&self) -> bool {
        let failure = &self.failure;
        if !failure.from_service {
            return !self.unsent;
        }
        failure.undecided || failure.kind == ErrorKind::Timeout
    }
}

/// One request on its way.
#[derive(Debug)]
struct Run {
    call: Call,
    began: Instant,
    /// Pauses that there were.
    pauses: u32,
    hops: u32,
    late: u32,
    undecided: u32,
    unable: Option<Failure>,
    /// What a server said that does not answer us, when nobody else did.
    refusal: Option<Failure>,
    troubles: Troubles,
    /// Servers that were asked since the last pause.
    asked: Vec<String>,
}

impl Run {
    fn new(call: Call) -> Self {
        Self {
            call,
            began: Instant::now(),
            pauses: 0,
            hops: 0,
            late: 0,
            undecided: call.sent,
            unable: None,
            refusal: None,
            troubles: Troubles::default(),
            asked: Vec::new(),
        }
    }

    fn left(&self) -> Duration {
        self.call.timeout.saturating_sub(self.began.elapsed())
    }

    /// How long to wait for one server: a slow one gets longer each time.
    fn limit(&self, at_first: Duration) -> Duration {
        match self.call.repeat {
            Repeat::Freely => self.left().min(at_first * (1 << self.late.min(4))),
            Repeat::Undone => self.left(),
        }
    }

    /// How it ended; nothing is left to tell after this.
    fn failed(&mut self, last_word: Option<Failure>) -> Failed {
        Failed {
            last_word,
            unable: self.unable.take(),
            undecided: self.undecided > 0,
            troubles: std::mem::take(&mut self.troubles),
            waited: self.began.elapsed(),
        }
    }
}

impl LeaderRouter {
    /// Connects to nobody yet.
    ///
    /// # Errors
    /// `InvalidArgument` for an address that cannot be one.
    pub(crate) fn new(config: &ClientConfig, entropy: Arc<Entropy>) -> FsResult<Arc<Self>> {
        let chance = usize::try_from(entropy.bits() >> 96).unwrap_or_default();
        Ok(Arc::new(Self {
            servers: Mutex::new(ServerDirectory::new(config, chance)?),
            connect_timeout: config.connect_timeout,
            entropy,
            repeats: AtomicU64::new(0),
            looked: tokio::sync::Mutex::default(),
            probe: Mutex::default(),
        }))
    }

    /// How often a request was tried again, since a server did not answer or was not able to.
    pub(crate) fn repeats(&self) -> u64 {
        self.repeats.load(Ordering::Relaxed)
    }

    /// Which cluster the first server belongs to that answered.
    pub(crate) async fn identity(&self, timeout: Duration) -> Result<ClusterIdentity, Failed> {
        let mut run = Run::new(Call::new(Want::Any, Repeat::Freely, timeout));
        let known = || self.servers.lock().identity();
        loop {
            if known().is_none() {
                self.look(&mut run).await;
            }
            match known() {
                Some(identity) => return Ok(identity),
                None => self.rest(&mut run).await?,
            }
        }
    }

    /// Asks until there is an answer that repeating does not change, or the time is over.
    pub(crate) async fn call<T, F>(
        self: &Arc<Self>,
        call: Call,
        request: impl Fn(Channel, Duration) -> F + Send + Sync,
    ) -> Result<Answered<T>, Failed>
    where
        T: Send,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        let mut run = Run::new(call);
        loop {
            let remembered = self.remembered(call.want);
            let from_memory = remembered.is_some();
            let found = match remembered {
                None => self.found(&mut run).await,
                remembered => remembered,
            };
            let Some(server) = found else {
                self.rest(&mut run).await?;
                continue;
            };
            let limit = run.limit(self.patience(&server));
            match self.attempt(&server, limit, &request).await {
                Ok(response) => {
                    self.served(call.want, &server, forwarded_to(&response));
                    return Ok(Answered {
                        value: response.into_inner(),
                        attempts: run.undecided + 1,
                        server,
                    });
                }
                Err(tried) => self.next(&mut run, server, from_memory, tried).await?,
            }
        }
    }

    /// Sends a request that only `server` can execute, without retries. If that server is
    /// unreachable, sends the request to another one, which forwards it by its member ID.
    pub(crate) async fn one<T, F>(
        &self,
        server: &str,
        timeout: Duration,
        request: impl Fn(Channel, Duration) -> F + Send + Sync,
    ) -> Result<T, Failed>
    where
        T: Send,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        let mut run = Run::new(Call::new(Want::Any, Repeat::Undone, timeout));
        let mut tried = match self.attempt(server, timeout, &request).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(tried) => tried,
        };
        let relay = self.remembered(Want::Leader);
        if let Some(relay) = relay.filter(|relay| tried.unsent && relay != server) {
            match self.attempt(&relay, run.left(), &request).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(relayed) if relayed.is_last_word() => tried = relayed,
                // The direct error is more useful: it names the server that is unreachable.
                Err(_) => {}
            }
        }
        run.undecided = u32::from(tried.is_undecided());
        run.troubles.note(server, tried.trouble());
        let answered = tried.failure.from_service.then_some(tried.failure);
        Err(run.failed(answered))
    }

    /// What follows from a try that failed; on return the next one may be made.
    async fn next(
        &self,
        run: &mut Run,
        server: String,
        from_memory: bool,
        tried: FailedTry,
    ) -> Result<(), Failed> {
        let late = !tried.failure.from_service && tried.failure.kind == ErrorKind::Timeout;
        run.late += u32::from(late);
        run.undecided += u32::from(tried.is_undecided());
        run.troubles.note(&server, tried.trouble());
        if tried.is_last_word() {
            return Err(run.failed(Some(tried.failure)));
        }
        if run.call.repeat == Repeat::Undone && run.undecided > 0 {
            return Err(run.failed(None));
        }
        let hinted = self.learn(&server, &tried.failure);
        run.unable = tried.unable();
        run.asked.push(server);
        run.hops += 1;
        if (hinted || from_memory) && run.hops <= MOST_HOPS && !run.left().is_zero() {
            self.repeats.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.rest(run).await
    }

    /// Takes down what a failed try says about the servers; says whether it names a leader
    /// that is worth following.
    fn learn(&self, server: &str, failure: &Failure) -> bool {
        let (mut servers, now) = (self.servers.lock(), Instant::now());
        if !failure.from_service {
            servers.failed(server, now);
            return false;
        }
        servers.follows(server);
        servers.drop_relay(server);
        let leader = failure.leader.as_deref();
        let worth = leader.filter(|leader| servers.hint(server, leader, now));
        worth.inspect(|leader| servers.leads(leader)).is_some()
    }

    /// Records a successful response from `server`, which may have forwarded the request.
    fn served(self: &Arc<Self>, want: Want, server: &str, forwarded_to: Option<NodeId>) {
        let mut servers = self.servers.lock();
        servers.answered(server);
        let Some(leader) = forwarded_to else {
            if want == Want::Leader {
                servers.leads(server);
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
                .look_around(router.connect_timeout + FIRST_ANSWER)
                .await;
        });
        *self.probe.lock() = probe;
    }

    fn patience(&self, server: &str) -> Duration {
        match self.servers.lock().is_proven(server) {
            true => PATIENCE,
            false => self.connect_timeout + FIRST_ANSWER,
        }
    }

    /// Waits before the next try, or ends. Where no server was ever reached, nobody is
    /// waited for longer than a connection may take. A try for which no time is left is not
    /// begun: cut off, it would make an unknown of what was a plain no.
    async fn rest(&self, run: &mut Run) -> Result<(), Failed> {
        if let Some(refusal) = run.refusal.take() {
            return Err(run.failed(Some(refusal)));
        }
        let known = self.servers.lock().identity().is_some();
        let reached = known || run.undecided > 0 || run.troubles.anybody_answered();
        let most = match reached {
            true => run.call.timeout,
            false => self.connect_timeout.min(run.call.timeout),
        };
        let pause = PAUSES.delay(run.pauses);
        if most.saturating_sub(run.began.elapsed()) <= pause + FIRST_ANSWER {
            return Err(run.failed(None));
        }
        self.repeats.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(self.entropy.jitter(pause)).await;
        run.pauses += 1;
        run.hops = 0;
        Ok(())
    }

    fn remembered(&self, want: Want) -> Option<String> {
        let servers = self.servers.lock();
        match want {
            Want::Leader | Want::Newest => servers.leader_or_relay(),
            Want::Any => servers.usual(),
        }
    }

    /// Looks around for a server that will do.
    async fn found(&self, run: &mut Run) -> Option<String> {
        let seen = self.look(run).await?;
        if seen.leader.is_some() {
            return seen.leader.clone();
        }
        let candidates = match run.call.want {
            // A mutation that times out is in doubt, so do not send one just before the deadline.
            Want::Leader if run.left() <= FIRST_ANSWER => return None,
            Want::Leader => &seen.relays,
            Want::Newest | Want::Any => &seen.others,
        };
        // Each of them once, then all again.
        let fresh = candidates.iter().find(|other| !run.asked.contains(other));
        if fresh.is_none() {
            run.asked.clear();
        }
        fresh.or_else(|| candidates.first()).cloned()
    }

    /// Asks every server who it is; one look serves everybody who waits for it.
    async fn look(&self, run: &mut Run) -> Option<Arc<Seen>> {
        let came = Instant::now();
        let limit = run.left().min(self.connect_timeout + FIRST_ANSWER);
        let mut looked = timeout(limit, self.looked.lock()).await.ok()?;
        let shared = looked.as_ref().filter(|(ended, _)| *ended >= came);
        let seen = match shared {
            Some((_, seen)) => Arc::clone(seen),
            None => {
                let seen = Arc::new(self.look_around(limit).await);
                *looked = Some((Instant::now(), Arc::clone(&seen)));
                seen
            }
        };
        run.troubles.extend(&seen.troubles);
        run.refusal.clone_from(&seen.refusal);
        Some(seen)
    }

    async fn look_around(&self, limit: Duration) -> Seen {
        let mut asked = self.servers.lock().all();
        let hello = |server: &String| self.hello(server.clone(), limit);
        let mut hellos: FuturesUnordered<_> = asked.iter().map(hello).collect();
        let mut until = Instant::now() + limit;
        let mut seen = Seen::default();
        while let Ok(Some((server, said))) = timeout_at(until, hellos.next()).await {
            let trouble = match said {
                Ok(hello) if hello.leading => {
                    seen.leader = Some(server);
                    return seen;
                }
                Ok(wire::HelloResponse {
                    leader, forwards, ..
                }) => {
                    until = until.min(Instant::now() + GRACE);
                    seen.others.push(server.clone());
                    if forwards && !leader.is_empty() {
                        seen.relays.push(server.clone());
                    }
                    let hinted = || self.servers.lock().hint(&server, &leader, Instant::now());
                    if !asked.contains(&leader) && hinted() {
                        hellos.push(self.hello(leader.clone(), limit));
                        asked.push(leader.clone());
                    }
                    ConnectError::Follows(Some(leader).filter(|leader| !leader.is_empty()))
                }
                Err(tried) => {
                    let trouble = tried.trouble();
                    if tried.is_refusal() {
                        seen.refusal = Some(tried.failure);
                    }
                    trouble
                }
            };
            seen.troubles.note(&server, trouble);
        }
        if !seen.others.is_empty() {
            seen.refusal = None;
        }
        if let Some(relay) = seen.relays.first() {
            self.servers.lock().offer_relay(relay);
        }
        seen
    }

    /// Asks a server who it is, and takes that down.
    async fn hello(
        &self,
        server: String,
        limit: Duration,
    ) -> (String, Result<wire::HelloResponse, FailedTry>) {
        let say = |channel, left| async move {
            let hello = wire::HelloRequest {
                software: concat!("arustio-client ", env!("CARGO_PKG_VERSION")).to_owned(),
                command_format: COMMAND_FORMAT,
            };
            let mut service = MetadataServiceClient::new(channel);
            service.hello(request(hello, left)).await
        };
        let said = self.attempt(&server, limit, &say).await;
        let said = said.and_then(|hello| self.greeted(&server, hello.into_inner()));
        if said.is_err() {
            self.servers.lock().failed(&server, Instant::now());
        }
        (server, said)
    }

    /// Takes down who answered; refuses one that belongs elsewhere.
    fn greeted(
        &self,
        server: &str,
        hello: wire::HelloResponse,
    ) -> Result<wire::HelloResponse, FailedTry> {
        let cluster = ClusterId::new(hello.cluster.map(u128::from).unwrap_or_default());
        let incarnation = Incarnation::new(hello.incarnation);
        let mut servers = self.servers.lock();
        if !servers.belongs(ClusterIdentity {
            cluster,
            incarnation,
        }) {
            let message = format!("belongs to another cluster, {cluster}");
            let failure = Failure::new(ErrorKind::Conflict, message);
            let unsent = false;
            return Err(FailedTry { failure, unsent });
        }
        servers.answered(server);
        match hello.leading {
            true => servers.leads(server),
            false => servers.follows(server),
        }
        Ok(hello)
    }

    async fn attempt<T, F>(
        &self,
        server: &str,
        limit: Duration,
        request: &(impl Fn(Channel, Duration) -> F + Send + Sync),
    ) -> Result<tonic::Response<T>, FailedTry>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        let channel = self.servers.lock().channel(server);
        let channel = channel.map_err(|error| FailedTry {
            failure: Failure::of(&error),
            unsent: true,
        })?;
        let once = async || match timeout(limit, request(channel.clone(), limit)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(status)) => Err(FailedTry {
                unsent: is_connect_error(&status),
                failure: Failure::from(&status),
            }),
            Err(_) => {
                let message = format!("no answer within {:.1} s", limit.as_secs_f64());
                let mut failure = Failure::new(ErrorKind::Timeout, message);
                failure.from_service = false;
                let unsent = false;
                Err(FailedTry { failure, unsent })
            }
        };
        match once().await {
            // A server that has just started anew asks for a token that was not there yet.
            Err(tried) if tried.is_refusal() => once().await,
            said => said,
        }
    }
}

/// A message that the server need not work on for longer than it is waited for.
pub(crate) fn request<T>(message: T, deadline: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline);
    request
}

/// Returns the member that executed the request, if the server forwarded it.
fn forwarded_to<T>(response: &tonic::Response<T>) -> Option<NodeId> {
    let member = response.metadata().get(FORWARDED_TO_MEMBER)?;
    member.to_str().ok()?.parse().ok().map(NodeId::new)
}
