//! What the eviction policy remembers about the reads of one key.
//!
//! Both clocks wrap around, so only ages are compared. A key that outlives a whole cycle appears
//! younger than it is, which at worst delays its eviction.

/// The minimum time without a read after which a key is idle. It outlasts a job's pause for a
/// checkpoint or a restart.
const MIN_IDLE_MINUTES: u16 = 10;
/// A key is idle only after this many times the longest interval between its reads, so that an
/// epoch can take hours. Shuffling alone can double an interval.
const IDLE_INTERVALS: u16 = 4;

/// The current time on both clocks of the eviction policy.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PolicyTime {
    /// The number of insertions so far, which orders reads however fast they arrive.
    pub(super) tick: u32,
    pub(super) minute: u16,
}

/// The recent reads of a key. An insertion counts as a read.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadHistory {
    last_tick: u32,
    /// The last read before the key's latest insertion, or 0 if none is known.
    previous_tick: u32,
    last_minute: u16,
    longest_interval_minutes: u16,
}

impl ReadHistory {
    /// Creates the history of a key that is inserted for the first time.
    pub(super) fn new(now: PolicyTime) -> Self {
        Self {
            last_tick: now.tick,
            last_minute: now.minute,
            ..Self::default()
        }
    }

    pub(super) fn record_hit(&mut self, now: PolicyTime) {
        self.longest_interval_minutes = self.longest_interval_minutes.max(self.age_minutes(now));
        self.last_tick = now.tick;
        self.last_minute = now.minute;
    }

    pub(super) fn record_miss(&mut self, now: PolicyTime) {
        self.previous_tick = self.last_tick;
        self.record_hit(now);
    }

    /// Returns the number of insertions since the last read.
    pub(super) fn age_ticks(&self, now: PolicyTime) -> u32 {
        now.tick.wrapping_sub(self.last_tick)
    }

    /// Returns the time since the last read.
    pub(super) fn age_minutes(&self, now: PolicyTime) -> u16 {
        now.minute.wrapping_sub(self.last_minute)
    }

    /// Returns whether the key was read during two separate stays in the cache since the last read
    /// of `other`. A burst of reads, such as one from each rank of a job, thus counts once.
    pub(super) fn was_read_twice_since(&self, other: &Self, now: PolicyTime) -> bool {
        self.previous_tick != 0 && now.tick.wrapping_sub(self.previous_tick) < other.age_ticks(now)
    }

    /// Returns whether only one insertion of the key is known.
    pub(super) fn has_missed_once(&self) -> bool {
        self.previous_tick == 0
    }

    /// Returns whether the key's next read is long overdue.
    pub(super) fn is_idle(&self, now: PolicyTime) -> bool {
        let timeout = self.longest_interval_minutes.saturating_mul(IDLE_INTERVALS);
        self.age_minutes(now) >= timeout.max(MIN_IDLE_MINUTES)
    }
}
