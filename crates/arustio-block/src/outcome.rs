//! The cache tiers, and the outcomes of a write to the cache.

/// A tier of the block cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Tier {
    /// The in-memory tier.
    Memory,
    /// The on-disk tier.
    Disk,
}

impl Tier {
    /// Returns the tier's name, as used in metric labels.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
        }
    }
}

/// The result of a write to the block cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WriteOutcome {
    /// At least one new chunk was stored.
    Stored,
    /// Every chunk was already cached, with the same checksum.
    AlreadyPresent,
    /// Nothing was stored, for the given reason.
    Rejected(WriteRejection),
}

/// The reason why the cache rejected a write. `ChecksumMismatch`, `Disagrees` and `Unaligned` are
/// problems with the write itself. The other variants depend on the cache's current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WriteRejection {
    /// The payload does not match its checksum.
    ChecksumMismatch,
    /// The cache has different bytes or a different block length for this key.
    Disagrees,
    /// The payload covers no whole chunk.
    Unaligned,
    /// Eviction cannot free enough space, because the remaining bytes are pinned or in use.
    NoSpace,
    /// The write is larger than the tier's capacity.
    TooLarge,
    /// Too many writes to disk are in flight.
    Busy,
    /// Disk writes are temporarily suspended after a failure or for lack of free space.
    WritesOff,
    /// The block store is closed.
    Closed,
}
