//! The lookup behind an application's `stat` and `open`.
//!
//! It adds two things to the lookups that the client makes for itself: the cache for `names.ttl`
//! (R11), and the link target and headers of a file that is known only from a listing (U2, S8).

use std::time::Duration;

use arustio_types::FsPath;
use arustio_types::meta::FileStatus;
use futures::FutureExt as _;

use super::{MAX_HEAD_CHECKS, PathLookup, SyncPolicy};
use crate::error::Result;
use crate::fs::StatOptions;
use crate::metadata::status_cache::LookupStart;

/// The result of [`PathLookup::stat_with`].
pub(crate) struct FoundStatus {
    pub(crate) status: FileStatus,
    /// Whether the lookup had to request the headers from the store.
    pub(crate) has_requested_headers: bool,
}

impl PathLookup {
    /// Returns the status of `path` as `options` specify.
    pub(crate) async fn stat_with(
        &self,
        path: &FsPath,
        options: &StatOptions,
    ) -> Result<FoundStatus> {
        self.ufs_sync.discard_unread_response(path);
        let bypasses_cache = options.current || options.refresh || !options.guards.is_empty();
        if !bypasses_cache && let Some(status) = self.cached_status(path, options) {
            return Ok(FoundStatus {
                status,
                has_requested_headers: false,
            });
        }
        let start = self.statuses.start_lookup();
        let found = Box::pin(self.stat_uncached(path, options)).await;
        if bypasses_cache {
            // Later lookups must not return anything older than this one.
            self.statuses.invalidate(path);
        } else if !options.stale_ok
            && let Ok(found) = &found
        {
            self.cache_status(&found.status, start).await;
        }
        found
    }

    /// Returns the cached status of `path`, if it has everything that `options` request.
    pub(crate) fn cached_status(&self, path: &FsPath, options: &StatOptions) -> Option<FileStatus> {
        let mut status = self.statuses.get(path)?;
        // An unmount or a revoked grant closes the mount.
        if !self.mounts.keep_open(status.mount?) {
            return None;
        }
        status.headers.take_if(|_| !options.resolve_headers);
        self.ufs_sync
            .complete_from_reads(&mut status, options.resolve_headers);
        let is_incomplete = (options.resolve_headers && status.headers.is_none())
            || (options.resolve_checksum && status.is_checksum_unknown())
            || (options.resolve_link && status.maybe_link);
        (!is_incomplete).then_some(status)
    }

    /// Caches the result of a lookup, if it is a file under `names.ttl`.
    pub(crate) async fn cache_status(&self, status: &FileStatus, start: LookupStart) {
        if let Some(mount) = status.mount
            && self.statuses.accepts(status)
            && self.mounts.mounted(mount).await.is_ok()
        {
            self.statuses.insert(status, start);
        }
    }

    async fn stat_uncached(&self, path: &FsPath, options: &StatOptions) -> Result<FoundStatus> {
        let policy = if options.refresh {
            SyncPolicy::Always
        } else if options.stale_ok {
            SyncPolicy::StaleOk
        } else if options.current {
            SyncPolicy::Strict
        } else {
            SyncPolicy::IfExpired
        };
        let guards = &options.guards;
        let headers = options.resolve_headers;
        let mut status = self
            .lookup(path, policy, guards, headers, options.key_request)
            .await?;
        self.ufs_sync.complete_from_reads(&mut status, headers);
        let has_requested_headers =
            headers && !options.defer_to_read && !status.is_dir() && status.headers.is_none();
        if has_requested_headers {
            let resolved = self.ufs_sync.resolve_headers(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            let lookup = self.stat_with_headers(path, SyncPolicy::IfExpired, guards);
            status = lookup.await?;
        } else if options.resolve_checksum && status.is_checksum_unknown() {
            self.ufs_sync.resolve_checksum(&status).await?;
            let lookup = self.stat_with_headers(path, SyncPolicy::IfExpired, guards);
            status = lookup.await?;
            let is_resolved = status.headers.is_some() && !status.is_checksum_unknown();
            // The `HEAD` has also revalidated the version, so the caller need not do so again.
            if let Some(freshness) = status.freshness.as_mut().filter(|_| is_resolved) {
                freshness.age = Some(Duration::ZERO);
            }
            self.ufs_sync.complete_from_reads(&mut status, true);
        } else if options.resolve_link && !headers {
            status = self.check_link_unless_outage(status, options).await?;
        }
        Ok(FoundStatus {
            status,
            has_requested_headers,
        })
    }

    /// Runs [`check_link`](Self::check_link). A caller that verifies the file when it reads it does
    /// not wait for a store that is down.
    async fn check_link_unless_outage(
        &self,
        status: FileStatus,
        options: &StatOptions,
    ) -> Result<FileStatus> {
        let may_skip = options.defer_to_read && status.maybe_link;
        let Some(mount) = status.mount.filter(|_| may_skip) else {
            return self.check_link(status, options).await;
        };
        let check = || self.check_link(status.clone(), options).boxed();
        let checked = self.ufs_sync.unless_outage(mount, &status.path, check);
        let checked = match checked.await {
            // A server has run the check for this reader.
            Err(error) if error.is_outage() => None,
            checked => checked?,
        };
        Ok(checked.unwrap_or(status))
    }

    /// Checks in the store whether `status` is a symbolic link, if that is unknown, and returns the
    /// resulting status.
    async fn check_link(
        &self,
        mut status: FileStatus,
        options: &StatOptions,
    ) -> Result<FileStatus> {
        let path = &status.path.clone();
        let guards = &options.guards;
        if !options.defer_to_read {
            self.ufs_sync.count_link_lookup(path);
        } else if self.ufs_sync.may_skip_link_check(&status).await {
            return Ok(status);
        }
        for _ in 0..MAX_HEAD_CHECKS {
            if !status.maybe_link {
                break;
            }
            let resolved = self.ufs_sync.resolve_link(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            status = self
                .stat_guarded(path, SyncPolicy::IfExpired, guards)
                .await?;
        }
        if status.is_link() {
            self.ufs_sync.distrust_link_sample(path);
        }
        Ok(status)
    }
}
