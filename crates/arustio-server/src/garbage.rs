//! Freeing the records of removed trees while nobody else sends commands.
//!
//! Commands free a few each, so that every member frees the same ones. In a cluster that is only read
//! they would stay for ever, and so the leader renews a session of its own until they are gone.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::MetadataStore as _;
use arustio_meta::namespace::Namespace;
use arustio_meta::namespace::limits::Limits;
use arustio_types::meta::{Command, Outcome};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::late::Deferred;
use crate::metadata_node::{MetadataNode, leads};
use crate::random::random;
use crate::registration::context;

/// Rounds of recovery between two looks: mostly the commands of clients have done it by then.
const ROUNDS: u32 = 60;
/// Of a command, and of the session.
const PATIENCE: Duration = Duration::from_secs(30);

/// Goes on until it is stopped; `interval` is that of recovery.
pub(crate) async fn collect(
    late: Arc<Deferred<MetadataNode>>,
    interval: Duration,
    stop: CancellationToken,
) {
    let rounds = async {
        loop {
            sleep(interval.saturating_mul(ROUNDS)).await;
            if let Some(node) = late.get().filter(|node| leads(node))
                && let Err(error) = free_all(node).await
            {
                tracing::debug!(%error, "removed trees are freed later");
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
}

async fn free_all(node: &MetadataNode) -> Result<(), Box<dyn Error + Send + Sync>> {
    let store = &node.store;
    let has_garbage = || store.with_state(Namespace::has_garbage);
    if !has_garbage()? {
        return Ok(());
    }
    let mut context = context(PATIENCE);
    let open = Command::OpenSession {
        nonce: u128::from_le_bytes(random()?),
        ttl: PATIENCE,
    };
    let opened = store.propose(context.clone(), open).await?.outcome;
    let Outcome::SessionOpened { session } = opened else {
        return Err(format!("no session was opened: {opened:?}").into());
    };
    context.id.session = session;
    while has_garbage()? {
        sleep(Limits::SERVER.free_interval).await;
        let kept = store.propose(context.clone(), Command::KeepSession).await?;
        if kept.outcome == Outcome::SessionExpired {
            return Err("the session has expired".into());
        }
    }
    store.propose(context, Command::CloseSession).await?;
    Ok(())
}
