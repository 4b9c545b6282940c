//! The start of a read that has to be current, which all of its syncs share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arustio_types::meta::sync::{SyncInstant, SyncSince};

/// The start of a lookup, a listing or a walk. It is the time at which the leader responds to the
/// first request for a sync lock, so no sync from before the call can serve it.
#[derive(Debug, Clone, Default)]
pub struct ReadStart {
    instant: Arc<OnceLock<SyncInstant>>,
    has_unusable: Arc<AtomicBool>,
}

impl ReadStart {
    /// Returns the start that another client has sent.
    pub fn from_since(since: SyncSince) -> Self {
        let start = Self::default();
        if let SyncSince::Instant(instant) = since {
            start.observe(instant);
        }
        start
    }

    /// Returns what a request tells the leader about the start.
    pub fn since(&self) -> SyncSince {
        self.instant()
            .map_or(SyncSince::Request, SyncSince::Instant)
    }

    /// Returns the start on the leader's clock, once that is known.
    pub fn instant(&self) -> Option<SyncInstant> {
        self.instant.get().copied()
    }

    /// Records the time of a response from the leader. Only the first one counts.
    pub fn observe(&self, instant: SyncInstant) {
        self.instant.get_or_init(|| instant);
    }

    /// Makes this read a part of the walk that began with `first`.
    pub fn join(&mut self, first: &Self) {
        self.instant = Arc::clone(&first.instant);
    }

    /// Records whether a sync that this read uses has found keys that are not valid paths.
    pub fn add_unusable(&self, has_unusable: bool) {
        self.has_unusable.fetch_or(has_unusable, Ordering::Relaxed);
    }

    /// Returns whether the store may have listed keys that this read has omitted.
    pub fn has_unusable(&self) -> bool {
        self.has_unusable.load(Ordering::Relaxed)
    }
}
