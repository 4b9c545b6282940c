//! `arustio admin report`: an overview of the cluster.

use std::time::Duration;

use arustio_admin::{
    Admin, BlockNodes, ClusterOverview, ClusterSummary, GroupMember, HealthReason, HealthStatus,
    MetadataGroup, MountTraffic, NodeTier, ServerReport,
};
use arustio_client::types::client_usage::{ClientUsage, UFS_OPERATIONS};
use arustio_client::{ErrorKind, FsError};
use serde_json::{Map, Value, json};

use super::nodes::{percent, tiers};
use crate::output::{Output, age, counted, printable, size};

/// The exit code of `arustio admin report` for a degraded cluster.
pub const EXIT_DEGRADED: u8 = 12;

/// Prints the cluster's health and a short overview of its servers, cache, traffic and pending
/// operations. Returns the exit code for the health status.
pub(super) async fn summary(admin: &Admin, out: &mut Output) -> Result<u8, FsError> {
    let overview = admin.overview().await?;
    if out.is_json() {
        out.object(&overview_json(&overview))?;
    } else {
        for (name, text) in lines(&overview) {
            out.line(&format!("{name:<10}{}", printable(&text)))?;
        }
    }
    out.flush()?;
    Ok(match overview.health.status {
        HealthStatus::Healthy => 0,
        HealthStatus::Degraded => EXIT_DEGRADED,
        HealthStatus::Unavailable => ErrorKind::Unavailable.exit_code(),
    })
}

fn lines(overview: &ClusterOverview) -> Vec<(&'static str, String)> {
    let mut lines = vec![("health", overview.health.status.name().to_owned())];
    for reason in overview.health.problems() {
        let name = match reason.status {
            HealthStatus::Unavailable => "error",
            HealthStatus::Degraded => "warning",
            HealthStatus::Healthy => "note",
        };
        lines.push((name, format!("{}; {}", reason.message, reason.fix)));
    }
    if let Some(group) = &overview.group {
        lines.push(("metadata", metadata(group)));
        for member in &group.members {
            let text = member_text(member, overview.member_report(member.id));
            lines.push(("member", text));
        }
    }
    if let Some(nodes) = &overview.nodes {
        lines.extend([("blocks", states(nodes)), ("cache", cache(nodes))]);
        lines.extend(prefetch(nodes).map(|text| ("prefetch", text)));
    }
    let Some(summary) = &overview.summary else {
        return lines;
    };
    let usage = &summary.client_usage;
    let period = age(summary.period.max(Duration::from_secs(1)));
    lines.extend([
        ("reads", format!("{}, in the last {period}", reads(usage))),
        ("stores", stores(usage)),
        ("saved", savings(usage)),
    ]);
    for mount in summary.mounts.iter().filter(|mount| !mount.usage.is_zero()) {
        let requests = counted(mount.usage.ufs_total().requests, "store request");
        let reads = reads(&mount.usage);
        lines.push((
            "mount",
            format!("{}: reads {reads}, {requests}", mount.path),
        ));
    }
    let clients = format!(
        "{} connected (arustio admin clients)",
        summary.active_clients
    );
    lines.extend([("clients", clients), ("pending", pending(summary))]);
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

fn member_text(member: &GroupMember, report: Option<&ServerReport>) -> String {
    let Some(report) = report else {
        return format!("{} at {}: no recent status", member.id, member.address);
    };
    let name = format!("{} at {}", member.id, report.address());
    let version = report.version();
    match report.metadata_free_bytes() {
        Some(free) => format!("{name}: version {version}, {} free", size(free, true)),
        None => format!("{name}: version {version}"),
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
    let used = sum(nodes, |tier| tier.used);
    let capacity = sum(nodes, |tier| tier.capacity);
    if capacity == 0 {
        return "none".to_owned();
    }
    let part = percent(used, capacity);
    format!("{} of {} ({part})", size(used, true), size(capacity, true))
}

/// Formats how much the nodes have prefetched since they started, or returns `None` if nothing.
fn prefetch(nodes: &BlockNodes) -> Option<String> {
    let total = sum(nodes, |tier| tier.prefetched_bytes);
    let unread = size(sum(nodes, prefetched_unread_bytes), true);
    (total > 0).then(|| {
        format!(
            "{} prefetched, {unread} of it never read",
            size(total, true)
        )
    })
}

fn prefetched_unread_bytes(tier: &NodeTier) -> u64 {
    tier.prefetched_bytes
        .saturating_sub(tier.prefetched_read_bytes)
}

fn sum(nodes: &BlockNodes, field: fn(&NodeTier) -> u64) -> u64 {
    tiers(nodes).fold(0, |sum, (_, tier)| sum.saturating_add(field(tier)))
}

fn reads(used: &ClientUsage) -> String {
    let all = used.read_bytes();
    if all == 0 {
        return "none".to_owned();
    }
    let part = percent(used.hit_bytes(), all);
    let local = match used.local_bytes {
        0 => String::new(),
        bytes => format!(
            " (about {} from the clients' own caches)",
            percent(bytes, all)
        ),
    };
    format!("{part} of {} from the cache{local}", size(all, true))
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
        errors => format!(", {errors} failed"),
    };
    format!(
        "{}{breakdown}{failed}, {} read, {} written",
        counted(total.requests, "request"),
        size(total.bytes_in, true),
        size(total.bytes_out, true)
    )
}

fn savings(usage: &ClientUsage) -> String {
    let sign = |saved: i64| if saved < 0 { "a loss of " } else { "" };
    let requests = usage.saved_requests();
    let bytes = usage.saved_bytes();
    format!(
        "requests: {}about {} (a LIST costs 12.5); downloads: {}{}",
        sign(requests),
        counted(requests.unsigned_abs(), "GET"),
        sign(bytes),
        size(bytes.unsigned_abs(), true)
    )
}

fn pending(summary: &ClusterSummary) -> String {
    match (summary.pending, summary.has_more_pending) {
        (0, _) => "none".to_owned(),
        (count, false) => format!("{} (arustio fs pending)", counted(count, "operation")),
        (count, true) => format!("more than {count} operations (arustio fs pending)"),
    }
}

/// Returns the JSON report. It omits the fields that are unknown without a leader.
fn overview_json(overview: &ClusterOverview) -> Value {
    let reason = |reason: &HealthReason| json!({"code": reason.code, "message": reason.message, "fix": reason.fix});
    let server = |server: &ServerReport| {
        json!({
            "address": server.address(),
            "version": server.version(),
            "metadata_free_bytes": server.metadata_free_bytes(),
        })
    };
    let mut report = json!({
        "health": overview.health.status.name(),
        "reasons": overview.health.reasons.iter().map(reason).collect::<Value>(),
        "warnings": overview.health.warnings.iter().map(reason).collect::<Value>(),
        "servers": overview.servers.iter().map(server).collect::<Value>(),
    });
    if let Some(group) = &overview.group {
        report["members"] = group.members.len().into();
        report["leader"] = group.leader.map(|leader| leader.get()).into();
        report["term"] = group.term.into();
    }
    let (Some(group), Some(nodes), Some(summary)) =
        (&overview.group, &overview.nodes, &overview.summary)
    else {
        return report;
    };
    report["members_down"] = unresponsive(group).map(|member| member.id.get()).collect();
    let count = |states: &[&str]| {
        nodes
            .nodes
            .iter()
            .filter(|node| states.contains(&node.state()))
            .count()
    };
    report["nodes"] = count(&["serves", "draining", "down"]).into();
    report["nodes_living"] = nodes
        .nodes
        .iter()
        .filter(|node| node.is_alive)
        .count()
        .into();
    report["cache_used"] = sum(nodes, |tier| tier.used).into();
    report["cache_capacity"] = sum(nodes, |tier| tier.capacity).into();
    report["prefetched_bytes"] = sum(nodes, |tier| tier.prefetched_bytes).into();
    report["prefetched_unread_bytes"] = sum(nodes, prefetched_unread_bytes).into();
    report["since_seconds"] = summary.period.as_secs().into();
    report["clients"] = summary.active_clients.into();
    report["clients_cache_unreachable"] = summary.cache_unreachable_clients.into();
    report["pending"] = summary.pending.into();
    report["pending_more"] = summary.has_more_pending.into();
    let mount = |mount: &MountTraffic| {
        usage_json(
            &mount.usage,
            json!({"id": mount.mount.get(), "path": mount.path}),
        )
    };
    report["mounts"] = summary.mounts.iter().map(mount).collect();
    usage_json(&summary.client_usage, report)
}

/// Adds the counters in `usage` to a JSON object, and returns it.
pub(super) fn usage_json(usage: &ClientUsage, mut object: Value) -> Value {
    let operations = UFS_OPERATIONS.iter().zip(&usage.ufs);
    let operations: Map<String, Value> = operations
        .map(|(name, one)| ((*name).to_owned(), one.requests.into()))
        .collect();
    let total = usage.ufs_total();
    for (name, value) in [
        ("read_bytes", usage.read_bytes()),
        ("read_bytes_from_cache", usage.hit_bytes()),
        ("ufs_requests", total.requests),
        ("ufs_errors", total.errors),
        ("ufs_bytes_read", total.bytes_in),
        ("ufs_bytes_written", total.bytes_out),
    ] {
        object[name] = value.into();
    }
    object["read_bytes_by_source"] = json!({
        "local": usage.local_bytes,
        "nodes": usage.cache_bytes,
        "store": usage.store_bytes,
    });
    object["saved_requests"] = usage.saved_requests().into();
    object["saved_bytes"] = usage.saved_bytes().into();
    object["hit_ratio"] = usage.hit_ratio().into();
    object["ufs_requests_by_operation"] = operations.into();
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::admin::nodes::tests::node;

    fn summary() -> ClusterSummary {
        let mut used = ClientUsage {
            cache_bytes: 3 << 20,
            store_bytes: 1 << 20,
            ..ClientUsage::default()
        };
        let read = &mut used.ufs[ClientUsage::operation_index("read")];
        (read.requests, read.errors, read.bytes_in) = (4, 1, 1 << 20);
        used.ufs[ClientUsage::operation_index("list")].requests = 2;
        ClusterSummary {
            client_usage: used,
            ..ClusterSummary::default()
        }
    }

    #[test]
    fn summary_shows_cache_share_and_store_traffic() {
        let mut summary = summary();
        assert_eq!(reads(&summary.client_usage), "75% of 4 MiB from the cache");
        assert_eq!(
            stores(&summary.client_usage),
            "6 requests (4 read, 2 list), 1 failed, 1 MiB read, 0 B written"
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
    fn prefetched_bytes_that_were_never_read_are_summed_over_the_nodes() {
        let mut nodes = BlockNodes {
            nodes: vec![node(1, true, Some(0)), node(4, true, Some(0))],
            epoch: 1,
            pin_problems: Vec::new(),
        };
        assert_eq!(prefetch(&nodes), None);
        for node in &mut nodes.nodes {
            node.tiers[0].prefetched_bytes = 4 << 20;
            node.tiers[0].prefetched_read_bytes = 3 << 20;
        }
        assert_eq!(
            prefetch(&nodes).unwrap(),
            "8 MiB prefetched, 2 MiB of it never read"
        );
    }

    #[test]
    fn savings_are_net_and_can_be_a_loss() {
        let mut usage = summary().client_usage;
        usage.hit_requests = 9;
        assert_eq!(
            savings(&usage),
            "requests: a loss of about 20 GETs (a LIST costs 12.5); downloads: 3 MiB"
        );
        assert_eq!(usage_json(&usage, json!({}))["saved_requests"], -20);
        usage.hit_requests = 129;
        assert!(savings(&usage).starts_with("requests: about 100 GETs"));
    }

    #[test]
    fn cluster_without_nodes_is_reported_as_such() {
        let no_nodes = BlockNodes {
            nodes: Vec::new(),
            epoch: 1,
            pin_problems: Vec::new(),
        };
        assert!(states(&no_nodes).starts_with("no nodes"));
        assert_eq!(cache(&no_nodes), "none");
    }
}
