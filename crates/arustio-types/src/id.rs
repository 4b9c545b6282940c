//! Ids and positions, each a type of its own so that none is passed for another.
//!
//! Numbers that the state machine hands out ([`InodeId`], [`MountId`], ...) come
//! from replicated counters and are never reused, not even after a restore (N9).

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
            /// Wraps a raw number.
            pub const fn new(raw: u64) -> Self {
                Self(raw)
            }

            /// The raw number.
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
    /// A file or directory: never changes with its name, never reused.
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
    /// One mounting of a UFS; mounting again at the same path is a new id (N8).
    MountId
);
number_id!(
    /// A server of the cluster.
    NodeId
);
number_id!(
    /// A client's session, opened by a command (N2); 0 is "no session".
    SessionId
);
number_id!(
    /// One running client. It is the upper half of the nonce of each session that the client opens.
    ClientId
);
number_id!(
    /// A writer's durable announcement (W3).
    IntentId
);
number_id!(
    /// Work owed to a UFS (P1).
    EffectId
);
number_id!(
    /// A position in the replicated log; the order of everything (L2).
    LogIndex
);
number_id!(
    /// Minted when a cluster is formed and again when one is restored (N9).
    Incarnation
);

impl InodeId {
    /// The inode of `/`.
    pub const ROOT: InodeId = InodeId(1);
}

impl FileId {
    /// The ids that a writer may mint. The inode counter never reaches this range.
    pub const MINTED: std::ops::Range<u64> = 1 << 62..1 << 63;

    /// Returns `true` if the id is in [`Self::MINTED`].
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
            /// Wraps raw bits.
            pub const fn new(raw: u128) -> Self {
                Self(raw)
            }

            /// The raw bits.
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

/// A text that is not 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected 32 hexadecimal digits")]
pub struct InvalidBits;

bits_id!(
    /// 128 random bits that name a cluster for ever.
    #[derive(Default)]
    ClusterId
);

/// Names one mutation of one client, so that it is applied exactly once (N2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct RequestId {
    /// The session it belongs to.
    pub session: SessionId,
    /// Rises by one with each mutation of the session, from 1.
    pub sequence: u64,
    /// Every sequence number below this one has been answered and may be forgotten.
    pub first_unacked: u64,
}
