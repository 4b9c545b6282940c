//! The gRPC services: each converts, calls what it was given, converts back.
//!
//! Every failure leaves here as a status whose details are a [`Failure`]; every answer
//! is counted.

pub(crate) mod admin;
pub(crate) mod forward;
pub(crate) mod intake;
pub(crate) mod metadata;
pub(crate) mod node;
pub(crate) mod raft;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::net;
use arustio_meta::Consensus;
use arustio_meta::error::StoreError;
use arustio_meta::namespace::Namespace;
use arustio_meta::store::{MetadataStore as _, RaftRole, StoreStatus};
use arustio_proto::admin::v1::admin_server::AdminServer;
use arustio_proto::convert::{MAX_COMMAND_BYTES, MAX_OUTCOME_BYTES};
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1::metadata_service_server::MetadataServiceServer;
use arustio_proto::node::v1::node_service_server::NodeServiceServer;
use arustio_proto::raft::v1::raft_service_server::RaftServiceServer;
use arustio_types::{Classify, ErrorKind, NodeId};
use futures::{Stream, TryStreamExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Response, Status};

use self::intake::Intake;
use crate::config::GrpcConfig;
use crate::connection_limit::{self, ConnectionLimiter};
use crate::error::failure;
use crate::metrics::Metrics;
use crate::token::{Guard, Token};

/// Largest HTTP/2 frame that a peer may send: fewer, larger pieces of a snapshot cost less.
const FRAME: u32 = 1 << 20;
/// What a message may be larger than its payload.
const ENVELOPE: usize = 64 * 1024;

/// Largest message between metadata servers: a batch is closed at 1 MiB, and what closes it is a
/// message of `max_message` or of one command.
const MAX_RAFT: usize = (1 << 20) + arustio_meta::config::MAX_MESSAGE + MAX_COMMAND_BYTES;

/// The services of a metadata server.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) metadata: metadata::Metadata,
    pub(crate) node: node::Nodes,
    pub(crate) admin: admin::Admin,
    pub(crate) raft: raft::Raft,
}

impl Services {
    fn routes(self, guard: Guard) -> Routes {
        let metadata = MetadataServiceServer::new(self.metadata)
            .max_decoding_message_size(MAX_COMMAND_BYTES + ENVELOPE)
            .max_encoding_message_size(MAX_OUTCOME_BYTES + ENVELOPE);
        let raft = RaftServiceServer::new(self.raft).max_decoding_message_size(MAX_RAFT + ENVELOPE);
        Routes::new(InterceptedService::new(metadata, guard.clone()))
            .add_service(NodeServiceServer::with_interceptor(
                self.node,
                guard.clone(),
            ))
            .add_service(AdminServer::with_interceptor(self.admin, guard))
            // Its callers prove the key of the cluster.
            .add_service(raft)
    }
}

/// Serves until it is stopped, and until the requests that are under way have ended.
pub(crate) async fn serve(
    listener: TcpListener,
    config: GrpcConfig,
    services: Option<Services>,
    token: Option<Arc<Token>>,
    stop: CancellationToken,
) {
    let routes = services.map(|services| services.routes(Guard(token)));
    let window = u32::try_from(config.window.get()).unwrap_or(u32::MAX);
    let places = ConnectionLimiter::new("grpc", config.connections);
    let incoming = connection_limit::seated(incoming(listener, config.keepalive_interval), places);
    let served = Server::builder()
        .concurrency_limit_per_connection(config.concurrency_per_connection)
        .http2_keepalive_interval(Some(config.keepalive_interval))
        .http2_keepalive_timeout(Some(config.keepalive_timeout))
        .max_frame_size(FRAME)
        .initial_stream_window_size(window)
        .initial_connection_window_size(window.saturating_mul(4))
        .layer(Intake::default())
        .add_routes(routes.unwrap_or_default())
        .serve_with_incoming_shutdown(incoming, stop.cancelled_owned());
    if let Err(error) = served.await {
        tracing::error!("gRPC is no longer served: {error}");
    }
}

/// Connections as they come, each set up for its peer.
fn incoming(
    listener: TcpListener,
    keepalive: Duration,
) -> impl Stream<Item = io::Result<TcpStream>> {
    TcpIncoming::from(listener)
        .with_nodelay(Some(true))
        .with_keepalive(Some(keepalive))
        .inspect_ok(net::use_cubic_on_loopback)
}

/// Times and counts a request, and turns its failure into a status.
async fn answer<T>(
    metrics: &Metrics,
    method: &'static str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<Response<T>, Status> {
    let began = Instant::now();
    let result = work.await;
    metrics.request(method, kind_of(&result), began.elapsed());
    respond(method, result)
}

/// As [`answer`], of a stream that is only answered at its end: it is counted and not timed.
async fn answer_at_end<T>(
    metrics: &Metrics,
    method: &'static str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<Response<T>, Status> {
    let result = work.await;
    metrics.ended(method, kind_of(&result));
    respond(method, result)
}

fn kind_of<T>(result: &Result<T, Failure>) -> Option<ErrorKind> {
    result.as_ref().err().map(|failure| failure.kind)
}

fn respond<T>(method: &'static str, result: Result<T, Failure>) -> Result<Response<T>, Status> {
    if let Err(failure) = &result {
        let level = failure.kind;
        tracing::debug!(method, kind = %level, "{failure}");
    }
    result.map(Response::new).map_err(Status::from)
}

/// What the store has answered, or what a client is told where it did not.
fn from_store<T>(
    store: &Consensus<Namespace>,
    answered: Result<T, StoreError>,
) -> Result<T, Failure> {
    answered.map_err(|error| store_failure(store, &error))
}

/// What a failed request of the store tells a client: where the leader is, and whether the
/// request may have been carried out.
fn store_failure(store: &Consensus<Namespace>, error: &StoreError) -> Failure {
    let failure = Failure::of(error);
    match error {
        StoreError::NotLeader { leader } => {
            let members = store.membership();
            let address = leader.and_then(|leader| members.address(leader));
            failure.not_leader(*leader, address.map(str::to_owned))
        }
        StoreError::LeadershipLost
        | StoreError::DeadlinePassed { .. }
        | StoreError::Stopped
        | StoreError::Failed(_) => failure.undecided(),
        StoreError::Busy { .. }
        | StoreError::NoSpace { .. }
        | StoreError::ChangeRejected { .. }
        | StoreError::TooLarge { .. }
        | StoreError::WrongCluster { .. }
        | StoreError::NoCheckpoint { .. }
        | StoreError::Query(_) => failure,
    }
}

/// What comes of a request that may need other members, or that this one is stopping.
///
/// A server that stops ends the streams of the others, and what they would have answered never
/// comes: who waits for it repeats elsewhere, at once instead of at its deadline. A member that is
/// alone needs nobody, and finishes what it has begun.
async fn unless_stopped<T>(
    stop: &CancellationToken,
    store: &Consensus<Namespace>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let left_alone = async {
        stop.cancelled().await;
        if store.membership().voters.len() < 2 {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        () = left_alone => Err(store_failure(store, &StoreError::Stopped)),
    }
}

/// The status of a member that leads; any other one says who does.
fn leading(store: &Consensus<Namespace>) -> Result<StoreStatus, Failure> {
    let status = store.status();
    if status.role == RaftRole::Leader {
        return Ok(status);
    }
    let leader = status.leader;
    Err(store_failure(store, &StoreError::NotLeader { leader }))
}

/// A value that has to be there.
fn given_or<T>(value: Option<T>, what: &str) -> Result<T, Failure> {
    value.ok_or_else(|| Failure::new(ErrorKind::InvalidArgument, format!("{what} is missing")))
}

/// A message that has to be there.
fn given<W, T>(message: Option<W>, what: &str) -> Result<T, Failure>
where
    T: TryFrom<W>,
    T::Error: Classify,
{
    T::try_from(given_or(message, what)?).map_err(failure)
}

/// A request that was meant for the server that had this address before.
fn misdirected(own: NodeId, member: u64) -> Failure {
    let message = format!(
        "this is member {own}, not member {member}: the address belongs to another server now"
    );
    Failure::new(ErrorKind::InvalidArgument, message)
}

fn stopping() -> Failure {
    Failure::new(ErrorKind::Unavailable, "this metadata server is stopping")
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt::{set_tcp_congestion, tcp_congestion};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_lasts_is_counted_and_does_not_pass_for_a_slow_request() {
        let metrics = Metrics::new();
        let hour = || async {
            tokio::time::sleep(Duration::from_secs(3_600)).await;
            Ok(())
        };
        answer_at_end(&metrics, "lasts", hour()).await.unwrap();
        answer(&metrics, "slow", hour()).await.unwrap();
        let text = metrics.text().unwrap();
        for counted in ["lasts", "slow"] {
            let line =
                format!("arustio_server_requests_total{{method=\"{counted}\",kind=\"ok\"}} 1");
            assert!(text.contains(&line), "{text}");
        }
        assert!(text.contains("_seconds_count{method=\"slow\"} 1"), "{text}");
        assert!(!text.contains("_seconds_count{method=\"lasts\"}"), "{text}");
    }

    #[tokio::test]
    async fn clients_on_this_machine_are_answered_with_cubic() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to_be_had = set_tcp_congestion(&listener, "cubic").is_ok();
        // What it accepts inherits this; every kernel has it.
        set_tcp_congestion(&listener, "reno").unwrap();
        let address = listener.local_addr().unwrap();
        let mut incoming = Box::pin(incoming(listener, Duration::from_secs(10)));
        let _client = TcpStream::connect(address).await.unwrap();
        let accepted = incoming.try_next().await.unwrap().unwrap();
        let expected = if to_be_had { "cubic" } else { "reno" };
        assert_eq!(tcp_congestion(&accepted).unwrap(), expected);
        assert!(accepted.nodelay().unwrap());
    }
}
