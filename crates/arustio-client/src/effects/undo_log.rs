//! Collects the paths that undone effects have changed.

use std::sync::Arc;

use arustio_types::FsPath;
use futures::StreamExt as _;
use parking_lot::Mutex;

use crate::sync::entry::EntrySync;

/// The number of paths that are synced concurrently after an undo.
const SYNC_CONCURRENCY: usize = 32;

/// The paths of the effects that an operator's request has undone.
#[derive(Debug, Default)]
pub(super) struct UndoLog {
    pub(super) restored: Mutex<Vec<FsPath>>,
    pub(super) uncertain: UncertainPaths,
}

/// The paths of one call's undone effects whose objects another application may have created,
/// replaced or deleted. Clones share the paths.
#[derive(Debug, Default, Clone)]
pub(super) struct UncertainPaths(Arc<Mutex<Vec<FsPath>>>);

impl UncertainPaths {
    pub(super) fn extend(&self, paths: impl IntoIterator<Item = FsPath>) {
        self.0.lock().extend(paths);
    }

    /// Syncs the paths of undone effects with the store. Call it after the last effect, because a sync
    /// skips every path in a large directory that is still being moved.
    pub(super) async fn sync(&self, entry_sync: &EntrySync) {
        let paths = std::mem::take(&mut *self.0.lock());
        let sync = |path: FsPath| async move { entry_sync.sync_restored(&path).await };
        futures::stream::iter(paths)
            .for_each_concurrent(SYNC_CONCURRENCY, sync)
            .await;
    }
}
