//! Takes over the pending operations that have no live owner.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::session::Sessions;
use arustio_meta_client::{MetadataClient, clock_skew};
use arustio_types::ErrorKind;
use arustio_types::meta::Command;
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::HELD_REASON;
use futures::StreamExt as _;

use super::in_flight::InFlightOps;
use super::order::{FILE_DEPTH, deepest_first, depth_of};
use super::origin::EffectOrigin;
use super::pending::{self, PendingOpEntry};
use super::schedule::{ClaimResult, EffectScheduler};
use super::uploads::UploadCleaner;
use super::wait_policy::WaitPolicy;
use crate::control::{PendingItem, PendingReport};

/// The number of abandoned intents and effects that this client takes over and completes
/// concurrently.
pub(super) const TAKEOVER_CONCURRENCY: usize = 32;

/// Completes the intents, effects and uploads that other clients left unfinished.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
    pub(super) mounts: Arc<MountTable>,
    pub(super) scheduler: Arc<EffectScheduler>,
    pub(super) uploads: UploadCleaner,
    pub(super) running: InFlightOps,
    pub(super) waits: Arc<WaitPolicy>,
    pub(super) tasks: ClientTasks,
}

impl Recovery {
    /// Completes all intents and effects that have no live owner, for `fs pending --settle`. An
    /// effect that the store rejects stays pending.
    pub(crate) async fn settle_pending(&self) -> Result<PendingReport> {
        let mut items = pending::list(&self.metadata).await?;
        items.retain(PendingOpEntry::is_work);
        let mut report = self.settle(items).await;
        self.uploads
            .expire_uploads(|_| true, usize::MAX, &mut report)
            .await?;
        report.lost = pending::lost_files(pending::list(&self.metadata).await?);
        Ok(report)
    }

    /// Takes over and completes those of `items` that have no live owner. Waits for requests that got
    /// no response to expire.
    pub(super) async fn settle(&self, items: Vec<PendingOpEntry>) -> PendingReport {
        let mut report = PendingReport {
            seen: items.len(),
            ..PendingReport::default()
        };
        let (blocked, wait) = self.settle_items(items, &mut report).await;
        if !blocked.is_empty() {
            let seconds = wait.as_secs() + 1;
            self.waits.notify(&format!(
                "waiting {seconds} s for requests that got no response to expire"
            ));
            tokio::time::sleep(clock_skew::extend_for_skew(wait)).await;
            self.settle_items(blocked, &mut report).await;
        }
        report
    }

    /// Takes over the unfinished operations `items` and adds the results to `report`. Returns the
    /// operations that are worth retrying, and how long to wait before the retry.
    ///
    /// An operation is worth retrying if it has no owner and is blocked by a store request that got
    /// no response and expires within `pending_wait`.
    async fn settle_items(
        &self,
        items: Vec<PendingOpEntry>,
        report: &mut PendingReport,
    ) -> (Vec<PendingOpEntry>, Duration) {
        let mut blocked = Vec::new();
        let mut max_wait = Duration::ZERO;
        self.take_over_all(EffectOrigin::OnDemand, items, |work, result| {
            let Some(time_left) = add_result(&work, result, report) else {
                return;
            };
            // Any longer wait is the lease of a client that has claimed the operation since the
            // listing.
            let wait = time_left.min(work.in_doubt_for);
            if work.holder.get() == 0 && !wait.is_zero() && wait <= self.waits.pending_wait {
                max_wait = max_wait.max(wait);
                blocked.push(work);
            }
        })
        .await;
        (blocked, max_wait)
    }

    /// Removes the reports of files that were lost during a rename, if they are listed in `shown`
    /// and have not changed since.
    pub(crate) async fn dismiss_lost_files(&self, shown: &[PendingItem]) -> Result<()> {
        // The text of a mount's last report changes when it counts further files.
        let shown: HashSet<_> = shown
            .iter()
            .map(|item| (item.id, &item.description))
            .collect();
        for lost in pending::list(&self.metadata).await? {
            if let PendingOp::Effect(effect) = lost.pending_op
                && !lost.is_work()
                && shown.contains(&(lost.item.id, &lost.item.description))
            {
                let marker = None;
                let dismiss = Command::FinishEffect { effect, marker };
                self.sessions.propose(dismiss).await?;
            }
        }
        Ok(())
    }

    /// Takes over and completes the unfinished operations `items` concurrently, a directory's
    /// contents before the directory itself. Calls `on_result` for each item.
    pub(super) async fn take_over_all(
        &self,
        origin: EffectOrigin,
        items: Vec<PendingOpEntry>,
        mut on_result: impl FnMut(PendingOpEntry, Result<ClaimResult>),
    ) {
        for group in in_takeover_order(items) {
            let mut takeovers = futures::stream::iter(group)
                .map(|work| async move {
                    let result = self.take_over_if_reachable(origin, &work).await;
                    (work, result)
                })
                .buffer_unordered(TAKEOVER_CONCURRENCY);
            while let Some((work, result)) = takeovers.next().await {
                on_result(work, result);
            }
        }
    }

    /// Takes over the unfinished operation `work` if this client can open its store, and otherwise
    /// leaves it to a client that can.
    pub(super) async fn take_over_if_reachable(
        &self,
        origin: EffectOrigin,
        work: &PendingOpEntry,
    ) -> Result<ClaimResult> {
        if work.is_held() {
            return Err(FsError::new(ErrorKind::PermissionDenied, HELD_REASON));
        }
        if let Err(error) = self.mounts.mounted_for_write(work.mount).await {
            tracing::debug!(what = work.item.description, %error, "skipped a pending operation because its store cannot be opened");
            return Ok(ClaimResult::Rejected);
        }
        self.scheduler.take_over(origin, work.pending_op).await
    }
}

/// Adds the `result` of taking `work` over to `report`. If the operation could not be
/// claimed yet, returns the time until it can.
pub(super) fn add_result(
    work: &PendingOpEntry,
    result: Result<ClaimResult>,
    report: &mut PendingReport,
) -> Option<Duration> {
    let description = &work.item.description;
    match result {
        Ok(ClaimResult::RetryAfter(time_left)) => return Some(time_left),
        Ok(ClaimResult::Completed) => report.finished += 1,
        Ok(ClaimResult::Rejected) => {
            let message = format!("{description}: this client cannot open the store");
            report.failed.push(message);
        }
        Err(error) => report.failed.push(format!("{description}: {error}")),
    }
    None
}

/// Groups `items` so that a directory's contents come before the directory itself.
pub(super) fn in_takeover_order(items: Vec<PendingOpEntry>) -> Vec<Vec<PendingOpEntry>> {
    let depth = |work: &PendingOpEntry| work.effect.as_ref().map_or(FILE_DEPTH, depth_of);
    deepest_first(items, depth).collect()
}
