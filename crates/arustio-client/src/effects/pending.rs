//! Finding what is owed and nobody does, and waiting for what somebody does (P2, P4).

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{Backoff, MountId, SessionId};
use futures::StreamExt as _;
use tokio::time::Instant;

use super::EffectRunner;
use super::settle::{Origin, deepest_first, depth_of};
use crate::error::{FsError, Result};
use crate::fs::{PendingItem, PendingKind, PendingReport};
use crate::metadata::{clock_skew, unexpected};

const WAITS: Backoff = Backoff {
    initial: Duration::from_millis(20),
    max: Duration::from_secs(1),
};
/// After a failure, before a daemon tries again; doubled with each.
const PAUSES: Backoff = Backoff {
    initial: Duration::from_secs(1),
    max: Duration::from_secs(60),
};
/// Between two looks of a client at what others left, and the most that it does each time.
const COME_BY: Duration = Duration::from_secs(60);
const MOST_IN_PASSING: usize = 16;
/// Things that are taken over at the same time.
const AT_ONCE: usize = 32;

/// What a daemon remembers from one round to the next: what it has seen, and when what it has tried is
/// worth another try. Work that appears is passed by once, since its owner is most likely at it, unless
/// it has none.
#[derive(Debug, Default)]
pub struct PendingRounds {
    /// Numbers rise and never come back: everything up to these was seen.
    intents: u64,
    effects: u64,
    tried: HashMap<PendingOp, NextTry>,
}

#[derive(Debug, Clone, Copy)]
struct NextTry {
    not_before: Instant,
    failures: u32,
}

impl PendingRounds {
    /// A round begins. Of what was tried before it remembers what is still there.
    fn begin(&mut self, now: Instant) -> PendingRound {
        PendingRound {
            now,
            seen: (self.intents, self.effects),
            before: std::mem::take(&mut self.tried),
        }
    }

    /// Whether a piece of work is worth a try in this round, which meets it now.
    fn is_due(&mut self, round: &mut PendingRound, work: &OwedItem) -> bool {
        let was_seen = match work.owed {
            PendingOp::Intent(id) => {
                self.intents = self.intents.max(id.get());
                id.get() <= round.seen.0
            }
            PendingOp::Effect(id) => {
                self.effects = self.effects.max(id.get());
                id.get() <= round.seen.1
            }
        };
        let turn = round.before.remove(&work.owed);
        if let Some(turn) = turn {
            self.tried.insert(work.owed, turn);
        }
        (was_seen || work.holder.get() == 0) && turn.is_none_or(|turn| turn.not_before <= round.now)
    }

    fn turn(&mut self, owed: PendingOp) -> &mut NextTry {
        let now = Instant::now();
        self.tried.entry(owed).or_insert(NextTry {
            not_before: now,
            failures: 0,
        })
    }

    fn later(&mut self, owed: PendingOp, pause: Duration) {
        self.turn(owed).not_before = Instant::now() + pause.clamp(WAITS.initial, PAUSES.max);
    }

    fn failed(&mut self, owed: PendingOp) {
        let turn = self.turn(owed);
        let pause = PAUSES.delay(turn.failures);
        turn.failures = turn.failures.saturating_add(1);
        self.later(owed, pause);
    }
}

/// One round over what is pending.
#[derive(Debug)]
struct PendingRound {
    now: Instant,
    /// What had been seen when it began.
    seen: (u64, u64),
    before: HashMap<PendingOp, NextTry>,
}

/// Something owed, and how it is shown.
#[derive(Debug)]
pub(crate) struct OwedItem {
    pub(crate) owed: PendingOp,
    pub(crate) mount: MountId,
    /// The session that holds it; zero if it was released.
    pub(super) holder: SessionId,
    /// How long a request that got no response could still arrive when this was listed.
    in_doubt_for: Duration,
    depth: usize,
    pub(crate) item: PendingItem,
}

impl OwedItem {
    /// Returns `false` for the report of a lost file, which has nothing to execute.
    fn is_work(&self) -> bool {
        self.item.kind != PendingKind::LostFile
    }
}

/// How taking something over went.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimResult {
    /// It has ended, by us or before.
    Ended,
    /// Its holder's lease or an unanswered request lasts so long.
    NotFor(Duration),
    /// The service does not let us.
    Refused,
}

/// One operation's waiting for others: bounded, and announced once for each cause.
#[derive(Debug)]
pub(crate) struct PendingWait {
    started: Instant,
    /// Time spent waiting for other clients' write intents.
    blocked_by_writers: Duration,
    waits: u32,
    announced: Option<PendingOp>,
}

impl PendingWait {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            blocked_by_writers: Duration::ZERO,
            waits: 0,
            announced: None,
        }
    }

    /// Finishes what is owed when nobody does, else waits a while. An error when the
    /// time is used up.
    pub(crate) async fn step(&mut self, runner: &Arc<EffectRunner>, on: &PendingOn) -> Result<()> {
        let step_started = Instant::now();
        let is_other_writer = matches!(on.pending_op, PendingOp::Intent(_))
            && !on.claimable_in.is_zero()
            && !runner.running.contains(on.pending_op);
        let (timeout, waited) = match is_other_writer {
            true => (runner.busy_timeout, self.blocked_by_writers),
            false => (runner.pending_wait, self.started.elapsed()),
        };
        let left = timeout.saturating_sub(waited);
        if left.is_zero() {
            return Err(busy(on, timeout));
        }
        if runner.running.wait(on.pending_op, left).await {
            return Ok(());
        }
        if on.claimable_in.is_zero()
            && runner.take_over(Origin::MET, on.pending_op).await? == ClaimResult::Ended
        {
            return Ok(());
        }
        if self.announced != Some(on.pending_op) {
            self.announced = Some(on.pending_op);
            let seconds = left.as_secs() + 1;
            let line = format!("waiting for {} on {}, at most {seconds} s", on.what, on.on);
            (runner.notice)(&line);
        }
        let wait = WAITS.delay(self.waits).min(left);
        self.waits += 1;
        tokio::time::sleep(runner.entropy.jitter(wait)).await;
        if is_other_writer {
            self.blocked_by_writers += step_started.elapsed();
        }
        Ok(())
    }
}

fn busy(on: &PendingOn, waited: Duration) -> FsError {
    FsError::busy(format!(
        "{} is still under way after {} s; repeat the command when it has ended (see \
             `arustio fs pending`)",
        on.what,
        waited.as_secs()
    ))
    .at_text(&on.on)
}

impl EffectRunner {
    /// Takes over what is owed and brings it to its end.
    pub(super) async fn take_over(
        self: &Arc<Self>,
        origin: Origin,
        owed: PendingOp,
    ) -> Result<ClaimResult> {
        let (outcome, session) = self
            .sessions
            .propose(Command::Claim { pending_op: owed })
            .await?;
        match outcome {
            // Another task of this client is working on it, or has just released it.
            Outcome::EffectClaimed(_) | Outcome::IntentClaimed(_)
                if self.running.contains(owed) =>
            {
                Ok(ClaimResult::NotFor(Duration::ZERO))
            }
            Outcome::EffectClaimed(effect) => {
                self.settle_group(origin, vec![effect], session).await?;
                Ok(ClaimResult::Ended)
            }
            Outcome::IntentClaimed(intent) => {
                self.recover(intent, session).await?;
                Ok(ClaimResult::Ended)
            }
            // It has ended meanwhile.
            Outcome::Superseded | Outcome::Done => Ok(ClaimResult::Ended),
            Outcome::Pending(on) => Ok(ClaimResult::NotFor(on.claimable_in)),
            Outcome::Rejected(_) => Ok(ClaimResult::Refused),
            other => Err(unexpected("taking over", &other)),
        }
    }

    /// Looks for work that nobody does any more, and does at most `limit` pieces of it.
    pub(crate) async fn run_pending(
        self: &Arc<Self>,
        rounds: &mut PendingRounds,
        limit: usize,
    ) -> Result<PendingReport> {
        self.run_pending_on(|_| true, rounds, limit).await
    }

    async fn run_pending_on(
        self: &Arc<Self>,
        wanted: impl Fn(MountId) -> bool,
        rounds: &mut PendingRounds,
        limit: usize,
    ) -> Result<PendingReport> {
        let mut report = PendingReport::default();
        let mut round = rounds.begin(Instant::now());
        // However much is pending, what is tried now is all that is held of it.
        let (mut due, mut after) = (Vec::new(), None);
        loop {
            let (items, next) = self.pending_page(after).await?;
            let is_wanted = |work: &OwedItem| work.is_work() && wanted(work.mount);
            for work in items.into_iter().filter(is_wanted) {
                report.seen += 1;
                if rounds.is_due(&mut round, &work) && due.len() < limit {
                    due.push(work);
                }
            }
            after = next;
            if after.is_none() {
                break;
            }
        }
        self.take_over_all(Origin::LEFT, due, |work, result| match result {
            Ok(ClaimResult::Ended) => report.finished += 1,
            Ok(ClaimResult::NotFor(left)) => rounds.later(work.owed, left),
            Ok(ClaimResult::Refused) => rounds.failed(work.owed),
            Err(error) => {
                rounds.failed(work.owed);
                report
                    .failed
                    .push(format!("{}: {error}", work.item.description));
            }
        })
        .await;
        Ok(report)
    }

    /// Ends everything that nobody does, for somebody who waits and is told what came of it: a
    /// move that cannot be finished gives the old name back.
    pub(crate) async fn settle_pending(self: &Arc<Self>) -> Result<PendingReport> {
        let mut items = self.pending_items().await?;
        items.retain(OwedItem::is_work);
        let mut report = PendingReport {
            seen: items.len(),
            ..PendingReport::default()
        };
        let (blocked, wait) = self.settle_items(items, &mut report).await;
        if !blocked.is_empty() {
            let seconds = wait.as_secs() + 1;
            (self.notice)(&format!(
                "waiting {seconds} s for requests that got no response to expire"
            ));
            tokio::time::sleep(clock_skew::extend_for_skew(wait)).await;
            self.settle_items(blocked, &mut report).await;
        }
        let lost = self.pending_items().await?.into_iter();
        report.lost = (lost.filter(|lost| !lost.is_work()).map(|lost| lost.item)).collect();
        Ok(report)
    }

    /// Takes over `items` and adds the results to `report`. Returns the released items that only wait
    /// for a request to expire (P5) within `pending_wait`, and the longest of those waits.
    async fn settle_items(
        self: &Arc<Self>,
        items: Vec<OwedItem>,
        report: &mut PendingReport,
    ) -> (Vec<OwedItem>, Duration) {
        let (mut blocked, mut longest) = (Vec::new(), Duration::ZERO);
        self.take_over_all(Origin::MANUAL, items, |work, result| match result {
            Ok(ClaimResult::Ended) => report.finished += 1,
            Ok(ClaimResult::NotFor(left)) => {
                // Any more than that is the lease of a client that has claimed it since the listing.
                let wait = left.min(work.in_doubt_for);
                if work.holder.get() == 0 && !wait.is_zero() && wait <= self.pending_wait {
                    longest = longest.max(wait);
                    blocked.push(work);
                }
            }
            Ok(ClaimResult::Refused) => {
                let message = format!(
                    "{}: its store cannot be opened from here",
                    work.item.description
                );
                report.failed.push(message);
            }
            Err(error) => report
                .failed
                .push(format!("{}: {error}", work.item.description)),
        })
        .await;
        (blocked, longest)
    }

    /// Removes the reports of lost files that are still as in `shown`.
    pub(crate) async fn dismiss_lost_files(&self, shown: &[PendingItem]) -> Result<()> {
        // The text of a mount's last report changes when it counts further files.
        let shown: HashSet<_> = shown
            .iter()
            .map(|item| (item.id, &item.description))
            .collect();
        for lost in self.pending_items().await? {
            if let PendingOp::Effect(effect) = lost.owed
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

    /// Takes over several things at a time, what lies in a directory before the directory.
    async fn take_over_all(
        self: &Arc<Self>,
        origin: Origin,
        items: Vec<OwedItem>,
        mut ended: impl FnMut(OwedItem, Result<ClaimResult>),
    ) {
        for group in deepest_first(items, |work| work.depth) {
            let mut taken = futures::stream::iter(group)
                .map(|work| async move {
                    let result = self.take_over_if_reachable(origin, &work).await;
                    (work, result)
                })
                .buffer_unordered(AT_ONCE);
            while let Some((work, result)) = taken.next().await {
                ended(work, result);
            }
        }
    }

    /// Gives effects of `session` back, so that a server goes on with them at once. Returns those
    /// that stay: no server can open the store without its operator's consent, or moving takes no
    /// longer than saying so.
    pub(crate) async fn hand_over(
        &self,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<Vec<Effect>> {
        let Some(first) = effects.first() else {
            return Ok(effects);
        };
        let mounted = self.mounts.mounted(first.mount).await?;
        if !mounted.has_mount_credentials() || mounted.ufs.capabilities().atomic_rename {
            return Ok(effects);
        }
        let given = effects.into_iter().map(|effect| async move {
            let back = Command::EffectFailed {
                effect: effect.id,
                error: "a server goes on with it".to_owned(),
            };
            match self.sessions.propose_in(session, back).await {
                Ok(Outcome::Done) => None,
                _ => Some(effect),
            }
        });
        let stay = futures::future::join_all(given).await;
        Ok(stay.into_iter().flatten().collect())
    }

    /// Work on a store that cannot be opened from here is left to who can.
    async fn take_over_if_reachable(
        self: &Arc<Self>,
        origin: Origin,
        work: &OwedItem,
    ) -> Result<ClaimResult> {
        if let Err(error) = self.mounts.mounted(work.mount).await {
            tracing::debug!(what = work.item.description, %error, "left to others");
            return Ok(ClaimResult::Refused);
        }
        let (runner, owed) = (Arc::clone(self), work.owed);
        let take_over = async move { runner.take_over(origin, owed).await };
        match origin.awaited {
            // If the caller were cancelled after the claim, this session would hold the work for as
            // long as the client lives. Daemons are cancelled only when their client closes.
            true => self.tasks.run_to_completion(take_over).await,
            false => take_over.await,
        }
    }

    /// What is announced and owed, oldest first.
    pub(crate) async fn pending_items(&self) -> Result<Vec<OwedItem>> {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let (items, next) = self.pending_page(after).await?;
            all.extend(items);
            after = next;
            if after.is_none() {
                break;
            }
        }
        all.sort_by_key(|owed| std::cmp::Reverse(owed.item.age));
        Ok(all)
    }

    /// Some of it, and after what there is more.
    pub(super) async fn pending_page(
        &self,
        after: Option<PendingOp>,
    ) -> Result<(Vec<OwedItem>, Option<PendingOp>)> {
        let query = Query::Pending {
            after,
            limit: MAX_PAGE,
        };
        let answer = self.metadata.ask(query, Consistency::Linearizable).await?;
        let QueryResponse::Pending {
            intents,
            effects,
            now,
            next,
        } = answer
        else {
            return Err(unexpected("listing what is pending", &answer));
        };
        let mut items = Vec::new();
        let age = |since: u64| Duration::from_millis(now.saturating_sub(since));
        let time_until = |end: u64| Duration::from_millis(end.saturating_sub(now));
        for intent in intents {
            let item = PendingItem {
                kind: PendingKind::Intent,
                id: intent.id.get(),
                subject: intent.path.to_string(),
                description: if intent.published {
                    "a published write that may still be repeated".to_owned()
                } else {
                    format!("a write of {}", intent.path)
                },
                age: age(intent.recorded_time),
                last_error: None,
            };
            items.push(OwedItem {
                owed: PendingOp::Intent(intent.id),
                mount: intent.mount,
                holder: intent.holder,
                in_doubt_for: time_until(intent.in_doubt_until),
                depth: usize::MAX,
                item,
            });
        }
        for effect in effects {
            let (on, what) = describe(&effect.kind);
            let kind = match effect.kind {
                EffectKind::LostFile { .. } => PendingKind::LostFile,
                _ => PendingKind::Effect,
            };
            let item = PendingItem {
                kind,
                id: effect.id.get(),
                subject: on,
                description: what,
                age: age(effect.recorded_time),
                last_error: effect.last_error,
            };
            items.push(OwedItem {
                owed: PendingOp::Effect(effect.id),
                mount: effect.mount,
                holder: effect.executor,
                in_doubt_for: time_until(effect.in_doubt_until),
                depth: depth_of(&effect.kind),
                item,
            });
        }
        Ok((items, next))
    }
}

/// Finishes what dead clients left on stores that servers do not reach, since everybody uses them
/// with rights of his own: the clients that have them open do it in passing.
pub(crate) async fn come_by(runner: Weak<EffectRunner>) {
    let mut rounds = PendingRounds::default();
    loop {
        tokio::time::sleep(COME_BY).await;
        let Some(runner) = runner.upgrade() else {
            return;
        };
        let open = runner.mounts.writable_with_own_credentials();
        if open.is_empty() {
            continue;
        }
        let ours = |mount| open.contains(&mount);
        let done = runner.run_pending_on(ours, &mut rounds, MOST_IN_PASSING);
        if let Err(error) = done.await {
            tracing::debug!(%error, "what others left is not looked for");
        }
    }
}

/// On what an effect lies, and one line for people.
fn describe(kind: &EffectKind) -> (String, String) {
    match kind {
        EffectKind::Delete { key, .. } => (key.to_string(), format!("removal of {key}")),
        EffectKind::DeleteTree { prefix, .. } => (
            prefix.to_string(),
            format!("removal of everything below {prefix}"),
        ),
        EffectKind::Rename {
            from, to, new_path, ..
        } => (new_path.to_string(), format!("move of {from} to {to}")),
        EffectKind::RenameTree(tree) => (
            tree.new_path.to_string(),
            format!("move of everything below {} to {}", tree.from, tree.to),
        ),
        EffectKind::LostFile {
            old_path,
            new_path,
            others,
        } => {
            let mut what = format!("{old_path} dropped out of its move to {new_path}");
            if *others > 0 {
                what = format!("{what} (and {others} more files in this mount)");
            }
            (new_path.to_string(), what)
        }
        EffectKind::PutMarker { key, .. } => {
            (key.to_string(), format!("marker of the directory {key}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::EffectId;

    fn work(id: u64) -> OwedItem {
        OwedItem {
            owed: PendingOp::Effect(EffectId::new(id)),
            mount: MountId::new(1),
            holder: SessionId::new(1),
            in_doubt_for: Duration::ZERO,
            depth: 0,
            item: PendingItem {
                kind: PendingKind::Effect,
                id,
                subject: String::new(),
                description: String::new(),
                age: Duration::ZERO,
                last_error: None,
            },
        }
    }

    fn due(rounds: &mut PendingRounds, items: &[u64], now: Instant) -> Vec<u64> {
        let mut round = rounds.begin(now);
        let items = items.iter().map(|id| work(*id));
        let due = items.filter(|work| rounds.is_due(&mut round, work));
        due.map(|work| work.item.id).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn p4_work_is_tried_in_its_second_round_and_after_failures_ever_more_seldom() {
        let mut rounds = PendingRounds::default();
        let start = Instant::now();
        assert_eq!(due(&mut rounds, &[1], start), Vec::<u64>::new());
        assert_eq!(due(&mut rounds, &[1, 2], start), [1]);
        rounds.failed(work(1).owed);
        assert_eq!(due(&mut rounds, &[1, 2], start), [2]);
        let second = start + Duration::from_secs(1);
        assert_eq!(due(&mut rounds, &[1, 2], second), [1, 2]);
        rounds.failed(work(1).owed);
        assert_eq!(due(&mut rounds, &[1, 2], second), [2]);
        rounds.later(work(2).owed, Duration::from_secs(3));
        let third = start + Duration::from_secs(2);
        assert_eq!(due(&mut rounds, &[1, 2], third), [1]);
        // What has ended is forgotten, and what is new is passed by.
        assert_eq!(due(&mut rounds, &[3], third), Vec::<u64>::new());
        assert!(rounds.tried.is_empty());
        assert_eq!(due(&mut rounds, &[3], third), [3]);
    }
}
