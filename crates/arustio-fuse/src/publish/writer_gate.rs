//! Keeps applications from starting a file in a mount that is being replaced.
//!
//! The new mount would not show such a file until it is closed. An `open` for writing therefore waits
//! during the replacement, and then fails with `ESTALE`. The kernel resolves its path again and retries,
//! which takes an absolute path to the new mount.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};
use tokio::time::Instant;

use crate::errno::Result;

/// How long after a replacement an `open` may still have resolved its path before it. It can have
/// been waiting in the kernel for the lock of its directory. The kernel retries it only once, so the
/// next replacement must wait this long.
pub const REDIRECT_PERIOD: Duration = Duration::from_secs(10);

/// Admits the calls that open a file for writing, except for appending.
#[derive(Debug, Default)]
pub(crate) struct WriterGate {
    opens: Arc<RwLock<()>>,
    replaced_at: OnceLock<Instant>,
    /// Has a further reference for each reason to ignore `append.delay`.
    pub(crate) delay_suspensions: Arc<()>,
}

impl WriterGate {
    /// Waits while writers are paused, and returns a guard to hold during the `open`. `may_retry` is
    /// whether the kernel will retry the call after `ESTALE`.
    pub(crate) async fn admit(&self, may_retry: bool) -> Result<RwLockReadGuard<'_, ()>> {
        let guard = self.opens.read().await;
        let is_recent = |at: &Instant| at.elapsed() < REDIRECT_PERIOD;
        if may_retry && self.replaced_at.get().is_some_and(is_recent) {
            return Err(Errno::STALE);
        }
        Ok(guard)
    }

    /// Waits for the opens in progress, and makes later ones wait until the guard is dropped.
    pub(crate) async fn pause(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.opens).write_owned().await
    }

    /// Records that another process now serves the mount point.
    pub(crate) fn set_replaced(&self) {
        self.replaced_at.get_or_init(Instant::now);
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.replaced_at.get().is_some()
    }

    /// Returns whether `close` may leave appends to `append.delay`. An `fsync` or `unlink` through a
    /// mount that replaces this one would miss them.
    pub(crate) fn may_delay_appends(&self) -> bool {
        !self.is_replaced() && Arc::strong_count(&self.delay_suspensions) == 1
    }
}
