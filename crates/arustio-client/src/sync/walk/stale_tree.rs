//! Removes a large directory that has disappeared from the store.

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_types::ErrorKind;
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::{DirWalk, WalkScope};
use crate::sync::MAX_SYNC_ROUNDS;
use crate::sync::merge::{Merger, SyncDir};

/// Removes a directory from the namespace that the store no longer has and that is too large to
/// remove with one command. Its contents are removed first, deepest directory first.
pub(crate) fn remove_stale_tree<'a>(
    merger: &'a Merger,
    parent: &'a SyncDir,
    name: &'a str,
) -> BoxFuture<'a, Result<()>> {
    remove_stale_dirs(merger, parent, name).boxed()
}

async fn remove_stale_dirs(merger: &Merger, parent: &SyncDir, name: &str) -> Result<()> {
    let mut queue = vec![(parent.path.clone(), name.to_owned(), 0)];
    while let Some((dir, name, attempts)) = queue.last_mut() {
        *attempts += 1;
        if *attempts > MAX_SYNC_ROUNDS {
            return Err(FsError::on(
                ErrorKind::Conflict,
                dir,
                "the directory no longer exists in the store, but entries keep being added \
                 to it",
            ));
        }
        let path = dir.join(name)?;
        let oversized = match merger.resolve_dir(&path).await {
            Ok(target_dir) if target_dir.mount == parent.mount => {
                let walk = DirWalk::begin(merger, target_dir, WalkScope::Entries);
                walk.await?.oversized_dirs().await
            }
            other => other.map(|_| Vec::new()),
        };
        let oversized = match oversized {
            Err(error) if is_not_found(&error) => Vec::new(),
            oversized => oversized?,
        };
        if oversized.is_empty() {
            if let Err(error) = merger.force_sync_name(dir, name).await
                && !is_not_found(&error)
            {
                return Err(error);
            }
            queue.pop();
        } else {
            queue.extend(oversized.into_iter().map(|name| (path.clone(), name, 0)));
        }
    }
    Ok(())
}
