//! Loads the blocks that no node has, with the fill loop of cold reads.
//!
//! Only bytes that a node acknowledges count as loaded. If the cache does not accept them, the rest
//! of the run is retried for [`NO_PROGRESS_TIMEOUT`], after which the file fails with the last
//! error.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_types::{BlockKey, ErrorKind};
use tokio::time::{Instant, sleep};

use super::fetch_memory_bytes;
use super::file::FileLoad;
use crate::read::cold::{ColdRangeReader, FillError, FillPurpose};

/// How long a run of blocks is retried without progress before its file fails.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the next attempt after a failed or rejected request to a node.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl FileLoad<'_> {
    /// Loads a run of adjacent blocks. Emits progress events if `report_progress` is set.
    pub(super) async fn fill_run(&self, run: Vec<BlockKey>, report_progress: bool) -> Result<()> {
        let (Some(first), Some(last)) = (run.first(), run.last()) else {
            return Ok(());
        };
        let mut rest = first.start()..self.range(last).end;
        let mut failing_since = None;
        loop {
            let start = rest.start;
            let result = self.fill(&mut rest).await;
            if rest.start > start {
                failing_since = None;
                self.job.rate_limit.lock().record_progress();
            }
            if report_progress {
                self.job.report_progress(rest.start - start).await;
            }
            let error = match result {
                Ok(()) => return Ok(()),
                Err(FillError::Cache(error)) => error,
                Err(FillError::Store(error)) => {
                    // The attempt has released its fill leases, so the wait blocks no reader.
                    self.job.wait_for_rate_limit(error).await?;
                    failing_since = None;
                    continue;
                }
            };
            let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
            if failing_for >= NO_PROGRESS_TIMEOUT || self.job.fail_fast.load(Ordering::Relaxed) {
                if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NoSpace) {
                    self.job.fail_fast.store(true, Ordering::Relaxed);
                }
                return Err(error);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Tries once to cache the content range `rest`, and advances its start past the cached bytes.
    async fn fill(&self, rest: &mut Range<u64>) -> Result<(), FillError> {
        // Acquire the permit before any lease, which could otherwise expire during the wait.
        let memory = fetch_memory_bytes(rest.end - rest.start);
        let _permit = self.job.buffer_budget.acquire(memory).await;
        let mut reader =
            ColdRangeReader::new(self.fetcher.clone(), rest.clone(), FillPurpose::Load);
        while let Some(piece) = reader.next().await? {
            rest.start = piece.range().end;
        }
        Ok(())
    }
}
