//! A cluster of fake metadata servers that use real gRPC, share one log, and have configurable
//! failure behaviors.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use arustio_client_core::config::ClientConfig;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::RemoteMetadata;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_server::{MetadataService, MetadataServiceServer};
use arustio_transport::credentials::Credentials;
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Outcome, QueryResponse};
use arustio_types::{ErrorKind, Incarnation, LogIndex};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

/// How a fake server behaves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Behavior {
    /// Acts as a healthy leader.
    Leader,
    /// Acts as the leader, but delays every response.
    Slow(Duration),
    /// Acts as a follower, and returns this address as its leader hint.
    Follower(Option<String>),
    /// Acts as the leader and applies commands, but returns a connection error instead of the
    /// response.
    DropsConnection,
    /// Acts as the leader and applies commands, but never responds to them.
    NeverResponds,
    /// Accepts connections but never responds to any request.
    Unresponsive,
    /// Acts as the leader, but loses leadership during the next command and reports its outcome as
    /// in doubt.
    LosesLeadership,
}

/// The state that all servers of a fake cluster share.
#[derive(Debug, Default)]
pub(crate) struct SharedLog {
    outcomes: HashMap<(u64, u64), u64>,
    /// The sequence numbers of the applied commands, in the order in which they were applied.
    pub(crate) applied: Vec<u64>,
    /// The number of `Propose` RPCs received, including retries.
    pub(crate) proposals_received: u32,
    /// The number of `Propose` and `Hello` (leader discovery) RPCs received.
    request_count: watch::Sender<u32>,
    /// The sequence numbers of commands that are rejected with `NoSpace`.
    pub(crate) rejected_sequences: Vec<u64>,
    /// How many of the additional commands in a batched request are applied. The server
    /// does not respond to the others, as if their outcomes were unknown.
    pub(crate) batch_limit: usize,
    /// The command format that `Hello` reports instead of the current one.
    pub(crate) command_format: Option<u32>,
    /// The address of the server that handled each query, in order.
    pub(crate) query_servers: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct FakeService {
    cluster: u128,
    address: String,
    behavior: Arc<Mutex<Behavior>>,
    log: Arc<Mutex<SharedLog>>,
}

/// A running fake server. It has its own runtime, so that stopping it closes all of its
/// connections, as a process exit would.
#[derive(Debug)]
pub(crate) struct RunningServer {
    pub(crate) fake: FakeService,
    runtime: Option<Runtime>,
}

impl Drop for RunningServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A group of fake servers that share one log.
pub(crate) struct FakeCluster {
    pub(crate) servers: Vec<RunningServer>,
    pub(crate) log: Arc<Mutex<SharedLog>>,
}

impl FakeCluster {
    /// Starts `count` servers, with the first one as the leader.
    pub(crate) async fn start(count: usize) -> Self {
        let log = Arc::default();
        let mut servers = Vec::new();
        for _ in 0..count {
            servers.push(RunningServer::start(7, Arc::clone(&log), Behavior::Follower(None)).await);
        }
        let cluster = Self { servers, log };
        cluster.elect(0);
        cluster
    }

    pub(crate) fn address(&self, index: usize) -> String {
        self.servers[index].fake.address.clone()
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        (0..self.servers.len())
            .map(|index| self.address(index))
            .collect()
    }

    pub(crate) fn behavior(&self, index: usize, behavior: Behavior) {
        *self.servers[index].fake.behavior.lock() = behavior;
    }

    /// Makes the server at index `leader` the leader, and all others followers that point to it.
    pub(crate) fn elect(&self, leader: usize) {
        for index in 0..self.servers.len() {
            self.behavior(index, Behavior::Follower(Some(self.address(leader))));
        }
        self.behavior(leader, Behavior::Leader);
    }

    /// Makes every server a follower that knows of no leader.
    pub(crate) fn clear_leader(&self) {
        for index in 0..self.servers.len() {
            self.behavior(index, Behavior::Follower(None));
        }
    }

    pub(crate) fn applied(&self) -> Vec<u64> {
        self.log.lock().applied.clone()
    }

    /// Waits until the servers have received `times` more `Propose` or `Hello` RPCs.
    pub(crate) async fn wait_for_requests(&self, times: u32) {
        let mut requests = self.log.lock().request_count.subscribe();
        let target = *requests.borrow() + times;
        requests
            .wait_for(|requests| *requests >= target)
            .await
            .unwrap();
    }
}

impl RunningServer {
    pub(crate) async fn start(
        cluster: u128,
        log: Arc<Mutex<SharedLog>>,
        behavior: Behavior,
    ) -> Self {
        let listener = bind_own_address();
        let fake = FakeService {
            cluster,
            address: listener.local_addr().unwrap().to_string(),
            behavior: Arc::new(Mutex::new(behavior)),
            log,
        };
        Self {
            runtime: Some(fake.serve(listener)),
            fake,
        }
    }

    /// Stops the server and closes all of its connections.
    pub(crate) async fn kill(&mut self) {
        let runtime = self.runtime.take().unwrap();
        let ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(LONG_TIMEOUT));
        ended.await.unwrap();
    }

    /// Restarts the server at the same address.
    pub(crate) async fn restart(&mut self) {
        let address: SocketAddr = self.fake.address.parse().unwrap();
        let listener = TcpListener::bind(address).unwrap();
        self.runtime = Some(self.fake.serve(listener));
    }
}

impl FakeService {
    pub(crate) fn address(&self) -> String {
        self.address.clone()
    }

    pub(crate) fn set_behavior(&self, behavior: Behavior) {
        *self.behavior.lock() = behavior;
    }

    pub(crate) fn applied(&self) -> Vec<u64> {
        self.log.lock().applied.clone()
    }

    fn serve(&self, listener: TcpListener) -> Runtime {
        let service = MetadataServiceServer::new(self.clone());
        listener.set_nonblocking(true).unwrap();
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let served = Server::builder()
                .add_service(service)
                .serve_with_incoming(TcpIncoming::from(listener));
            served.await.unwrap();
        });
        runtime
    }

    async fn current_behavior(&self) -> Behavior {
        let behavior = self.behavior.lock().clone();
        if behavior == Behavior::Unresponsive {
            std::future::pending::<()>().await;
        }
        if let Behavior::Slow(delay) = behavior {
            tokio::time::sleep(delay).await;
        }
        behavior
    }

    fn count_request(&self) {
        self.log
            .lock()
            .request_count
            .send_modify(|count| *count += 1);
    }

    fn apply(&self, context: &wire::RequestContext) -> u64 {
        let mut log = self.log.lock();
        let id = (context.session, context.sequence);
        if let Some(position) = log.outcomes.get(&id) {
            return *position;
        }
        log.applied.push(context.sequence);
        let position = log.applied.len() as u64;
        log.outcomes.insert(id, position);
        position
    }
}

fn not_leader_error(leader: Option<String>) -> Status {
    Failure::new(ErrorKind::Unavailable, "this server does not lead")
        .not_leader(leader)
        .into()
}

#[tonic::async_trait]
impl MetadataService for FakeService {
    async fn hello(
        &self,
        _: Request<wire::HelloRequest>,
    ) -> Result<Response<wire::HelloResponse>, Status> {
        self.count_request();
        let behavior = self.current_behavior().await;
        let leader = match &behavior {
            Behavior::Follower(leader) => leader.clone(),
            _ => None,
        };
        Ok(Response::new(wire::HelloResponse {
            cluster: Some(self.cluster.into()),
            incarnation: Incarnation::new(1).get(),
            is_leader: !matches!(behavior, Behavior::Follower(_)),
            leader: leader.unwrap_or_default(),
            command_format: self
                .log
                .lock()
                .command_format
                .unwrap_or(convert::COMMAND_FORMAT),
            ..wire::HelloResponse::default()
        }))
    }

    async fn propose(
        &self,
        request: Request<wire::ProposeRequest>,
    ) -> Result<Response<wire::ProposeResponse>, Status> {
        let wire::ProposeRequest { context, more, .. } = request.into_inner();
        let batch_limit = self.log.lock().batch_limit;
        let more = more.into_iter().take(batch_limit);
        let more: Vec<_> = more.map(|other| other.context.unwrap()).collect();
        let context = context.unwrap();
        let rejected_sequences = self.log.lock().rejected_sequences.clone();
        if more.is_empty() && rejected_sequences.contains(&context.sequence) {
            return Err(Failure::new(ErrorKind::NoSpace, "no space left").into());
        }
        self.log.lock().proposals_received += 1;
        self.count_request();
        let position = match self.current_behavior().await {
            Behavior::Follower(leader) => return Err(not_leader_error(leader)),
            Behavior::DropsConnection => {
                self.apply(&context);
                return Err(Status::unavailable("the connection broke"));
            }
            Behavior::NeverResponds => {
                self.apply(&context);
                return std::future::pending().await;
            }
            Behavior::LosesLeadership => {
                *self.behavior.lock() = Behavior::Follower(None);
                let lost = Failure::new(ErrorKind::Unavailable, "the leader changed");
                return Err(lost.undecided().into());
            }
            Behavior::Leader | Behavior::Slow(_) | Behavior::Unresponsive => self.apply(&context),
        };
        let done = |position| wire::ProposeResponse {
            outcome: convert::encode_outcome(&Outcome::Done).into(),
            position,
            more: Vec::new(),
            rejected: false,
        };
        let apply_or_reject = |other: &wire::RequestContext| {
            if rejected_sequences.contains(&other.sequence) {
                wire::ProposeResponse {
                    rejected: true,
                    ..wire::ProposeResponse::default()
                }
            } else {
                done(self.apply(other))
            }
        };
        let more = more.iter().map(apply_or_reject).collect();
        Ok(Response::new(wire::ProposeResponse {
            more,
            ..done(position)
        }))
    }

    async fn query(
        &self,
        _: Request<wire::QueryRequest>,
    ) -> Result<Response<wire::QueryResponse>, Status> {
        self.current_behavior().await;
        let response = {
            let mut log = self.log.lock();
            log.query_servers.push(self.address.clone());
            QueryResponse::Identity {
                cluster: arustio_types::ClusterId::new(self.cluster),
                incarnation: Incarnation::new(1),
                applied: LogIndex::new(log.applied.len() as u64),
            }
        };
        Ok(Response::new(wire::QueryResponse {
            result: Some((&response).into()),
            more: Vec::new(),
        }))
    }

    async fn acquire_sync_lock(
        &self,
        _: Request<wire::AcquireSyncLockRequest>,
    ) -> Result<Response<wire::AcquireSyncLockResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn release_sync_lock(
        &self,
        _: Request<wire::ReleaseSyncLockRequest>,
    ) -> Result<Response<wire::ReleaseSyncLockResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn report_opens(
        &self,
        _: Request<wire::ReportOpensRequest>,
    ) -> Result<Response<wire::ReportOpensResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn report_usage(
        &self,
        _: Request<wire::ReportUsageRequest>,
    ) -> Result<Response<wire::ReportUsageResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }
}

/// A timeout that expires only if an operation hangs.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a metadata client for `addresses` with a long request timeout.
pub(crate) fn client(addresses: Vec<String>) -> Arc<RemoteMetadata> {
    client_within(addresses, LONG_TIMEOUT)
}

pub(crate) fn client_within(
    addresses: Vec<String>,
    request_timeout: Duration,
) -> Arc<RemoteMetadata> {
    let config = ClientConfig::new()
        .addresses(addresses)
        .request_timeout(request_timeout);
    client_with(&config, 1)
}

/// Creates a client without credentials. By default, a client uses this host's token file for the
/// address, and a killed server of another test may have left one for the same port. Such a client
/// does not follow leader hints.
pub(crate) fn client_with(config: &ClientConfig, seed: u64) -> Arc<RemoteMetadata> {
    let entropy = Arc::new(Entropy::from_seed(seed));
    RemoteMetadata::with_credentials(config, Credentials::none(), Principal::default(), entropy)
        .unwrap()
}

/// Listens on a loopback IP that no other server uses, so that the address stays unreachable once
/// the listener is closed. On a shared IP, another test's server could take the port.
fn bind_own_address() -> TcpListener {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    TcpListener::bind((Ipv4Addr::new(127, 1, high, low), 0)).unwrap()
}

/// Returns `count` loopback addresses that have no listener.
pub(crate) fn unused_addresses(count: usize) -> Vec<String> {
    let address = |_| bind_own_address().local_addr().unwrap().to_string();
    (0..count).map(address).collect()
}
