//! Moves the objects of acknowledged renames, and waits until they have reached the store.
//!
//! A move is finished when the metadata service no longer lists its effects. The result of the local
//! executor proves less, because another client or a server may have taken the move over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::session::Sessions;
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::Effect;
use arustio_types::meta::{Command, Outcome};
use arustio_types::{EffectId, ErrorKind, FsPath, SessionId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep, timeout};

use super::in_flight::InFlightOps;
use super::moves::Moves;
use super::origin::EffectOrigin;
use super::pending;
use super::progress::EffectProgress;
use super::schedule::{ClaimResult, EffectScheduler};
use super::wait::POLL_BACKOFF;
use super::wait_policy::WaitPolicy;

/// How often the finished moves are dropped from memory if no caller waits for them.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// The number of failed effects that a waiting caller retries concurrently.
const RETRY_CONCURRENCY: usize = 32;
/// A move has stalled after `pending_wait` times this factor without progress. The factor allows
/// for one request that runs into its deadline, and for the wait until that request has expired.
const STALL_FACTOR: u32 = 2;

/// The attempts of one waiting caller to finish effects that have failed.
#[derive(Default)]
struct Retries {
    running: FuturesUnordered<BoxFuture<'static, (EffectId, Result<ClaimResult>)>>,
    failing_since: BTreeMap<EffectId, Instant>,
}

impl Retries {
    /// Waits for the running attempts, and returns whether one has finished its effect. Fails if the
    /// store rejects an effect, or if attempts have kept failing for `timeout`, even though each may
    /// have copied some data. Cancel safe.
    async fn join(&mut self, timeout: Duration) -> Result<bool> {
        let mut has_finished = false;
        while let Some((effect, result)) = self.running.next().await {
            match result {
                Ok(result) => has_finished |= result == ClaimResult::Completed,
                Err(error) => {
                    let since = self
                        .failing_since
                        .entry(effect)
                        .or_insert_with(Instant::now);
                    let is_temporary = error.is_outage() || error.is_busy();
                    if !is_temporary || since.elapsed() >= timeout {
                        return Err(error);
                    }
                }
            }
        }
        Ok(has_finished)
    }
}

/// The renames that this client acknowledges before their objects have moved.
#[derive(Debug)]
pub(crate) struct BackgroundMoves {
    pub(super) moves: Moves,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
    pub(super) mounts: Arc<MountTable>,
    pub(super) scheduler: Arc<EffectScheduler>,
    pub(super) running: InFlightOps,
    pub(super) waits: Arc<WaitPolicy>,
    pub(super) tasks: ClientTasks,
}

impl BackgroundMoves {
    /// Starts the `effects` of a rename to `to`, which `session` holds, and tracks them.
    pub(crate) fn start(&self, to: &FsPath, effects: Vec<Effect>, session: SessionId) {
        self.moves.add(to, &effects);
        self.scheduler.execute_in_background(effects, session);
    }

    /// Releases `effects` from `session`, so that a server takes them over immediately. Returns
    /// those that were not released, which the caller must execute itself.
    pub(crate) async fn hand_over_to_server(
        &self,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<Vec<Effect>> {
        let Some(first) = effects.first() else {
            return Ok(effects);
        };
        let mounted = self.mounts.mounted_for_write(first.mount).await?;
        if !mounted.suits_server_moves() {
            return Ok(effects);
        }
        let releases = effects.into_iter().map(|effect| async move {
            let release = Command::EffectFailed {
                effect: effect.id,
                error: String::new(),
            };
            match self.sessions.propose_in(session, release).await {
                Ok(Outcome::Done) => None,
                _ => Some(effect),
            }
        });
        let retained = futures::future::join_all(releases).await;
        Ok(retained.into_iter().flatten().collect())
    }

    /// Returns the number of renames that are not known to have reached the store.
    pub(crate) fn count(&self) -> usize {
        self.moves.count()
    }

    /// Waits until the store reflects the renames into or below `directory` that this client has
    /// acknowledged so far. Retries those that have failed.
    ///
    /// Fails if the store rejects one, if one has lost a file or was undone, or with `Timeout` if one
    /// has stalled.
    pub(crate) async fn wait_for(&self, directory: &FsPath) -> Result<()> {
        let awaited = self.moves.affecting(directory);
        let stall_timeout = self.stall_timeout();
        let mut progress = EffectProgress::default();
        let mut retries = Retries::default();
        let mut remaining = self.moves.remaining_effects(&awaited)?;
        let mut polls = 0;
        while !remaining.is_empty() {
            self.wait_for_change(&remaining, &mut retries, polls)
                .await?;
            polls = polls.saturating_add(1);
            let mut pending = self.update_moves().await?;
            remaining = self.moves.remaining_effects(&awaited)?;
            let now = Instant::now();
            progress.observe(&pending, now);
            pending.retain(|effect| remaining.contains(&effect.id));
            let is_stalled = |effect: &&Effect| progress.is_stalled(effect.id, stall_timeout, now);
            if let Some(effect) = pending.iter().find(is_stalled) {
                return Err(stalled(effect, stall_timeout));
            }
            if retries.running.is_empty() {
                self.retry_released(&pending, &retries);
            }
        }
        Ok(())
    }

    fn stall_timeout(&self) -> Duration {
        self.waits.pending_wait.saturating_mul(STALL_FACTOR)
    }

    /// Waits until the state of the `remaining` effects is worth listing again, which is at least
    /// once a second. Fails if the store rejects one of the `retries`.
    async fn wait_for_change(
        &self,
        remaining: &BTreeSet<EffectId>,
        retries: &mut Retries,
        polls: u32,
    ) -> Result<()> {
        let change = async {
            let mut has_changed = retries.join(self.stall_timeout()).await? || polls == 0;
            for effect in remaining {
                let effect = PendingOp::Effect(*effect);
                has_changed |= self.running.wait(effect, POLL_BACKOFF.max).await;
            }
            if !has_changed {
                sleep(POLL_BACKOFF.delay(polls)).await;
            }
            Ok(())
        };
        timeout(POLL_BACKOFF.max, change).await.unwrap_or(Ok(()))
    }

    /// Adds attempts to `retries` that take over some of the `effects` that have no executor.
    fn retry_released(&self, effects: &[Effect], retries: &Retries) {
        let released = effects.iter().filter(|effect| effect.executor.get() == 0);
        for id in released.map(|effect| effect.id).take(RETRY_CONCURRENCY) {
            let scheduler = Arc::clone(&self.scheduler);
            let effect = PendingOp::Effect(id);
            // Unlike an awaited one, this takeover stops a directory move at its first error.
            let work = async move { scheduler.take_over(EffectOrigin::Background, effect).await };
            let work = self.tasks.run_to_completion(work);
            retries
                .running
                .push(work.map(move |result| (id, result)).boxed());
        }
    }

    /// Lists the pending effects of all clients, drops this client's finished moves, and returns the
    /// listing.
    pub(crate) async fn update_moves(&self) -> Result<Vec<Effect>> {
        let known = self.moves.all_effects();
        let pending = pending::effects(&self.metadata).await?;
        // The listing also lacks the effects of a mount that was removed, or whose grant was revoked.
        for mount in self.moves.mounts() {
            match self.mounts.confirm_write_access(mount).await {
                Ok(mounted) => self.moves.set_undone(mount, mounted.entry.last_undone_move),
                Err(error)
                    if matches!(error.kind(), ErrorKind::Stale | ErrorKind::PermissionDenied) =>
                {
                    self.moves.set_unknown(mount, &error);
                }
                Err(error) => return Err(error),
            }
        }
        self.moves.update(&known, &pending);
        Ok(pending)
    }
}

fn stalled(effect: &Effect, timeout: Duration) -> FsError {
    let cause = match &effect.last_error {
        Some(error) => format!(" (last error: {error})"),
        None => String::new(),
    };
    let message = format!(
        "a rename has made no progress in the store for {} s{cause}; it stays pending, so check \
         the store and `arustio fs pending`",
        timeout.as_secs()
    );
    FsError::new(ErrorKind::Timeout, message)
}

/// Periodically drops the finished moves, which bounds their memory. Ends with the client.
pub(super) async fn drop_finished_moves(background: Weak<BackgroundMoves>) {
    loop {
        sleep(CLEANUP_INTERVAL).await;
        let Some(background) = background.upgrade() else {
            return;
        };
        if background.moves.all_effects().is_empty() {
            background.moves.update(&BTreeSet::new(), &[]);
        } else if let Err(error) = background.update_moves().await {
            tracing::debug!(%error, "failed to check which moves have finished");
        }
    }
}
