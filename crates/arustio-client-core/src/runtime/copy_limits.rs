//! The limits that all copies within one store share.
//!
//! A store may copy each request at its own rate, or share one rate among all of them. The *window*
//! of bytes that it is copying therefore grows only while requests finish quickly, and shrinks when
//! they fail. In both kinds of store, a request then ends long before it could time out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::budget::Budget;

/// The maximum number of bytes that the copies buffer if the store cannot copy them itself.
pub const BUFFER_BYTES: u64 = 128 << 20;
/// The maximum number of bytes that the copies from other mounts buffer.
const STREAM_BYTES: u64 = 256 << 20;
/// The smallest window in MiB, and the most that one request takes of it. This is one part.
const MIN_WINDOW_MIB: u32 = 64;
const INITIAL_WINDOW_MIB: u32 = 8 * MIN_WINDOW_MIB;
/// The largest window in MiB. At 80 MB/s for each of its 32 parts, 100 GB take 40 s.
const MAX_WINDOW_MIB: u32 = 32 * MIN_WINDOW_MIB;
/// The window grows after a request that took less than this. It can double before the next one
/// ends, which must still meet a deadline of 50 s.
const FAST_REQUEST: Duration = Duration::from_secs(15);

/// The state that the copies within one store share.
#[derive(Debug)]
pub struct CopyLimits {
    /// Limits the data that passes through this client.
    pub buffers: Budget,
    /// Limits the copies whose source is read through the cache.
    pub streams: Budget,
    /// Whether the store has turned out to copy only whole objects.
    pub lacks_part_copy: AtomicBool,
    window: Arc<Window>,
}

#[derive(Debug)]
struct Window {
    /// One permit for each MiB that is not in use.
    permits: Arc<Semaphore>,
    size_mib: AtomicU32,
}

/// The share of the window that one server-side copy request takes, until it is dropped.
#[derive(Debug)]
pub struct WindowShare {
    window: Arc<Window>,
    permit: OwnedSemaphorePermit,
    mib: u32,
    started: Instant,
}

impl Default for CopyLimits {
    fn default() -> Self {
        Self {
            buffers: Budget::new(BUFFER_BYTES),
            streams: Budget::new(STREAM_BYTES),
            lacks_part_copy: AtomicBool::new(false),
            window: Arc::new(Window {
                permits: Arc::new(Semaphore::new(INITIAL_WINDOW_MIB as usize)),
                size_mib: AtomicU32::new(INITIAL_WINDOW_MIB),
            }),
        }
    }
}

impl CopyLimits {
    /// Waits until the store may copy `bytes` more. A copy of less than 1 MiB never waits.
    pub async fn reserve(&self, bytes: u64) -> WindowShare {
        let _phase = crate::telemetry::timing::waiting();
        let mib = u32::try_from(bytes >> 20).map_or(MIN_WINDOW_MIB, |mib| mib.min(MIN_WINDOW_MIB));
        let permit = Arc::clone(&self.window.permits).acquire_many_owned(mib);
        WindowShare {
            window: Arc::clone(&self.window),
            permit: permit.await.expect("the semaphore is never closed"),
            mib,
            started: Instant::now(),
        }
    }
}

impl WindowShare {
    /// Ends a successful request. Grows the window if it is full and the request was fast.
    pub fn succeeded(self) {
        let permits = &self.window.permits;
        let is_full = permits.available_permits() < self.mib as usize;
        let grow = |size| Some(size + self.mib).filter(|size| *size <= MAX_WINDOW_MIB);
        if is_full && self.started.elapsed() < FAST_REQUEST && self.window.resize(grow) {
            permits.add_permits(self.mib as usize);
        }
    }

    /// Ends a request that timed out or found the store overloaded, and shrinks the window.
    pub fn failed(self) {
        let shrink = |size: u32| Some(size - self.mib).filter(|size| *size >= MIN_WINDOW_MIB);
        if self.window.resize(shrink) {
            self.permit.forget();
        }
    }
}

impl Window {
    /// Applies `change` to the size, and returns `false` if it returns `None`.
    fn resize(&self, change: impl Fn(u32) -> Option<u32>) -> bool {
        let size = &self.size_mib;
        size.try_update(Ordering::Relaxed, Ordering::Relaxed, change)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const PART_BYTES: u64 = 64 << 20;

    fn fill(limits: &CopyLimits) -> Vec<WindowShare> {
        let reserve = || tokio::task::unconstrained(limits.reserve(PART_BYTES)).now_or_never();
        std::iter::from_fn(reserve).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_grows_only_while_requests_are_fast() {
        for (took, expected) in [(Duration::from_secs(1), 32), (FAST_REQUEST, 8)] {
            let limits = CopyLimits::default();
            let mut shares = fill(&limits);
            for _ in 0..100 {
                tokio::time::advance(took).await;
                shares.pop().unwrap().succeeded();
                shares.extend(fill(&limits));
            }
            assert_eq!(shares.len(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failures_leave_one_part_and_never_block_a_small_copy() {
        let limits = CopyLimits::default();
        fill(&limits).into_iter().for_each(WindowShare::failed);
        let shares = fill(&limits);
        assert_eq!(shares.len(), 1);
        assert!(limits.reserve(1000).now_or_never().is_some());
    }
}
