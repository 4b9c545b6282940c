//! The changes that a mount has accepted, and that have not reached the store yet.

use std::io;
use std::sync::Arc;

use futures::future::join_all;
use tokio::sync::OwnedRwLockWriteGuard;

use crate::errno::Result;
use crate::file::{Scope, WriteMode};
use crate::inode::{Inode, ROOT};
use crate::operations::entries::Entries;
use crate::operations::files::Files;
use crate::stats::MountMonitor;

/// The namespace paths of the files whose contents only one mount has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalChanges {
    /// The files whose last publish has failed.
    pub failed: Vec<String>,
    /// The files with changes that are not published yet, except for appends.
    pub in_progress: Vec<String>,
    /// The files that are open or mapped for writing, except with `O_APPEND`.
    pub writable: Vec<String>,
    /// The files with appends that are not published yet.
    pub appended: Vec<String>,
}

/// The guard of [`MountMonitor::suspend_append_delay`].
#[derive(Debug)]
#[must_use]
pub struct DelaySuspension {
    _count: Option<Arc<()>>,
}

/// The guard of [`MountMonitor::pause_writers`].
#[derive(Debug)]
#[must_use]
pub struct WriterPause {
    _guard: Option<OwnedRwLockWriteGuard<()>>,
}

impl Entries {
    /// Waits until the store has the acknowledged changes below `directory`, and reports each failed
    /// publish there once.
    pub(crate) async fn sync_directory(&self, directory: &Inode) -> Result<()> {
        // The kernel does not forward `syncfs`, so an `fsync` of the root takes its place.
        let mut published = Ok(());
        if directory.number == ROOT {
            published = self.publisher.publish_delayed().await;
        }
        self.publisher.wait_for_released(directory).await;
        let saved = self.publisher.unsaved.report_once(directory).await;
        published
            .and(saved)
            .and(self.wait_for_moves(directory).await)
    }
}

impl MountMonitor {
    /// Waits until the store has the changes that the mount has acknowledged: the appends that it has
    /// deferred with `append.delay`, and the objects of its renames. Without any, it sends no request.
    ///
    /// # Errors
    /// Fails if the store rejects a change, if a move stalls, during an outage, and once after a file
    /// could not be published. The mount's log has the reason.
    pub async fn flush(&self) -> io::Result<()> {
        let Some(files) = self.files.upgrade() else {
            return Ok(());
        };
        let root = files.inodes.get(ROOT)?;
        Ok(files.entries.sync_directory(&root).await?)
    }

    /// Publishes all appends, and the changes whose `close` has returned without publishing them. A
    /// failure shows in [`local_changes`](Self::local_changes).
    pub async fn publish_appends(&self) {
        let Some(files) = self.files.upgrade() else {
            return;
        };
        let publisher = &files.entries.publisher;
        let _logged = publisher.publish_closed().await;
        let mut logs = files.inodes.written();
        logs.retain(|inode| inode.has_state(|it| it.mode() == WriteMode::Append));
        let _logged = join_all(logs.iter().map(|log| publisher.publish(log, Scope::All))).await;
    }

    /// Makes every `close` publish its appends despite `append.delay`, until the result is dropped.
    pub fn suspend_append_delay(&self) -> DelaySuspension {
        let count =
            |files: Arc<Files>| Arc::clone(&files.writes.publisher.writers.delay_suspensions);
        DelaySuspension {
            _count: self.files.upgrade().map(count),
        }
    }

    /// Makes every `open` for writing wait until the result is dropped, unless it has `O_APPEND`.
    pub async fn pause_writers(&self) -> WriterPause {
        let guard = match self.files.upgrade() {
            Some(files) => Some(files.writes.publisher.writers.pause().await),
            None => None,
        };
        WriterPause { _guard: guard }
    }

    /// Records that another process now serves the mount point. Paused writers go to that one if their
    /// paths lead there, and `append.delay` no longer applies.
    pub fn set_replaced(&self) {
        if let Some(files) = self.files.upgrade() {
            files.writes.publisher.writers.set_replaced();
        }
    }

    /// Returns the files that another mount would not show as this one does. It sends requests only
    /// to check whether another client has superseded a failed publish.
    pub async fn local_changes(&self) -> LocalChanges {
        let mut changes = LocalChanges::default();
        let Some(files) = self.files.upgrade() else {
            return changes;
        };
        changes.failed = files.entries.publisher.unsaved.paths().await;
        for inode in files.inodes.written() {
            let Some(entry) = inode.entry() else {
                continue;
            };
            if inode.io().editors > 0 {
                changes.writable.push(entry.display());
            }
            let Some(staging) = inode.staging() else {
                continue;
            };
            let is_append = staging.state().mode() == WriteMode::Append;
            if staging.failed_publish().is_some() {
                changes.failed.push(entry.display());
            }
            if staging.is_unpublished() && is_append {
                changes.appended.push(entry.display());
            } else if staging.is_unpublished() {
                changes.in_progress.push(entry.display());
            }
        }
        changes.failed.sort();
        changes.failed.dedup();
        changes
    }
}
