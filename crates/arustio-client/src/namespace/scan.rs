//! Scans a tree on request, to sync it with the store or to count its files, directories and bytes.
//!
//! The metadata service counts, one page at a time, after a sync of the tree. With an explicit
//! `sync.interval`, only the directories that have never been listed are synced.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result, is_not_found, not_found};
use arustio_client_core::fs::{Freshness, Usage, UsageOptions};
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath};

use crate::control::{SyncOptions, SyncSummary};
use crate::sync::listing::DirSync;
use crate::sync::lookup::PathLookup;

/// The maximum number of times that a usage query loads missing directories from the store and
/// tries again. Several rounds can be needed, because mounts can be nested and other clients can
/// create and delete directories concurrently.
const MAX_LOAD_ROUNDS: usize = 16;

/// Syncs and counts whole directories and trees.
#[derive(Debug)]
pub(crate) struct TreeScanner {
    pub(super) lookup: Arc<PathLookup>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) dir_sync: Arc<DirSync>,
}

impl TreeScanner {
    /// Syncs `path` and its entries with the store, and returns what has changed.
    pub(crate) async fn sync(&self, path: &FsPath, options: SyncOptions) -> Result<SyncSummary> {
        let known = match self.metadata.query_stat(path).await {
            Ok(QueryResponse::Status(known)) => Some(known),
            Ok(_) => None,
            // The store may have a directory there by now.
            Err(error) if error.kind() == ErrorKind::NotADirectory => None,
            Err(error) => return Err(error),
        };
        let status = match self.lookup.stat(path, Freshness::Refresh).await {
            Err(error) if known.is_some() && error.kind() == ErrorKind::NotFound => {
                return Ok(SyncSummary {
                    removed: 1,
                    ..SyncSummary::default()
                });
            }
            result => result?,
        };
        let synced = match status.is_dir() && status.mount.is_some() {
            true if options.recursive => self.dir_sync.load_tree(path).await,
            true => self.dir_sync.sync_dir(path).await,
            false => Ok(SyncSummary::default()),
        };
        let mut summary = match synced {
            // Another client deleted the directory during the sync.
            Err(error) if is_not_found(&error) => return Ok(SyncSummary::default()),
            synced => synced?,
        };
        match known {
            None => summary.added += 1,
            Some(known) => {
                let same = (known.kind, known.content) == (status.kind, status.content);
                summary.changed += u64::from(!same);
            }
        }
        Ok(summary)
    }

    /// Returns the number of files, directories and bytes at and under `path`.
    pub(crate) async fn usage(&self, path: &FsPath, options: UsageOptions) -> Result<Usage> {
        if !options.stale_ok {
            if options.estimate {
                self.lookup.stat(path, Freshness::Recent).await?;
            } else {
                self.make_current(path).await?;
            }
        }
        for _ in 0..MAX_LOAD_ROUNDS {
            if let Some(usage) = self.sum_usage(path, options.stale_ok).await? {
                return Ok(usage);
            }
        }
        Err(FsError::on(
            ErrorKind::Conflict,
            path,
            "new directories appeared under it faster than they could be loaded; retry when \
             other clients have finished writing to it",
        ))
    }

    /// Syncs the tree at `path` and each mount in it, unless their settings allow cached listings.
    async fn make_current(&self, path: &FsPath) -> Result<()> {
        let top = self.lookup.stat(path, Freshness::Normal).await?;
        if !top.is_dir() {
            return Ok(());
        }
        let mut roots = vec![top];
        for mount in self.metadata.query_mounts().await? {
            let root = &mount.spec.path;
            if root != path
                && root.starts_with(path)
                && let QueryResponse::Status(root) = self.metadata.query_stat(root).await?
            {
                roots.push(root);
            }
        }
        roots.retain(|dir| {
            dir.mount.is_some() && dir.freshness.is_some_and(|it| it.checks_each_use())
        });
        let roots = Vec::from_iter(roots.into_iter().map(|dir| dir.path));
        self.load_all(&roots).await
    }

    /// Returns the totals for `path`, or `None` if it had to load directories, which invalidates the
    /// sums. With `stale_ok`, returns the totals of whatever metadata any server has.
    async fn sum_usage(&self, path: &FsPath, stale_ok: bool) -> Result<Option<Usage>> {
        let consistency = if stale_ok {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        let mut usage = Usage::default();
        let mut after = None;
        loop {
            let query = Query::Usage {
                path: path.clone(),
                after,
            };
            let part = match self.metadata.checked_query(query, consistency).await? {
                QueryResponse::Usage(part) => part,
                QueryResponse::Absent(_) => return Err(not_found(path)),
                other => return Err(unexpected("computing usage", &other)),
            };
            if !part.unloaded.is_empty() && !stale_ok {
                self.load_all(&part.unloaded).await?;
                return Ok(None);
            }
            usage.files += part.files;
            usage.directories += part.directories;
            usage.bytes = usage.bytes.saturating_add(part.bytes);
            match part.next {
                Some(next) => after = Some(next),
                None => return Ok(Some(usage)),
            }
        }
    }

    /// Loads the trees under `directories` from the store, and skips any that have been deleted.
    async fn load_all(&self, directories: &[FsPath]) -> Result<()> {
        for dir in directories {
            match self.dir_sync.load_tree(dir).await {
                Ok(_) => {}
                Err(error) if is_not_found(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
