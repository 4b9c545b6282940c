//! The gRPC services. Each decodes a request, calls the component behind it, and encodes the
//! result.
//!
//! Every error is returned as a gRPC status whose details contain a [`Failure`], and every request
//! is counted in the metrics.

pub(crate) mod access;
pub(crate) mod admin;
mod audit_entries;
pub(crate) mod block_token;
pub(crate) mod cluster;
pub(crate) mod forward;
pub(crate) mod metadata;
pub(crate) mod node;
mod pins;
pub(crate) mod raft;
mod request_metrics;
pub(crate) mod s3_keys;
pub(crate) mod store_access;
pub(crate) mod users;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::Consensus;
use arustio_meta::error::StoreError;
use arustio_meta::namespace::Namespace;
use arustio_meta::store::{MetadataStore as _, RaftRole, StoreStatus};
use arustio_proto::admin::v1::admin_service_server::AdminServiceServer;
use arustio_proto::cluster::v1::cluster_service_server::ClusterServiceServer;
use arustio_proto::convert::MAX_OUTCOME_BYTES;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1::metadata_service_server::MetadataServiceServer;
use arustio_proto::meta::v1::store_access_service_server::StoreAccessServiceServer;
use arustio_proto::node::v1::block_token_service_server::BlockTokenServiceServer;
use arustio_proto::node::v1::node_service_server::NodeServiceServer;
use arustio_proto::raft::v1::raft_service_server::RaftServiceServer;
use arustio_proto::users::v1::s3_key_service_server::S3KeyServiceServer;
use arustio_proto::users::v1::user_service_server::UserServiceServer;
use arustio_service::auth::tls::ServerTls;
use arustio_service::error::failure;
use arustio_service::net::connection_limit::ConnectionLimiter;
use arustio_transport::net;
use arustio_types::meta::Outcome;
use arustio_types::{Classify, ErrorKind, NodeId};
use axum::middleware::from_fn_with_state;
use futures::{Stream, TryStreamExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tower::util::MapRequestLayer;

use self::forward::{Forwarder, forward_or_execute};
use crate::config::GrpcConfig;
use crate::identity::admission::{Admission, AdmissionLayer};
use crate::limits::header_memory::MAX_HTTP2_FRAME_SIZE;
use crate::limits::incoming::{ConnectionInfo, complete_handshakes};
use crate::limits::receive::ReceiveLimitLayer;
use crate::rpc_table::{MESSAGE_OVERHEAD, max_request_bytes};

/// Maximum number of requests processed concurrently on one connection. Further requests wait.
const MAX_CONCURRENT_STREAMS: u32 = 256;
/// How long to wait for the response to a keepalive ping before closing the connection.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The flow control window of one request. The largest message fits into it.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// Maximum size of a request's headers. It allows a JWT with a thousand groups.
const MAX_HEADER_LIST_BYTES: u32 = 64 << 10;

/// The gRPC services of a metadata server.
#[derive(Debug)]
pub struct Services {
    pub(crate) admission: Arc<Admission>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) users: users::UserHandler,
    pub(crate) s3_keys: s3_keys::S3KeyHandler,
    pub(crate) metadata: metadata::MetadataHandler,
    pub(crate) store_access: store_access::StoreAccessHandler,
    pub(crate) node: node::NodeHandler,
    pub(crate) block_tokens: block_token::BlockTokenHandler,
    pub(crate) admin: admin::AdminHandler,
    pub(crate) cluster: cluster::ClusterHandler,
    pub(crate) raft: raft::RaftHandler,
}

impl Services {
    fn routes(self) -> Routes {
        let metadata = MetadataServiceServer::new(self.metadata)
            .max_decoding_message_size(max_request_bytes("meta.v1.MetadataService"))
            .max_encoding_message_size(MAX_OUTCOME_BYTES + MESSAGE_OVERHEAD);
        let s3_keys = S3KeyServiceServer::new(self.s3_keys)
            .max_decoding_message_size(max_request_bytes("users.v1.S3KeyService"));
        let block_tokens = BlockTokenServiceServer::new(self.block_tokens)
            .max_decoding_message_size(max_request_bytes("node.v1.BlockTokenService"));
        let raft = RaftServiceServer::new(self.raft)
            .max_decoding_message_size(max_request_bytes("raft.v1.RaftService"));
        let cluster = ClusterServiceServer::new(self.cluster)
            .max_decoding_message_size(max_request_bytes("cluster.v1.ClusterService"));
        Routes::new(metadata)
            .add_service(UserServiceServer::new(self.users))
            .add_service(s3_keys)
            .add_service(StoreAccessServiceServer::new(self.store_access))
            .add_service(NodeServiceServer::new(self.node))
            .add_service(AdminServiceServer::new(self.admin))
            .add_service(block_tokens)
            .add_service(raft)
            .add_service(cluster)
            .into_axum_router()
            .layer(from_fn_with_state(self.forwarder, forward_or_execute))
            .into()
    }
}

/// Serves gRPC until `stop` is cancelled, then waits for in-flight requests to finish.
///
/// Without `services`, as on a server that has no metadata role, every request is rejected.
pub async fn serve_grpc(
    listener: TcpListener,
    config: GrpcConfig,
    services: Option<Services>,
    tls: Option<Arc<ServerTls>>,
    stop: CancellationToken,
) {
    let admission = services.as_ref().map(|all| Arc::clone(&all.admission));
    let routes = services.map(Services::routes);
    let limiter = ConnectionLimiter::new("grpc", config.connections);
    let anonymous = limiter.anonymous.clone();
    let shutdown = async move {
        stop.cancelled().await;
        anonymous.close_all();
    };
    let incoming = incoming(listener, config.keepalive_interval);
    let incoming = complete_handshakes(incoming, limiter, tls.clone());
    let served = Server::builder()
        // HTTP/2 enforces this limit, so waiting requests stay with the client. In a queue on the
        // server, they would escape the receive limits.
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .http2_keepalive_interval(Some(config.keepalive_interval))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_frame_size(MAX_HTTP2_FRAME_SIZE)
        .http2_max_header_list_size(MAX_HEADER_LIST_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(4 * STREAM_WINDOW_BYTES)
        .layer(MapRequestLayer::new(move |request| {
            insert_peer(request, tls.as_deref())
        }))
        .layer(AdmissionLayer(admission.clone()))
        .layer(ReceiveLimitLayer::new(admission))
        .add_routes(routes.unwrap_or_default())
        .serve_with_incoming_shutdown(incoming, shutdown);
    if let Err(error) = served.await {
        tracing::error!("the gRPC server failed: {error}");
    }
}

/// Adds the connection's [`Peer`](arustio_service::auth::peer::Peer) to a request as an extension.
fn insert_peer(mut request: http::Request<Body>, tls: Option<&ServerTls>) -> http::Request<Body> {
    if let Some(&ConnectionInfo { peer, .. }) = request.extensions().get() {
        request
            .extensions_mut()
            .insert(tls.map_or(peer, |tls| tls.recheck(peer)));
    }
    request
}

/// Returns the stream of accepted connections, with `TCP_NODELAY`, keepalive and congestion control
/// configured.
fn incoming(
    listener: TcpListener,
    keepalive: Duration,
) -> impl Stream<Item = io::Result<TcpStream>> {
    TcpIncoming::from(listener)
        .with_nodelay(Some(true))
        .with_keepalive(Some(keepalive))
        .inspect_ok(net::use_cubic_on_loopback)
}

/// Converts the error in a metadata store result to a [`Failure`] for the client.
pub(crate) fn map_store_result<T>(
    store: &Consensus<Namespace>,
    result: Result<T, StoreError>,
) -> Result<T, Failure> {
    result.map_err(|error| store_failure(store, &error))
}

/// Succeeds if `outcome` is `Done`. `change` describes the command in the error for an unexpected
/// outcome.
fn require_done(outcome: Outcome, change: &str) -> Result<(), Failure> {
    match outcome {
        Outcome::Done => Ok(()),
        Outcome::Rejected(rejection) => Err(Failure::new(rejection.kind, rejection.message)),
        other => {
            let message = format!("unexpected outcome of {change}: {other:?}");
            Err(Failure::new(ErrorKind::Internal, message))
        }
    }
}

/// Converts a metadata store error to a [`Failure`], adding the leader's address or marking the
/// outcome as unknown where appropriate.
fn store_failure(store: &Consensus<Namespace>, error: &StoreError) -> Failure {
    let failure = Failure::of(error);
    match error {
        StoreError::NotLeader { leader } => {
            let members = store.membership();
            let address = leader.and_then(|leader| members.address(leader));
            failure.not_leader(address.map(str::to_owned))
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

/// Runs a request that may depend on other members, and fails it if this server stops first.
///
/// A stopping server closes its Raft streams, so the request could never complete. Failing it lets
/// the client retry elsewhere immediately instead of at its deadline. In a single-voter group the
/// request needs no other member, so it is allowed to finish.
fn unless_stopped<T>(
    stop: &CancellationToken,
    store: &Consensus<Namespace>,
    work: impl Future<Output = Result<T, Failure>>,
) -> impl Future<Output = Result<T, Failure>> {
    let work = Box::pin(work);
    let stopped = async {
        stop.cancelled().await;
        if store.membership().voters.len() < 2 {
            std::future::pending::<()>().await;
        }
    };
    async move {
        tokio::select! {
            biased;
            done = work => done,
            () = stopped => Err(store_failure(store, &StoreError::Stopped)),
        }
    }
}

/// Returns this member's status if it is the leader. Otherwise fails with an error that identifies
/// the leader, if known.
fn require_leader(store: &Consensus<Namespace>) -> Result<StoreStatus, Failure> {
    let status = store.status();
    if status.role == RaftRole::Leader {
        return Ok(status);
    }
    let leader = status.leader;
    Err(store_failure(store, &StoreError::NotLeader { leader }))
}

/// Unwraps a required request field, or fails with `InvalidArgument`.
fn required<T>(value: Option<T>, field_name: &str) -> Result<T, Failure> {
    value.ok_or_else(|| {
        Failure::new(
            ErrorKind::InvalidArgument,
            format!("{field_name} is missing"),
        )
    })
}

/// Converts a required request field to its domain type. Fails if it is missing or invalid.
fn decode_required<W, T>(message: Option<W>, field_name: &str) -> Result<T, Failure>
where
    T: TryFrom<W>,
    T::Error: Classify,
{
    T::try_from(required(message, field_name)?).map_err(failure)
}

/// Returns the error for a request that is addressed to the Raft member `member` but arrived at the
/// member `own`. The likely cause is that `member` previously used this server's address.
fn wrong_member_error(own: NodeId, member: u64) -> Failure {
    let message = format!(
        "this is member {own}, not member {member}: the address now belongs to a different server"
    );
    Failure::new(ErrorKind::InvalidArgument, message)
}

fn stopping_error() -> Failure {
    Failure::new(ErrorKind::Unavailable, "the metadata server is stopping")
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt::{set_tcp_congestion, tcp_congestion};

    use super::*;

    #[tokio::test]
    async fn loopback_connections_use_cubic_congestion_control() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let has_cubic = set_tcp_congestion(&listener, "cubic").is_ok();
        // Accepted sockets inherit this setting. Every kernel supports Reno.
        set_tcp_congestion(&listener, "reno").unwrap();
        let address = listener.local_addr().unwrap();
        let mut incoming = Box::pin(incoming(listener, Duration::from_secs(10)));
        let _client = TcpStream::connect(address).await.unwrap();
        let accepted = incoming.try_next().await.unwrap().unwrap();
        let expected = if has_cubic { "cubic" } else { "reno" };
        assert_eq!(tcp_congestion(&accepted).unwrap(), expected);
        assert!(accepted.nodelay().unwrap());
    }
}
