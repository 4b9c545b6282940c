//! Replaces many individual lookups in one directory with a listing.
//!
//! Probing one entry costs two store requests, while a listing costs one request per 1,000 entries.
//! An application that opens files by path without listing them would pay for each one whenever
//! `sync.interval` expires. So after a few entries of a directory were probed individually, the
//! directory is listed instead, for no more pages than there were probes. If it turns out to be
//! larger, it is not listed again until four times as many entries were probed. Listing therefore
//! costs at most as much as the probes did (the ski rental strategy).
//!
//! An incomplete listing is not wasted: the namespace keeps the entries that it found.

use std::time::Duration;

use arustio_types::meta::sync::SyncTarget;
use arustio_types::{FsPath, InodeId};

use super::listing::{DirWalk, WalkScope};
use super::{SyncDir, SyncOutcome, UfsSync};
use crate::error::Result;
use crate::mounts::OpenedMount;

impl UfsSync {
    /// Lists the whole directory `dir` in the store if many of its entries were recently looked up
    /// there one at a time. Returns `None` if the caller still has to look up its entry
    /// individually.
    pub(super) async fn list_dir_if_cheaper(
        &self,
        mounted: &OpenedMount,
        dir: &FsPath,
        inode: InodeId,
        max_age: Duration,
    ) -> Result<Option<SyncOutcome>> {
        if max_age.is_zero() {
            return Ok(None);
        }
        let prefix = mounted.directory_key(dir)?;
        // Concurrent lookups wait for the listing instead of sending their own store requests.
        let listing_lock = self.freshness.listing_lock(mounted.id(), prefix.as_str());
        let _guard = listing_lock.lock().await;
        if self
            .freshness
            .listed_within(mounted.id(), prefix.as_str(), max_age)
        {
            return Ok(Some(SyncOutcome::SyncedByPeer));
        }
        let page_limit = self
            .freshness
            .count_probe(mounted.id(), prefix.as_str(), max_age);
        let Some(max_pages) = page_limit else {
            return Ok(None);
        };
        let target = SyncTarget {
            dir: inode,
            name: None,
        };
        let Some(lock) = self
            .acquire_lock_timeout(target, max_age, Duration::ZERO)
            .await?
        else {
            return Ok(Some(SyncOutcome::SyncedByPeer));
        };
        if lock.guard.is_none() {
            // Another listing holds the sync lock, and may be paused until this very lookup
            // returns.
            return Ok(None);
        }
        let target_dir = SyncDir {
            seen: lock.seen,
            ..self.resolve_dir(dir).await?
        };
        let walked = if target_dir.inode == inode && target_dir.mount == mounted.id() {
            self.walk_limited(target_dir, max_pages).await
        } else {
            // The path refers to a different directory by now.
            Ok(false)
        };
        let complete = matches!(walked, Ok(true));
        lock.release(complete).await;
        if let Err(error) = walked {
            // If the error matters, the caller's own probe reports it.
            tracing::debug!(%error, %dir, "failed to list a directory; probing one entry instead");
        }
        Ok(complete.then_some(SyncOutcome::Updated))
    }

    /// Syncs a directory from at most `max_pages` pages of its store listing. Returns `true` if
    /// that covered all of it.
    async fn walk_limited(&self, target_dir: SyncDir, max_pages: usize) -> Result<bool> {
        let mut walk = DirWalk::begin(self, target_dir, WalkScope::Entries).await?;
        let mut page_count = 0;
        while let Some(covered) = walk.next().await? {
            page_count += 1;
            if page_count == max_pages && covered.to.is_some() {
                return Ok(false);
            }
        }
        Ok(walk.finish().await?.complete)
    }
}
