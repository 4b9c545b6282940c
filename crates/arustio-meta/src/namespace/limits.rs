//! How much one command may look at, change or free.
//!
//! They decide what `apply` does, so they are the same in every member: constants, and no
//! settings. A release that changes one, or any other rule, adds a row to [`Limits::SERVERS`],
//! which the group follows from the entry on at which all members know it.
//!
//! Tests make them tiny, so that a directory with twenty names is to them what one with twenty
//! thousand is to a server.

use std::time::Duration;

use crate::state_machine::{FeatureLevel, ReplicatedTime};

/// The bounds of one command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Names of the namespace that one merge compares with a listing. A merge that reaches
    /// this bound says how far it came.
    pub merged: usize,
    /// Names below a directory that are looked at before it is removed or forgotten.
    pub surveyed: u64,
    /// Objects of a directory that get their effects in the command that moves it.
    pub moved_at_once: usize,
    /// Names of a larger directory that one step of its move reaches.
    pub moved_in_a_step: usize,
    /// Names of discarded trees that one command frees.
    pub freed: usize,
    /// One command in so much time frees names: a removed tree of a million must not slow down
    /// everybody else. With zero each command does.
    pub freed_every: Duration,
    /// How long it is remembered which names were removed: a listing that began earlier
    /// brings no new names.
    pub removals_kept: Duration,
    /// A directory that is listed and has no name stays unknown while something is owed below it:
    /// what makes it show may be objects on their way out of it (U4).
    pub owed_hides: bool,
    /// A directory that a look has found is as old as that look, which may then tell what lies in
    /// it. Else it is as old as the merge, and has to be looked at anew.
    pub dated_by_look: bool,
    /// Records say of a file that it is a symbolic link. Else it is a file like others.
    pub links: bool,
    /// Whoever publishes a file or makes a directory says what its attributes are. Else they are the
    /// usual ones, until a command of their own changes them.
    pub described: bool,
    /// Paths may say how old names may be that mounted directories show. Else that is not kept.
    pub names_rest: bool,
    /// Single names can be changed below both places of a tree that moves. Else they wait for the tree.
    pub moves_give_way: bool,
    /// A writer can release its intent. Otherwise the intent is held until its session ends.
    pub releases_intents: bool,
    /// A merge with an empty range records which of its files are symbolic links. Otherwise it is
    /// rejected if it has entries.
    pub link_merges: bool,
    /// New contents clear a file's setuid and setgid bits, and a change of attributes checks the
    /// expected ones. Otherwise the bits stay, and the change is unconditional.
    pub protects_permissions: bool,
    /// A merge that finds the object of an unfinished overwrite publishes it. Otherwise the file
    /// keeps its old version until the writer or recovery commits.
    pub publishes_on_merge: bool,
    /// How many files that dropped out of a move are reported by name, per mount. Further ones are
    /// only counted. With zero, none are reported.
    pub max_lost_files: usize,
    /// A client can revoke the sessions of one that has exited. Otherwise they last until they expire.
    pub revokes_sessions: bool,
    /// Paths whose key exceeds the store's limit are rejected. Otherwise only the store rejects them.
    pub checks_key_length: bool,
    /// The commit of a write that a merge has published keeps the attributes that were changed since.
    /// Otherwise it overwrites them.
    pub keeps_later_attributes: bool,
}

impl Limits {
    /// What servers had by the first rules.
    const FIRST: Self = Self {
        merged: 10_000,
        surveyed: 20_000,
        moved_at_once: 256,
        moved_in_a_step: 256,
        freed: 256,
        freed_every: Duration::ZERO,
        removals_kept: Duration::from_secs(10 * 60),
        owed_hides: false,
        dated_by_look: false,
        links: false,
        described: false,
        names_rest: false,
        moves_give_way: false,
        releases_intents: false,
        link_merges: false,
        protects_permissions: false,
        publishes_on_merge: false,
        max_lost_files: 0,
        revokes_sessions: false,
        checks_key_length: false,
        keeps_later_attributes: false,
    };

    /// What they had by the second ones.
    const SECOND: Self = Self {
        // Freeing 256 names takes about 4 ms.
        freed_every: Duration::from_millis(128),
        ..Self::FIRST
    };

    /// What they had by the third ones.
    const THIRD: Self = Self {
        owed_hides: true,
        dated_by_look: true,
        ..Self::SECOND
    };

    /// What they had by the fourth ones.
    const FOURTH: Self = Self {
        links: true,
        ..Self::THIRD
    };

    /// What they had by the fifth ones.
    const FIFTH: Self = Self {
        described: true,
        names_rest: true,
        ..Self::FOURTH
    };

    /// The rules of level 6.
    const SIXTH: Self = Self {
        moves_give_way: true,
        ..Self::FIFTH
    };

    /// The rules of level 7.
    const SEVENTH: Self = Self {
        releases_intents: true,
        link_merges: true,
        ..Self::SIXTH
    };

    /// The rules of level 8.
    const EIGHTH: Self = Self {
        protects_permissions: true,
        publishes_on_merge: true,
        max_lost_files: 1_000,
        revokes_sessions: true,
        checks_key_length: true,
        ..Self::SEVENTH
    };

    /// The rules of the newest level.
    pub const SERVER: Self = Self {
        keeps_later_attributes: true,
        ..Self::EIGHTH
    };

    /// What servers have by the rules of each level, the first one's first. A row is never changed.
    pub const SERVERS: &[Self] = &[
        Self::FIRST,
        Self::SECOND,
        Self::THIRD,
        Self::FOURTH,
        Self::FIFTH,
        Self::SIXTH,
        Self::SEVENTH,
        Self::EIGHTH,
        Self::SERVER,
    ];

    /// The newest rules that this release knows.
    pub const NEWEST: FeatureLevel = FeatureLevel::new(Self::SERVERS.len() as u32);

    /// As small as they can be and still let everything come to an end; for tests.
    pub const TINY: Self = Self {
        merged: 3,
        surveyed: 5,
        moved_at_once: 2,
        moved_in_a_step: 2,
        freed: 2,
        freed_every: Duration::ZERO,
        removals_kept: Duration::from_secs(10 * 60),
        owed_hides: true,
        dated_by_look: true,
        links: true,
        described: true,
        names_rest: true,
        moves_give_way: true,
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
    /// Names that a command frees, by its time and that of the command before it.
    ///
    /// Both stand in the log, so that every member frees the same ones.
    pub(crate) fn freed_at(&self, before: ReplicatedTime, now: ReplicatedTime) -> usize {
        let turn = |time: ReplicatedTime| {
            u128::from(time.millis()).checked_div(self.freed_every.as_millis())
        };
        match (turn(before), turn(now)) {
            (Some(before), Some(now)) if before == now => 0,
            _ => self.freed,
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
    fn names_are_freed_by_one_command_in_so_much_time() {
        let limits = Limits::SERVER;
        let every = u64::try_from(limits.freed_every.as_millis()).unwrap();
        let mut before = ReplicatedTime::default();
        let mut freed = 0;
        for millis in 0..10 * every {
            for _ in 0..8 {
                let now = ReplicatedTime::from_millis(millis);
                freed += limits.freed_at(before, now);
                before = now;
            }
        }
        assert_eq!(freed, 9 * limits.freed);
        let later = ReplicatedTime::from_millis(100 * every);
        assert_eq!(limits.freed_at(before, later), limits.freed);
        assert_eq!(Limits::FIRST.freed_at(later, later), limits.freed);
    }
}
