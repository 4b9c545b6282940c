//! The background job that updates the cluster-wide metrics.
//!
//! It computes the health from the responses that `arustio admin report` gets, with the same
//! function, so the metric and the CLI agree.

use std::sync::Arc;
use std::time::Duration;

use arustio_admin::ClusterHealth;
use arustio_meta::store::{MetadataStore as _, RaftRole};
use arustio_proto::failure::Failure;
use arustio_service::error::failure;
use arustio_service::tasks::Ticker;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::deferred::Deferred;
use crate::metrics::ClusterGauges;
use crate::node::MetadataNode;
use crate::rpc::admin::summary::{live_nodes, summary_of};
use crate::rpc::admin::{AdminHandler, encode_group};
use crate::rpc::map_store_result;
use crate::statuses::Statuses;

/// The interval between updates of the metrics. It is well below common scrape intervals.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the job on a metadata server until `stop` is canceled.
pub(crate) async fn run(
    deferred: Arc<Deferred<MetadataNode>>,
    statuses: Statuses,
    stop: CancellationToken,
) {
    let rounds = async {
        let metadata = deferred.wait().await;
        let mut ticker = Ticker::every(UPDATE_INTERVAL).starting_now();
        while ticker.tick().await {
            if let Err(error) = Box::pin(update(metadata, &statuses)).await {
                tracing::debug!(%error, "failed to update the cluster's metrics");
                metadata.metrics.set_cluster(None);
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
}

async fn update(metadata: &MetadataNode, statuses: &Statuses) -> Result<(), Failure> {
    let mount_ids = metadata.mounts()?.iter().map(|entry| entry.id).collect();
    metadata.metrics.clients.set_mounts(&mount_ids);
    let status = metadata.store.status();
    metadata.usage.expire(status.term);
    if status.role != RaftRole::Leader {
        metadata.metrics.set_cluster(None);
        return Ok(());
    }
    let live_nodes = live_nodes(metadata).await?;
    let (active_clients, cache_unreachable_clients) = {
        let mut ledger = metadata.usage.ledger(status.term);
        ledger.retain_mounts(&mount_ids);
        let clients = &mut ledger.clients;
        let now = Instant::now();
        clients.expire(now);
        (
            clients.active_by_kind(now),
            clients.count_cut_off(&live_nodes, now),
        )
    };
    let group = map_store_result(&metadata.store, metadata.store.group_status().await)?;
    let group = encode_group(&group);
    let nodes = AdminHandler::list_nodes_of(metadata).await?;
    let summary = summary_of(metadata).await?;
    let servers = statuses.collect(metadata).await;
    let progress = group.members.iter().filter_map(|member| member.progress);
    let members_down = progress.filter(|progress| !progress.active).count() as u64;
    metadata.metrics.set_cluster(Some(ClusterGauges {
        members_live: group.members.len() as u64 - members_down,
        members_down,
        active_clients,
        cache_unreachable_clients,
        pending_operations: summary.pending,
        health: Some(
            ClusterHealth::assess_responses(group, nodes, summary, servers).map_err(failure)?,
        ),
    }));
    Ok(())
}
