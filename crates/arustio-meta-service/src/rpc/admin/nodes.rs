//! Admin requests for block nodes. The leader serves them, because node records are replicated but
//! heartbeats are its soft state.

use std::collections::{HashMap, HashSet};

use arustio_meta::MetadataStore as _;
use arustio_proto::admin::v1 as wire;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_service::auth::audit::Privilege;
use arustio_service::auth::caller::Caller;
use arustio_service::error::failure;
use arustio_service::net::dial::context;
use arustio_types::NodeId;
use arustio_types::cluster::NodeEntry;
use tokio::time::Instant;

use super::{AdminHandler, request_timeout};
use crate::block_nodes::liveness::LastHeartbeat;
use crate::node::MetadataNode;
use crate::rpc::audit_entries::CommandRecord;
use crate::rpc::{map_store_result, node, require_done, require_leader, required};

impl AdminHandler {
    pub(super) async fn node_list(&self) -> Result<wire::ListNodesResponse, Failure> {
        Self::list_nodes_of(self.node.get_or_unavailable()?).await
    }

    pub(crate) async fn list_nodes_of(
        metadata: &MetadataNode,
    ) -> Result<wire::ListNodesResponse, Failure> {
        require_leader(&metadata.store)?;
        metadata.catch_up().await?;
        let entries = node::node_entries(&metadata.store).await?;
        let (term, view) = metadata.live_view().await?;
        let live: HashSet<NodeId> = view.nodes.iter().map(|node| node.id).collect();
        let heartbeats = metadata.liveness.last_heartbeats(term);
        let states = entries.iter().map(|entry| {
            let has_current_quotas = metadata
                .cache_policy
                .has_current_quotas(term, entry.node.id);
            node_state(entry, &live, &heartbeats, has_current_quotas, view.epoch)
        });
        Ok(wire::ListNodesResponse {
            nodes: states.collect(),
            epoch: view.epoch,
            incomplete_pins: metadata.cache_policy.incomplete_pins(),
        })
    }

    pub(super) async fn apply_node_change(
        &self,
        caller: &Caller,
        request: wire::ChangeNodeRequest,
    ) -> Result<wire::ChangeNodeResponse, Failure> {
        let change = required(request.change, "the change")?;
        let command = convert::decode_node_change(change).map_err(failure)?;
        let store = &self.node.get_or_unavailable()?.store;
        let deadline = request_timeout(request.deadline_millis);
        let mut context = context(deadline);
        context.principal = caller.principal.clone();
        let record = CommandRecord::start(&self.audit, caller, Privilege::Admin, &command);
        let result = map_store_result(store, store.propose(context, command).await);
        record.finish(result.as_ref().map(|proposed| &proposed.outcome));
        require_done(result?.outcome.into_visible(), "a block node change")?;
        // The change is committed, even if listing fails because this server is no longer the
        // leader.
        Ok(wire::ChangeNodeResponse {
            nodes: self.node_list().await.ok(),
        })
    }
}

fn node_state(
    entry: &NodeEntry,
    live: &HashSet<NodeId>,
    heartbeats: &HashMap<NodeId, LastHeartbeat>,
    has_current_quotas: bool,
    epoch: u64,
) -> wire::NodeState {
    let id = entry.node.id;
    let heartbeat = heartbeats.get(&id);
    wire::NodeState {
        entry: Some(meta::NodeEntry::from(entry)),
        alive: live.contains(&id),
        drain: heartbeat
            .and_then(|heartbeat| heartbeat.drain.clone())
            .filter(|drain| drain.epoch == epoch),
        has_current_quotas,
        heartbeat_age: heartbeat
            .map(|heartbeat| Instant::now().duration_since(heartbeat.received_at).into()),
        saturated: heartbeat.is_some_and(|heartbeat| heartbeat.saturated),
        at_connection_limit: heartbeat.is_some_and(|heartbeat| heartbeat.at_connection_limit),
        tiers: heartbeat
            .map(|heartbeat| heartbeat.tiers.clone())
            .unwrap_or_default(),
    }
}
