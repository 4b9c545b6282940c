//! The views of servers, traffic, clients, mounts, pins and pending operations.

use arustio_admin::{
    Admin, BlockNode, ClusterOverview, ClusterSummary, ReportedClient, ServerReport, TrafficSample,
};
use arustio_client::{
    ByteSize, CacheControl as _, Client, ErrorKind, MountControl as _, PendingItem,
    RecoveryControl as _, Result,
};
use arustio_types::client_usage::{ClientUsage, UFS_LATENCY_BOUNDS_MILLIS};
use arustio_types::meta::pin::PinStatus;
use futures::future::join_all;
use serde_json::{Value, json};

/// The maximum number of mounts, pins or pending operations in a view.
const MAX_ROWS: usize = 500;
/// The number of mounts whose quota is queried concurrently.
const QUOTA_QUERY_CONCURRENCY: usize = 16;

/// Returns the health, the servers and the total traffic. Without a leader, the parts that need one
/// are null.
pub(super) async fn overview(admin: &Admin) -> Result<Value> {
    let overview = admin.overview().await?;
    let reasons = overview.health.problems();
    let reasons = reasons.map(|reason| json!({"message": reason.message, "fix": reason.fix}));
    let nodes = overview.nodes.as_ref().map(|nodes| {
        let current = nodes.nodes.iter().filter(|node| !node.entry.removed);
        Vec::from_iter(current.map(|node| node_json(node, &overview.servers)))
    });
    Ok(json!({
        "status": overview.health.status.name(),
        "reasons": Vec::from_iter(reasons),
        "members": members_json(&overview),
        "nodes": nodes,
        "summary": overview.summary.as_ref().map(summary_json),
    }))
}

/// Returns the traffic of the last hour. A sample is an array, which keeps the first page small:
/// its start, the bytes read locally, from block nodes and from stores, the store requests and
/// errors, the bytes written to stores, and the mean and p99 latency of the stores.
pub(super) async fn history(admin: &Admin) -> Result<Value> {
    let history = admin.history().await?;
    let sample = |TrafficSample { start, usage, .. }: &TrafficSample| {
        let store = usage.ufs_total();
        let (mean_micros, p99_micros) = store_latency_micros(usage).unzip();
        json!([
            start.millis(),
            usage.local_bytes,
            usage.cache_bytes,
            usage.store_bytes,
            store.requests,
            store.errors,
            store.bytes_out,
            mean_micros,
            p99_micros,
        ])
    };
    Ok(json!({
        "interval": history.interval.as_secs_f64(),
        "samples": Vec::from_iter(history.samples.iter().map(sample)),
    }))
}

/// Returns the mean and the p99 latency of the store requests, or `None` if none has completed. The
/// p99 is the upper bound of its histogram bucket, or the last bound if it exceeds all of them.
fn store_latency_micros(usage: &ClientUsage) -> Option<(u64, u64)> {
    let requests = usage.ufs_latency.into_iter().fold(0, u64::saturating_add);
    let mean = usage.ufs_latency_micros.checked_div(requests)?;
    let mut slower = requests;
    let mut p99_millis = 0;
    for (bound, count) in UFS_LATENCY_BOUNDS_MILLIS.into_iter().zip(usage.ufs_latency) {
        p99_millis = bound;
        slower = slower.saturating_sub(count);
        if slower <= requests / 100 {
            break;
        }
    }
    Some((mean, p99_millis * 1000))
}

pub(super) async fn clients(admin: &Admin) -> Result<Value> {
    let list = admin.clients().await?;
    let row = |client: &ReportedClient| {
        let unreachable = client.unreachable_nodes.iter().map(|node| node.get());
        json!({
            "user": client.user,
            "host": client.host,
            "pid": client.pid,
            "kind": client.kind.name(),
            "version": client.version,
            "active": client.is_active,
            "read_rate": client.read_bytes_per_second,
            "request_rate": client.ufs_requests_per_second,
            "unreachable_nodes": Vec::from_iter(unreachable),
            "traffic": traffic_json(&client.usage),
        })
    };
    // The leader has limited the list, fairly among users. A prefix of it could omit whole users.
    let rows = list.clients.iter().map(row);
    Ok(json!({"rows": Vec::from_iter(rows), "total": list.total}))
}

/// Returns the mounts that the user may read, without their options.
pub(super) async fn mounts(client: &Client) -> Result<Value> {
    let mut mounts = client.mounts().await?;
    let total = mounts.len();
    mounts.truncate(MAX_ROWS);
    let mut rows = Vec::new();
    for batch in mounts.chunks(QUOTA_QUERY_CONCURRENCY) {
        let confs = join_all(batch.iter().map(|mount| client.conf(&mount.spec.path))).await;
        for (mount, conf) in batch.iter().zip(confs) {
            let quota = match conf {
                // The mount has been removed since it was listed.
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                conf => conf?.own.cache_quota,
            };
            rows.push(json!({
                "id": mount.id.get(),
                "path": mount.spec.path.as_str(),
                "uri": mount.spec.uri,
                "readonly": mount.spec.readonly,
                "quota": quota.map(ByteSize::get),
            }));
        }
    }
    Ok(json!({"rows": rows, "total": total}))
}

pub(super) async fn pins(client: &Client) -> Result<Value> {
    let pins = client.pins().await?;
    let row = |status: &PinStatus| {
        json!({
            "path": status.pin.path.as_str(),
            "files": status.pin.files,
            "size": status.pin.bytes,
            "expires": status.pin.expires.map(|time| time.millis()),
            "active": status.active,
            "unprotected": status.unprotected_bytes,
        })
    };
    let rows = pins.iter().take(MAX_ROWS).map(row);
    Ok(json!({"rows": Vec::from_iter(rows), "total": pins.len()}))
}

/// Returns the oldest pending operations of the mounts that the user may write.
pub(super) async fn pending(client: &Client) -> Result<Value> {
    let items = client.pending().await?;
    let row = |item: &PendingItem| {
        json!({
            "kind": item.kind.name(),
            "subject": item.subject,
            "description": item.description,
            "age": item.age.as_secs(),
            "error": item.last_error,
        })
    };
    let rows = items.iter().take(MAX_ROWS).map(row);
    Ok(json!({"rows": Vec::from_iter(rows), "total": items.len()}))
}

fn members_json(overview: &ClusterOverview) -> Option<Value> {
    let group = overview.group.as_ref()?;
    let members = group.members.iter().map(|member| {
        let progress = member.progress;
        let report = overview.member_report(member.id);
        json!({
            "id": member.id.get(),
            "address": member.address,
            "role": member.role.name(),
            "active": progress.map(|progress| progress.active),
            "lag": progress.map(|it| group.log_last.get().saturating_sub(it.matched.get())),
            "version": report.map(ServerReport::version),
            "free_disk": report.and_then(ServerReport::metadata_free_bytes),
        })
    });
    Some(members.collect())
}

fn node_json(node: &BlockNode, servers: &[ServerReport]) -> Value {
    let address = node.entry.node.address.as_str();
    let report = servers.iter().find(|server| server.address() == address);
    let tiers = node.tiers.iter();
    let tiers =
        tiers.map(|tier| json!({"name": tier.name, "capacity": tier.capacity, "used": tier.used}));
    json!({
        "id": node.id().get(),
        "address": address,
        "version": report.map(ServerReport::version),
        "state": node.state(),
        "weight": node.entry.node.weight,
        "since_heartbeat": node.since_heartbeat.map(|age| age.as_secs()),
        "tiers": Vec::from_iter(tiers),
    })
}

fn summary_json(summary: &ClusterSummary) -> Value {
    let mounts = summary.mounts.iter().take(MAX_ROWS);
    let mounts = mounts.map(|it| (it.mount.get().to_string(), traffic_json(&it.usage)));
    json!({
        "period": summary.period.as_secs(),
        "traffic": traffic_json(&summary.client_usage),
        "mounts": Value::Object(mounts.collect()),
        "clients": summary.active_clients,
        "pending": summary.pending,
        "has_more_pending": summary.has_more_pending,
    })
}

fn traffic_json(usage: &ClientUsage) -> Value {
    let store = usage.ufs_total();
    json!({
        "hit_bytes": usage.hit_bytes(),
        "local_bytes": usage.local_bytes,
        "read_bytes": usage.read_bytes(),
        "saved_requests": usage.saved_requests(),
        "saved_bytes": usage.saved_bytes(),
        "requests": store.requests,
        "errors": store.errors,
        "downloaded_bytes": store.bytes_in,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_p99_latency_is_the_bound_that_at_most_one_percent_of_the_requests_exceed() {
        let latency = |within_5_millis: u64, above_all_bounds: u64| {
            let mut usage = ClientUsage {
                ufs_latency_micros: 400_000,
                ..ClientUsage::default()
            };
            usage.ufs_latency[1] = within_5_millis;
            usage.ufs_latency[UFS_LATENCY_BOUNDS_MILLIS.len()] = above_all_bounds;
            store_latency_micros(&usage)
        };
        assert_eq!(latency(0, 0), None);
        assert_eq!(latency(99, 1), Some((4_000, 5_000)));
        assert_eq!(latency(98, 2), Some((4_000, 30_000_000)));
        assert_eq!(latency(u64::MAX, 1), Some((0, 5_000)));
    }
}
