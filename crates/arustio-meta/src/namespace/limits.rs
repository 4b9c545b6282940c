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

/// The per-command work limits and the behavior flags of one feature level, which is a version of
/// the rules for applying commands.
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
    /// If `true`, a directory discovered in a store listing is not added to the namespace while a
    /// write or store operation is pending under it. The store might list that directory only
    /// because its objects have not been moved away yet (guarantee U4).
    pub pending_ops_hide_new_dirs: bool,
    /// If `true`, a directory that is discovered while refreshing metadata from the store can have
    /// its contents loaded by the same refresh, because the directory is dated to the start of the
    /// refresh. If `false`, loading its contents takes a second refresh.
    pub dates_dirs_by_sync: bool,
    /// If `true`, a file's record can mark it as a symbolic link. Otherwise links are stored as
    /// regular files.
    pub supports_symlinks: bool,
    /// If `true`, the command that publishes a file or creates a directory also sets its
    /// attributes. Otherwise it gets the default attributes until a separate command changes them.
    pub attributes_on_create: bool,
    /// If `true`, the `names.ttl` setting, which lets FUSE mounts cache metadata, can be set on a
    /// path. Otherwise the setting is not stored.
    pub supports_names_ttl: bool,
    /// If `true`, individual entries under the old and the new path of a moving directory can be
    /// changed. Otherwise such commands wait for the whole move.
    pub allows_changes_during_moves: bool,
    /// If `true`, a writer can release its unfinished write for another client to take over.
    /// Otherwise it holds the write until its session ends.
    pub releases_intents: bool,
    /// If `true`, a client can report which files are symbolic links by sending a merge command
    /// (which normally applies a store listing) with an empty key range. If `false`, a merge
    /// command with an empty range must have no entries.
    pub link_merges: bool,
    /// If `true`, overwriting a file clears its setuid and setgid bits, and an attribute change
    /// fails if the current attributes differ from those that the caller expects. If `false`, the
    /// bits are kept and attribute changes are unconditional.
    pub protects_permissions: bool,
    /// If `true`, an overwritten file switches to its new version as soon as a store listing shows
    /// the new object, even before the write is committed. If `false`, the file keeps its old
    /// version until the commit.
    pub publishes_on_merge: bool,
    /// The maximum number of lost-file reports per mount. A file is lost if its object disappears
    /// from the store during a rename. Further lost files are only counted, and zero disables the
    /// reports.
    pub max_lost_files: usize,
    /// If `true`, a client can revoke the sessions of another client that has exited. Otherwise
    /// they last until they expire.
    pub revokes_sessions: bool,
    /// If `true`, the namespace rejects paths whose object key exceeds the store's length limit.
    /// Otherwise only the store rejects them.
    pub checks_key_length: bool,
    /// Applies when a store listing makes a file visible before its writer commits. If `true`, the
    /// commit preserves attribute changes that were made in between. If `false`, the commit
    /// overwrites them.
    pub keeps_later_attributes: bool,
}

impl Limits {
    /// The limits and behavior of feature level 1, the first version of the rules for applying
    /// commands.
    const LEVEL_1: Self = Self {
        max_merged_entries: 10_000,
        max_surveyed_entries: 20_000,
        max_inline_move_entries: 256,
        max_entries_per_move_step: 256,
        max_freed_entries: 256,
        free_interval: Duration::ZERO,
        removal_retention: Duration::from_secs(10 * 60),
        pending_ops_hide_new_dirs: false,
        dates_dirs_by_sync: false,
        supports_symlinks: false,
        attributes_on_create: false,
        supports_names_ttl: false,
        allows_changes_during_moves: false,
        releases_intents: false,
        link_merges: false,
        protects_permissions: false,
        publishes_on_merge: false,
        max_lost_files: 0,
        revokes_sessions: false,
        checks_key_length: false,
        keeps_later_attributes: false,
    };

    /// Version 2 of the rules for applying commands, which rate-limits the freeing of deleted
    /// trees.
    const LEVEL_2: Self = Self {
        // Freeing 256 entries takes about 4 ms.
        free_interval: Duration::from_millis(128),
        ..Self::LEVEL_1
    };

    /// Version 3 of the rules for applying commands, which changes how directories discovered in a
    /// store listing are added.
    const LEVEL_3: Self = Self {
        pending_ops_hide_new_dirs: true,
        dates_dirs_by_sync: true,
        ..Self::LEVEL_2
    };

    /// Version 4 of the rules for applying commands, which adds symbolic links.
    const LEVEL_4: Self = Self {
        supports_symlinks: true,
        ..Self::LEVEL_3
    };

    /// Version 5 of the rules for applying commands, which adds attributes at creation and the
    /// `names.ttl` setting.
    const LEVEL_5: Self = Self {
        attributes_on_create: true,
        supports_names_ttl: true,
        ..Self::LEVEL_4
    };

    /// Version 6 of the rules for applying commands, which allows changes inside a directory that
    /// is being moved.
    const LEVEL_6: Self = Self {
        allows_changes_during_moves: true,
        ..Self::LEVEL_5
    };

    /// Version 7 of the rules for applying commands, which lets writers release unfinished writes
    /// and lets clients record which listed files are symbolic links.
    const LEVEL_7: Self = Self {
        releases_intents: true,
        link_merges: true,
        ..Self::LEVEL_6
    };

    /// Version 8 of the rules for applying commands, which adds lost-file reports, session
    /// revocation and key length checks, among other changes.
    const LEVEL_8: Self = Self {
        protects_permissions: true,
        publishes_on_merge: true,
        max_lost_files: 1_000,
        revokes_sessions: true,
        checks_key_length: true,
        ..Self::LEVEL_7
    };

    /// The newest version of the rules for applying commands that this release supports.
    pub const SERVER: Self = Self {
        keeps_later_attributes: true,
        ..Self::LEVEL_8
    };

    /// The limits and behavior of each feature level (version of the rules for applying commands),
    /// starting with level 1. An existing row must never change.
    pub const BY_LEVEL: &[Self] = &[
        Self::LEVEL_1,
        Self::LEVEL_2,
        Self::LEVEL_3,
        Self::LEVEL_4,
        Self::LEVEL_5,
        Self::LEVEL_6,
        Self::LEVEL_7,
        Self::LEVEL_8,
        Self::SERVER,
    ];

    /// The newest feature level (version of the rules for applying commands) that this release
    /// supports.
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
        pending_ops_hide_new_dirs: true,
        dates_dirs_by_sync: true,
        supports_symlinks: true,
        attributes_on_create: true,
        supports_names_ttl: true,
        allows_changes_during_moves: true,
        releases_intents: true,
        link_merges: true,
        protects_permissions: true,
        publishes_on_merge: true,
        max_lost_files: 2,
        revokes_sessions: true,
        checks_key_length: true,
        keeps_later_attributes: true,
    };
}

impl Limits {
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
            Limits::LEVEL_1.free_budget(later, later),
            limits.max_freed_entries
        );
    }
}
