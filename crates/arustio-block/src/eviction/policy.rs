//! A segmented LRU with an admission test, weighted by bytes. See `docs/design/cache.md`.
//!
//! ```text
//!   insert --> probation (at least 5%) -- reused, and main is below 90% --> main
//!                  |                                                        ^  |
//!                  v       third miss since the last read of main's victim  |  |
//!                ghost -----------------------------------------------------+  |
//!                  ^-------------------- displaced or idle --------------------+
//! ```
//!
//! An epoch reads every key once, so in any order, a key is read at most twice between two reads of
//! another. No key of a data set can therefore displace another one from the main queue, which
//! retains a fixed part of it. A new data set displaces an unused one in its third epoch, or in its
//! first if the old one is idle.
//!
//! A first epoch looks like a scan, and leaves its last keys in probation. The second epoch would
//! evict them just before it reads them. So while most misses are the second ones of their keys, the
//! main queue also accepts keys that were read once. At other times, it evicts those first.
//!
//! The probationary queue and the ghosts follow S3-FIFO (Yang et al., SOSP 2023). Comparing a key's
//! earlier reads with the victim's last read follows LIRS (Jiang and Zhang, SIGMETRICS 2002).
//!
//! Shares are relative to the cached bytes instead of a capacity, because the disk tier may have to
//! stay below its capacity. Four more queues are outside these shares:
//!
//! - Demoted keys are not expected to be read again. They are evicted first, unless they are read.
//! - Prefetched keys are evicted after idle keys and before all others, until they are read.
//! - Local copies of other nodes' blocks are evicted next, however often they are read.
//! - Protected keys are evicted only while they exceed a limit, and hints do not apply to them.

use std::time::Duration;

use super::ghosts::Ghosts;
use super::history::{PolicyTime, ReadHistory};
use super::list::QueueSet;
use super::{KeyFingerprint, Slot};

const PROBATION: u8 = 0;
const MAIN: u8 = 1;
const DEMOTED: u8 = 2;
const PROTECTED: u8 = 3;
const LOCAL_COPIES: u8 = 4;
const PREFETCHED: u8 = 5;
/// The share up to which the main queue accepts any reused key.
const MAIN_OPEN_PERCENT: u64 = 90;
/// The share above which the main queue evicts. Its distance from [`MAIN_OPEN_PERCENT`] exceeds the
/// disk tier's eviction batch, or else every batch would let keys bypass the admission test.
const MAX_MAIN_PERCENT: u64 = 95;
/// The share that local copies get in a full cache while they are in use, so that the processes
/// of a host can share one transfer.
const MIN_COPIES_PERCENT: u64 = 5;
/// By how many the recent second misses must outnumber the others to indicate a second epoch. Each
/// miss until then costs a hit.
const SECOND_EPOCH_LEAD: u8 = 3;
/// The limit of that lead, which bridges the keys whose ghosts were dropped.
const MAX_SECOND_MISS_LEAD: u8 = 8;
/// How many times eviction skips a loaded key, so that a load displaces keys that are in use
/// instead of its own start.
const LOADED_SECOND_CHANCES: u8 = 3;
/// How long a loaded key can wait for its first read before it is idle, and how long any key must
/// be unread before a local copy can displace it.
const ABANDONED_AFTER_MINUTES: u16 = 24 * 60;

/// The eviction policy, which resists both scans and epochs over more data than fits.
///
/// # Contract
/// - The caller passes only valid slots, does not insert a key that is already present, and
///   serializes all calls.
/// - A pinned slot is never evicted. Pins are counted, up to 65,535.
/// - [`weight`](Self::weight) is the sum over all slots, including pinned ones.
/// - Every call takes constant time, apart from memory growth and sampling. `pop_victim` takes amortized
///   constant time, and does not reexamine a slot that it skipped because it was pinned.
#[derive(Debug, Default)]
pub struct EvictionPolicy {
    queues: QueueSet,
    ghosts: Ghosts,
    now: PolicyTime,
    /// The total weight above which protected keys are evicted, in bytes.
    max_protected: u64,
    is_overcommitted: bool,
    /// A saturating counter that each second miss of a key raises, and any other miss lowers.
    second_miss_lead: u8,
}

impl EvictionPolicy {
    /// Sets the time of the following calls, measured from any fixed instant.
    pub fn set_time(&mut self, elapsed: Duration) {
        self.now.minute = (elapsed.as_secs() / 60) as u16;
    }

    /// Inserts a key that weighs `weight` bytes and returns its slot.
    pub fn insert(&mut self, fingerprint: KeyFingerprint, weight: u64) -> Slot {
        self.now.tick = self.now.tick.wrapping_add(1);
        let slot = self.queues.insert(fingerprint, weight, PROBATION);
        let ghost = self.ghosts.take(fingerprint);
        self.second_miss_lead = if ghost.is_some_and(|history| history.has_missed_once()) {
            (self.second_miss_lead + 1).min(MAX_SECOND_MISS_LEAD)
        } else {
            self.second_miss_lead.saturating_sub(1)
        };
        let Some(mut history) = ghost else {
            self.queues.node(slot).history = ReadHistory::new(self.now);
            return slot;
        };
        if let Some(victim) = self.queues.oldest(MAIN)
            && history.was_read_twice_since(&self.queues.node(victim).history, self.now)
        {
            self.queues.move_to_back(slot, MAIN);
        }
        history.record_miss(self.now);
        let node = self.queues.node(slot);
        node.history = history;
        node.reused = true;
        slot
    }

    /// Records a use of the key. Returns whether it is the first use of a prefetched key.
    pub fn touch(&mut self, slot: Slot) -> bool {
        let node = self.queues.node(slot);
        let was_prefetched = std::mem::take(&mut node.prefetched);
        node.history.record_hit(self.now);
        node.reused |= !was_prefetched;
        node.second_chances = 0;
        match node.queue {
            PROTECTED => {}
            DEMOTED | PREFETCHED => self.queues.move_to_back(slot, PROBATION),
            queue => self.queues.move_to_back(slot, queue),
        }
        was_prefetched
    }

    /// Marks the key as loaded, which moves it to the main queue without the admission test.
    pub fn promote(&mut self, slot: Slot) {
        let node = self.queues.node(slot);
        if node.queue != PROTECTED {
            node.history.record_hit(self.now);
            node.reused = true;
            node.second_chances = LOADED_SECOND_CHANCES;
            self.queues.move_to_back(slot, MAIN);
        }
    }

    /// Marks the key for early eviction: it is evicted before all unmarked keys, unless it is used
    /// again first.
    pub fn demote(&mut self, slot: Slot) {
        if self.queues.node(slot).queue != PROTECTED {
            self.queues.move_to_back(slot, DEMOTED);
        }
    }

    /// Marks the key as a copy of another node's block, until it is promoted, demoted or protected.
    pub fn mark_local_copy(&mut self, slot: Slot) {
        if self.queues.node(slot).queue != PROTECTED {
            self.queues.move_to_back(slot, LOCAL_COPIES);
        }
    }

    /// Marks the key as prefetched, so that it yields to the keys in use until it is read.
    pub fn mark_prefetched(&mut self, slot: Slot) {
        let node = self.queues.node(slot);
        node.prefetched = true;
        if node.queue != PROTECTED {
            self.queues.move_to_back(slot, PREFETCHED);
        }
    }

    /// Starts or stops protecting the key from eviction. When its protection ends, it is treated
    /// like a new key.
    pub fn set_protected(&mut self, slot: Slot, is_protected: bool) {
        let node = self.queues.node(slot);
        if is_protected != (node.queue == PROTECTED) {
            node.reused = false;
            node.second_chances = 0;
            let queue = if is_protected { PROTECTED } else { PROBATION };
            self.queues.move_to_back(slot, queue);
        }
    }

    /// Sets the total weight, in bytes, above which the newest protected keys are evicted.
    pub fn set_max_protected(&mut self, weight: u64) {
        self.max_protected = weight;
    }

    /// Returns the total weight of the protected keys, in bytes.
    pub fn protected_weight(&self) -> u64 {
        self.queues.weight_of(PROTECTED)
    }

    /// Sets the key's weight, in bytes.
    pub fn set_weight(&mut self, slot: Slot, weight: u64) {
        self.queues.set_weight(slot, weight);
    }

    /// Removes a key, even if it is pinned, without recording it as evicted.
    pub fn remove(&mut self, slot: Slot) {
        self.is_overcommitted = false;
        self.queues.remove(slot);
    }

    /// Removes the next key to evict and returns its slot and weight. Returns `None` if every key
    /// is pinned or protected.
    pub fn pop_victim(&mut self) -> Option<(Slot, u64)> {
        let slot = self
            .next_victim()
            .or_else(|| self.queues.oldest(LOCAL_COPIES))?;
        let key_count = self.queues.key_count();
        let node = self.queues.node(slot);
        self.is_overcommitted = node.queue != DEMOTED && !node.history.is_idle(self.now);
        if matches!(node.queue, PROBATION | MAIN) {
            self.ghosts.reserve(key_count, self.now);
            self.ghosts.add(node.fingerprint, node.history, self.now);
        }
        Some((slot, self.queues.remove(slot)))
    }

    /// Protects the key from eviction until a matching call to [`unpin`](Self::unpin).
    pub fn pin(&mut self, slot: Slot) {
        self.queues.pin(slot);
    }

    /// Releases one pin on the key.
    pub fn unpin(&mut self, slot: Slot) {
        self.queues.unpin(slot);
    }

    /// Returns the total weight of all keys, in bytes.
    pub fn weight(&self) -> u64 {
        self.queues.weight()
    }

    /// Returns the total weight of the pinned keys, in bytes.
    pub fn pinned_weight(&self) -> u64 {
        self.queues.pinned()
    }

    /// Returns the memory used by the policy itself, in bytes.
    pub fn memory(&self) -> u64 {
        self.queues.memory() + self.ghosts.memory()
    }

    /// Returns whether the keys in use exceed the cache: the last key to leave it was evicted, and
    /// was neither idle nor demoted.
    pub fn is_overcommitted(&self) -> bool {
        self.is_overcommitted
    }

    /// Returns whether `weight` bytes fit in `free` bytes, or else would displace a key that is not in
    /// use. Space that was freed by evicting keys in use does not count.
    pub fn has_spare_space(&mut self, weight: u64, free: u64) -> bool {
        (weight <= free && !self.is_overcommitted)
            || self.queues.oldest(DEMOTED).is_some()
            || self.idle_key().is_some()
    }

    /// Estimates the total weight of the idle and demoted keys, from a `sample` of all keys.
    pub fn unused_weight(&mut self, sample: impl Iterator<Item = Slot>) -> u64 {
        let mut sampled = 0;
        let mut unused = 0;
        for slot in sample {
            let node = self.queues.node(slot);
            let weight = u128::from(node.weight);
            let queue = node.queue;
            sampled += weight;
            if queue == DEMOTED || (queue != PROTECTED && self.is_idle(slot)) {
                unused += weight;
            }
        }
        (u128::from(self.weight()) * unused / u128::max(sampled, 1)) as u64
    }

    /// Returns whether the key was evicted recently enough to have a ghost.
    pub fn was_recently_evicted(&self, fingerprint: KeyFingerprint) -> bool {
        self.ghosts.contains(fingerprint)
    }

    fn next_victim(&mut self) -> Option<Slot> {
        if let Some(slot) = self.queues.oldest(DEMOTED) {
            return Some(slot);
        }
        // A job that reads in order needs the newest last.
        if let Some(prefetched) = self.queues.newest(PREFETCHED) {
            return self.idle_key().or(Some(prefetched));
        }
        if let Some(copy) = self.queues.oldest(LOCAL_COPIES)
            && !self.copies_need_space()
        {
            return self.abandoned_key().or(Some(copy));
        }
        // The newest go first, so that keys beyond the limit cannot displace those that fit in it.
        if self.protected_weight() > self.max_protected
            && let Some(slot) = self.queues.newest(PROTECTED)
        {
            return Some(slot);
        }
        while let Some(slot) = self.queues.oldest(PROBATION) {
            if let Some(unused) = self.unused_key_older_than(slot) {
                return Some(unused);
            }
            if self.main_exceeds(MAX_MAIN_PERCENT, 0) {
                return self.main_victim().or(Some(slot));
            }
            let node = self.queues.node(slot);
            let weight = u64::from(node.weight);
            let is_accepted = node.reused || self.is_second_epoch();
            if !is_accepted || self.main_exceeds(MAIN_OPEN_PERCENT, weight) {
                return Some(slot);
            }
            self.queues.move_to_back(slot, MAIN);
        }
        self.main_victim()
    }

    /// Returns whether most of the recent misses were the second ones of their keys.
    fn is_second_epoch(&self) -> bool {
        self.second_miss_lead >= SECOND_EPOCH_LEAD
    }

    /// Returns whether local copies are below their minimum share, and no other key was inserted
    /// since one of them was inserted or read.
    fn copies_need_space(&mut self) -> bool {
        let newest = self.queues.newest(LOCAL_COPIES);
        newest.is_some_and(|slot| self.queues.node(slot).history.age_ticks(self.now) == 0)
            && self.queues.weight_of(LOCAL_COPIES) * 100 < self.weight() * MIN_COPIES_PERCENT
    }

    /// Returns whether the main queue's share would exceed `percent` if `moved_weight` bytes moved
    /// there from probation.
    fn main_exceeds(&self, percent: u64, moved_weight: u64) -> bool {
        let main = self.queues.weight_of(MAIN);
        (main + moved_weight) * 100 > (main + self.queues.weight_of(PROBATION)) * percent
    }

    /// Returns the least recently used key of the main queue that has no second chance left.
    fn main_victim(&mut self) -> Option<Slot> {
        loop {
            let slot = self.queues.oldest(MAIN)?;
            let node = self.queues.node(slot);
            if node.second_chances == 0 {
                return Some(slot);
            }
            node.second_chances -= 1;
            self.queues.move_to_back(slot, MAIN);
        }
    }

    /// Returns the least recently used key of the main queue if it is idle or was read only once,
    /// and was not read after the key in `other`.
    fn unused_key_older_than(&mut self, other: Slot) -> Option<Slot> {
        let other_age = self.queues.node(other).history.age_minutes(self.now);
        let slot = self.queues.oldest(MAIN)?;
        let node = self.queues.node(slot);
        let is_older = node.history.age_minutes(self.now) >= other_age;
        let is_scanned = !node.reused && !self.is_second_epoch();
        (is_older && (is_scanned || self.is_idle(slot))).then_some(slot)
    }

    /// Returns a key that a prefetched one may displace.
    fn idle_key(&mut self) -> Option<Slot> {
        [PROBATION, MAIN, LOCAL_COPIES, PREFETCHED]
            .into_iter()
            .find_map(|queue| {
                let slot = self.queues.oldest(queue)?;
                self.is_idle(slot).then_some(slot)
            })
    }

    /// Returns whether the key's next read is overdue, and neither a load nor an epoch predicts one.
    fn is_idle(&mut self, slot: Slot) -> bool {
        let is_second_epoch = self.is_second_epoch();
        let node = self.queues.node(slot);
        let age = node.history.age_minutes(self.now);
        let awaits_reader = node.second_chances > 0 && age < ABANDONED_AFTER_MINUTES;
        let awaits_epoch = is_second_epoch && !node.reused;
        node.history.is_idle(self.now) && !awaits_reader && !awaits_epoch
    }

    /// Returns a key that a local copy may displace. Without this exception, a cache that was once
    /// full would never give copies more than their minimum share.
    fn abandoned_key(&mut self) -> Option<Slot> {
        [PROBATION, MAIN].into_iter().find_map(|queue| {
            let slot = self.queues.oldest(queue)?;
            let history = self.queues.node(slot).history;
            let is_old = history.age_minutes(self.now) >= ABANDONED_AFTER_MINUTES;
            (is_old && history.is_idle(self.now)).then_some(slot)
        })
    }
}
