//! Block nodes, as operators see them: what was decided is replicated, what was heard of
//! them is soft state of the leader, which therefore answers.

use std::collections::{HashMap, HashSet};

use arustio_meta::MetadataStore as _;
use arustio_proto::admin::v1 as wire;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_types::cluster::NodeEntry;
use arustio_types::meta::{Consistency, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, NodeId};
use tokio::time::Instant;

use super::{Admin, bounded};
use crate::error::failure;
use crate::liveness::LastHeartbeat;
use crate::metadata_node::MetadataNode;
use crate::registration::context;
use crate::services::{from_store, given_or, leading, node};

impl Admin {
    pub(super) async fn nodes(&self) -> Result<wire::ListNodesResponse, Failure> {
        let MetadataNode {
            store, liveness, ..
        } = self.late.get_or_unavailable()?;
        let term = leading(store)?.term;
        let newest = store.query(Query::Nodes, Consistency::Linearizable.into());
        let QueryResponse::Nodes(entries) = from_store(store, newest.await)? else {
            let message = "the block nodes were answered with something else";
            return Err(Failure::new(ErrorKind::Internal, message));
        };
        let view = liveness.living(term, node::registered(store).await?);
        let living: HashSet<NodeId> = view.nodes.iter().map(|node| node.id).collect();
        let heard = liveness.heard(term);
        let states = entries.iter().map(|entry| state(entry, &living, &heard));
        Ok(wire::ListNodesResponse {
            nodes: states.collect(),
            epoch: view.epoch,
        })
    }

    pub(super) async fn decide(
        &self,
        request: wire::ChangeNodeRequest,
    ) -> Result<wire::ChangeNodeResponse, Failure> {
        let change = given_or(request.change, "the change")?;
        let command = convert::decode_node_change(change).map_err(failure)?;
        let store = &self.late.get_or_unavailable()?.store;
        let deadline = bounded(request.deadline_millis);
        let proposed = store.propose(context(deadline), command).await;
        match from_store(store, proposed)?.outcome {
            // The change is made, whether or not this server still leads.
            Outcome::Done => Ok(wire::ChangeNodeResponse {
                nodes: self.nodes().await.ok(),
            }),
            Outcome::Rejected(refusal) => Err(Failure::new(refusal.kind, refusal.message)),
            other => {
                let message = format!("changing a block node was answered with {other:?}");
                Err(Failure::new(ErrorKind::Internal, message))
            }
        }
    }
}

fn state(
    entry: &NodeEntry,
    living: &HashSet<NodeId>,
    heard: &HashMap<NodeId, LastHeartbeat>,
) -> wire::NodeState {
    let id = entry.node.id;
    let heard = heard.get(&id);
    wire::NodeState {
        entry: Some(meta::NodeEntry::from(entry)),
        lives: living.contains(&id),
        heard_ago: heard.map(|heard| Instant::now().duration_since(heard.at).into()),
        tiers: heard.map(|heard| heard.tiers.clone()).unwrap_or_default(),
    }
}
