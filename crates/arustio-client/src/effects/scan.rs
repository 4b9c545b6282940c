//! Decides which pending operations a periodic recovery scan tries, and when it retries them.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_client_core::runtime::tasks::CallTask;
use arustio_types::meta::command::PendingOp;
use arustio_types::{Backoff, MountId};
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use super::origin::EffectOrigin;
use super::pending::{self, PendingOpEntry};
use super::recovery::{Recovery, TAKEOVER_CONCURRENCY, in_takeover_order};
use super::schedule::ClaimResult;
use super::wait::POLL_BACKOFF;
use crate::control::PendingReport;

/// The exponential backoff before a background scan retries a failed operation.
const RETRY_BACKOFF: Backoff = Backoff {
    initial: Duration::from_secs(1),
    max: Duration::from_secs(60),
};

/// The interval between a client's scans for intents and effects that other clients left
/// unfinished.
const RECOVERY_SCAN_INTERVAL: Duration = Duration::from_secs(60);
const MAX_RECOVERIES_PER_SCAN: usize = 16;

/// How long a scan waits for its takeovers. Slower ones, such as large copies, continue alongside the
/// following scans.
const SCAN_WAIT: Duration = Duration::from_secs(5);

/// The maximum number of takeovers that continue after their scans.
const MAX_RUNNING_TAKEOVERS: usize = 1024;

/// The state that a recovery service keeps between scans for intents and effects: which operations
/// it has seen, and when each may be retried.
///
/// An operation without an owner is tried as soon as a scan finds it. An operation with an owner is
/// not tried until the following scan, because the owner is probably still working on it.
#[derive(Debug, Default)]
pub struct RecoveryScanState {
    /// The highest ID of an intent that a scan has seen. IDs only increase, so all lower ones have
    /// been seen too.
    last_seen_intent: u64,
    last_seen_effect: u64,
    retries: HashMap<PendingOp, RetrySchedule>,
    /// The takeovers that have outlasted their scans.
    running: HashMap<PendingOp, Takeover>,
}

/// A scan's attempt to complete one operation. Dropping it stops the attempt.
#[derive(Debug)]
struct Takeover {
    pending_op: PendingOp,
    description: String,
    task: CallTask<ClaimResult>,
    /// The result of `task`, once it has ended.
    result: Option<Result<ClaimResult>>,
}

impl Takeover {
    /// Takes over `work` in its own task, and waits for the result until `deadline`.
    async fn start(
        recovery: Arc<Recovery>,
        work: PendingOpEntry,
        deadline: Instant,
    ) -> Result<Self> {
        let pending_op = work.pending_op;
        let description = work.item.description.clone();
        let tasks = recovery.tasks.clone();
        let origin = EffectOrigin::Background;
        let attempt = async move { recovery.take_over_if_reachable(origin, &work).await };
        let mut task = tasks.spawn(attempt.boxed())?;
        let result = timeout_at(deadline, &mut task).await.ok();
        Ok(Self {
            pending_op,
            description,
            task,
            result,
        })
    }
}

#[derive(Debug, Clone, Copy)]
struct RetrySchedule {
    not_before: Instant,
    failures: u32,
}

impl RecoveryScanState {
    /// Returns whether the last scan has left operations running. A later scan reports their results.
    pub fn has_running_operations(&self) -> bool {
        !self.running.is_empty()
    }

    /// Scans the mounts that pass `includes_mount` for intents and effects without a live owner, and
    /// completes at most `limit` of them. Expired multipart uploads count toward that limit.
    pub(crate) async fn scan(
        &mut self,
        recovery: &Arc<Recovery>,
        includes_mount: impl Fn(MountId) -> bool,
        limit: usize,
    ) -> Result<PendingReport> {
        let mut report = PendingReport::default();
        for mut takeover in std::mem::take(&mut self.running).into_values() {
            takeover.result = tokio::task::unconstrained(&mut takeover.task).now_or_never();
            self.record(takeover, &mut report);
        }
        let max_due = limit.min(MAX_RUNNING_TAKEOVERS.saturating_sub(self.running.len()));
        let mut scan = self.begin_scan(Instant::now());
        // Keep only the entries that this scan will try, however many are pending.
        let mut due = Vec::new();
        pending::for_each(&recovery.metadata, |work| {
            if work.is_work() && !work.is_held() && includes_mount(work.mount) {
                report.seen += 1;
                let is_running = recovery.running.contains(work.pending_op)
                    || self.running.contains_key(&work.pending_op);
                if self.is_due(&mut scan, &work) && !is_running && due.len() < max_due {
                    due.push(work);
                }
            }
        })
        .await?;
        let deadline = Instant::now() + SCAN_WAIT;
        for group in in_takeover_order(due) {
            let mut takeovers = futures::stream::iter(group)
                .map(|work| Takeover::start(Arc::clone(recovery), work, deadline))
                .buffer_unordered(TAKEOVER_CONCURRENCY);
            while let Some(takeover) = takeovers.next().await {
                self.record(takeover?, &mut report);
            }
        }
        recovery
            .uploads
            .expire_uploads(includes_mount, limit, &mut report)
            .await?;
        Ok(report)
    }

    /// Adds the result of `takeover` to `report`, or keeps it for the next scan if it has none yet.
    fn record(&mut self, mut takeover: Takeover, report: &mut PendingReport) {
        let pending_op = takeover.pending_op;
        match takeover.result.take() {
            None => drop(self.running.insert(pending_op, takeover)),
            Some(Ok(ClaimResult::Completed)) => report.finished += 1,
            Some(Ok(ClaimResult::RetryAfter(time_left))) => self.postpone(pending_op, time_left),
            Some(Ok(ClaimResult::Rejected)) => self.record_failure(pending_op),
            Some(Err(error)) => {
                self.record_failure(pending_op);
                report
                    .failed
                    .push(format!("{}: {error}", takeover.description));
            }
        }
    }

    /// Starts a scan for unfinished operations. An operation's next retry time is kept only if this
    /// scan finds the operation again.
    fn begin_scan(&mut self, now: Instant) -> RecoveryScan {
        RecoveryScan {
            now,
            last_seen: (self.last_seen_intent, self.last_seen_effect),
            previous_retries: std::mem::take(&mut self.retries),
        }
    }

    /// Records that `scan` has found the unfinished operation `work`, and returns whether this scan
    /// should try to complete it.
    fn is_due(&mut self, scan: &mut RecoveryScan, work: &PendingOpEntry) -> bool {
        let was_seen = match work.pending_op {
            PendingOp::Intent(id) => {
                self.last_seen_intent = self.last_seen_intent.max(id.get());
                id.get() <= scan.last_seen.0
            }
            PendingOp::Effect(id) => {
                self.last_seen_effect = self.last_seen_effect.max(id.get());
                id.get() <= scan.last_seen.1
            }
        };
        let schedule = scan.previous_retries.remove(&work.pending_op);
        if let Some(schedule) = schedule {
            self.retries.insert(work.pending_op, schedule);
        }
        (was_seen || work.holder.get() == 0)
            && schedule.is_none_or(|schedule| schedule.not_before <= scan.now)
    }

    fn schedule_mut(&mut self, pending_op: PendingOp) -> &mut RetrySchedule {
        let now = Instant::now();
        self.retries.entry(pending_op).or_insert(RetrySchedule {
            not_before: now,
            failures: 0,
        })
    }

    fn postpone(&mut self, pending_op: PendingOp, delay: Duration) {
        self.schedule_mut(pending_op).not_before =
            Instant::now() + delay.clamp(POLL_BACKOFF.initial, RETRY_BACKOFF.max);
    }

    fn record_failure(&mut self, pending_op: PendingOp) {
        let schedule = self.schedule_mut(pending_op);
        let delay = RETRY_BACKOFF.delay(schedule.failures);
        schedule.failures = schedule.failures.saturating_add(1);
        self.postpone(pending_op, delay);
    }
}

/// The state of one scan over all pending operations.
#[derive(Debug)]
struct RecoveryScan {
    now: Instant,
    /// The highest intent ID and effect ID that had been seen when the scan started.
    last_seen: (u64, u64),
    previous_retries: HashMap<PendingOp, RetrySchedule>,
}

/// Periodically completes the intents and effects of dead clients. It covers only the open stores
/// that this client accesses with its own credentials, because servers cannot access those stores
/// to do the recovery.
pub(super) async fn recover_abandoned_work(recovery: Weak<Recovery>) {
    let mut scan_state = RecoveryScanState::default();
    loop {
        tokio::time::sleep(RECOVERY_SCAN_INTERVAL).await;
        let Some(recovery) = recovery.upgrade() else {
            return;
        };
        let open = recovery.mounts.writable_with_own_credentials();
        if open.is_empty() {
            continue;
        }
        let is_open = |mount| open.contains(&mount);
        let scan = scan_state.scan(&recovery, is_open, MAX_RECOVERIES_PER_SCAN);
        if let Err(error) = scan.await {
            tracing::debug!(%error, "failed to scan for operations that other clients left behind");
        }
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::{EffectId, SessionId};

    use super::*;
    use crate::control::{PendingItem, PendingKind};

    fn work(id: u64) -> PendingOpEntry {
        PendingOpEntry {
            pending_op: PendingOp::Effect(EffectId::new(id)),
            mount: MountId::new(1),
            holder: SessionId::new(1),
            is_unclaimed: false,
            in_doubt_for: Duration::ZERO,
            effect: None,
            item: PendingItem {
                kind: PendingKind::Effect,
                id,
                subject: String::new(),
                description: String::new(),
                age: Duration::ZERO,
                last_error: None,
                progress: None,
            },
        }
    }

    fn due(scan_state: &mut RecoveryScanState, items: &[u64], now: Instant) -> Vec<u64> {
        let mut scan = scan_state.begin_scan(now);
        let items = items.iter().map(|id| work(*id));
        let due = items.filter(|work| scan_state.is_due(&mut scan, work));
        due.map(|work| work.item.id).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn work_is_tried_on_the_second_scan_and_backs_off_after_failures() {
        let mut scan_state = RecoveryScanState::default();
        let start = Instant::now();
        assert_eq!(due(&mut scan_state, &[1], start), Vec::<u64>::new());
        assert_eq!(due(&mut scan_state, &[1, 2], start), [1]);
        scan_state.record_failure(work(1).pending_op);
        assert_eq!(due(&mut scan_state, &[1, 2], start), [2]);
        let second = start + Duration::from_secs(1);
        assert_eq!(due(&mut scan_state, &[1, 2], second), [1, 2]);
        scan_state.record_failure(work(1).pending_op);
        assert_eq!(due(&mut scan_state, &[1, 2], second), [2]);
        scan_state.postpone(work(2).pending_op, Duration::from_secs(3));
        let third = start + Duration::from_secs(2);
        assert_eq!(due(&mut scan_state, &[1, 2], third), [1]);
        // Completed operations are dropped from the state, and a new one is skipped once.
        assert_eq!(due(&mut scan_state, &[3], third), Vec::<u64>::new());
        assert!(scan_state.retries.is_empty());
        assert_eq!(due(&mut scan_state, &[3], third), [3]);
    }
}
