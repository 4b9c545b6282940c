//! The node service, through which the metadata leader receives block node heartbeats.

use std::sync::Arc;
use std::time::Duration;

use arustio_auth::block_token::BlockClaims;
use arustio_meta::namespace::Namespace;
use arustio_meta::store::ReadOptions;
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1::ProposeRequest;
use arustio_proto::node::v1 as wire;
use arustio_proto::node::v1::node_service_server::NodeService;
use arustio_service::auth::audit::Audit;
use arustio_service::auth::block_token::{TokenIssuer, millis};
use arustio_service::auth::caller::Caller;
use arustio_service::auth::peer::Peer;
use arustio_service::status::ReceivedReports;
use arustio_types::access::{Authority, Permissions};
use arustio_types::cluster::{ClusterView, NodeEntry};
use arustio_types::meta::{Command, Consistency, Query, QueryResponse};
use arustio_types::unit::format_duration;
use arustio_types::{ErrorKind, NodeId, SystemClock, WallClock as _};
use async_trait::async_trait;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{map_store_result, require_leader, required};
use crate::block_nodes::liveness::{LastHeartbeat, Liveness, NodeConflict};
use crate::deferred::Deferred;
use crate::node::MetadataNode;
use crate::reader_refresh::ReaderRefresher;

/// Maximum number of cache tiers whose usage is retained from a block node's heartbeat.
const MAX_TIERS: usize = 8;
/// Maximum length of a tier name in a heartbeat, in bytes. Tiers with longer names are ignored.
const MAX_TIER_NAME_LEN: usize = 32;
/// Maximum number of characters that are retained of the error of a drain.
const MAX_DRAIN_ERROR_CHARS: usize = 512;

/// The implementation of the node gRPC service.
#[derive(Debug)]
pub(crate) struct NodeHandler {
    pub(crate) metadata_node: Arc<Deferred<MetadataNode>>,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) reports: Arc<ReceivedReports>,
    pub(crate) token_issuer: Arc<TokenIssuer>,
    pub(crate) refresher: Arc<ReaderRefresher>,
    pub(crate) audit: Audit,
}

#[async_trait]
impl NodeService for NodeHandler {
    async fn report_status(
        &self,
        request: Request<wire::ReportStatusRequest>,
    ) -> Result<Response<wire::ReportStatusResponse>, Status> {
        let (caller, request) = Caller::take(request)?;
        let mut status = required(request.status, "the status")?;
        // A block node must not influence which member becomes the leader.
        if caller.principal.authority != Authority::System {
            status.metadata_disk = None;
        }
        self.reports.record(status, SystemClock.now())?;
        Ok(Response::new(wire::ReportStatusResponse {}))
    }

    async fn heartbeat(
        &self,
        request: Request<wire::HeartbeatRequest>,
    ) -> Result<Response<wire::HeartbeatResponse>, Status> {
        check_heartbeat(&self.audit, &request)?;
        let request = request.into_inner();
        let MetadataNode {
            store,
            liveness,
            cache_policy,
            ..
        } = self.metadata_node.get_or_unavailable()?;
        let term = require_leader(store)?.term;
        let node = NodeId::new(request.node);
        let entries = node_entries(store).await?;
        let instance: Option<u128> = request.instance.map(Into::into);
        // A node that is reported as unknown registers again. This publishes the new address of a
        // node that moved, and assigns a new ID to a node that uses another node's.
        let known = entries.iter().any(|entry| {
            entry.node.id == node
                && entry.node.address == request.address
                && instance.is_none_or(|instance| entry.instance == instance)
                && !entry.removed
        });
        if known {
            self.refresher.record_regular_files(request.regular_files);
            let mut tiers = request.tiers;
            tiers.retain(|tier| tier.name.len() <= MAX_TIER_NAME_LEN);
            tiers.truncate(MAX_TIERS);
            let heartbeat = LastHeartbeat {
                received_at: Instant::now(),
                address: request.address,
                drain: request.drain.map(|drain| wire::DrainProgress {
                    error: drain.error.chars().take(MAX_DRAIN_ERROR_CHARS).collect(),
                    ..drain
                }),
                tiers,
                saturated: request.saturated,
                at_connection_limit: request.at_connection_limit,
            };
            liveness.record_heartbeat(term, node, (!request.leaving).then_some(heartbeat));
        }
        let view = liveness.live_view(term, registered_view(store).await?);
        let progress = request.pins.filter(|_| known);
        let members = store.membership();
        Ok(Response::new(wire::HeartbeatResponse {
            epoch: view.epoch,
            cache_policy: progress.and_then(|pins| cache_policy.respond(term, node, pins, &view)),
            next_in: Some(self.heartbeat_interval.into()),
            unknown: !known,
            view: (known && request.view_epoch != view.epoch).then(|| (&view).into()),
            loader_token: known.then(|| self.loader_token(node)),
            token_issuer: Some(self.token_issuer.describe()),
            metadata_servers: members
                .members
                .values()
                .map(|info| info.address.clone())
                .collect(),
        }))
    }
}

impl NodeHandler {
    /// Returns the block token for the loader of `node`. Every other node allows it only to read.
    fn loader_token(&self, node: NodeId) -> wire::IssueBlockTokenResponse {
        let claims = BlockClaims {
            user: node.to_string(),
            authority: Authority::BlockNode,
            permissions: Permissions::Admin,
            expires: self.token_issuer.expiry(),
        };
        wire::IssueBlockTokenResponse {
            token: self.token_issuer.sign(&claims).into(),
            lifetime_millis: millis(self.token_issuer.lifetime),
            admin: true,
            ..Default::default()
        }
    }
}

/// Fails if a block node proposes anything but the registration of the data directory that its
/// certificate names. The first server checks this, because only it sees the certificate.
pub(super) fn check_registration(
    audit: &Audit,
    request: &Request<ProposeRequest>,
) -> Result<(), Failure> {
    if Peer::of(request)?.block_instance.is_none() {
        return Ok(());
    }
    let proposal = request.get_ref();
    let instance = match convert::decode_command_with_secrets(&proposal.command) {
        Ok(Command::RegisterNode { instance, .. }) if proposal.more.is_empty() => Some(instance),
        _ => None,
    };
    check_instance(audit, request, "node.register", instance)
}

/// Fails if a block node sends the heartbeat of another data directory than its certificate names.
pub(super) fn check_heartbeat(
    audit: &Audit,
    request: &Request<wire::HeartbeatRequest>,
) -> Result<(), Failure> {
    let instance = request.get_ref().instance.map(u128::from);
    check_instance(audit, request, "node.heartbeat", instance)
}

/// Fails with `PermissionDenied` if the sender's certificate was issued to another data directory
/// than `instance`. A removed block node could otherwise register as a new one.
fn check_instance<T>(
    audit: &Audit,
    request: &Request<T>,
    action: &str,
    instance: Option<u128>,
) -> Result<(), Failure> {
    let certified = Peer::of(request)?.block_instance;
    if certified.is_none() || certified == instance {
        return Ok(());
    }
    let message = "a block node's certificate is valid only for the registration and heartbeats of \
                   the data directory that it was issued to; join with an empty one";
    audit.record_denial(Caller::of(request)?, action, "", message);
    Err(Failure::new(ErrorKind::PermissionDenied, message))
}

impl MetadataNode {
    /// Returns the current term and the live block nodes. Fails unless this server is the leader.
    pub(crate) async fn live_view(&self) -> Result<(u64, ClusterView), Failure> {
        let term = require_leader(&self.store)?.term;
        let registered = registered_view(&self.store).await?;
        Ok((term, self.liveness.live_view(term, registered)))
    }
}

/// Returns all registered block nodes, whether alive or not, except removed ones. The version
/// number of the returned list comes from the replicated state.
pub(crate) async fn registered_view(store: &Consensus<Namespace>) -> Result<ClusterView, Failure> {
    match query_local(store, Query::ClusterView).await? {
        QueryResponse::ClusterView(view) => Ok(view),
        _ => Ok(ClusterView::default()),
    }
}

/// Returns the records of all block nodes, including removed ones, from the local state.
pub(super) async fn node_entries(store: &Consensus<Namespace>) -> Result<Vec<NodeEntry>, Failure> {
    match query_local(store, Query::Nodes).await? {
        QueryResponse::Nodes(entries) => Ok(entries),
        _ => Ok(Vec::new()),
    }
}

async fn query_local(store: &Consensus<Namespace>, query: Query) -> Result<QueryResponse, Failure> {
    let options = ReadOptions::from(Consistency::Stale);
    map_store_result(store, store.query(query, options).await)
}

/// Fails with `Conflict` if another live block node uses the same data directory (identified by
/// `instance`) or the same `address`.
pub(super) async fn check_no_conflict(
    store: &Consensus<Namespace>,
    liveness: &Liveness,
    instance: u128,
    address: &str,
) -> Result<(), Failure> {
    let term = require_leader(store)?.term;
    let entries = node_entries(store).await?;
    let expiry = format_duration(liveness.expiry());
    let message = match liveness.find_conflict(term, instance, address, &entries) {
        None => return Ok(()),
        Some(NodeConflict::SameDataDir { node, address }) => format!(
            "block node {node} is running at {address} with the same data directory: two \
             processes are using copies of one directory. Start this one with an empty data \
             directory to register it as a new node, or stop the other one, and {node} moves \
             here within {expiry}"
        ),
        Some(NodeConflict::SameAddress { node }) => format!(
            "block node {node} is already running at {address} with a different data directory: \
             give this node its own address (--advertise). If {node} has stopped, the address \
             becomes available after {expiry}"
        ),
    };
    Err(Failure::new(ErrorKind::Conflict, message))
}
