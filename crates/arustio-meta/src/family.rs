//! The two storage engines of a metadata server, and their column families.
//!
//! These types have their own module because both the error types and [`crate::engine`] use them.

/// Identifies one of the two storage engines of a metadata server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EngineKind {
    /// The engine that holds the replicated state.
    State,
    /// The engine that holds the Raft log, the hard state and the member's identity. It is never
    /// included in a snapshot.
    Log,
}

impl EngineKind {
    /// Returns the column families that an engine of this kind has.
    pub const fn families(self) -> &'static [Family] {
        match self {
            // Every family except the last, `Family::Log`.
            EngineKind::State => Family::ALL.split_at(Family::ALL.len() - 1).0,
            EngineKind::Log => &[Family::Log, Family::Meta],
        }
    }

    /// Returns the name used for this engine on disk and in messages.
    pub const fn name(self) -> &'static str {
        match self {
            EngineKind::State => "state",
            EngineKind::Log => "log",
        }
    }
}

/// A column family: a separate key space within a storage engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{}", self.name())]
pub enum Family {
    /// Directory entries: maps a parent inode and a name to the child.
    Dentries,
    /// Inode records, keyed by inode ID.
    Inodes,
    /// Mount table entries, keyed by mount ID.
    Mounts,
    /// Sealed (encrypted) credentials of mounts.
    Credentials,
    /// The column family of intents: records of file writes that have started but not finished.
    Intents,
    /// The column family of effects: recorded changes that an object store still needs, such as
    /// deleting the object of a deleted file.
    Effects,
    /// Per-path settings.
    Settings,
    /// Records of registered block nodes.
    Nodes,
    /// Client sessions and the recorded outcomes of their requests.
    Sessions,
    /// Records of server-side jobs, tombstones, multipart uploads and pins.
    Jobs,
    /// Users, the index of their access tokens, and grants.
    Access,
    /// Engine-wide metadata. In the state engine: the format version, applied position, ID counters
    /// and the cluster's logical clock. In the log engine: the Raft hard state, membership and
    /// member identity.
    Meta,
    /// Raft log entries, keyed by index. Exists only in the log engine.
    Log,
}

impl Family {
    /// All column families of both engines.
    pub const ALL: &'static [Family] = &[
        Family::Dentries,
        Family::Inodes,
        Family::Mounts,
        Family::Credentials,
        Family::Intents,
        Family::Effects,
        Family::Settings,
        Family::Nodes,
        Family::Sessions,
        Family::Jobs,
        Family::Access,
        Family::Meta,
        Family::Log,
    ];

    /// Returns the family's on-disk name, which must never change.
    pub const fn name(self) -> &'static str {
        match self {
            Family::Dentries => "dentries",
            Family::Inodes => "inodes",
            Family::Mounts => "mounts",
            Family::Credentials => "credentials",
            Family::Intents => "intents",
            Family::Effects => "effects",
            Family::Settings => "settings",
            Family::Nodes => "nodes",
            Family::Sessions => "sessions",
            Family::Jobs => "jobs",
            Family::Access => "access",
            Family::Meta => "meta",
            Family::Log => "log",
        }
    }

    /// Returns the family with the given on-disk name, or `None` if there is none.
    pub fn from_name(name: &str) -> Option<Family> {
        Family::ALL.iter().copied().find(|f| f.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_names_round_trip() {
        for family in Family::ALL {
            assert_eq!(Family::from_name(family.name()), Some(*family));
        }
    }
}
