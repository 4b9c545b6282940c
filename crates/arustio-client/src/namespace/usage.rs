//! Computes the number of files, directories and bytes under a path. The metadata service adds them
//! up, one page at a time.
//!
//! Directories that have never been listed are loaded from the store first. Those that are already
//! loaded are counted without revalidation; `sync` refreshes them.

use std::sync::Arc;

use arustio_types::meta::query::UsagePart;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath};

use super::{NamespaceOps, SyncPolicy};
use crate::error::{FsError, Result, not_found};
use crate::fs::{Usage, UsageOptions};
use crate::metadata::unexpected;
use crate::ufs_sync::tree::is_not_found;

/// The maximum number of times that a usage query loads missing directories from the store and
/// tries again. Several rounds can be needed, because mounts can be nested and other clients can
/// create and delete directories concurrently.
const MAX_LOAD_ROUNDS: usize = 16;

impl NamespaceOps {
    /// Returns the number of files, directories and bytes at and under `path`.
    pub(crate) async fn usage(
        self: &Arc<Self>,
        path: &FsPath,
        options: UsageOptions,
    ) -> Result<Usage> {
        if !options.stale_ok {
            self.stat(path, SyncPolicy::IfExpired).await?;
        }
        for _ in 0..MAX_LOAD_ROUNDS {
            match self.sum_usage(path, options.stale_ok).await? {
                Ok(usage) => return Ok(usage),
                Err(unloaded) => self.load_all(&unloaded).await?,
            }
        }
        Err(FsError::on(
            ErrorKind::Conflict,
            path,
            "new directories appeared under it faster than they could be loaded; retry when \
             other clients have finished writing to it",
        ))
    }

    /// Returns the totals for `path`, or an inner `Err` with the directories that have to be loaded
    /// first. With `stale_ok`, returns the totals of whatever metadata any server has.
    async fn sum_usage(&self, path: &FsPath, stale_ok: bool) -> Result<Result<Usage, Vec<FsPath>>> {
        let consistency = if stale_ok {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        let mut usage = Usage::default();
        let mut after = None;
        loop {
            let part = self.usage_part(path, after, consistency).await?;
            if !part.unloaded.is_empty() && !stale_ok {
                return Ok(Err(part.unloaded));
            }
            usage.files += part.files;
            usage.directories += part.directories;
            usage.bytes = usage.bytes.saturating_add(part.bytes);
            match part.next {
                Some(next) => after = Some(next),
                None => return Ok(Ok(usage)),
            }
        }
    }

    async fn usage_part(
        &self,
        path: &FsPath,
        after: Option<FsPath>,
        consistency: Consistency,
    ) -> Result<UsagePart> {
        let query = Query::Usage {
            path: path.clone(),
            after,
        };
        match self.metadata.checked_query(query, consistency).await? {
            QueryResponse::Usage(part) => Ok(part),
            QueryResponse::Absent(_) => Err(not_found(path)),
            other => Err(unexpected("computing usage", &other)),
        }
    }

    /// Loads the trees under `directories` from the store, and skips any that have been deleted.
    async fn load_all(&self, directories: &[FsPath]) -> Result<()> {
        for dir in directories {
            match self.ufs_sync.load_tree(dir).await {
                Ok(_) => {}
                Err(error) if is_not_found(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
