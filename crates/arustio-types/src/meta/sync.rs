//! Whose turn it is to ask the UFS (L4). Soft state of a metadata server: nothing
//! here is replicated, losing it costs a request and never an answer.

use std::time::Duration;

use crate::id::{InodeId, LogIndex};
use crate::time::Timestamp;

/// What is about to be looked at. Ordered by directory, the whole listing before its names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SyncTarget {
    /// The directory.
    pub dir: InodeId,
    /// One name in it; `None`: the whole listing.
    pub name: Option<String>,
}

/// Asks for the turn.
#[derive(Debug, Clone, PartialEq)]
pub struct SyncRequest {
    /// Of what.
    pub target: SyncTarget,
    /// Knowledge of this age will do; zero forces a look.
    pub max_age: Option<Duration>,
    /// The turn that the caller has and still needs: it is his for as long again.
    pub keep: Option<u64>,
    /// With `keep`: the holder is waiting for its own caller, so the next client that requests the
    /// sync lock takes it over.
    pub paused: bool,
}

/// Most directories of one [`Looked`].
pub const MAX_LOOKED_BELOW: usize = 1 << 16;

/// What a turn ended with.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Looked {
    /// The look was complete and is merged; otherwise the turn just passes on.
    pub complete: bool,
    /// Directories below, of which the same look has told every name; as many as fit.
    pub below: Vec<InodeId>,
}

/// Whose turn it is.
#[derive(Debug, Clone, PartialEq)]
pub enum SyncTurn {
    /// Nobody's: it was looked at then.
    Fresh {
        /// Wall clock.
        checked_at: Timestamp,
    },
    /// The caller's. He gives it back with the ticket, and says now and then that he keeps it, or
    /// it passes on.
    Yours {
        /// Names this turn.
        ticket: u64,
        /// Applied position before the UFS is asked; the merge's `seen`.
        seen: LogIndex,
    },
    /// Somebody else's; ask again after this.
    Busy {
        /// How long.
        retry_in: Duration,
    },
}
