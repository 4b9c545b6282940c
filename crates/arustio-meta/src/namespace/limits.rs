//! The rules of each feature level, including how much one command may read, change or free.
//!
//! These values determine the result of `apply`, so they must be identical on every member. They
//! are therefore constants and not settings. A release that changes a limit or any other rule adds
//! a row to [`Limits::BY_LEVEL`]. The Raft group uses that row starting with the log entry at which
//! all members support it.
//!
//! Tests use tiny limits, so that a directory of 20 entries exercises the same code as one of
//! 20,000 does on a server.

use std::time::Duration;

use crate::state_machine::{FeatureLevel, ReplicatedTime};

/// The per-command work limits of one feature level, which is a version of the rules for applying
/// commands. A level that changes another rule adds a flag here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of namespace entries that one merge (a command that applies a store
    /// listing) compares with the listing. A merge that reaches this limit reports where it
    /// stopped.
    pub max_merged_entries: usize,
    /// The maximum number of entries under a directory that are inspected before it is deleted or
    /// dropped from the namespace.
    pub max_surveyed_entries: u64,
    /// The maximum number of entries in a directory for which a single rename command records all
    /// the required object moves. A larger directory is moved in several steps.
    pub max_inline_move_entries: usize,
    /// The maximum number of entries that one step of a large directory move processes.
    pub max_entries_per_move_step: usize,
    /// The maximum number of entries of deleted directory trees that one command garbage-collects.
    pub max_freed_entries: usize,
    /// Rate limit for the garbage collection of deleted directory trees. At most one batch is freed
    /// per interval of this length, so that deleting a million files does not slow down other
    /// clients. If zero, every command frees a batch.
    pub free_interval: Duration,
    /// How long the tombstone of a removed directory entry is kept. After a tombstone has expired,
    /// store listings that started before that removal are too old to be checked, and are not
    /// allowed to add entries.
    pub removal_retention: Duration,
    /// The maximum number of lost-file reports per mount. A file is lost if its object disappears
    /// from the store during a rename. Further lost files are only counted. Must be at least 1.
    pub max_lost_files: usize,
    /// Whether `write.type=ASYNC_THROUGH` is stored. Level 1 stores `CACHE_THROUGH` instead.
    pub stores_async_through: bool,
    /// Whether a directory that is found in a store gets the time of an object. At level 1, it keeps
    /// the time of its discovery.
    pub dates_directories: bool,
    /// Whether a merge removes the marker that another program has deleted. Level 1 keeps it.
    pub forgets_markers: bool,
    /// Whether the permission bits and the version changes that a store reports are recorded.
    pub records_store_modes: bool,
    /// Whether a merge publishes the stored object of a create, and not only that of an overwrite.
    pub publishes_creates: bool,
    /// Whether a failing effect can be discarded, and not only a held one.
    pub discards_failing_effects: bool,
    /// Whether an upload record is created only after the effects on its path have ended.
    pub uploads_await_effects: bool,
}

impl Limits {
    /// The limits of the newest feature level that this release supports.
    pub const SERVER: Self = Self {
        max_merged_entries: 10_000,
        max_surveyed_entries: 20_000,
        max_inline_move_entries: 256,
        max_entries_per_move_step: 256,
        max_freed_entries: 256,
        // Freeing 256 entries takes about 4 ms.
        free_interval: Duration::from_millis(128),
        removal_retention: Duration::from_secs(10 * 60),
        max_lost_files: 1_000,
        stores_async_through: true,
        dates_directories: true,
        forgets_markers: true,
        records_store_modes: true,
        publishes_creates: true,
        discards_failing_effects: true,
        uploads_await_effects: true,
    };

    const LEVEL_1: Self = Self {
        stores_async_through: false,
        dates_directories: false,
        forgets_markers: false,
        records_store_modes: false,
        publishes_creates: false,
        discards_failing_effects: false,
        uploads_await_effects: false,
        ..Self::SERVER
    };

    /// The limits of each feature level, starting with level 1. A released row must never change.
    pub const BY_LEVEL: &[Self] = &[Self::LEVEL_1, Self::SERVER];

    /// The newest feature level that this release supports.
    pub const NEWEST: FeatureLevel = FeatureLevel::new(Self::BY_LEVEL.len() as u32);

    /// The smallest limits with which every operation still completes, for tests.
    pub const TINY: Self = Self {
        max_merged_entries: 3,
        max_surveyed_entries: 5,
        max_inline_move_entries: 2,
        max_entries_per_move_step: 2,
        max_freed_entries: 2,
        free_interval: Duration::ZERO,
        removal_retention: Duration::from_secs(10 * 60),
        max_lost_files: 2,
        stores_async_through: true,
        dates_directories: true,
        forgets_markers: true,
        records_store_modes: true,
        publishes_creates: true,
        discards_failing_effects: true,
        uploads_await_effects: true,
    };

    /// Returns how many entries of deleted directory trees the current command is allowed to
    /// garbage-collect. `now` is the time of this command, and `before` is the time of the previous
    /// one.
    ///
    /// Both times come from the Raft log, so every member frees the same entries.
    pub(crate) fn free_budget(&self, before: ReplicatedTime, now: ReplicatedTime) -> usize {
        let interval_of = |time: ReplicatedTime| {
            u128::from(time.millis()).checked_div(self.free_interval.as_millis())
        };
        match (interval_of(before), interval_of(now)) {
            (Some(before), Some(now)) if before == now => 0,
            _ => self.max_freed_entries,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::SERVER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_command_per_interval_frees_entries() {
        let limits = Limits::SERVER;
        let interval_millis = u64::try_from(limits.free_interval.as_millis()).unwrap();
        let mut before = ReplicatedTime::default();
        let mut freed = 0;
        for millis in 0..10 * interval_millis {
            for _ in 0..8 {
                let now = ReplicatedTime::from_millis(millis);
                freed += limits.free_budget(before, now);
                before = now;
            }
        }
        assert_eq!(freed, 9 * limits.max_freed_entries);
        let later = ReplicatedTime::from_millis(100 * interval_millis);
        assert_eq!(limits.free_budget(before, later), limits.max_freed_entries);
        assert_eq!(
            Limits::TINY.free_budget(later, later),
            Limits::TINY.max_freed_entries
        );
    }
}
