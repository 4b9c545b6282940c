//! The Raft gRPC service, which other metadata servers call.
//!
//! The handshake is available as soon as the server starts. All other RPCs require that this server
//! has joined a group and opened its log. The caller must have presented a member certificate,
//! which is checked before the request is processed, and must belong to the same
//! cluster and incarnation. A removed member is notified of its removal, since its own log may
//! never receive that entry. So is a member of an incarnation that a recovery has replaced.

use std::sync::Arc;
use std::time::Duration;

use arustio_meta::MemberIdentity;
use arustio_meta::consensus::{Envelope, MembershipChange};
use arustio_meta::state_machine::FeatureLevel;
use arustio_meta::store::MetadataStore as _;
use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as wire;
use arustio_proto::raft::v1::install_snapshot_request::Kind;
use arustio_proto::raft::v1::install_snapshot_response::Kind as Answer;
use arustio_proto::raft::v1::raft_service_server::RaftService;
use arustio_service::auth::peer::Peer;
use arustio_service::auth::tls::ServerTls;
use arustio_service::net::dial::is_address;
use arustio_service::tasks::blocking;
use arustio_types::{ErrorKind, NodeId};
use async_trait::async_trait;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::{map_store_result, required, stopping_error, unless_stopped, wrong_member_error};
use crate::deferred::Deferred;
use crate::node::MetadataNode;
use crate::raft::handshake::{PeerHandshake, check_peer, check_protocol};
use crate::raft::transport::{IncomingSnapshot, SnapshotReceiver, free_space};

/// Timeout for the membership change that a `Bind` request proposes, which records a member's data
/// directory and address.
const BIND_TIMEOUT: Duration = Duration::from_secs(8);
/// A snapshot transfer fails if the sender sends nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The implementation of the Raft gRPC service.
#[derive(Debug)]
pub(crate) struct RaftHandler {
    pub(crate) handshake: Arc<PeerHandshake>,
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) tls: Arc<ServerTls>,
    pub(crate) snapshot_receiver: Arc<SnapshotReceiver>,
    /// Cancelled on shutdown, which closes long-lived streams.
    pub(crate) stop: CancellationToken,
}

#[async_trait]
impl RaftService for RaftHandler {
    async fn hello(
        &self,
        request: Request<wire::HelloRequest>,
    ) -> Result<Response<wire::HelloResponse>, Status> {
        check_protocol(request.get_ref().protocol)?;
        Peer::of(&request)?.require_member()?;
        let known = self.node.get().map(|metadata_node| {
            // Read the status first, so that the membership is at least as new as its applied
            // index.
            let status = metadata_node.store.status();
            (status, metadata_node.store.membership())
        });
        let known = known
            .as_ref()
            .map(|(status, members)| (*status, &**members));
        Ok(Response::new(self.handshake.hello_response(known)))
    }

    async fn bind_member(
        &self,
        request: Request<wire::BindMemberRequest>,
    ) -> Result<Response<wire::BindMemberResponse>, Status> {
        Peer::of(&request)?.require_member()?;
        let response = self.record_binding(request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn send_messages(
        &self,
        request: Request<Streaming<wire::SendMessagesRequest>>,
    ) -> Result<Response<wire::SendMessagesResponse>, Status> {
        Peer::of(&request)?.require_member()?;
        let result = tokio::select! {
            result = self.receive_messages(Peer::of(&request)?, request.into_inner()) => result,
            () = self.stop.cancelled() => Err(stopping_error()),
        };
        Ok(Response::new(result?))
    }

    type InstallSnapshotStream = BoxStream<'static, Result<wire::InstallSnapshotResponse, Status>>;

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::InstallSnapshotRequest>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        Peer::of(&request)?.require_member()?;
        let response = self
            .begin_snapshot(Peer::of(&request)?, request.into_inner())
            .await?;
        Ok(Response::new(response))
    }
}

/// Fails if the key that authenticated `peer` has been retired since its stream started.
fn check_key(tls: &ServerTls, peer: Peer) -> Result<(), Failure> {
    let message = "the cluster key was rotated, so this stream must reconnect with the new key";
    let retired = |_| Failure::new(ErrorKind::Unauthenticated, message);
    tls.recheck(peer).require_member().map_err(retired)
}

fn invalid_argument(message: impl Into<String>) -> Failure {
    Failure::new(ErrorKind::InvalidArgument, message)
}

impl RaftHandler {
    async fn record_binding(
        &self,
        request: wire::BindMemberRequest,
    ) -> Result<wire::BindMemberResponse, Failure> {
        let metadata_node = self.node.get_or_unavailable()?;
        let from = check_peer(request.from, metadata_node.store.identity())?;
        let instance = required(request.instance.map(u128::from), "the instance")?;
        if instance == 0 || !is_address(&request.address) {
            return Err(invalid_argument(
                "binding a member requires a nonzero instance ID and a host:port address",
            ));
        }
        let change = MembershipChange::Bind {
            id: from.member,
            instance,
            address: request.address,
            level: FeatureLevel::new(request.level),
        };
        let store = &metadata_node.store;
        let changing =
            async { map_store_result(store, store.change_membership(change, BIND_TIMEOUT).await) };
        unless_stopped(&self.stop, store, changing).await?;
        Ok(wire::BindMemberResponse {})
    }

    /// Checks that the sender belongs to this cluster and that `to` is this member. Returns the
    /// local node, the sender's identity, and whether the sender was removed from the group.
    fn validate_peer(
        &self,
        from: Option<wire::Peer>,
        to: u64,
    ) -> Result<(&MetadataNode, MemberIdentity, bool), Failure> {
        let metadata_node = self.node.get_or_unavailable()?;
        let own = metadata_node.store.identity();
        let from = check_peer(from, own)?;
        if NodeId::new(to) != own.member {
            return Err(wrong_member_error(own.member, to));
        }
        let removed = metadata_node
            .store
            .membership()
            .removed
            .contains(&from.member);
        Ok((metadata_node, from, removed))
    }

    /// Passes incoming Raft messages to the consensus layer until the stream ends or the sender is
    /// found to be removed.
    async fn receive_messages(
        &self,
        peer: Peer,
        mut messages: Streaming<wire::SendMessagesRequest>,
    ) -> Result<wire::SendMessagesResponse, Failure> {
        let first = messages.message().await?;
        let first = first.ok_or_else(|| invalid_argument("the message stream is empty"))?;
        // Members of a replaced incarnation could otherwise elect a leader among themselves.
        if (first.from.as_ref()).is_some_and(|from| self.handshake.has_replaced(from)) {
            return Ok(wire::SendMessagesResponse { removed: true });
        }
        let (metadata_node, from, removed) = self.validate_peer(first.from, first.to)?;
        if !removed {
            metadata_node
                .transport
                .add_address_hint(from.member, &first.address);
        }
        let to = metadata_node.store.identity().member;
        let mut batch = Some(first);
        while let Some(request) = batch {
            check_key(&self.tls, peer)?;
            if metadata_node
                .store
                .membership()
                .removed
                .contains(&from.member)
            {
                return Ok(wire::SendMessagesResponse { removed: true });
            }
            for bytes in request.messages {
                let bytes = bytes.into();
                metadata_node.store.step(Envelope { from, to, bytes });
            }
            batch = messages.message().await?;
        }
        Ok(wire::SendMessagesResponse { removed: false })
    }

    async fn begin_snapshot(
        &self,
        peer: Peer,
        mut chunks: Streaming<wire::InstallSnapshotRequest>,
    ) -> Result<<Self as RaftService>::InstallSnapshotStream, Failure> {
        let Some(Kind::Header(header)) = next_chunk(&mut chunks).await? else {
            return Err(invalid_argument(
                "a snapshot stream must start with a header",
            ));
        };
        let (metadata_node, from, removed) = self.validate_peer(header.from, header.to)?;
        if removed {
            let parts = Vec::new();
            let have = wire::SnapshotHave { parts, removed };
            return Ok(stream::iter([Ok(snapshot_response(Answer::Have(have)))]).boxed());
        }
        let envelope = Envelope {
            from,
            to: metadata_node.store.identity().member,
            bytes: header.message.to_vec(),
        };
        let root = metadata_node.store.snapshot_dir().to_owned();
        let snapshot_receiver = Arc::clone(&self.snapshot_receiver);
        let snapshot =
            blocking(move || snapshot_receiver.begin(&root, &header, free_space)).await?;
        let parts = snapshot.received_parts();
        let have = wire::SnapshotHave {
            parts,
            removed: false,
        };
        let node = Arc::clone(&self.node);
        let stop = self.stop.clone();
        let tls = Arc::clone(&self.tls);
        let transfer = async move {
            let check_sender = move || check_key(&tls, peer);
            tokio::select! {
                result = receive_snapshot(&node, envelope, snapshot, chunks, check_sender) => result.map_err(Status::from),
                () = stop.cancelled() => Err(stopping_error().into()),
            }
        };
        let have = Ok(snapshot_response(Answer::Have(have)));
        Ok(stream::iter([have]).chain(stream::once(transfer)).boxed())
    }
}

fn snapshot_response(kind: Answer) -> wire::InstallSnapshotResponse {
    wire::InstallSnapshotResponse { kind: Some(kind) }
}

/// Writes the remaining chunks of a snapshot to disk, then passes the complete snapshot to the
/// consensus layer.
async fn receive_snapshot(
    node: &Deferred<MetadataNode>,
    envelope: Envelope,
    mut snapshot: IncomingSnapshot,
    mut chunks: Streaming<wire::InstallSnapshotRequest>,
    check_sender: impl FnOnce() -> Result<(), Failure>,
) -> Result<wire::InstallSnapshotResponse, Failure> {
    let from = envelope.from.member;
    while let Some(kind) = next_chunk(&mut chunks).await? {
        let Kind::Data(chunk) = kind else {
            return Err(invalid_argument(
                "a snapshot stream must have only one header",
            ));
        };
        snapshot = blocking(move || snapshot.write(&chunk).map(|()| snapshot)).await?;
    }
    check_sender()?;
    let dir = blocking(move || snapshot.finish()).await?;
    tracing::info!(member = %from, "received a snapshot");
    node.get_or_unavailable()?
        .store
        .receive_snapshot(envelope, dir)
        .await;
    Ok(snapshot_response(Answer::Taken(wire::SnapshotTaken {})))
}

async fn next_chunk(
    chunks: &mut Streaming<wire::InstallSnapshotRequest>,
) -> Result<Option<Kind>, Failure> {
    let timed_out = |_| Failure::new(ErrorKind::Timeout, "no snapshot data was received for 60 s");
    let chunk = tokio::time::timeout(STALL_TIMEOUT, chunks.message()).await;
    let chunk = chunk.map_err(timed_out)??;
    chunk
        .map(|chunk| {
            chunk
                .kind
                .ok_or_else(|| invalid_argument("the snapshot message is empty"))
        })
        .transpose()
}
