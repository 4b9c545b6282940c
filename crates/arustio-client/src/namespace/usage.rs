//! What lies below a path: the metadata service adds it up, part by part.
//!
//! Only what it cannot know is looked at here: directories of an under file system that
//! nobody has listed yet are loaded first. What is loaded is counted as it is known;
//! `sync` looks again.

use std::sync::Arc;

use arustio_types::meta::query::UsagePart;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath};

use super::{Knowledge, NamespaceOps};
use crate::error::{FsError, Result, not_found};
use crate::fs::{Usage, UsageOptions};
use crate::metadata::unexpected;
use crate::ufs_sync::tree::gone;

/// Times that directories are loaded: mounts nest, and names come while others go.
const MOST_ROUNDS: usize = 16;

impl NamespaceOps {
    /// Files, directories and bytes at and below a path.
    pub(crate) async fn usage(
        self: &Arc<Self>,
        path: &FsPath,
        options: UsageOptions,
    ) -> Result<Usage> {
        if !options.stale_ok {
            self.stat(path, Knowledge::Fresh).await?;
        }
        for _ in 0..MOST_ROUNDS {
            match self.summed(path, options.stale_ok).await? {
                Ok(usage) => return Ok(usage),
                Err(unloaded) => self.load_all(&unloaded).await?,
            }
        }
        Err(FsError::on(
            ErrorKind::Conflict,
            path,
            "directories appeared below it as fast as they were loaded; repeat when its writers \
             are done",
        ))
    }

    /// The sum, or directories that have to be loaded first. With `stale_ok` it is the sum of what
    /// the nearest server knows.
    async fn summed(&self, path: &FsPath, stale_ok: bool) -> Result<Result<Usage, Vec<FsPath>>> {
        let consistency = match stale_ok {
            true => Consistency::Stale,
            false => Consistency::Linearizable,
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
        match self.metadata.ask(query, consistency).await? {
            QueryResponse::Usage(part) => Ok(part),
            QueryResponse::Absent(_) => Err(not_found(path)),
            other => Err(unexpected("counting", &other)),
        }
    }

    /// Loads everything below these; what went meanwhile need not be loaded.
    async fn load_all(&self, directories: &[FsPath]) -> Result<()> {
        for dir in directories {
            match self.ufs_sync.load_tree(dir).await {
                Ok(_) => {}
                Err(error) if gone(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
