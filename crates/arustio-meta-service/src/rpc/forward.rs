//! Forwards requests to the metadata server that can execute them (ADR 0044).
//!
//! A handler calls [`Forwarder::forward`] first, and executes the request itself if that returns
//! `None`. The message is sent unchanged and at most once, so the leader's request IDs and read
//! index give it the same guarantees as a direct request. Retries are left to the client.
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
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::{FORWARDED_CALLER, FORWARDED_IN_CLUSTER, FORWARDED_TO_MEMBER};
use arustio_service::auth::caller::Caller;
use arustio_service::metrics::Metrics;
use arustio_service::net::dial::endpoint;
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_types::{ErrorKind, NodeId};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Extensions, Request, Response, Status, Streaming};

use super::kind_of;
use crate::auth::assertion;
use crate::deferred::Deferred;
use crate::node::MetadataNode;

/// The gRPC header that carries the caller's timeout.
const GRPC_TIMEOUT: &str = "grpc-timeout";

/// The server that has to execute a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    /// This server executes the request itself.
    Local,
    /// The leader executes the request. If another server becomes the leader first, the forwarded
    /// request fails immediately, so that the client retries instead of waiting for a hung former
    /// leader.
    Leader,
    /// The leader executes the request, and the forwarding server keeps waiting even if the leader
    /// changes. Used for requests that the client cannot retry and that can themselves change the
    /// leader.
    LeaderWithoutRetry,
    /// The member with this ID executes the request.
    Member(NodeId),
}

impl Destination {
    /// Returns the destination for the `member` field of a request, in which 0 means any member.
    pub(super) fn member(id: u64) -> Self {
        match id {
            0 => Self::Local,
            id => Self::Member(NodeId::new(id)),
        }
    }
}

/// Sends requests to other metadata servers on behalf of clients.
#[derive(Debug)]
pub(crate) struct Forwarder {
    node: Arc<Deferred<MetadataNode>>,
    /// Whether this server requires a token from its callers.
    checks_token: bool,
    /// This server's credentials as a member.
    credentials: Credentials,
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
        metrics: Metrics,
        stop: CancellationToken,
    ) -> Self {
        Self {
            node,
            checks_token,
            credentials,
            metrics,
            stop,
            channels: Mutex::default(),
        }
    }

    /// Sends `request` to `destination` with `send` and returns the response.
    ///
    /// Returns `None` if no other server executed the request, in which case the caller must handle
    /// it locally. That happens if:
    /// - this server is the destination;
    /// - another server has already forwarded the request; or
    /// - the leader is unknown, is unreachable or rejects this server. The client might
    ///   still be able to reach the leader directly.
    pub(super) async fn forward<Q: Clone, R, F>(
        &self,
        destination: Destination,
        request: &Request<Q>,
        send: impl FnOnce(Channel, Request<Q>) -> F,
    ) -> Option<Result<Response<R>, Status>>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let node = self.node.get()?;
        if let Some(cluster) = request.metadata().get(FORWARDED_IN_CLUSTER) {
            let is_foreign = *cluster != cluster_and_incarnation(node);
            return is_foreign.then(|| Err(foreign_cluster().into()));
        }
        let target = match destination {
            Destination::Local => return None,
            Destination::Leader | Destination::LeaderWithoutRetry => node.store.status().leader?,
            Destination::Member(member) => member,
        };
        if target == node.store.identity().member || self.stop.is_cancelled() {
            return None;
        }
        let channel = self.channel(node, target)?;
        let mut forwarded = forwarded_request(node, request);
        match Caller::of(request).and_then(|caller| assertion::encode(caller, self.checks_token)) {
            Ok(caller) => forwarded.metadata_mut().insert(FORWARDED_CALLER, caller),
            Err(failure) => return Some(Err(failure.into())),
        };
        let started = Instant::now();
        // Boxed to keep the future small for requests that are not forwarded.
        let call = Box::pin(send(channel, forwarded));
        let result = tokio::select! {
            biased;
            result = call => match result {
                Ok(response) => Ok(response.into_inner()),
                Err(status) if !was_not_admitted(&status) => Err(relayed_failure(target, &status)),
                Err(status) if matches!(destination, Destination::Member(_)) => {
                    Err(unreachable_member(target, &status))
                }
                Err(_) => return None,
            },
            () = leader_replaced(node, target), if destination == Destination::Leader => {
                Err(no_response(target, "it is no longer the leader"))
            }
            () = self.stop.cancelled() => Err(no_response(target, "this server is stopping")),
        };
        self.metrics
            .record_request("forward", kind_of(&result), started.elapsed());
        Some(result.map_err(Status::from).map(|message| {
            let mut response = Response::new(message);
            let metadata = response.metadata_mut();
            metadata.insert(FORWARDED_TO_MEMBER, target.get().into());
            response
        }))
    }

    /// Relays a forwarded response stream until it ends or this server stops.
    pub(super) fn relay_stream<T: Send + 'static>(
        &self,
        response: Response<Streaming<T>>,
    ) -> Response<BoxStream<'static, Result<T, Status>>> {
        let stopped = self.stop.clone().cancelled_owned();
        response.map(|stream| stream.take_until(stopped).boxed())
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

/// Returns a copy of `request` for another server. It keeps the timeout and drops all other
/// metadata, in particular the caller's token.
fn forwarded_request<Q: Clone>(node: &MetadataNode, request: &Request<Q>) -> Request<Q> {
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
