//! `arustio admin report`: an overview of the cluster.

use arustio_client::FsError;
use arustio_client::admin::{Admin, BlockNodes, ClusterSummary, GroupMember, MetadataGroup};
use arustio_client::types::client_usage::{ClientUsage, UFS_OPERATIONS};
use arustio_client::types::unit::format_duration;
use serde_json::{Map, Value, json};

use super::nodes::{percent, tiers};
use crate::output::{Output, counted, printable, size};

/// Prints a short overview of the metadata servers, block nodes, cache, store traffic and pending
/// operations.
pub(super) async fn summary(admin: &Admin, out: &mut Output) -> Result<(), FsError> {
    let (group, nodes, summary) = tokio::try_join!(admin.group(), admin.nodes(), admin.summary())?;
    if out.is_json() {
        return out.object(&summary_json(&group, &nodes, &summary));
    }
    let mut lines = lines(&group, &nodes, &summary).into_iter();
    lines.try_for_each(|(name, text)| out.line(&format!("{name:<10}{text}")))
}

fn lines(
    group: &MetadataGroup,
    nodes: &BlockNodes,
    summary: &ClusterSummary,
) -> Vec<(&'static str, String)> {
    let since = std::time::Duration::from_secs(summary.leader_uptime.as_secs().max(1));
    let since = format!(
        "as reported by clients in the last {}",
        format_duration(since)
    );
    let mut lines = vec![
        ("metadata", metadata(group)),
        ("blocks", states(nodes)),
        ("cache", cache(nodes)),
        (
            "reads",
            format!("{}, {since}", reads(&summary.client_usage)),
        ),
        (
            "stores",
            format!("{}, {since}", stores(&summary.client_usage)),
        ),
        ("pending", pending(summary)),
    ];
    lines.extend(unresponsive(group).map(|member| {
        let (id, address) = (member.id, printable(&member.address));
        let text = format!(
            "member {id} at {address} is not responding; check that it is running and that the \
             leader can reach it"
        );
        ("warning", text)
    }));
    lines
}

/// Returns the members that have not responded to the leader for two election timeouts.
fn unresponsive(group: &MetadataGroup) -> impl Iterator<Item = &GroupMember> {
    let members = group.members.iter();
    members.filter(|member| member.progress.is_some_and(|progress| !progress.active))
}

fn metadata(group: &MetadataGroup) -> String {
    let leader = match group.leader {
        Some(leader) => format!("member {leader} is the leader in term {}", group.term),
        None => "no leader".to_owned(),
    };
    let count = counted(group.members.len() as u64, "server");
    match unresponsive(group).count() {
        0 => format!("{count}, {leader}"),
        unresponsive => {
            format!("{count}, {leader}, {unresponsive} not responding (arustio admin raft list)")
        }
    }
}

/// Formats the number of block nodes that are serving, draining and down, in that order.
fn states(nodes: &BlockNodes) -> String {
    let node_states: Vec<_> = nodes.nodes.iter().map(|node| node.state()).collect();
    let mut texts = Vec::new();
    for (state, text) in [
        ("serves", "serving"),
        ("draining", "draining"),
        ("down", "down (arustio admin node list)"),
    ] {
        let count = node_states.iter().filter(|one| **one == state).count();
        if count > 0 {
            texts.push(format!("{count} {text}"));
        }
    }
    if texts.is_empty() {
        "no nodes: all reads go to the stores".to_owned()
    } else {
        texts.join(", ")
    }
}

fn cache(nodes: &BlockNodes) -> String {
    let (used, capacity) = used_and_capacity(nodes);
    if capacity == 0 {
        return "none".to_owned();
    }
    let part = percent(used, capacity);
    format!("{} of {} ({part})", size(used, true), size(capacity, true))
}

fn used_and_capacity(nodes: &BlockNodes) -> (u64, u64) {
    tiers(nodes).fold((0u64, 0u64), |(used, capacity), (_, tier)| {
        (
            used.saturating_add(tier.used),
            capacity.saturating_add(tier.capacity),
        )
    })
}

fn reads(used: &ClientUsage) -> String {
    let cached = used.cache_bytes;
    let all = read_bytes(used);
    if all == 0 {
        return "none".to_owned();
    }
    let part = percent(cached, all);
    format!("{part} of {} from the cache", size(all, true))
}

/// Returns the total bytes that clients read, from both the cache and the stores.
fn read_bytes(used: &ClientUsage) -> u64 {
    let read = used.ufs[ClientUsage::operation_index("read")].bytes_in;
    used.cache_bytes.saturating_add(read)
}

fn stores(used: &ClientUsage) -> String {
    let total = used.ufs_total();
    let named = UFS_OPERATIONS.iter().zip(&used.ufs);
    let nonzero = named.filter(|(_, one)| one.requests > 0);
    let breakdown: Vec<_> = nonzero
        .map(|(name, one)| format!("{} {name}", one.requests))
        .collect();
    let breakdown = if breakdown.is_empty() {
        String::new()
    } else {
        format!(" ({})", breakdown.join(", "))
    };
    let failed = match total.errors {
        0 => String::new(),
        // The count includes failed preconditions, which is how a store reports a concurrent
        // writer.
        errors => format!(", {errors} failed or rejected"),
    };
    format!(
        "{}{breakdown}{failed}, {} read, {} written",
        counted(total.requests, "request"),
        size(total.bytes_in, true),
        size(total.bytes_out, true)
    )
}

fn pending(summary: &ClusterSummary) -> String {
    match (summary.pending, summary.has_more_pending) {
        (0, _) => "none".to_owned(),
        (count, false) => format!("{} (arustio fs pending)", counted(count, "operation")),
        (count, true) => format!("more than {count} operations (arustio fs pending)"),
    }
}

fn summary_json(group: &MetadataGroup, nodes: &BlockNodes, summary: &ClusterSummary) -> Value {
    let (used, capacity) = used_and_capacity(nodes);
    let operations = UFS_OPERATIONS.iter().zip(&summary.client_usage.ufs);
    let operations: Map<String, Value> = operations
        .map(|(name, one)| ((*name).to_owned(), one.requests.into()))
        .collect();
    let total = summary.client_usage.ufs_total();
    json!({
        "members": group.members.len(),
        "leader": group.leader.map(|leader| leader.get()),
        "term": group.term,
        "nodes": nodes.nodes.iter().filter(|node| !node.entry.removed && !node.entry.node.data.is_s3_server).count(),
        "nodes_living": nodes.nodes.iter().filter(|node| node.is_alive).count(),
        "cache_used": used,
        "cache_capacity": capacity,
        "read_bytes": read_bytes(&summary.client_usage),
        "read_bytes_from_cache": summary.client_usage.cache_bytes,
        "ufs_requests": total.requests,
        "ufs_errors": total.errors,
        "ufs_bytes_read": total.bytes_in,
        "ufs_bytes_written": total.bytes_out,
        "ufs_requests_by_operation": operations,
        "since_seconds": summary.leader_uptime.as_secs(),
        "pending": summary.pending,
        "pending_more": summary.has_more_pending,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn summary() -> ClusterSummary {
        let mut used = ClientUsage {
            cache_bytes: 3 << 20,
            ..ClientUsage::default()
        };
        let read = &mut used.ufs[ClientUsage::operation_index("read")];
        (read.requests, read.errors, read.bytes_in) = (4, 1, 1 << 20);
        used.ufs[ClientUsage::operation_index("list")].requests = 2;
        ClusterSummary {
            client_usage: used,
            leader_uptime: Duration::from_secs(90),
            pending: 0,
            has_more_pending: false,
        }
    }

    #[test]
    fn summary_shows_cache_share_and_store_traffic() {
        let mut summary = summary();
        assert_eq!(reads(&summary.client_usage), "75% of 4 MiB from the cache");
        assert_eq!(
            stores(&summary.client_usage),
            "6 requests (4 read, 2 list), 1 failed or rejected, 1 MiB read, 0 B written"
        );
        assert_eq!(reads(&ClientUsage::default()), "none");
        assert_eq!(pending(&summary), "none");
        summary.pending = 1;
        assert_eq!(pending(&summary), "1 operation (arustio fs pending)");
        summary.has_more_pending = true;
        assert!(pending(&summary).starts_with("more than 1 "));
        assert_eq!(
            stores(&ClientUsage::default()),
            "0 requests, 0 B read, 0 B written"
        );
    }

    #[test]
    fn cluster_without_nodes_is_reported_as_such() {
        let no_nodes = BlockNodes {
            nodes: Vec::new(),
            epoch: 1,
        };
        assert!(states(&no_nodes).starts_with("no nodes"));
        assert_eq!(cache(&no_nodes), "none");
    }
}
