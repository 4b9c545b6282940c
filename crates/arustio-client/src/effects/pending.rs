//! Lists pending operations, and takes over those that have no live owner (P4).

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{Effect, EffectKind, HELD_REASON};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{Backoff, EffectId, ErrorKind, MountId, SessionId, UfsKey};
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use super::order::{FILE_DEPTH, deepest_first, depth_of};
use super::origin::EffectOrigin;
use super::runner::EffectRunner;
use super::schedule::ClaimResult;
use super::wait::POLL_BACKOFF;
use crate::error::{FsError, Result};
use crate::fs::{PendingItem, PendingKind, PendingReport};
use crate::metadata::{clock_skew, unexpected};
use crate::mounts::path_of;
use crate::runtime::tasks::CallTask;

/// The exponential backoff before a background scan retries a failed operation.
const RETRY_BACKOFF: Backoff = Backoff {
    initial: Duration::from_secs(1),
    max: Duration::from_secs(60),
};
/// The interval between a client's scans for intents and effects that other clients left
/// unfinished.
const RECOVERY_SCAN_INTERVAL: Duration = Duration::from_secs(60);
const MAX_RECOVERIES_PER_SCAN: usize = 16;
/// The number of abandoned intents and effects that this client takes over and completes
/// concurrently.
pub(super) const TAKEOVER_CONCURRENCY: usize = 32;
/// How long a scan waits for its takeovers. Slower ones, such as large copies, continue alongside the
/// following scans.
const SCAN_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of takeovers that continue after their scans.
const MAX_RUNNING_TAKEOVERS: usize = 1024;

/// The fields of a [`QueryResponse::Pending`].
pub(super) struct PendingRecords {
    intents: Vec<Intent>,
    pub(super) effects: Vec<Effect>,
    now: u64,
    pub(super) next: Option<PendingOp>,
}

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

/// A pending intent or effect, with its description for users.
#[derive(Debug)]
pub(crate) struct PendingOpEntry {
    pub(crate) pending_op: PendingOp,
    pub(crate) mount: MountId,
    /// The session that holds the operation, or zero if it was released.
    pub(super) holder: SessionId,
    /// How much longer the store could still execute a request of this operation that got no
    /// response, as of when the operation was listed.
    in_doubt_for: Duration,
    /// The effect, or `None` for an intent.
    pub(super) effect: Option<EffectKind>,
    /// Whether this is an intent that blocks nothing.
    pub(super) is_unclaimed: bool,
    pub(crate) item: PendingItem,
}

impl PendingOpEntry {
    /// Returns whether there is anything to execute. Returns `false` for an entry that only reports
    /// a file that was lost during a rename.
    pub(super) fn is_work(&self) -> bool {
        self.item.kind != PendingKind::LostFile
    }

    /// Returns whether this is an effect from a restored backup that waits for an operator (P8).
    pub(super) fn is_held(&self) -> bool {
        self.item.kind == PendingKind::Held
    }

    /// Returns the key that the effect applies to, if its record has no path.
    fn subject_key(&self) -> Option<&UfsKey> {
        match self.effect.as_ref()? {
            EffectKind::Delete { key, .. }
            | EffectKind::DeleteTree { prefix: key, .. }
            | EffectKind::PutMarker { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Adds the `result` of taking this operation over to `report`. If the operation could not be
    /// claimed yet, returns the time until it can.
    pub(super) fn add_result(
        &self,
        result: Result<ClaimResult>,
        report: &mut PendingReport,
    ) -> Option<Duration> {
        let description = &self.item.description;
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
}

impl EffectRunner {
    /// Scans for intents and effects without a live owner, and takes over and completes at most
    /// `limit` of them. Expired multipart uploads count toward that limit.
    pub(crate) async fn run_pending(
        self: &Arc<Self>,
        scan_state: &mut RecoveryScanState,
        limit: usize,
    ) -> Result<PendingReport> {
        self.run_pending_on(|_| true, scan_state, limit).await
    }

    async fn run_pending_on(
        self: &Arc<Self>,
        includes_mount: impl Fn(MountId) -> bool,
        scan_state: &mut RecoveryScanState,
        limit: usize,
    ) -> Result<PendingReport> {
        let mut report = PendingReport::default();
        for mut takeover in std::mem::take(&mut scan_state.running).into_values() {
            takeover.result = tokio::task::unconstrained(&mut takeover.task).now_or_never();
            scan_state.record(takeover, &mut report);
        }
        let max_due = limit.min(MAX_RUNNING_TAKEOVERS.saturating_sub(scan_state.running.len()));
        let mut scan = scan_state.begin_scan(Instant::now());
        // Keep only the entries that this scan will try, however many are pending.
        let mut due = Vec::new();
        let mut after = None;
        loop {
            let (items, next) = self.pending_page(after).await?;
            let is_wanted = |work: &PendingOpEntry| {
                work.is_work() && !work.is_held() && includes_mount(work.mount)
            };
            for work in items.into_iter().filter(is_wanted) {
                report.seen += 1;
                let is_running = self.running.contains(work.pending_op)
                    || scan_state.running.contains_key(&work.pending_op);
                if scan_state.is_due(&mut scan, &work) && !is_running && due.len() < max_due {
                    due.push(work);
                }
            }
            after = next;
            if after.is_none() {
                break;
            }
        }
        let deadline = Instant::now() + SCAN_WAIT;
        for group in in_takeover_order(due) {
            let mut takeovers = futures::stream::iter(group)
                .map(|work| Arc::clone(self).start_takeover(work, deadline))
                .buffer_unordered(TAKEOVER_CONCURRENCY);
            while let Some(takeover) = takeovers.next().await {
                scan_state.record(takeover?, &mut report);
            }
        }
        self.expire_uploads(includes_mount, limit, &mut report)
            .await?;
        Ok(report)
    }

    /// Takes over `work` in its own task, and waits for the result until `deadline`.
    async fn start_takeover(
        self: Arc<Self>,
        work: PendingOpEntry,
        deadline: Instant,
    ) -> Result<Takeover> {
        let pending_op = work.pending_op;
        let description = work.item.description.clone();
        let runner = Arc::clone(&self);
        let origin = EffectOrigin::Background;
        let attempt = async move { runner.take_over_if_reachable(origin, &work).await };
        let mut task = self.tasks.spawn(attempt.boxed())?;
        let result = timeout_at(deadline, &mut task).await.ok();
        Ok(Takeover {
            pending_op,
            description,
            task,
            result,
        })
    }

    /// Completes all intents and effects that have no live owner, for `fs pending --settle`. An
    /// effect that the store rejects stays pending.
    pub(crate) async fn settle_pending(self: &Arc<Self>) -> Result<PendingReport> {
        let mut items = self.pending_items().await?;
        items.retain(PendingOpEntry::is_work);
        let mut report = self.settle(items).await;
        self.expire_uploads(|_| true, usize::MAX, &mut report)
            .await?;
        let lost = self.pending_items().await?.into_iter();
        report.lost = (lost.filter(|lost| !lost.is_work()).map(|lost| lost.item)).collect();
        Ok(report)
    }

    /// Takes over and completes those of `items` that have no live owner. Waits for requests that got
    /// no response to expire.
    pub(super) async fn settle(self: &Arc<Self>, items: Vec<PendingOpEntry>) -> PendingReport {
        let mut report = PendingReport {
            seen: items.len(),
            ..PendingReport::default()
        };
        let (blocked, wait) = self.settle_items(items, &mut report).await;
        if !blocked.is_empty() {
            let seconds = wait.as_secs() + 1;
            (self.waits.notice)(&format!(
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
    /// no response and expires within `pending_wait` (guarantee P5).
    async fn settle_items(
        self: &Arc<Self>,
        items: Vec<PendingOpEntry>,
        report: &mut PendingReport,
    ) -> (Vec<PendingOpEntry>, Duration) {
        let mut blocked = Vec::new();
        let mut max_wait = Duration::ZERO;
        self.take_over_all(EffectOrigin::OnDemand, items, |work, result| {
            let Some(time_left) = work.add_result(result, report) else {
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
        for lost in self.pending_items().await? {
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
        self: &Arc<Self>,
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

    /// Takes over the unfinished operation `work` if this client can open its store, and otherwise
    /// leaves it to a client that can.
    async fn take_over_if_reachable(
        self: &Arc<Self>,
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
        self.take_over(origin, work.pending_op).await
    }

    /// Returns all pending intents and effects, oldest first.
    pub(crate) async fn pending_items(&self) -> Result<Vec<PendingOpEntry>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let (items, next) = self.pending_page(after).await?;
            all.extend(items);
            after = next;
            if after.is_none() {
                break;
            }
        }
        all.sort_by_key(|entry| std::cmp::Reverse(entry.item.age));
        Ok(all)
    }

    /// Like [`pending_items`](Self::pending_items), but converts the subjects that are store keys to
    /// paths where possible.
    pub(crate) async fn pending_items_with_paths(&self) -> Result<Vec<PendingOpEntry>> {
        let mut items = self.pending_items().await?;
        if items.iter().all(|work| work.subject_key().is_none()) {
            return Ok(items);
        }
        let mounts = self.metadata.query_mounts().await?.into_iter();
        let roots: HashMap<_, _> = mounts.map(|mount| (mount.id, mount.spec.path)).collect();
        for work in &mut items {
            let location = roots.get(&work.mount).zip(work.subject_key());
            if let Some(path) = location.and_then(|(root, key)| path_of(root, key)) {
                work.item.subject = path.to_string();
            }
        }
        Ok(items)
    }

    /// Lists the pending effects of all clients.
    pub(super) async fn pending_effects(&self) -> Result<Vec<Effect>> {
        let mut pending = Vec::new();
        // Intents are listed before effects, so this skips them.
        let mut after = Some(PendingOp::Effect(EffectId::new(0)));
        while after.is_some() {
            let page = self.query_pending(after).await?;
            pending.extend(page.effects);
            after = page.next;
        }
        Ok(pending)
    }

    /// Queries the records of the pending operations that follow the cursor `after`.
    pub(super) async fn query_pending(&self, after: Option<PendingOp>) -> Result<PendingRecords> {
        let query = Query::Pending {
            after,
            limit: MAX_PAGE,
        };
        let response = self
            .metadata
            .checked_query(query, Consistency::Linearizable);
        match response.await? {
            QueryResponse::Pending {
                intents,
                effects,
                now,
                next,
            } => Ok(PendingRecords {
                intents,
                effects,
                now,
                next,
            }),
            other => Err(unexpected("listing pending operations", &other)),
        }
    }

    /// Returns one page of intents and effects, starting after the cursor `after`, and the cursor
    /// for the next page if there is one.
    pub(super) async fn pending_page(
        &self,
        after: Option<PendingOp>,
    ) -> Result<(Vec<PendingOpEntry>, Option<PendingOp>)> {
        let PendingRecords {
            intents,
            effects,
            now,
            next,
        } = self.query_pending(after).await?;
        let mut items = Vec::new();
        let age = |since: u64| Duration::from_millis(now.saturating_sub(since));
        let time_until = |end: u64| Duration::from_millis(end.saturating_sub(now));
        for intent in intents {
            let item = PendingItem {
                kind: PendingKind::Intent,
                id: intent.id.get(),
                subject: intent.path.to_string(),
                description: if intent.published {
                    "a published write with a request still in doubt".to_owned()
                } else {
                    format!("a write of {}", intent.path)
                },
                age: age(intent.recorded_time),
                last_error: None,
                progress: None,
            };
            items.push(PendingOpEntry {
                pending_op: PendingOp::Intent(intent.id),
                mount: intent.mount,
                holder: intent.holder,
                is_unclaimed: intent.hold == PathHold::Unclaimed,
                in_doubt_for: time_until(intent.in_doubt_until),
                effect: None,
                item,
            });
        }
        for effect in effects {
            let (target, what) = describe(&effect.kind);
            let kind = match effect.kind {
                EffectKind::LostFile { .. } => PendingKind::LostFile,
                _ if effect.held => PendingKind::Held,
                _ => PendingKind::Effect,
            };
            let item = PendingItem {
                kind,
                id: effect.id.get(),
                subject: target,
                description: what,
                age: age(effect.recorded_time),
                last_error: effect.last_error,
                progress: match &effect.kind {
                    EffectKind::Rename { progress, .. } => Some(progress.clone()),
                    _ => None,
                },
            };
            items.push(PendingOpEntry {
                pending_op: PendingOp::Effect(effect.id),
                mount: effect.mount,
                holder: effect.executor,
                is_unclaimed: false,
                in_doubt_for: time_until(effect.in_doubt_until),
                effect: Some(effect.kind),
                item,
            });
        }
        Ok((items, next))
    }
}

/// Groups `items` so that a directory's contents come before the directory itself.
fn in_takeover_order(items: Vec<PendingOpEntry>) -> Vec<Vec<PendingOpEntry>> {
    let depth = |work: &PendingOpEntry| work.effect.as_ref().map_or(FILE_DEPTH, depth_of);
    deepest_first(items, depth).collect()
}

/// Periodically completes the intents and effects of dead clients. It covers only the open stores
/// that this client accesses with its own credentials, because servers cannot access those stores
/// to do the recovery.
pub(crate) async fn recover_abandoned_work(runner: Weak<EffectRunner>) {
    let mut scan_state = RecoveryScanState::default();
    loop {
        tokio::time::sleep(RECOVERY_SCAN_INTERVAL).await;
        let Some(runner) = runner.upgrade() else {
            return;
        };
        let open = runner.mounts.writable_with_own_credentials();
        if open.is_empty() {
            continue;
        }
        let is_open = |mount| open.contains(&mount);
        let scan = runner.run_pending_on(is_open, &mut scan_state, MAX_RECOVERIES_PER_SCAN);
        if let Err(error) = scan.await {
            tracing::debug!(%error, "failed to scan for operations that other clients left behind");
        }
    }
}

/// Returns the key or path that an effect applies to, and a one-line description for users.
fn describe(kind: &EffectKind) -> (String, String) {
    match kind {
        EffectKind::Delete { key, .. } => (key.to_string(), format!("deletion of {key}")),
        EffectKind::DeleteTree { prefix, .. } => (
            prefix.to_string(),
            format!("deletion of everything under {prefix}"),
        ),
        EffectKind::Rename {
            from, to, new_path, ..
        } => (new_path.to_string(), format!("move of {from} to {to}")),
        EffectKind::RenameTree(tree) => {
            let mut what = format!("move of everything under {} to {}", tree.from, tree.to);
            if tree.queued {
                what = format!("{what}, queued behind the move out of {}", tree.to);
            }
            (tree.new_path.to_string(), what)
        }
        EffectKind::LostFile {
            old_path,
            new_path,
            others,
        } => {
            let mut what = format!("{old_path} was lost during its move to {new_path}");
            if *others > 0 {
                what = format!("{what} (and {others} more in this mount)");
            }
            (new_path.to_string(), what)
        }
        EffectKind::PutMarker { key, .. } => (
            key.to_string(),
            format!("creation of the directory marker {key}"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    async fn p4_work_is_tried_on_the_second_scan_and_backs_off_after_failures() {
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
