//! The sync locks and the last syncs of single entries and directories, with LRU eviction.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::time::Duration;

use arustio_types::meta::merge::KeyRange;
use arustio_types::meta::sync::{SyncLookup, SyncTarget};
use arustio_types::{InodeId, MountId};
use lru::LruCache;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::demand::ProbeCount;
use super::{Record, SyncLimits, SyncTime};

/// The state of each tracked entry and directory.
#[derive(Debug)]
pub(super) struct Locks {
    limits: SyncLimits,
    /// Ordered so that a directory and its entries are adjacent.
    entries: BTreeMap<SyncTarget, Box<Entry>>,
    lru: LruCache<SyncTarget, ()>,
    tickets: HashMap<u64, SyncTarget>,
    rng: StdRng,
}

/// The state of one entry or directory.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) last_sync: Option<Record>,
    /// For a directory, the child keys that its latest incomplete listing has covered.
    pub(super) partial_listing: Option<Box<(KeyRange, Record)>>,
    /// For a directory, the recent checks of its single entries.
    pub(super) probes: ProbeCount,
    lock: Option<Box<Lock>>,
}

/// A granted sync lock.
#[derive(Debug)]
pub(super) struct Lock {
    pub(super) ticket: u64,
    pub(super) mount: MountId,
    pub(super) lookup: Option<SyncLookup>,
    /// Whether the holder lists the neighbors of its lookup, whose readers wait for it.
    pub(super) is_for_neighbors: bool,
    pub(super) started: SyncTime,
    pub(super) renewed_at: Duration,
    /// Whether the holder has paused its work. It then loses the lock to the next request.
    pub(super) paused: bool,
    /// The child keys at which the reported pages of a directory's own entries have ended.
    pub(super) page_starts: Vec<String>,
}

impl Entry {
    /// Records a complete sync, which inherits the demand of the previous one.
    pub(super) fn record_sync(&mut self, mut record: Record) {
        if let Some(previous) = self.last_sync {
            record.demand = previous.demand.renewed();
        }
        self.probes = ProbeCount::after_listing(record.keys);
        self.partial_listing = None;
        self.last_sync = Some(record);
    }
}

impl Locks {
    pub(super) fn new(limits: SyncLimits, seed: u64) -> Self {
        Self {
            limits,
            entries: BTreeMap::new(),
            lru: LruCache::unbounded(),
            tickets: HashMap::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Returns the state of `target` if it is tracked, and marks it as recently used.
    pub(super) fn get(&mut self, target: &SyncTarget) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(target)?;
        self.lru.promote(target);
        Some(entry)
    }

    /// Returns the state of `target`, and starts tracking it if necessary.
    pub(super) fn entry(&mut self, target: &SyncTarget) -> &mut Entry {
        self.lru.put(target.clone(), ());
        if self.lru.len() > self.limits.max_entries.max(1)
            && let Some((oldest, ())) = self.lru.pop_lru()
            && let Some(lock) = self.entries.remove(&oldest).and_then(|entry| entry.lock)
        {
            self.tickets.remove(&lock.ticket);
        }
        self.entries.entry(target.clone()).or_default()
    }

    /// Returns whether any single entry of `dir` is tracked.
    pub(super) fn has_child_entries(&self, dir: InodeId) -> bool {
        let after_dir = (
            Bound::Excluded(SyncTarget::directory(dir)),
            Bound::Unbounded,
        );
        let next = self.entries.range(after_dir).next();
        next.is_some_and(|(next, _)| next.dir == dir)
    }

    /// Returns the lock of `target`, unless it is free, paused or expired.
    pub(super) fn holder(&self, target: &SyncTarget, now: Duration) -> Option<&Lock> {
        let lock = self.entries.get(target)?.lock.as_deref()?;
        let is_expired = now.saturating_sub(lock.renewed_at) >= self.limits.lock_timeout;
        (!is_expired && !lock.paused).then_some(lock)
    }

    pub(super) fn target_of(&self, ticket: u64) -> Option<&SyncTarget> {
        self.tickets.get(&ticket)
    }

    /// Returns the lock of `ticket`, if it is on `dir` or on one of its entries.
    pub(super) fn held_in(&mut self, dir: InodeId, ticket: u64) -> Option<&mut Lock> {
        let target = self.target_of(ticket).filter(|it| it.dir == dir)?.clone();
        self.get(&target)?.lock.as_deref_mut()
    }

    /// Grants the lock of `target`, and revokes it from any previous holder.
    pub(super) fn grant(
        &mut self,
        target: &SyncTarget,
        mount: MountId,
        now: SyncTime,
    ) -> &mut Lock {
        if let Some(previous) = self.entry(target).lock.take() {
            self.tickets.remove(&previous.ticket);
        }
        let ticket = self.rng.random();
        self.tickets.insert(ticket, target.clone());
        self.entry(target).lock.insert(Box::new(Lock {
            ticket,
            mount,
            lookup: None,
            is_for_neighbors: false,
            started: now,
            renewed_at: now.elapsed,
            paused: false,
            page_starts: Vec::new(),
        }))
    }

    /// Releases the lock of `ticket`, and returns it with the state of its target.
    pub(super) fn release(&mut self, ticket: u64) -> Option<(Lock, &mut Entry)> {
        let target = self.tickets.remove(&ticket)?;
        let entry = self.get(&target)?;
        Some((*entry.lock.take()?, entry))
    }
}
