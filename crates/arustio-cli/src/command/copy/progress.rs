//! The progress of a copy or mirror. It starts as a byte counter, and becomes a bar with the
//! remaining time when the sources have been measured, which happens concurrently with the copy.
//! A move only counts its objects and bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::{RenameCallback, RenameProgress};
use arustio_tree::pattern::Filter;
use arustio_tree::place::TreePath;
use arustio_tree::{TreeEvent, TreeRunner};
use futures::future::LocalBoxFuture;
use tokio::sync::Notify;

use crate::output::counted;
use crate::progress::Progress;

/// The time after which several sources are measured again. A later source may not have been loaded
/// when the first one starts to transfer data.
const FIRST_MEASURE_DELAY: Duration = Duration::from_secs(1);
/// The factor by which that delay grows, so that an hour of copying has only seven measurements.
const MEASURE_BACKOFF_FACTOR: u32 = 4;

/// The progress indicator of one copy or mirror command.
pub(super) struct CopyProgress {
    pub(super) bar: Progress,
    /// Notified whenever data is transferred, which shows that the first source has been loaded.
    transferred: Notify,
    /// The size of the files that a mirror has skipped so far. They are not part of the total.
    unchanged_bytes: AtomicU64,
}

impl CopyProgress {
    /// Creates a byte counter with `message`.
    pub(super) fn new(quiet: bool, message: &str) -> Self {
        Self {
            bar: Progress::new(quiet, message, None),
            transferred: Notify::new(),
            unchanged_bytes: AtomicU64::new(0),
        }
    }

    /// Updates the indicator with an event of the runner.
    pub(super) fn record(&self, event: TreeEvent<'_>) {
        match event {
            TreeEvent::Bytes(bytes) => {
                self.bar.add(bytes);
                self.transferred.notify_one();
            }
            TreeEvent::Unchanged(bytes) => {
                self.unchanged_bytes.fetch_add(bytes, Ordering::Relaxed);
                self.bar.reduce_total(bytes);
            }
            _ => {}
        }
    }

    /// Returns the sources that [`run`](Self::run) should measure: none if the indicator is hidden.
    pub(super) fn sources_to_measure(&self, sources: &[TreePath]) -> Vec<TreePath> {
        if self.bar.is_hidden() {
            Vec::new()
        } else {
            sources.to_vec()
        }
    }

    /// Runs `copy` while it measures `sources`, then removes the indicator and returns the result.
    pub(super) async fn run<T>(
        &self,
        runner: &TreeRunner<'_>,
        sources: &[TreePath],
        filter: &Filter,
        mut copy: LocalBoxFuture<'_, T>,
    ) -> T {
        let result = tokio::select! {
            result = &mut copy => result,
            () = self.measure(runner, sources, filter), if !sources.is_empty() => copy.await,
        };
        self.bar.finish();
        result
    }

    /// Sets the total of the indicator, unless the size of a source is unknown.
    async fn measure(&self, runner: &TreeRunner<'_>, sources: &[TreePath], filter: &Filter) {
        self.transferred.notified().await;
        let mut delay = FIRST_MEASURE_DELAY;
        loop {
            let mut total: u64 = 0;
            for source in sources {
                let Some(bytes) = runner.measure(source, filter).await else {
                    return;
                };
                total = total.saturating_add(bytes);
                // Measuring a local file never waits, and the copy runs in the same task.
                tokio::task::yield_now().await;
            }
            let unchanged = self.unchanged_bytes.load(Ordering::Relaxed);
            self.bar.set_total(total.saturating_sub(unchanged));
            if sources.len() == 1 {
                return;
            }
            tokio::time::sleep(delay).await;
            delay *= MEASURE_BACKOFF_FACTOR;
        }
    }
}

/// Returns a callback that shows on `counter` how many objects and bytes have been moved.
pub(super) fn show_moved(counter: Progress) -> RenameCallback {
    let moved = AtomicU64::new(0);
    Arc::new(move |step: RenameProgress| {
        let objects = moved.fetch_add(step.objects, Ordering::Relaxed) + step.objects;
        counter.set_message(&format!("moved {}", counted(objects, "object")));
        counter.add(step.bytes);
    })
}
