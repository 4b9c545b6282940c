//! IDs and log positions. Each has its own type, so that one cannot be passed in place of another.
//!
//! IDs that the metadata state machine assigns, such as [`InodeId`] and [`MountId`], come from
//! replicated counters. They are never reused, even after a restore.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
        pub struct $name(u64);

        impl $name {
            /// Creates a value from its raw number.
            pub const fn new(raw: u64) -> Self {
                Self(raw)
            }

            /// Returns the raw number.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIntError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

number_id!(
    /// The inode number of a file or directory. It is unaffected by renames and is never reused.
    InodeId
);
number_id!(
    /// Identifies a file or directory. A file keeps its ID when data is appended to it, but any
    /// other new version of the file gets a new ID.
    ///
    /// Two versions of a file with the same ID therefore have the same bytes up to the smaller
    /// size. The ID survives a rename, a change of attributes and a restart. A directory's ID is
    /// its inode number.
    FileId
);
number_id!(
    /// The ID of a mount. Mounting a store again at the same path assigns a new ID.
    MountId
);
number_id!(
    /// The ID of a block node or a metadata server.
    NodeId
);
number_id!(
    /// The ID of a client's session with the metadata service, or 0 for no session. Each command in
    /// a session is applied exactly once.
    SessionId
);
number_id!(
    /// The random ID of one running client. Each request to open a session carries a unique nonce,
    /// and this ID is the upper half of that nonce.
    ClientId
);
number_id!(
    /// The ID of an intent, the durable record of a write in progress.
    IntentId
);
number_id!(
    /// The ID of an effect. An effect is the durable record of a change, such as a deletion, that
    /// has yet to be applied to the object store.
    EffectId
);
number_id!(
    /// A position in the replicated metadata log, which orders all changes.
    LogIndex
);
number_id!(
    /// Distinguishes a cluster from its restored copies. A new value is generated when the cluster
    /// is bootstrapped and each time it is restored from a backup.
    Incarnation
);

impl InodeId {
    /// The inode number of the root directory, `/`.
    pub const ROOT: InodeId = InodeId(1);
}

impl FileId {
    /// The range of file IDs that writers may generate themselves. Other file IDs come from the
    /// inode counter, which never reaches this range.
    pub const MINTED: std::ops::Range<u64> = 1 << 62..1 << 63;

    /// Returns `true` if the id is in [`Self::MINTED`], the range of file IDs that writers generate
    /// themselves.
    pub fn is_minted(self) -> bool {
        Self::MINTED.contains(&self.0)
    }
}

impl From<InodeId> for FileId {
    fn from(inode: InodeId) -> Self {
        Self(inode.0)
    }
}

macro_rules! bits_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u128);

        impl $name {
            /// Creates an ID from its raw 128-bit value.
            pub const fn new(raw: u128) -> Self {
                Self(raw)
            }

            /// Returns the raw 128-bit value.
            pub const fn get(self) -> u128 {
                self.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::id::InvalidBits;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                if text.len() != 32 {
                    return Err($crate::id::InvalidBits);
                }
                u128::from_str_radix(text, 16).map(Self).map_err(|_| $crate::id::InvalidBits)
            }
        }
    };
}
pub(crate) use bits_id;

/// The error returned when a 128-bit ID is parsed from a string that is not 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected 32 hexadecimal digits")]
pub struct InvalidBits;

bits_id!(
    /// A random 128-bit ID that permanently identifies a cluster.
    #[derive(Default)]
    ClusterId
);

/// Identifies one mutation from one client, so that it is applied exactly once even if it is
/// retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct RequestId {
    /// The session in which the request was sent.
    pub session: SessionId,
    /// The request's sequence number. It starts at 1 and increases by one with each mutation in the
    /// session.
    pub sequence: u64,
    /// The lowest sequence number for which the client might still be waiting for a response. The
    /// server can discard the recorded outcomes of all earlier requests.
    pub first_unacked: u64,
}

impl RequestId {
    /// The maximum number of unacknowledged requests per session, and so of its stored outcomes. The
    /// server rejects a request whose `sequence` is at least this far ahead of `first_unacked`.
    pub const MAX_UNACKED: u64 = 4_096;
}
