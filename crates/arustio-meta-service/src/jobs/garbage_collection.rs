//! Garbage-collects the records of deleted trees while no client is sending commands.
//!
//! Each command frees a few records, so all members free the same ones. In a cluster that only
//! serves reads, the records would never be freed. The leader therefore opens its own session and
//! keeps renewing it until no garbage is left.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::MetadataStore as _;
use arustio_meta::namespace::Namespace;
use arustio_meta::namespace::limits::Limits;
use arustio_service::net::dial::context;
use arustio_service::random::random;
use arustio_service::tasks::Ticker;
use arustio_types::meta::{Command, Outcome};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::deferred::Deferred;
use crate::node::{MetadataNode, is_leader};

/// Number of recovery intervals between checks for garbage (the metadata records of
/// deleted trees). Each client command frees a few records, so usually none are left by then.
const RECOVERY_INTERVALS_PER_CHECK: u32 = 60;
/// Timeout for each metadata command that the garbage collector sends, and the TTL of its session.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Periodically frees the metadata records of deleted trees while this server is the leader, until
/// `stop` is canceled. `interval` is that of the recovery job.
pub(crate) async fn collect(
    deferred: Arc<Deferred<MetadataNode>>,
    interval: Duration,
    stop: CancellationToken,
) {
    let interval = interval.saturating_mul(RECOVERY_INTERVALS_PER_CHECK);
    let mut ticker = Ticker::every(interval).until(&stop);
    while ticker.tick().await {
        if let Some(node) = deferred.get().filter(|node| is_leader(node))
            && let Some(Err(error)) = stop.run_until_cancelled(free_all(node)).await
        {
            tracing::debug!(%error, "failed to free the records of deleted trees; will retry later");
        }
    }
}

async fn free_all(node: &MetadataNode) -> Result<(), Box<dyn Error + Send + Sync>> {
    let store = &node.store;
    let has_garbage = || store.with_state(Namespace::has_garbage);
    if !has_garbage()? {
        return Ok(());
    }
    let mut context = context(TIMEOUT);
    let open = Command::OpenSession {
        nonce: u128::from_le_bytes(random()?),
        ttl: TIMEOUT,
    };
    let opened = store.propose(context.clone(), open).await?.outcome;
    let Outcome::SessionOpened { session } = opened else {
        return Err(format!("failed to open a session: {opened:?}").into());
    };
    context.id.session = session;
    while has_garbage()? {
        sleep(Limits::SERVER.free_interval).await;
        let renewed = store.propose(context.clone(), Command::KeepSession).await?;
        if renewed.outcome == Outcome::SessionExpired {
            return Err("the session has expired".into());
        }
    }
    store.propose(context, Command::CloseSession).await?;
    Ok(())
}
