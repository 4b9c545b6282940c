//! Forwards requests to the metadata server that can execute them.
//!
//! [`forward_or_execute`] runs between admission and the handlers, and takes the destination of
//! each RPC from the RPC table. The message is sent at most once, so the leader's request IDs and
//! read index give it the same guarantees as a direct request. Retries are left to the client.
//!
//! Invariants:
//! - A forwarded request is never forwarded again.
//! - A request that may have been sent and got no response fails as `undecided`.
//! - A request names the caller that this server has authenticated, and carries no token.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;

use arustio_auth::keys::KeyRing;
use arustio_meta::MetadataStore as _;
use arustio_proto::codec::{BytesCodec, RpcMessage};
use arustio_proto::convert::MAX_OUTCOME_BYTES;
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::{FORWARDED_CALLER, FORWARDED_IN_CLUSTER, FORWARDED_TO_MEMBER};
use arustio_service::auth::audit::Audit;
use arustio_service::auth::caller::Caller;
use arustio_service::metrics::Metrics;
use arustio_service::net::dial::endpoint;
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_types::{ErrorKind, NodeId};
use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use http::header::CONTENT_TYPE;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::client::Grpc;
use tonic::codec::EncodeBody;
use tonic::metadata::{AsciiMetadataValue, GRPC_CONTENT_TYPE, MetadataMap};
use tonic::{Code, Extensions, Request, Status, Streaming};

use super::metadata::is_local_query;
use super::node::{check_heartbeat, check_registration};
use super::request_metrics::measure;
use super::s3_keys::limit_to_token_expiry;
use crate::deferred::Deferred;
use crate::identity::assertion;
use crate::limits::users::forwarding_permit;
use crate::node::MetadataNode;
use crate::rpc_table::{self, Destination, Inspection, MESSAGE_OVERHEAD, Rpc, max_request_bytes};

/// The gRPC header that carries the caller's timeout.
const GRPC_TIMEOUT: &str = "grpc-timeout";

/// The encoded messages of a response.
type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// Returns the response of the server that has to execute `request`.
///
/// The local handler gets the request if:
/// - this server is the destination;
/// - another server has already forwarded the request; or
/// - the leader is unknown, is unreachable or rejects this server. The client might still be able
///   to reach the leader directly.
pub(super) async fn forward_or_execute(
    State(forwarder): State<Arc<Forwarder>>,
    request: http::Request<Body>,
    handler: Next,
) -> http::Response<Body> {
    let Some(rpc) = rpc_table::find(request.uri().path()) else {
        return handler.run(request).await;
    };
    let metrics = &forwarder.metrics;
    let is_local = matches!(rpc.destination, Destination::Local);
    let Some(node) = forwarder.node.get().filter(|_| !is_local) else {
        return measure(metrics, rpc, handler.run(request)).await;
    };
    if let Some(cluster) = request.headers().get(FORWARDED_IN_CLUSTER) {
        if cluster.as_bytes() != cluster_and_incarnation(node).as_bytes() {
            return Status::from(foreign_cluster()).into_http();
        }
        return measure(metrics, rpc, handler.run(request)).await;
    }
    // The leader passes the body on unread, so that direct requests are decoded only once.
    let is_leader = node.store.status().leader == Some(node.store.identity().member);
    if is_leader && !matches!(rpc.destination, Destination::Member(_)) {
        return measure(metrics, rpc, handler.run(request)).await;
    }
    let response = forwarder.route(node, rpc, request, handler).boxed().await;
    response.unwrap_or_else(Status::into_http)
}

/// Sends requests to other metadata servers on behalf of clients.
#[derive(Debug)]
pub(crate) struct Forwarder {
    node: Arc<Deferred<MetadataNode>>,
    /// Whether this server requires a token from its callers.
    checks_token: bool,
    /// This server's credentials as a member.
    credentials: Credentials,
    audit: Audit,
    metrics: Metrics,
    stop: CancellationToken,
    /// Connections to other metadata servers, by address. Whenever a connection is added, the
    /// connections to former members are dropped. A connection is replaced when the key ring that it
    /// was opened with is, because its certificate is about to be retired.
    channels: Mutex<HashMap<String, (Channel, Arc<KeyRing>)>>,
}

impl Forwarder {
    /// Creates a forwarder that connects on first use. Requests in flight fail when `stop` is
    /// cancelled.
    pub(crate) fn new(
        node: Arc<Deferred<MetadataNode>>,
        checks_token: bool,
        credentials: Credentials,
        audit: Audit,
        metrics: Metrics,
        stop: CancellationToken,
    ) -> Self {
        Self {
            node,
            checks_token,
            credentials,
            audit,
            metrics,
            stop,
            channels: Mutex::default(),
        }
    }

    /// Reads the message of `request` and forwards it. Passes it to `handler` if no other server
    /// has executed it.
    async fn route(
        &self,
        node: &MetadataNode,
        rpc: &Rpc,
        request: http::Request<Body>,
        handler: Next,
    ) -> Result<http::Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let message = read_message(rpc, body).await?;
        let metadata = MetadataMap::from_headers(head.headers.clone());
        let mut request = Request::from_parts(metadata, head.extensions.clone(), message);
        if let Some(target) = self.target(node, rpc, &mut request)?
            && let Some(messages) = self.forward(node, rpc, target, &request).await?
        {
            return Ok(relayed_response(target, messages));
        }
        let message = stream::iter([Ok(request.into_inner())]);
        let body = Body::new(EncodeBody::new_client(BytesCodec, message, None, None));
        let response = handler.run(http::Request::from_parts(head, body));
        Ok(measure(&self.metrics, rpc, response).await)
    }

    /// Applies the RPC's [`Inspection`] to `request`, and returns the other server that has to
    /// execute it, if there is one.
    fn target(
        &self,
        node: &MetadataNode,
        rpc: &Rpc,
        request: &mut Request<Bytes>,
    ) -> Result<Option<NodeId>, Status> {
        match rpc.inspection {
            Some(Inspection::StaleRead) if is_local_query(decode(request)?.get_ref()) => {
                return Ok(None);
            }
            Some(Inspection::StaleRead) | None => {}
            Some(Inspection::Registration) => check_registration(&self.audit, &decode(request)?)?,
            Some(Inspection::Heartbeat) => check_heartbeat(&self.audit, &decode(request)?)?,
            Some(Inspection::KeyExpiry) => {
                let mut decoded = decode(request)?;
                limit_to_token_expiry(&mut decoded);
                *request.get_mut() = decoded.get_ref().to_wire();
            }
        }
        let target = match rpc.destination {
            Destination::Local => None,
            Destination::Leader | Destination::LeaderWithoutRetry => node.store.status().leader,
            Destination::Member(read_id) => match read_id(request.get_ref().clone())? {
                0 => None,
                id => Some(NodeId::new(id)),
            },
        };
        Ok(target.filter(|target| *target != node.store.identity().member))
    }

    /// Sends `request` to `target` and returns the response, or `None` if this server has to handle
    /// the request instead.
    async fn forward(
        &self,
        node: &MetadataNode,
        rpc: &Rpc,
        target: NodeId,
        request: &Request<Bytes>,
    ) -> Result<Option<Messages>, Failure> {
        if self.stop.is_cancelled() {
            return Ok(None);
        }
        let Some(channel) = self.channel(node, target) else {
            return Ok(None);
        };
        let _permit = forwarding_permit(request).await?;
        let mut forwarded = forwarded_request(node, request);
        let caller = assertion::encode(Caller::of(request)?, self.checks_token)?;
        forwarded.metadata_mut().insert(FORWARDED_CALLER, caller);
        let started = Instant::now();
        let result = tokio::select! {
            biased;
            result = self.send(channel, rpc, forwarded) => match result {
                Ok(messages) => Ok(messages),
                Err(status) if !was_not_admitted(&status) => Err(relayed_failure(target, &status)),
                Err(status) if matches!(rpc.destination, Destination::Member(_)) => {
                    Err(unreachable_member(target, &status))
                }
                Err(_) => return Ok(None),
            },
            () = leader_replaced(node, target), if matches!(rpc.destination, Destination::Leader) => {
                Err(no_response(target, "it is no longer the leader"))
            }
            () = self.stop.cancelled() => Err(no_response(target, "this server is stopping")),
        };
        let kind = result.as_ref().err().map(|failure| failure.kind);
        self.metrics
            .record_request("forward", kind, started.elapsed());
        result.map(Some)
    }

    /// Calls `rpc`. A unary response is complete on return. A response stream is relayed until it
    /// ends or this server stops.
    async fn send(
        &self,
        channel: Channel,
        rpc: &Rpc,
        request: Request<Bytes>,
    ) -> Result<Messages, Status> {
        let path = PathAndQuery::try_from(format!("/arustio.{}", rpc.name))
            .expect("the names in the RPC table are valid paths");
        let mut client =
            Grpc::new(channel).max_decoding_message_size(MAX_OUTCOME_BYTES + MESSAGE_OVERHEAD);
        let ready = client.ready().await;
        ready.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
        if rpc.streams {
            let response = client.server_streaming(request, path, BytesCodec).await?;
            let stopped = self.stop.clone().cancelled_owned();
            return Ok(response.into_inner().take_until(stopped).boxed());
        }
        let response = client.unary(request, path, BytesCodec).await?;
        Ok(stream::iter([Ok(response.into_inner())]).boxed())
    }

    /// Returns the connection to a member, or `None` if the group has no valid address for it.
    fn channel(&self, node: &MetadataNode, member: NodeId) -> Option<Channel> {
        let membership = node.store.membership();
        let address = membership.address(member)?;
        let mut channels = self.channels.lock();
        let ring = node.key_store.ring();
        if let Some((channel, opened_with)) = channels.get(address)
            && Arc::ptr_eq(opened_with, &ring)
        {
            return Some(channel.clone());
        }
        let channel = net::channel(&endpoint(address).ok()?, &self.credentials);
        channels.retain(|known, _| {
            membership
                .members
                .values()
                .any(|info| info.address == *known)
        });
        channels.insert(address.to_owned(), (channel.clone(), ring));
        Some(channel)
    }
}

/// Reads the only message of a request, with the same size limit as the RPC's handler.
async fn read_message(rpc: &Rpc, body: Body) -> Result<Bytes, Status> {
    let limit = max_request_bytes(rpc.name);
    let mut messages = Streaming::new_request(BytesCodec, body, None, Some(limit));
    let message = messages.message().await?;
    // Admission authenticates the caller again at the end of the body, so wait for it.
    messages.trailers().await?;
    message.ok_or_else(|| Status::internal("the request has no message"))
}

/// Returns `request` with its message decoded, and with its extensions but no metadata.
fn decode<M: RpcMessage>(request: &Request<Bytes>) -> Result<Request<M>, Status> {
    let message = M::from_wire(request.get_ref().clone())?;
    let extensions = request.extensions().clone();
    Ok(Request::from_parts(MetadataMap::new(), extensions, message))
}

/// Returns the gRPC response that relays the `messages` of `target` to the client.
fn relayed_response(target: NodeId, messages: Messages) -> http::Response<Body> {
    let body = EncodeBody::new_server(BytesCodec, messages, None, Default::default(), None);
    let mut response = http::Response::new(Body::new(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    headers.insert(FORWARDED_TO_MEMBER, target.get().into());
    response
}

/// Returns a copy of `request` for another server. It keeps the timeout and drops all other
/// metadata, in particular the caller's token.
fn forwarded_request(node: &MetadataNode, request: &Request<Bytes>) -> Request<Bytes> {
    let mut metadata = MetadataMap::new();
    metadata.insert(FORWARDED_IN_CLUSTER, cluster_and_incarnation(node));
    if let Some(timeout) = request.metadata().get(GRPC_TIMEOUT) {
        metadata.insert(GRPC_TIMEOUT, timeout.clone());
    }
    Request::from_parts(metadata, Extensions::new(), request.get_ref().clone())
}

fn cluster_and_incarnation(node: &MetadataNode) -> AsciiMetadataValue {
    let own = node.store.identity();
    let text = format!("{}/{}", own.cluster.get(), own.incarnation.get());
    AsciiMetadataValue::try_from(text).expect("digits and a slash are valid metadata")
}

/// Waits until this server knows of a leader other than `leader`.
async fn leader_replaced(node: &MetadataNode, leader: NodeId) {
    let mut status = node.store.watch();
    let replaced = status.wait_for(|status| status.leader.is_some_and(|now| now != leader));
    if replaced.await.is_err() {
        pending::<()>().await;
    }
}

/// Returns `true` if `status` is a connection or authentication error, which proves that the target
/// server did not execute the forwarded request.
fn was_not_admitted(status: &Status) -> bool {
    net::is_connect_error(status) || status.code() == Code::Unauthenticated
}

/// Converts the error of a request that was forwarded to `target`. An error that `target` itself
/// returned is passed on unchanged. A transport error is marked as having an unknown outcome,
/// because `target` may have executed the request.
fn relayed_failure(target: NodeId, status: &Status) -> Failure {
    let failure = Failure::from(status);
    if failure.from_service {
        failure
    } else {
        no_response(target, &failure.message)
    }
}

fn no_response(target: NodeId, reason: &str) -> Failure {
    let message = format!(
        "the request was forwarded to member {target} and got no response ({reason}); it may have \
         been executed"
    );
    Failure::new(ErrorKind::Unavailable, message).undecided()
}

fn unreachable_member(target: NodeId, status: &Status) -> Failure {
    let reason = Failure::from(status).message;
    let message = format!(
        "cannot forward the request to member {target} ({reason}); see: arustio admin raft list"
    );
    Failure::new(ErrorKind::Unavailable, message)
}

fn foreign_cluster() -> Failure {
    let message = "the request was forwarded to a server of another cluster, or of another \
                   incarnation after a restore; check the member addresses with: arustio admin raft list";
    Failure::new(ErrorKind::Unavailable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_target_can_declare_that_a_request_was_not_executed() {
        let target = NodeId::new(2);
        let rejection = Failure::new(ErrorKind::NoSpace, "the disk is full");
        assert_eq!(
            relayed_failure(target, &rejection.clone().into()),
            rejection
        );
        let lost = relayed_failure(target, &Status::unavailable("connection reset"));
        assert_eq!((lost.kind, lost.undecided), (ErrorKind::Unavailable, true));
    }
}
