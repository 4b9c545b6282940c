//! The summary of the cluster's traffic and pending operations.

use std::collections::BTreeSet;
use std::time::Duration;

use arustio_meta::MetadataStore as _;
use arustio_proto::admin::v1 as wire;
use arustio_proto::failure::Failure;
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use tokio::time::Instant;

use crate::node::MetadataNode;
use crate::rpc::{map_store_result, require_leader};

/// The maximum number of mounts in a summary, which keeps it below gRPC's limit of 4 MiB.
const MAX_LISTED_MOUNTS: usize = 800;
/// How long a move must make no progress to degrade the cluster. It exceeds the deadline of a copy
/// request plus the wait for its expiry, and equals the default limit of a FUSE mount.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

fn is_move(effect: &Effect) -> bool {
    matches!(
        effect.kind,
        EffectKind::Rename(_) | EffectKind::RenameTree(_)
    )
}

/// Returns the summary. Fails unless `metadata` is the leader, to which clients report.
pub(crate) async fn summary_of(
    metadata: &MetadataNode,
) -> Result<wire::GetSummaryResponse, Failure> {
    let live_nodes = live_nodes(metadata).await?;
    let store = &metadata.store;
    let query = Query::Pending {
        after: None,
        limit: MAX_PAGE,
    };
    let result = store.query(query, Consistency::Linearizable.into()).await;
    let QueryResponse::Pending {
        intents,
        effects,
        next,
        ..
    } = map_store_result(store, result)?
    else {
        let message = "unexpected response type for the pending operations query";
        return Err(Failure::new(ErrorKind::Internal, message));
    };
    let failing = effects.iter().filter(|effect| effect.last_error.is_some());
    let failing_pending = failing.count() as u64;
    let mut mounts = metadata.mounts()?;
    mounts.sort_by_key(|entry| entry.id);
    mounts.truncate(MAX_LISTED_MOUNTS);
    let mut ledger = metadata.usage.ledger(require_leader(store)?.term);
    let now = Instant::now();
    ledger.effects.observe(&effects, now);
    let moves = effects.iter().filter(|it| is_move(it) && !it.held);
    let stalled = moves.filter(|it| ledger.effects.is_stalled(it.id, STALL_TIMEOUT, now));
    let stalled_moves = stalled.count() as u64;
    let recent = ledger.recent(now);
    let traffic = mounts
        .iter()
        .map(|entry| ledger.mount_traffic(entry.id, entry.spec.path.as_str(), now))
        .collect();
    let cut_off = ledger.clients.cut_off_by_user(&live_nodes, now);
    let top_cut_off = cut_off.iter().max_by_key(|(_, clients)| **clients);
    Ok(wire::GetSummaryResponse {
        backup: metadata.backup.lock().status(SystemClock.now()),
        used: Some(ledger.total().into()),
        since: Some(ledger.period(now).into()),
        pending: (intents.len() + effects.len()) as u64,
        pending_more: next.is_some(),
        failing_pending,
        stalled_moves,
        failed_publishes: ledger.clients.failed_publishes(),
        clients_serving_expired: ledger.clients.count_serving_expired(now),
        disk_full: store.is_disk_full(),
        mounts: traffic,
        recent: Some((&recent).into()),
        active_clients: ledger.clients.active_by_kind(now).iter().sum(),
        cache_unreachable_clients: cut_off.values().sum(),
        top_unreachable_user: top_cut_off.map(|(user, _)| (*user).to_owned()),
    })
}

pub(crate) async fn live_nodes(metadata: &MetadataNode) -> Result<BTreeSet<u64>, Failure> {
    let (_, view) = metadata.live_view().await?;
    Ok(view.nodes.iter().map(|node| node.id.get()).collect())
}
