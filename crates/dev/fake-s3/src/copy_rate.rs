//! The speed of server-side copies.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use s3s::S3Result;

use super::exchange::Exchange;

/// The settings and the counter of the server-side copies of one S3 server. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct CopyRate(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// Zero is unlimited.
    bytes_per_second: AtomicU64,
    bytes_started: AtomicU64,
}

impl CopyRate {
    /// Limits each later `CopyObject` and `UploadPartCopy` request to this many bytes per second.
    /// The server sends nothing while it copies, and drops a copy whose client disconnects. The
    /// default, `None`, is unlimited.
    pub fn set(&self, bytes_per_second: Option<NonZeroU64>) {
        let rate = bytes_per_second.map_or(0, NonZeroU64::get);
        self.0.bytes_per_second.store(rate, Ordering::Relaxed);
    }

    /// Returns the total size in bytes of the copies that have been started, finished or not.
    #[must_use]
    pub fn bytes_started(&self) -> u64 {
        self.0.bytes_started.load(Ordering::Relaxed)
    }

    /// Counts a copy of `bytes`, and waits for as long as it takes.
    pub(crate) async fn copy(&self, exchange: &Exchange, bytes: u64) -> S3Result<()> {
        self.0.bytes_started.fetch_add(bytes, Ordering::Relaxed);
        let rate = self.0.bytes_per_second.load(Ordering::Relaxed);
        let micros = bytes.saturating_mul(1_000_000).checked_div(rate);
        exchange
            .delay(Duration::from_micros(micros.unwrap_or(0)))
            .await
    }
}
