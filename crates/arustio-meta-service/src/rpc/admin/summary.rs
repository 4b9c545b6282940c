//! The summary of the cluster's traffic and pending operations.

use std::collections::BTreeSet;
use std::time::Duration;

use arustio_meta::MetadataStore as _;
use arustio_meta::namespace::Namespace;
use arustio_proto::admin::v1 as wire;
use arustio_proto::failure::Failure;
use arustio_service::error::failure;
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::users::User;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{ErrorKind, SystemClock, Timestamp, WallClock as _};
use tokio::time::Instant;

use crate::node::MetadataNode;
use crate::rpc::{map_store_result, require_leader};

/// The maximum number of mounts in a summary, which keeps it below gRPC's limit of 4 MiB.
const MAX_LISTED_MOUNTS: usize = 800;
/// How long a move must make no progress to degrade the cluster. It exceeds the deadline of a copy
/// request plus the wait for its expiry, and equals the default limit of a FUSE mount.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The age at which an effect is reported even if it has not failed.
const MAX_EFFECT_AGE: Duration = Duration::from_secs(3_600);
/// The age at which an unfinished write is reported. Large uploads take hours.
const MAX_INTENT_AGE: Duration = Duration::from_secs(86_400);
/// How long before its expiry an access token is reported.
const TOKEN_EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 86_400);

fn is_move(effect: &Effect) -> bool {
    matches!(
        effect.kind,
        EffectKind::Rename(_) | EffectKind::RenameTree(_)
    )
}

fn is_lost_file(effect: &Effect) -> bool {
    matches!(effect.kind, EffectKind::LostFile { .. })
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
        now: cluster_millis,
        next,
    } = map_store_result(store, result)?
    else {
        let message = "unexpected response type for the pending operations query";
        return Err(Failure::new(ErrorKind::Internal, message));
    };
    let attempted = effects.iter().filter(|effect| !effect.held);
    let failing = attempted.filter(|effect| effect.last_error.is_some());
    let failing_pending = failing.count() as u64;
    let age = |recorded: u64| Duration::from_millis(cluster_millis.saturating_sub(recorded));
    let executable = effects.iter().filter(|it| !it.held && !is_lost_file(it));
    let old_effects = executable.filter(|it| age(it.recorded_time) >= MAX_EFFECT_AGE);
    let old_intents = intents
        .iter()
        .filter(|it| age(it.recorded_time) >= MAX_INTENT_AGE);
    let old_operations = (old_effects.count() + old_intents.count()) as u64;
    let expiring_tokens = store.with_state(|state| expiring_tokens(state, SystemClock.now()))?;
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
        held_operations: effects.iter().filter(|it| it.held).count() as u64,
        lost_files: effects.iter().filter(|it| is_lost_file(it)).count() as u64,
        old_operations,
        expiring_tokens,
        mounts: traffic,
        recent: Some((&recent).into()),
        active_clients: ledger.clients.active_by_kind(now).iter().sum(),
        cache_unreachable_clients: cut_off.values().sum(),
        top_unreachable_user: top_cut_off.map(|(user, _)| (*user).to_owned()),
    })
}

/// Describes the users who are about to lose their access, or returns `None` if there are none.
fn expiring_tokens(
    state: &Namespace,
    now: Timestamp,
) -> Result<Option<wire::ExpiringTokens>, Failure> {
    let mut expiring = Vec::new();
    for user in state.users().map_err(failure)? {
        if let Some(time_left) = time_until_lockout(&user, now)
            && time_left <= TOKEN_EXPIRY_NOTICE
            && !state.is_blocked(&user.name).map_err(failure)?
        {
            expiring.push((time_left, user.name));
        }
    }
    let users = expiring.len() as u64;
    let first = expiring.into_iter().min();
    Ok(first.map(|(time_left, first_user)| wire::ExpiringTokens {
        users,
        first_user,
        time_left: Some(time_left.into()),
    }))
}

/// Returns the time until the last token of `user` expires. Returns `None` if a token never expires,
/// or if none is valid.
fn time_until_lockout(user: &User, now: Timestamp) -> Option<Duration> {
    let mut longest = Duration::ZERO;
    for token in &user.tokens {
        longest = longest.max(token.expires?.since(now));
    }
    (!longest.is_zero()).then_some(longest)
}

pub(crate) async fn live_nodes(metadata: &MetadataNode) -> Result<BTreeSet<u64>, Failure> {
    let (_, view) = metadata.live_view().await?;
    Ok(view.nodes.iter().map(|node| node.id.get()).collect())
}

#[cfg(test)]
mod tests {
    use arustio_types::meta::users::TokenRecord;

    use super::*;

    #[test]
    fn only_the_last_valid_token_determines_when_a_user_is_locked_out() {
        let time_left = |expiries: &[Option<i64>]| {
            let token = |expires: &Option<i64>| TokenRecord {
                id: 1,
                hash: [0; 32],
                expires: expires.map(Timestamp::from_millis),
            };
            let user = User {
                name: "ann".to_owned(),
                admin: false,
                groups: Vec::new(),
                tokens: expiries.iter().map(token).collect(),
            };
            time_until_lockout(&user, Timestamp::from_millis(5_000))
        };
        let replaced = time_left(&[Some(6_000), Some(9_000)]);
        assert_eq!(replaced, Some(Duration::from_secs(4)));
        assert_eq!(time_left(&[Some(6_000), None]), None);
        assert_eq!(time_left(&[Some(4_000)]), None);
        assert_eq!(time_left(&[]), None);
    }
}
