//! The tree that the caching workload uses, and the part of it on which a seed concentrates.
//!
//! Any change of a watched directory ends the epoch of the whole mount, which would hide a missing
//! safeguard elsewhere. Most seeds therefore read and change only a few directories.

use std::time::Duration;

use arustio_types::access::Authority;
use arustio_types::meta::command::Principal;

/// The directories whose files the writer creates, replaces, deletes, renames and chmods.
pub(super) const FILE_DIRS: [&str; 2] = ["/data/left", "/data/right"];
/// The two names between which the writer moves a tree.
pub(super) const TREE_ROOTS: [&str; 2] = ["/data/here", "/data/there"];
/// A directory in that tree under each name. It has no files, so a move changes none of its entries.
pub(super) const TREE_DIRS: [&str; 2] = ["/data/here/middle", "/data/there/middle"];
/// The directory to which an external producer adds `done<N>` after it has written `part<N>`.
pub(super) const OUTPUT_DIR: &str = "/data/output";
/// The directory of those parts, and of a file that the producer replaces.
pub(super) const PARTS_DIR: &str = "/data/output/parts";
/// The `sync.interval` of [`OUTPUT_DIR`]. The rest of the mount never expires.
pub(super) const SYNC_INTERVAL: Duration = Duration::from_secs(20);
/// The objects that the store has at the start. Each `keep` preserves its directory.
pub(super) const INITIAL_KEYS: [&str; 8] = [
    "here/middle/x/keep",
    "left/keep",
    "left/x",
    "left/y",
    "output/parts/keep",
    "output/parts/x",
    "right/keep",
    "right/x",
];
/// The user as which the caching clients read.
pub(super) const READER: &str = "reader";

/// What a run of the caching workload reads and changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Files change.
    Files,
    /// Files change immediately after a leadership transfer.
    Failover,
    /// An ancestor of the cached directories is renamed.
    Ancestors,
    /// Another program writes to the store.
    External,
    /// The readers' grant is revoked and restored.
    Access,
    /// All of the above.
    Mixed,
}

impl Scenario {
    pub(super) const ALL: [Self; 6] = [
        Self::Files,
        Self::Failover,
        Self::Ancestors,
        Self::External,
        Self::Access,
        Self::Mixed,
    ];

    pub(super) fn of_seed(seed: u64) -> Self {
        // The parity of a seed already determines the size of the group.
        Self::ALL[(seed / 2 % Self::ALL.len() as u64) as usize]
    }

    /// Returns the directories that clients read through their caches.
    pub(super) fn cached_dirs(self) -> &'static [&'static str] {
        match self {
            Self::Files | Self::Access => &[FILE_DIRS[0]],
            Self::Failover => &FILE_DIRS,
            Self::Ancestors => &TREE_DIRS,
            Self::External => &[PARTS_DIR],
            Self::Mixed => &["/data", FILE_DIRS[0], TREE_DIRS[0], PARTS_DIR],
        }
    }
}

pub(super) fn reader() -> Principal {
    Principal {
        user: READER.to_owned(),
        groups: Vec::new(),
        authority: Authority::User,
    }
}
