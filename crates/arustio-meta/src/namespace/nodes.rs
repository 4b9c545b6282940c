//! The registry of block nodes: their identities and the operator's decisions about them. Liveness
//! is not replicated; it is soft state on the servers.
//!
//! A data directory keeps its node ID permanently. After its node is removed, it is rejected if it
//! registers again. An operator's decisions survive re-registration.

use arustio_types::cluster::{
    ClusterView, DataEndpoints, MAX_WEIGHT, NodeChange, NodeEntry, NodeInfo,
};
use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::{ErrorKind, NodeId};

use super::txn::{Read, Step, Txn};
use crate::engine::record::NodeRecord;
use crate::engine::{Family, key};

/// The maximum number of block nodes in a cluster.
const MAX_NODES: usize = 10_000;
/// The highest value to which a reservation can raise the counter of node IDs, so that it cannot
/// overflow.
const MAX_RESERVED_ID: u64 = 1 << 62;
/// The maximum length of a block node's address, in bytes.
const MAX_ADDRESS_LEN: usize = 512;

/// Registers a block node and returns its node ID in the outcome. `instance` identifies the node's
/// data directory; registering the same directory again returns the same node ID. Rejects a node
/// that was removed.
pub(crate) fn register(
    txn: &mut Txn<'_>,
    instance: u128,
    address: &str,
    weight: u32,
    data: &DataEndpoints,
) -> Step<Outcome> {
    let endpoints = [&data.frames, &data.socket, &data.host];
    let is_invalid = |endpoint: &str| endpoint.is_empty() || endpoint.len() > MAX_ADDRESS_LEN;
    if is_invalid(address)
        || endpoints
            .into_iter()
            .flatten()
            .any(|endpoint| is_invalid(endpoint))
    {
        let message = "each address of a block node must be between 1 and 512 bytes long";
        return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
    }
    if weight > MAX_WEIGHT {
        let message = format!("the weight must not exceed {MAX_WEIGHT}; the default is 100");
        return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
    }
    let known = txn.get_u64(Family::Nodes, &key::node_instance(instance))?;
    let id = NodeId::new(match known {
        Some(id) => id,
        None if txn.keys(Family::Nodes, key::RECORDS, MAX_NODES)?.len() == MAX_NODES => {
            let message = format!(
                "the limit of {MAX_NODES} block nodes has been reached; reuse the data directory \
                 of a registered node"
            );
            return Err(Rejection::new(ErrorKind::NoSpace, message).into());
        }
        None => txn.next_id(|next| &mut next.node)?,
    });
    let before: Option<NodeRecord> = txn.get(Family::Nodes, &key::node(id))?;
    let decided = before.as_ref().map(|before| before.overrides);
    let record = NodeRecord {
        id,
        instance,
        address: address.to_owned(),
        weight,
        data: data.clone(),
        overrides: decided.unwrap_or_default(),
    };
    if record.overrides.removed {
        return Err(node_removed(id).into());
    }
    if before.as_ref() == Some(&record) {
        return Ok(Outcome::NodeRegistered(id));
    }
    let id_bytes = id.get().to_be_bytes().to_vec();
    txn.put_raw(Family::Nodes, key::node_instance(instance), id_bytes);
    put(txn, &record)?;
    Ok(Outcome::NodeRegistered(id))
}

/// Returns the node ID of the data directory `instance` in the outcome. If it has none, assigns one
/// that is at least `at_least`. The node is not listed until it registers.
pub(crate) fn reserve(txn: &mut Txn<'_>, instance: u128, at_least: NodeId) -> Step<Outcome> {
    if let Some(id) = txn.get_u64(Family::Nodes, &key::node_instance(instance))? {
        return Ok(Outcome::NodeRegistered(NodeId::new(id)));
    }
    if at_least.get() > MAX_RESERVED_ID {
        let message = format!(
            "cannot assign IDs in a cluster that has used a member ID above {MAX_RESERVED_ID}; \
             add the server with: arustio admin raft add"
        );
        return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
    }
    let id = txn.next_id(|next| {
        next.node = next.node.max(at_least.get());
        &mut next.node
    })?;
    let id_bytes = id.to_be_bytes().to_vec();
    txn.put_raw(Family::Nodes, key::node_instance(instance), id_bytes);
    Ok(Outcome::NodeRegistered(NodeId::new(id)))
}

/// Returns the rejection for a removed node that registers again. Its data directory is remembered
/// permanently, so that its contents are never mistaken for those of a new node.
fn node_removed(id: NodeId) -> Rejection {
    let message = format!(
        "block node {id} was removed, and its ID cannot be reused; start it with an empty data \
         directory to register it as a new node, or, if the server also holds metadata, run it \
         without the block cache (--role metadata)"
    );
    Rejection::new(ErrorKind::Conflict, message)
}

/// Applies an operator's change to a block node: sets its weight or draining state, or removes it.
pub(crate) fn change(txn: &mut Txn<'_>, id: NodeId, change: NodeChange) -> Step<Outcome> {
    let before: Option<NodeRecord> = txn.get(Family::Nodes, &key::node(id))?;
    let Some(before) = before else {
        let message = format!("block node {id} does not exist; see: arustio admin node list");
        return Err(Rejection::new(ErrorKind::NotFound, message).into());
    };
    let mut record = before.clone();
    match change {
        NodeChange::Remove => record.overrides.removed = true,
        NodeChange::Weight(_) | NodeChange::Draining(_) if before.overrides.removed => {
            let message = format!(
                "block node {id} was removed, and its ID cannot be reused; see: arustio admin \
                 node list"
            );
            return Err(Rejection::new(ErrorKind::Conflict, message).into());
        }
        NodeChange::Weight(_) | NodeChange::Draining(_) if before.data.is_s3_server => {
            let message =
                format!("node {id} is an S3 server without a cache; it can only be removed");
            return Err(Rejection::new(ErrorKind::Conflict, message).into());
        }
        NodeChange::Weight(weight) if weight > MAX_WEIGHT => {
            let message = format!("the weight must not exceed {MAX_WEIGHT}; the default is 100");
            return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
        }
        NodeChange::Weight(weight) => record.overrides.weight = Some(weight),
        NodeChange::Draining(draining) => record.overrides.draining = draining,
    }
    if record != before {
        put(txn, &record)?;
    }
    Ok(Outcome::Done)
}

/// Stores a changed block node record and advances the epoch, the version number of the set of
/// block nodes that clients use.
fn put(txn: &mut Txn<'_>, record: &NodeRecord) -> Read<()> {
    txn.put(Family::Nodes, key::node(record.id), record);
    let mut counters = txn.counters()?;
    counters.epoch += 1;
    txn.set_counters(&counters);
    Ok(())
}

/// Returns every node that has ever registered, including removed ones, ordered by ID.
pub(crate) fn entries(txn: &Txn<'_>) -> Read<Vec<NodeEntry>> {
    let all = key::RECORDS;
    let records: Vec<NodeRecord> = txn.records(Family::Nodes, all, all, MAX_NODES)?;
    let entry = |record: NodeRecord| NodeEntry {
        instance: record.instance,
        removed: record.overrides.removed,
        node: NodeInfo {
            id: record.id,
            weight: record.effective_weight(),
            address: record.address,
            draining: record.overrides.draining,
            data: record.data,
        },
    };
    Ok(records.into_iter().map(entry).collect())
}

/// Returns the cluster view: all registered block nodes that have not been removed, and the epoch
/// (version number) of that set.
pub(crate) fn view(txn: &Txn<'_>) -> Read<ClusterView> {
    let is_active = |entry: &NodeEntry| !entry.removed && !entry.node.data.is_s3_server;
    let active = entries(txn)?.into_iter().filter(is_active);
    Ok(ClusterView {
        epoch: txn.counters()?.epoch,
        nodes: active.map(|entry| entry.node).collect(),
    })
}
