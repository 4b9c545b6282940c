//! Collects the files that were read whole after a cache miss, until the next usage report. The
//! leader prefetches data sets based on them, so a lost entry only delays that.

use std::time::Duration;

use arustio_types::{FsPath, MountId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The maximum number of files in one report. With the longest paths, they take 2 MiB.
const MAX_FILES: usize = 512;
/// The number of files that are worth an early report. Each has cost the leader a lookup, so the
/// reports add at most an eighth to its requests.
const FILES_FOR_EARLY_REPORT: usize = 8;
/// The minimum time between two early reports.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// A file that an application has read whole, and that was not fully cached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileMiss {
    /// The mount that contains the file.
    pub mount: MountId,
    /// The file's path in the namespace.
    pub path: FsPath,
    /// The number of its bytes that were fetched from the store.
    pub bytes: u64,
    /// When the read ended.
    pub read_at: Instant,
}

/// The misses that a client has not reported yet.
#[derive(Debug, Default)]
pub struct MissLog {
    files: Mutex<Vec<FileMiss>>,
    report_due: Notify,
}

impl MissLog {
    /// Adds `miss`, unless the log is full.
    pub fn record(&self, miss: FileMiss) {
        let mut files = self.files.lock();
        if files.len() < MAX_FILES {
            files.push(miss);
        }
        if files.len() == FILES_FOR_EARLY_REPORT {
            self.report_due.notify_one();
        }
    }

    /// Removes and returns all misses, oldest first.
    pub fn take(&self) -> Vec<FileMiss> {
        std::mem::take(&mut *self.files.lock())
    }

    /// Waits until the misses are worth a report of their own. Cancel safe.
    pub async fn report_due(&self) {
        sleep(MIN_REPORT_INTERVAL).await;
        self.report_due.notified().await;
    }
}
