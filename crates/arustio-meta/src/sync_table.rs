//! Whose turn it is to ask a UFS, and when it was asked last (L4, R3).
//!
//! Soft state of one metadata server: it is not replicated, it is bounded, and losing it
//! costs a request to the UFS and never an answer. One look per directory (or name) and
//! interval is under way at a time; whoever else asks is told to wait for its result. A
//! turn that is not reported back passes on.
//!
//! Knowledge is as old as the beginning of the look that it came from. A caller that
//! waited and wants a look at least as new as its own question adds the time it waited to
//! the age that will do.
//!
//! Tickets are drawn at random: what a client reports late, to the server that leads now
//! about a turn that another one gave it, must not end somebody else's turn.
//!
//! The caller brings the time: a monotonic one for ages, a wall clock for people.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::time::Duration;

use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::{InodeId, LogIndex, Timestamp};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// Directories that are noted under one lock.
const AT_ONCE: usize = 1_024;

/// How much is remembered and for how long a turn lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncLimits {
    /// Directories and names; the ones longest unused are forgotten.
    pub entries: usize,
    /// How long a turn lasts whose holder says nothing more.
    pub turn: Duration,
    /// How long others wait before they ask again.
    pub retry: Duration,
}

impl Default for SyncLimits {
    fn default() -> Self {
        Self {
            entries: 1 << 17,
            turn: Duration::from_secs(5),
            retry: Duration::from_millis(20),
        }
    }
}

/// An instant, by both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// Monotonic, from an arbitrary start.
    pub elapsed: Duration,
    /// For people.
    pub wall: Timestamp,
}

/// Who looks at what, and who looked when.
#[derive(Debug)]
pub struct SyncTable {
    limits: SyncLimits,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// Ordered, so that the names of a directory stand together.
    entries: BTreeMap<SyncTarget, Entry>,
    /// By last use, for forgetting.
    order: BTreeMap<u64, SyncTarget>,
    tickets: HashMap<u64, SyncTarget>,
    uses: u64,
    chance: StdRng,
}

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    checked: Option<Moment>,
    turn: Option<Turn>,
    used: u64,
}

#[derive(Debug, Clone, Copy)]
struct Turn {
    ticket: u64,
    began: Moment,
    /// When its holder was last heard of.
    kept: Duration,
    /// The holder makes no progress, so it keeps the lock only while no other client requests it.
    paused: bool,
}

impl SyncTable {
    /// Nothing is known yet. Tickets are drawn from `seed`, which every server and every
    /// run has for itself.
    pub fn new(limits: SyncLimits, seed: u64) -> Self {
        Self {
            limits,
            inner: Mutex::new(Inner {
                entries: BTreeMap::new(),
                order: BTreeMap::new(),
                tickets: HashMap::new(),
                uses: 0,
                chance: StdRng::seed_from_u64(seed),
            }),
        }
    }

    /// Asks for the turn. `applied` is the position that this server has applied; a merge
    /// names it as `seen`.
    pub fn ask(&self, request: &SyncRequest, applied: LogIndex, now: Moment) -> SyncLockResult {
        let mut inner = self.inner.lock();
        if let Some(ticket) = request.keep {
            return inner.keep(request, ticket, applied, now);
        }
        if let Some(checked) = inner.checked(&request.target) {
            let age = now.elapsed.saturating_sub(checked.elapsed);
            // "At most this old", and zero forces a look even within one tick.
            let fresh = request
                .max_age
                .is_none_or(|max| !max.is_zero() && age <= max);
            if fresh {
                inner.touch(&request.target);
                return SyncLockResult::Fresh {
                    checked_at: checked.wall,
                };
            }
        }
        let turn = inner.entries.get(&request.target).and_then(|e| e.turn);
        if let Some(turn) = turn {
            let silent = now.elapsed.saturating_sub(turn.kept);
            if silent < self.limits.turn && !turn.paused {
                let left = self.limits.turn - silent;
                return SyncLockResult::Busy {
                    retry_in: left.min(self.limits.retry),
                };
            }
            inner.tickets.remove(&turn.ticket);
        }
        let ticket = inner.grant(&request.target, now);
        inner.bound(self.limits.entries);
        SyncLockResult::Acquired {
            ticket,
            seen: applied,
        }
    }

    /// Ends a turn. A look that failed leaves the knowledge as old as it was; a turn that
    /// has passed on says nothing.
    pub fn finish(&self, ticket: u64, looked: bool) {
        let mut inner = self.inner.lock();
        let Some(target) = inner.tickets.remove(&ticket) else {
            return;
        };
        if let Some(entry) = inner.entries.get_mut(&target)
            && let Some(turn) = entry.turn.filter(|turn| turn.ticket == ticket)
        {
            entry.turn = None;
            if looked {
                entry.checked = Some(turn.began);
            }
        }
    }

    /// Directories that were looked at with the one whose turn this is: each is as if it had been
    /// looked at by itself. Told before the turn ends.
    pub fn looked_below(&self, ticket: u64, below: &[InodeId]) {
        // Nobody waits for long: others ask for their turns meanwhile.
        for some in below.chunks(AT_ONCE) {
            let mut inner = self.inner.lock();
            let Some(began) = inner.turn(ticket).map(|turn| turn.began) else {
                return;
            };
            for dir in some {
                inner.note(*dir, began);
            }
            inner.bound(self.limits.entries);
        }
    }

    /// When the UFS was last asked about a name in a directory, by itself or with the
    /// whole directory; or about the directory.
    pub fn checked_at(&self, dir: InodeId, name: Option<&str>) -> Option<Timestamp> {
        let name = name.map(str::to_owned);
        let checked = self.inner.lock().checked(&SyncTarget { dir, name });
        checked.map(|checked| checked.wall)
    }

    /// When the newest look at a name in a directory began, and how long before `now`.
    pub fn look(&self, dir: InodeId, name: &str, now: Moment) -> Option<(Timestamp, Duration)> {
        let name = Some(name.to_owned());
        let target = SyncTarget { dir, name };
        let mut inner = self.inner.lock();
        let checked = inner.checked(&target)?;
        // Whoever is told need not ask for the turn, which would have been a use.
        inner.touch(&target);
        let age = now.elapsed.saturating_sub(checked.elapsed);
        Some((checked.wall, age))
    }

    /// Whether anything is known about single names of a directory; where nothing is, all
    /// of them are as old as its listing.
    pub fn knows_names(&self, dir: InodeId) -> bool {
        let whole = SyncTarget { dir, name: None };
        let inner = self.inner.lock();
        let behind = (Bound::Excluded(whole), Bound::Unbounded);
        let next = inner.entries.range(behind).next();
        next.is_some_and(|(next, _)| next.dir == dir)
    }

    /// Forgets what is known about a directory, as when its names changed by a command.
    pub fn forget(&self, target: &SyncTarget) {
        self.inner.lock().remove(target);
    }

    /// How many directories and names are remembered.
    pub fn len(&self) -> usize {
        self.inner.lock().entries.len()
    }

    /// Whether nothing is remembered.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Inner {
    /// A look at the whole directory was a look at each of its names.
    fn checked(&self, target: &SyncTarget) -> Option<Moment> {
        let (dir, name) = (target.dir, None);
        let looks = [&SyncTarget { dir, name }, target];
        let looks = looks
            .into_iter()
            .filter_map(|at| self.entries.get(at)?.checked);
        looks.max_by_key(|checked| checked.elapsed)
    }

    /// The turn of a ticket, if it has not passed on.
    fn turn(&self, ticket: u64) -> Option<Turn> {
        let entry = self.entries.get(self.tickets.get(&ticket)?)?;
        entry.turn.filter(|turn| turn.ticket == ticket)
    }

    /// Notes a look at a whole directory that began then.
    fn note(&mut self, dir: InodeId, began: Moment) {
        let target = SyncTarget { dir, name: None };
        let entry = self.entries.entry(target.clone()).or_default();
        let newer = entry.checked.filter(|known| known.elapsed > began.elapsed);
        entry.checked = newer.or(Some(began));
        self.touch(&target);
    }

    fn touch(&mut self, target: &SyncTarget) {
        self.uses += 1;
        let used = self.uses;
        if let Some(entry) = self.entries.get_mut(target) {
            self.order.remove(&entry.used);
            entry.used = used;
            self.order.insert(used, target.clone());
        }
    }

    fn grant(&mut self, target: &SyncTarget, now: Moment) -> u64 {
        let ticket = self.chance.random();
        let entry = self.entries.entry(target.clone()).or_default();
        entry.turn = Some(Turn {
            ticket,
            began: now,
            kept: now.elapsed,
            paused: false,
        });
        self.tickets.insert(ticket, target.clone());
        self.touch(target);
        ticket
    }

    /// Notes that a turn is still needed, if it is still the caller's.
    fn keep(
        &mut self,
        request: &SyncRequest,
        ticket: u64,
        seen: LogIndex,
        now: Moment,
    ) -> SyncLockResult {
        let checked = self.checked(&request.target);
        let turn = self
            .entries
            .get_mut(&request.target)
            .and_then(|entry| entry.turn.as_mut());
        // A recursive sync of a parent overtakes the holder without taking its lock.
        let is_newest = |turn: &Turn| checked.is_none_or(|at| at.elapsed <= turn.began.elapsed);
        match turn.filter(|turn| turn.ticket == ticket && is_newest(turn)) {
            Some(turn) => {
                turn.kept = now.elapsed;
                turn.paused = request.paused;
                SyncLockResult::Acquired { ticket, seen }
            }
            None => SyncLockResult::Busy {
                retry_in: Duration::ZERO,
            },
        }
    }

    fn bound(&mut self, most: usize) {
        while self.entries.len() > most.max(1) {
            let Some((_, oldest)) = self.order.pop_first() else {
                return;
            };
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, target: &SyncTarget) {
        if let Some(entry) = self.entries.remove(target) {
            self.order.remove(&entry.used);
            if let Some(turn) = entry.turn {
                self.tickets.remove(&turn.ticket);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Moment {
        Moment {
            elapsed: Duration::from_millis(millis),
            wall: Timestamp::from_millis(1_000_000 + i64::try_from(millis).unwrap()),
        }
    }

    fn request(dir: u64, name: Option<&str>, max_age: Option<u64>) -> SyncRequest {
        SyncRequest {
            target: SyncTarget {
                dir: InodeId::new(dir),
                name: name.map(str::to_owned),
            },
            max_age: max_age.map(Duration::from_millis),
            keep: None,
            paused: false,
        }
    }

    fn ticket(turn: &SyncLockResult) -> u64 {
        match turn {
            SyncLockResult::Acquired { ticket, .. } => *ticket,
            other => panic!("expected a turn, got {other:?}"),
        }
    }

    #[test]
    fn l4_a_paused_holder_keeps_the_lock_only_until_another_client_requests_it() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let ask = |keep, paused| {
            let request = SyncRequest {
                keep,
                paused,
                ..request(5, None, Some(60_000))
            };
            table.ask(&request, LogIndex::new(9), at(0))
        };
        let first = ticket(&ask(None, false));
        ask(Some(first), true);
        ask(Some(first), false);
        assert!(matches!(ask(None, false), SyncLockResult::Busy { .. }));

        ask(Some(first), true);
        let second = ticket(&ask(None, false));
        table.finish(first, true);
        assert!(matches!(ask(None, false), SyncLockResult::Busy { .. }));

        ask(Some(second), true);
        table.finish(second, true);
        assert!(matches!(ask(None, false), SyncLockResult::Fresh { .. }));
    }

    #[test]
    fn l2_a_lock_is_not_renewed_after_a_newer_sync_of_a_parent() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let ask = |dir, keep, now| {
            let request = SyncRequest {
                keep,
                ..request(dir, None, Some(0))
            };
            table.ask(&request, LogIndex::new(9), at(now))
        };
        let child = ticket(&ask(5, None, 0));
        let parent = ticket(&ask(4, None, 10));
        assert_eq!(ticket(&ask(5, Some(child), 20)), child);
        table.looked_below(parent, &[InodeId::new(5)]);
        assert!(matches!(
            ask(5, Some(child), 30),
            SyncLockResult::Busy { .. }
        ));
    }

    #[test]
    fn l4_one_looks_and_the_others_wait_for_its_result() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let ask = |now| table.ask(&request(5, None, Some(60_000)), LogIndex::new(9), at(now));
        let first = ask(0);
        assert!(matches!(first, SyncLockResult::Acquired { seen, .. } if seen == LogIndex::new(9)));
        assert!(matches!(ask(1), SyncLockResult::Busy { .. }));
        table.finish(ticket(&first), true);
        assert!(matches!(ask(2), SyncLockResult::Fresh { checked_at } if checked_at == at(0).wall));
        assert!(matches!(ask(60_001), SyncLockResult::Acquired { .. }));
    }

    #[test]
    fn l4_a_look_that_failed_or_never_came_back_passes_its_turn_on() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let ask = |now| table.ask(&request(5, Some("a"), Some(1)), LogIndex::new(1), at(now));
        let first = ask(0);
        table.finish(ticket(&first), false);
        let second = ask(1);
        assert!(matches!(ask(5_000), SyncLockResult::Busy { .. }));
        let third = ask(5_001);
        table.finish(ticket(&second), true);
        assert!(matches!(ask(5_002), SyncLockResult::Busy { .. }));
        table.finish(ticket(&third), true);
        assert_eq!(
            table.checked_at(InodeId::new(5), Some("a")),
            Some(at(5_001).wall)
        );
    }

    #[test]
    fn l4_a_turn_lasts_as_long_as_its_holder_says_that_he_needs_it() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let ask = |now| table.ask(&request(5, None, Some(1)), LogIndex::new(1), at(now));
        let keep = |number, now| {
            let request = SyncRequest {
                keep: Some(number),
                ..request(5, None, Some(0))
            };
            table.ask(&request, LogIndex::new(1), at(now))
        };
        let first = ticket(&ask(0));
        for now in [4_000, 8_000, 12_000] {
            assert!(matches!(keep(first, now), SyncLockResult::Acquired { .. }));
        }
        assert!(matches!(ask(16_999), SyncLockResult::Busy { .. }));
        let second = ticket(&ask(17_000));
        assert!(matches!(keep(first, 17_001), SyncLockResult::Busy { .. }));
        assert!(matches!(ask(21_999), SyncLockResult::Busy { .. }));
        assert!(matches!(
            keep(second, 21_999),
            SyncLockResult::Acquired { .. }
        ));
    }

    #[test]
    fn l4_a_report_to_the_next_leader_ends_nobody_elses_turn() {
        let [before, now] = [1, 2].map(|seed| SyncTable::new(SyncLimits::default(), seed));
        let ask = |table: &SyncTable, moment| {
            table.ask(&request(5, None, Some(1)), LogIndex::new(1), at(moment))
        };
        let late = ask(&before, 0);
        let current = ask(&now, 1);
        now.finish(ticket(&late), true);
        assert!(matches!(ask(&now, 2), SyncLockResult::Busy { .. }));
        assert_eq!(now.checked_at(InodeId::new(5), None), None);
        now.finish(ticket(&current), true);
        assert_eq!(now.checked_at(InodeId::new(5), None), Some(at(1).wall));
    }

    #[test]
    fn r3_a_listing_is_a_look_at_every_name_and_zero_forces_another() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let listing = table.ask(&request(5, None, None), LogIndex::new(1), at(0));
        table.finish(ticket(&listing), true);
        let age = |now| Some(table.look(InodeId::new(5), "a", at(now))?.1);
        assert_eq!(age(10), Some(Duration::from_millis(10)));
        assert_eq!(table.look(InodeId::new(6), "a", at(10)), None);
        let named = |max| table.ask(&request(5, Some("a"), max), LogIndex::new(1), at(10));
        assert!(matches!(named(Some(10)), SyncLockResult::Fresh { .. }));
        assert!(matches!(named(None), SyncLockResult::Fresh { .. }));
        assert!(matches!(named(Some(0)), SyncLockResult::Acquired { .. }));
        assert_eq!(
            table.checked_at(InodeId::new(5), Some("b")),
            Some(at(0).wall)
        );
        assert_eq!(table.checked_at(InodeId::new(6), None), None);
        assert!(
            table.knows_names(InodeId::new(5)),
            "a turn for one was given"
        );
        assert!(!table.knows_names(InodeId::new(4)));
    }

    #[test]
    fn l4_a_look_at_a_tree_is_one_at_each_directory_of_it() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let ask = |dir, now| table.ask(&request(dir, None, Some(100)), LogIndex::new(1), at(now));
        let newer = ticket(&ask(7, 20));
        table.finish(newer, true);
        let tree = ticket(&ask(5, 10));
        table.looked_below(tree, &[6, 7].map(InodeId::new));
        table.finish(tree, true);
        let checked = |dir| table.checked_at(InodeId::new(dir), None);
        assert_eq!(
            [5, 6, 7].map(checked),
            [10, 10, 20].map(|n| Some(at(n).wall))
        );
        assert!(matches!(ask(6, 110), SyncLockResult::Fresh { .. }));
        assert!(matches!(ask(6, 111), SyncLockResult::Acquired { .. }));
        table.looked_below(tree, &[InodeId::new(8)]);
        assert_eq!(checked(8), None, "its turn was over");
    }

    #[test]
    fn the_longest_unused_are_forgotten() {
        let limits = SyncLimits {
            entries: 3,
            ..SyncLimits::default()
        };
        let table = SyncTable::new(limits, 1);
        for dir in 0..10 {
            let turn = table.ask(&request(dir, None, None), LogIndex::new(1), at(dir));
            table.finish(ticket(&turn), true);
        }
        assert_eq!(table.len(), 3);
        assert_eq!(table.checked_at(InodeId::new(0), None), None);
        assert!(table.checked_at(InodeId::new(9), None).is_some());
        table.forget(&request(9, None, None).target);
        assert_eq!(table.checked_at(InodeId::new(9), None), None);
    }
}
