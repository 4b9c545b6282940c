//! Finds the intents and effects that this client could not complete, and has them finished.
//!
//! All work of a client shares the lease of its session, which stays alive as long as the client
//! does. Work that failed is therefore released individually, so that any client or server can claim
//! it. This client also retries it in the background, because it may be the only one with access to
//! the store.
//!
//! Invariant: no task claims abandoned work before its last request in doubt has expired. For other
//! clients the metadata service enforces this, through the release or the lease. For tasks of this
//! client the [`RunningGuard`] does, since a session may always claim what it already holds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_meta_client::lease::LeaseHolder;
use arustio_meta_client::session::SentRequest;
use arustio_meta_client::{clock_skew, unexpected};
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::{Command, Outcome};
use arustio_types::{IntentId, SessionId};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::commands::Abandoned;
use super::executor::EffectContext;
use super::in_flight::RunningGuard;
use super::pending;
use super::schedule::{CLEANUP_BACKOFF, EffectScheduler};
use crate::control::PendingItem;

/// The upper bound for the `late_request` setting of an exited client, which is how long the store
/// may still execute that client's requests. The value is read from disk, so it is capped at one
/// day, the maximum length of a session.
const MAX_LATE_REQUEST: Duration = Duration::from_secs(24 * 60 * 60);

/// A writer's ownership of its intent. Dropping it before [`set_ended`](Self::set_ended) starts a
/// background cleanup of the intent, so no failure path can leave the file's path blocked.
#[derive(Debug)]
pub(crate) struct IntentGuard {
    scheduler: Arc<EffectScheduler>,
    pending_op: PendingOp,
    session: SessionId,
    running: Option<RunningGuard>,
    in_doubt: Mutex<Option<SentRequest>>,
    ended: AtomicBool,
}

impl IntentGuard {
    /// Takes ownership of an intent that `session` has just recorded.
    pub(crate) fn new(
        scheduler: &Arc<EffectScheduler>,
        intent: IntentId,
        session: SessionId,
    ) -> Self {
        let pending_op = PendingOp::Intent(intent);
        let running = scheduler.running.try_begin(pending_op);
        Self {
            scheduler: Arc::clone(scheduler),
            pending_op,
            session,
            running: running.inspect(|running| running.set_writer(true)),
            in_doubt: Mutex::new(None),
            ended: AtomicBool::new(false),
        }
    }

    /// Records the write's latest store request that got no response and so may still be executed.
    pub(crate) fn set_in_doubt(&self, sent: SentRequest) {
        *self.in_doubt.lock() = Some(sent);
    }

    /// Returns the write's latest store request that got no response and so may still be executed,
    /// if any.
    pub(crate) fn in_doubt(&self) -> Option<SentRequest> {
        *self.in_doubt.lock()
    }

    /// Records that the write will not commit, so that other calls wait for its cleanup even if they
    /// do not wait for writers.
    pub(crate) fn set_aborting(&self) {
        if let Some(running) = &self.running {
            running.set_writer(false);
        }
    }

    /// Lets other clients claim the intent once its request in doubt has expired. The writer must
    /// send no further store request.
    pub(crate) async fn release(&self) {
        let commands = &self.scheduler.context.commands;
        commands.release(&self.abandoned(None)).await;
    }

    fn abandoned(&self, running: Option<RunningGuard>) -> Abandoned {
        Abandoned {
            in_doubt: self.in_doubt(),
            ..Abandoned::new(self.pending_op, self.session, running)
        }
    }

    /// Records that the intent no longer exists or that another session holds it, so that dropping
    /// the guard starts no cleanup.
    pub(crate) fn set_ended(&self) {
        self.ended.store(true, Ordering::Relaxed);
    }

    /// Returns whether the write's metadata record needs no more cleanup, because
    /// [`set_ended`](Self::set_ended) was called.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }
}

impl Drop for IntentGuard {
    fn drop(&mut self) {
        if self.has_ended() {
            return;
        }
        self.set_aborting();
        let running = self.running.take();
        self.scheduler.abandon(self.abandoned(running));
    }
}

/// Ends the sessions of an exited client, and returns those of its intents and effects that block
/// a path. This client finishes all of them in the background.
pub(crate) async fn revoke_sessions(
    scheduler: &Arc<EffectScheduler>,
    exited: LeaseHolder,
) -> Result<Vec<PendingItem>> {
    let EffectContext {
        metadata, sessions, ..
    } = &*scheduler.context;
    // Its connections are closed. If its `late_request` is longer than ours, add the difference.
    let late_request = exited.late_request.min(MAX_LATE_REQUEST);
    let extra = late_request.saturating_sub(sessions.holder().late_request);
    let last_request = SentRequest::now(clock_skew::extend_for_skew(extra));
    let revoke = Command::RevokeSessions {
        client: exited.client,
        in_doubt_for: sessions.time_until_expiry(last_request),
    };
    let revoked = match sessions.propose(revoke).await?.0 {
        Outcome::SessionsRevoked(sessions) => sessions,
        other => return Err(unexpected("revoking sessions", &other)),
    };
    let mut inherited = Vec::new();
    for work in pending::list(metadata).await? {
        if revoked.contains(&work.holder) {
            scheduler.finish_in_background(Abandoned {
                pending_op: work.pending_op,
                session: work.holder,
                // Operations on the path then wait for it as for this client's own work.
                running: scheduler.running.try_begin(work.pending_op),
                in_doubt: Some(last_request),
                reason: String::new(),
            });
            if !work.is_unclaimed {
                inherited.push(work.item);
            }
        }
    }
    Ok(inherited)
}

/// Starts the cleanup of every intent or effect that the current session holds but no task is
/// working on.
async fn abandon_orphans(scheduler: &Arc<EffectScheduler>) -> Result<()> {
    let EffectContext {
        metadata, sessions, ..
    } = &*scheduler.context;
    let Some(session) = sessions.fence().await? else {
        return Ok(());
    };
    let mut held = Vec::new();
    pending::for_each(metadata, |work| {
        if work.holder == session {
            held.push(work.pending_op);
        }
    })
    .await?;
    // The listing can include work whose task is still waiting for its command's response.
    sessions.fence().await?;
    for pending_op in held {
        if let Some(running) = scheduler.running.try_begin(pending_op) {
            scheduler.abandon(Abandoned {
                pending_op,
                session,
                running: Some(running),
                in_doubt: None,
                reason: "the client lost contact with the metadata service".to_owned(),
            });
        }
    }
    Ok(())
}

/// Cleans up intents and effects that this client's session owns but that no task is working on.
/// The search runs after each command that failed with an unknown outcome, because the command may
/// have recorded or claimed work whose ID this client never received.
pub(super) async fn sweep_orphans(
    scheduler: Weak<EffectScheduler>,
    mut failed_commands: watch::Receiver<()>,
) {
    while failed_commands.changed().await.is_ok() {
        for attempt in 0..u32::MAX {
            tokio::time::sleep(CLEANUP_BACKOFF.delay(attempt)).await;
            let Some(scheduler) = scheduler.upgrade() else {
                return;
            };
            match abandon_orphans(&scheduler).await {
                Ok(()) => break,
                Err(error) => tracing::debug!(%error, "cannot search for orphaned work yet"),
            }
        }
    }
}
