//! `arustio admin node` and `arustio admin report capacity`: manage and report on block nodes.

use std::time::Duration;

use arustio_admin::{Admin, BlockNode, BlockNodes, NodeTier};
use arustio_client::FsError;
use arustio_client::types::cluster::NodeChange;
use arustio_client::types::unit::format_duration;
use arustio_client::types::{ErrorKind, NodeId};
use serde_json::{Value, json};

use super::columns;
use crate::args::NodeCommand;
use crate::output::{Output, printable, size};
use crate::progress::Progress;

/// Runs an `arustio admin node` subcommand.
pub(super) async fn run(admin: &Admin, out: &mut Output, verb: NodeCommand) -> Result<(), FsError> {
    let (id, change) = match verb {
        NodeCommand::List => return list(out, &admin.nodes().await?),
        NodeCommand::Drain { id, wait: true, .. } => return drain(admin, out, node_id(id)?).await,
        NodeCommand::Drain { id, undo, .. } => (id, NodeChange::Draining(!undo)),
        NodeCommand::Weight { id, weight } => (id, NodeChange::Weight(weight)),
        NodeCommand::Remove { id } => (id, NodeChange::Remove),
    };
    let id = node_id(id)?;
    let nodes = admin.change_node(id, change).await?;
    let is_s3_server = |node: &BlockNode| node.id() == id && node.entry.node.data.is_s3_server;
    if out.is_json() {
        print_json(out, &nodes)
    } else if nodes.nodes.iter().any(is_s3_server) {
        out.line(&format!(
            "S3 server {id} was removed; if it may have been compromised, also revoke the S3 keys \
             that were used with it"
        ))
    } else {
        out.line(&confirmation(id, change))
    }
}

/// Drains the node `id`, and waits until its blocks have moved.
async fn drain(admin: &Admin, out: &mut Output, id: NodeId) -> Result<(), FsError> {
    admin.change_node(id, NodeChange::Draining(true)).await?;
    let progress = Progress::spinner(out.is_json(), "draining");
    let drained = admin.wait_for_drain(id, |drain| {
        progress.set_message(&format!(
            "draining: {} left",
            size(drain.remaining_bytes, true)
        ));
    });
    let nodes = drained.await;
    progress.finish();
    let nodes = nodes?;
    if out.is_json() {
        return print_json(out, &nodes);
    }
    out.line(&format!(
        "block node {id} is drained; stop it and run: arustio admin node remove {id}"
    ))
}

/// Prints the cache capacity and usage of each node and tier.
pub(super) async fn report(admin: &Admin, out: &mut Output) -> Result<(), FsError> {
    let nodes = admin.nodes().await?;
    if out.is_json() {
        return tiers(&nodes).try_for_each(|(node, tier)| out.object(&tier_object(node, tier)));
    }
    out.lines(capacity(&nodes))
}

/// Converts a command-line argument to a node ID, rejecting 0.
fn node_id(node_id: u64) -> Result<NodeId, FsError> {
    if node_id == 0 {
        let message =
            "0 is not a valid block node ID; list the nodes with: arustio admin node list";
        return Err(FsError::new(ErrorKind::InvalidArgument, message));
    }
    Ok(NodeId::new(node_id))
}

fn confirmation(id: NodeId, change: NodeChange) -> String {
    match change {
        NodeChange::Draining(true) => format!(
            "block node {id} is draining: it receives no new blocks, and moves its blocks to the \
             other nodes; to wait for that, run: arustio admin node drain --wait {id}"
        ),
        NodeChange::Draining(false) => format!("block node {id} receives new blocks again"),
        NodeChange::Weight(0) => format!(
            "block node {id} has weight 0: it owns no blocks, and clients no longer read its \
             cached blocks"
        ),
        NodeChange::Weight(weight) => format!("block node {id} has weight {weight}"),
        NodeChange::Remove => format!(
            "block node {id} was removed, and its ID cannot be reused; unless its server is \
             also a metadata server, it can be shut down"
        ),
    }
}

fn list(out: &mut Output, nodes: &BlockNodes) -> Result<(), FsError> {
    if out.is_json() {
        print_json(out, nodes)
    } else {
        out.lines(table(nodes))
    }
}

fn print_json(out: &mut Output, nodes: &BlockNodes) -> Result<(), FsError> {
    let mut all = nodes.nodes.iter();
    all.try_for_each(|node| out.object(&node_json(nodes, node)))
}

fn node_json(nodes: &BlockNodes, node: &BlockNode) -> Value {
    let info = &node.entry.node;
    let known = !node.tiers.is_empty();
    json!({
        "id": info.id.get(),
        "address": info.address,
        "frames": info.data.frames,
        "state": node.state(),
        "weight": info.weight,
        "draining": info.draining,
        "drain_remaining_bytes": node.drain.as_ref().map(|drain| drain.remaining_bytes),
        "removed": node.entry.removed,
        "lives": node.is_alive,
        "heard_ms_ago": node.since_heartbeat.map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
        "capacity": known.then(|| sum(node, |tier| tier.capacity)),
        "used": known.then(|| sum(node, |tier| tier.used)),
        "epoch": nodes.epoch,
    })
}

fn sum(node: &BlockNode, field: impl Fn(&NodeTier) -> u64) -> u64 {
    node.tiers.iter().map(field).fold(0, u64::saturating_add)
}

fn table(nodes: &BlockNodes) -> Vec<String> {
    let header = [
        "ID",
        "ADDRESS",
        "STATE",
        "WEIGHT",
        "HEARTBEAT",
        "CAPACITY",
        "USED",
    ];
    let mut rows = vec![header.map(str::to_owned)];
    for node in &nodes.nodes {
        let known = |bytes: u64| {
            if node.tiers.is_empty() {
                "-".to_owned()
            } else {
                size(bytes, true)
            }
        };
        rows.push([
            node.id().to_string(),
            printable(&node.entry.node.address),
            node.state().to_owned(),
            node.entry.node.weight.to_string(),
            ago(node.since_heartbeat),
            known(sum(node, |tier| tier.capacity)),
            known(sum(node, |tier| tier.used)),
        ]);
    }
    columns(&rows)
}

fn ago(heartbeat_age: Option<Duration>) -> String {
    match heartbeat_age.map(|ago| ago.as_secs()) {
        None => "-".to_owned(),
        Some(0) => "now".to_owned(),
        Some(seconds) => format!("{} ago", format_duration(Duration::from_secs(seconds))),
    }
}

/// Returns a `(node, tier)` pair for each cache tier (memory or disk) of each live block node.
pub(super) fn tiers(nodes: &BlockNodes) -> impl Iterator<Item = (&BlockNode, &NodeTier)> {
    let live = nodes.nodes.iter().filter(|node| node.is_alive);
    live.flat_map(|node| node.tiers.iter().map(move |tier| (node, tier)))
}

fn tier_object(node: &BlockNode, tier: &NodeTier) -> Value {
    json!({
        "node": node.id().get(),
        "address": node.entry.node.address,
        "tier": tier.name,
        "capacity": tier.capacity,
        "used": tier.used,
        "blocks": tier.blocks,
        "pinned": tier.pinned,
        "writable": tier.writable,
        "hits": tier.hits,
        "partial_hits": tier.partial_hits,
        "misses": tier.misses,
    })
}

/// Returns the lines of the capacity table: one per tier of each live node, and a total.
fn capacity(nodes: &BlockNodes) -> Vec<String> {
    let header = [
        "NODE", "TIER", "CAPACITY", "USED", "USE%", "BLOCKS", "HELD", "HIT%", "WRITABLE",
    ];
    let mut rows = vec![header.map(str::to_owned)];
    let mut total = 0u64;
    let mut used = 0u64;
    let mut blocks = 0u64;
    let mut pinned = 0u64;
    for (node, tier) in tiers(nodes) {
        total = total.saturating_add(tier.capacity);
        used = used.saturating_add(tier.used);
        blocks = blocks.saturating_add(tier.blocks);
        pinned = pinned.saturating_add(tier.pinned);
        rows.push([
            node.id().to_string(),
            printable(&tier.name),
            size(tier.capacity, true),
            size(tier.used, true),
            percent(tier.used, tier.capacity),
            tier.blocks.to_string(),
            size(tier.pinned, true),
            percent(tier.hits, tier.reads()),
            if tier.writable { "yes" } else { "off" }.to_owned(),
        ]);
    }
    rows.push([
        "all".to_owned(),
        String::new(),
        size(total, true),
        size(used, true),
        percent(used, total),
        blocks.to_string(),
        size(pinned, true),
        String::new(),
        String::new(),
    ]);
    columns(&rows)
}

/// Formats `part / whole` as a percentage, rounded down, or as `-` if `whole` is 0.
pub(super) fn percent(part: u64, whole: u64) -> String {
    match whole {
        0 => "-".to_owned(),
        whole => format!("{}%", u128::from(part) * 100 / u128::from(whole)),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use arustio_client::types::cluster::{DataEndpoints, NodeEntry, NodeInfo};

    pub(crate) fn node(id: u64, lives: bool, heartbeat_age: Option<u64>) -> BlockNode {
        let tier = |name: &str, capacity, used| NodeTier {
            name: name.to_owned(),
            capacity,
            used,
            blocks: 3,
            pinned: 0,
            writable: name == "memory",
            directories_off: 0,
            hits: 3,
            partial_hits: 0,
            misses: if name == "memory" { 1 } else { 0 },
            prefetched_bytes: 0,
            prefetched_read_bytes: 0,
        };
        BlockNode {
            entry: NodeEntry {
                node: NodeInfo {
                    id: NodeId::new(id),
                    address: format!("node{id}:7411"),
                    weight: 100,
                    draining: id == 2,
                    data: DataEndpoints::default(),
                },
                instance: 9,
                removed: id == 3,
            },
            is_alive: lives,
            has_current_quotas: lives,
            drain: None,
            since_heartbeat: heartbeat_age.map(Duration::from_millis),
            is_saturated: false,
            is_at_connection_limit: false,
            tiers: match heartbeat_age {
                Some(_) => vec![tier("memory", 1 << 30, 1 << 29), tier("disk", 1 << 30, 0)],
                None => Vec::new(),
            },
        }
    }

    fn nodes() -> BlockNodes {
        BlockNodes {
            nodes: vec![
                node(1, true, Some(1_300)),
                node(2, true, Some(400)),
                node(3, false, Some(90_000)),
                node(4, false, None),
            ],
            epoch: 7,
            pin_problems: Vec::new(),
        }
    }

    #[test]
    fn table_shows_state_and_usage_of_each_node() {
        assert_eq!(
            table(&nodes()),
            [
                "ID  ADDRESS     STATE     WEIGHT  HEARTBEAT  CAPACITY  USED",
                "1   node1:7411  serves    100     1s ago     2 GiB     512 MiB",
                "2   node2:7411  draining  100     now        2 GiB     512 MiB",
                "3   node3:7411  removed   100     90s ago    2 GiB     512 MiB",
                "4   node4:7411  down      100     -          -         -",
            ]
        );
    }

    #[test]
    fn capacity_counts_only_live_nodes() {
        let lines = capacity(&nodes());
        assert_eq!(lines.len(), 6, "{lines:#?}");
        assert!(
            lines[1].starts_with("1     memory") && lines[1].contains(" 75% "),
            "{lines:#?}"
        );
        assert!(
            lines[5].starts_with("all") && lines[5].contains("25%"),
            "{lines:#?}"
        );
        assert!(lines[2].ends_with("off"), "{lines:#?}");
    }

    #[test]
    fn unknown_values_are_null_in_json() {
        let all = nodes();
        let down = node_json(&all, &all.nodes[3]);
        assert_eq!(down["used"], Value::Null);
        assert_eq!(down["heard_ms_ago"], Value::Null);
        assert_eq!(node_json(&all, &all.nodes[0])["used"], 1u64 << 29);
        assert!(node_id(0).is_err());
    }
}
