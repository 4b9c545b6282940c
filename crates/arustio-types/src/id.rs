//! IDs and log positions. Each has its own type, so that one cannot be passed in place of another.
//!
//! IDs that the metadata state machine assigns, such as [`InodeId`] and [`MountId`], come from
//! replicated counters. They are never reused, even after a restore (N9).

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
    /// Identifies a directory, or a file together with every version that only appends to it.
    ///
    /// Two statuses with the same id have the same bytes up to the smaller size. The id survives
    /// a rename, a change of attributes and a restart. A directory's id is its inode number.
    FileId
);
number_id!(
    /// The ID of a mount. Mounting a store again at the same path assigns a new ID (N8).
    MountId
);
number_id!(
    /// The ID of a block node or a metadata server.
    NodeId
);
number_id!(
    /// The ID of a client's session with the metadata service, within which each command is applied
    /// exactly once (N2). 0 means no session.
    SessionId
);
number_id!(
    /// The ID of one running client. It forms the upper half of the nonce (the value that
    /// identifies an open request) of each session that the client opens.
    ClientId
);
number_id!(
    /// The ID of an intent, the durable record of a write in progress (W3).
    IntentId
);
number_id!(
    /// The ID of an effect, the durable record of a change that the object store still needs, such
    /// as a deletion (P1).
    EffectId
);
number_id!(
    /// A position in the replicated metadata log, which orders all changes (L2).
    LogIndex
);
number_id!(
    /// Distinguishes a cluster from its restored copies. A new value is generated when the cluster
    /// is bootstrapped and each time it is restored from a backup (N9).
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
/// retried (N2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct RequestId {
    /// The session in which the request was sent.
    pub session: SessionId,
    /// The request's sequence number. It starts at 1 and increases by one with each mutation in the
    /// session.
    pub sequence: u64,
    /// The lowest sequence number that may still await a response. The server may discard the
    /// recorded outcomes of all earlier requests.
    pub first_unacked: u64,
}
