//! The lookup behind every `stat` and `open`.
//!
//! It adds three things to [`Revalidator::find`]: the rules of `names.ttl`, the link target and
//! headers of a file that is known only from a listing, and the following of [`links`].

pub(crate) mod links;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{FirstRead, Freshness, LookupUse, StatOptions};
use arustio_meta_client::MetadataClient;
use arustio_meta_client::cached::{CachedMetadata, LookupStart};
use arustio_meta_client::mounts::MountTable;
use arustio_types::meta::{FileStatus, Guard, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId};
use futures::FutureExt as _;
use futures::future::join_all;

use self::links::may_involve_link;
use super::found::{FoundEntry, Wanted};
use super::heads::HeadResolver;
use super::merge::HeaderCheck;
use super::opens::OpenReporter;
use super::outage::{OutageDetector, StoreNeed};
use super::read_headers::ReadHeaders;
use super::revalidate::{CacheUse, LookupRequest, Revalidator};

/// The maximum number of checks for a link target or headers in one stat. A check is retried if
/// another task's check failed or the file was moved or replaced.
const MAX_HEAD_CHECKS: usize = 8;

/// Looks up paths, for applications and for the rest of the client.
#[derive(Debug)]
pub(crate) struct PathLookup {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(crate) cached: Arc<CachedMetadata>,
    pub(super) revalidator: Arc<Revalidator>,
    pub(super) heads: Arc<HeadResolver>,
    pub(super) read_headers: Arc<ReadHeaders>,
    pub(super) outages: Arc<OutageDetector>,
    pub(crate) opens: Arc<OpenReporter>,
    /// The number of directories that were served while the metadata service was unavailable.
    pub(crate) offline_directories: AtomicU64,
}

impl PathLookup {
    /// Looks up `path` for an application. Unless `options` resolve links, a link at `path` itself that
    /// is known only from a listing is returned as a file.
    pub(crate) async fn find(
        &self,
        path: &FsPath,
        options: &StatOptions,
        wanted: Wanted,
    ) -> Result<FoundEntry> {
        let mut found = self.find_entry(path, options, wanted).await;
        if options.follow_links && may_involve_link(found.as_ref().map(FoundEntry::status)) {
            found = self.follow_links(path, options).await;
        }
        if let (LookupUse::Open | LookupUse::MiddleRanges, Ok(found)) = (options.usage, &found) {
            self.opens.record(&found.status);
        }
        found
    }

    /// Returns the status of `path`, which is about to be listed.
    pub(crate) async fn stat_for_listing(
        &self,
        path: &FsPath,
        freshness: Freshness,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        let request = LookupRequest {
            usage: LookupUse::Listing,
            ..LookupRequest::new(path, freshness, guards)
        };
        Ok(self.revalidator.find(request).await?.status)
    }

    /// Returns the status of `path`, syncing with the store as `freshness` requires.
    pub(crate) async fn stat(&self, path: &FsPath, freshness: Freshness) -> Result<FileStatus> {
        self.stat_guarded(path, freshness, &[]).await
    }

    /// Returns the status of `path`, syncing with the store as `freshness` requires. Fails with
    /// `Moved` unless each path in `guards` still resolves to its expected id.
    pub(crate) async fn stat_guarded(
        &self,
        path: &FsPath,
        freshness: Freshness,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        let request = LookupRequest::new(path, freshness, guards);
        Ok(self.revalidator.find(request).await?.status)
    }

    /// Returns the status of a path, with the headers if it is a file. The `HEAD` that returns the
    /// headers also shows whether the file is a symbolic link.
    pub(crate) async fn stat_with_headers(
        &self,
        path: &FsPath,
        mut freshness: Freshness,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        for _ in 0..MAX_HEAD_CHECKS {
            let request = LookupRequest {
                headers: true,
                ..LookupRequest::new(path, freshness, guards)
            };
            let status = self.revalidator.find(request).await?.status;
            if status.is_dir() || status.headers.is_some() {
                return Ok(status);
            }
            let resolved = self.heads.resolve_headers(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            freshness = Freshness::Recent;
        }
        let message = "the store no longer has this version of the file, and another change to it \
                       is in progress; retry later";
        Err(FsError::on(ErrorKind::Stale, path, message))
    }

    /// Returns the status of each of the files `paths`, with one query for all that are fresh. The
    /// caller has to check those for which [`FileStatus::needs_check`] holds.
    pub(crate) async fn stat_files(&self, paths: &[FsPath]) -> Result<Vec<Result<FileStatus>>> {
        let responses = self.metadata.stat_many(paths).await?;
        let mut lookups = Vec::with_capacity(paths.len());
        for (path, response) in paths.iter().zip(responses) {
            lookups.push(async move {
                match response {
                    QueryResponse::Status(status)
                        if status.needs_check() || self.revalidator.use_if_fresh(&status) =>
                    {
                        Ok(status)
                    }
                    _ => {
                        let request = LookupRequest {
                            wanted: Wanted::File(FirstRead::Unknown),
                            ..LookupRequest::new(path, Freshness::Normal, &[])
                        };
                        Ok(Box::pin(self.revalidator.find(request)).await?.status)
                    }
                }
            });
        }
        Ok(join_all(lookups).await)
    }

    /// Returns the current status and path of a directory, revalidated as `sync.interval` requires.
    pub(crate) async fn locate(&self, directory: InodeId) -> Result<FileStatus> {
        let status = self.metadata.locate(directory).await?;
        if !status.is_dir() {
            let message = format!("no directory with inode {directory} exists");
            return Err(FsError::new(ErrorKind::NotFound, message));
        }
        let guard = [Guard {
            path: status.path.clone(),
            id: status.id,
        }];
        let outcome = self
            .revalidator
            .revalidate(&status, HeaderCheck::Skip)
            .await;
        match outcome.map_err(|error| error.unguarded(&guard)) {
            Ok(false) => Ok(status),
            Err(error) if error.kind() != ErrorKind::Moved => Err(error),
            Ok(_) | Err(_) => self.metadata.locate(directory).await,
        }
    }

    /// Returns the status of a file that `names.ttl` allows, if it has everything that `options`
    /// request.
    pub(crate) fn file_within_ttl(
        &self,
        path: &FsPath,
        options: &StatOptions,
    ) -> Option<FileStatus> {
        self.complete_cached(self.cached.file_within_ttl(path, &options.guards)?, options)
    }

    /// Returns a cached `status` as `options` request it, or `None` if that needs a request.
    fn complete_cached(&self, mut status: FileStatus, options: &StatOptions) -> Option<FileStatus> {
        // An unmount or a revoked grant closes the mount.
        if !status.is_dir() && !self.mounts.keep_open(status.mount?) {
            return None;
        }
        status.headers.take_if(|_| !options.resolve_headers);
        self.read_headers
            .complete_from_reads(&mut status, options.resolve_headers);
        let is_incomplete =
            (options.resolve_headers && status.headers.is_none() && !status.is_dir())
                || (options.resolve_checksum && status.is_checksum_unknown())
                || (options.resolve_link && status.maybe_link);
        // The caller may write or delete through a link, so its target has to be current.
        (!is_incomplete && !status.is_link()).then_some(status)
    }

    /// Records the result of a lookup for use under `names.ttl`.
    pub(crate) async fn record_result(&self, status: &FileStatus, start: LookupStart) {
        if let Some(mount) = status.mount
            && status.freshness.is_some_and(|it| !it.names_ttl.is_zero())
            && !self.mounts.keep_open(mount)
            && self.mounts.mounted(mount).await.is_err()
        {
            return;
        }
        self.cached.record_result(status, start);
    }

    /// Implements [`find`](Self::find) without following links.
    async fn find_entry(
        &self,
        path: &FsPath,
        options: &StatOptions,
        wanted: Wanted,
    ) -> Result<FoundEntry> {
        let accepts_ttl = options.freshness < Freshness::Strict
            && (options.guards.is_empty() || options.guards_accept_ttl);
        if accepts_ttl && let Some(status) = self.file_within_ttl(path, options) {
            return Ok(status.into());
        }
        let online = Box::pin(self.find_and_record(path, options, wanted));
        if !accepts_ttl {
            return online.await;
        }
        let offline = || {
            let status = self.cached.lookup_offline(path, &options.guards)?;
            if status.is_dir() {
                self.offline_directories.fetch_add(1, Ordering::SeqCst);
            }
            self.complete_cached(status, options).map(FoundEntry::from)
        };
        self.cached.unless_offline(online, offline).await
    }

    async fn find_and_record(
        &self,
        path: &FsPath,
        options: &StatOptions,
        wanted: Wanted,
    ) -> Result<FoundEntry> {
        let start = self.cached.start_lookup();
        let found = self.find_current(path, options, wanted).await;
        match &found {
            _ if options.freshness == Freshness::StaleOk => {}
            Ok(found) if options.freshness <= Freshness::Normal => {
                self.record_result(&found.status, start).await;
            }
            Err(error) if error.is_outage() => {}
            // Later lookups must not return anything older than this one.
            _ => self.cached.expire_entry(path),
        }
        found
    }

    async fn find_current(
        &self,
        path: &FsPath,
        options: &StatOptions,
        wanted: Wanted,
    ) -> Result<FoundEntry> {
        let guards = &options.guards;
        let headers = options.resolve_headers;
        let request = LookupRequest {
            path,
            freshness: options.freshness,
            wanted,
            guards,
            headers,
            cache: CacheUse::Any,
            usage: options.usage,
            // The check also returns missing headers.
            defers_check: options.defers_check && (!headers || options.defer_to_read),
        };
        let FoundEntry {
            mut status,
            mut is_checked,
            body,
            pending_check,
        } = self.revalidator.find(request).await?;
        self.read_headers.complete_from_reads(&mut status, headers);
        if headers && !options.defer_to_read && !status.is_dir() && status.headers.is_none() {
            let resolved = self.heads.resolve_headers(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            status = self
                .stat_with_headers(path, Freshness::Recent, guards)
                .await?;
            is_checked = true;
        } else if options.resolve_checksum && status.is_checksum_unknown() {
            self.heads.resolve_checksum(&status).await?;
            status = self
                .stat_with_headers(path, Freshness::Recent, guards)
                .await?;
            is_checked |= status.headers.is_some() && !status.is_checksum_unknown();
        } else if options.resolve_link && !headers {
            status = self.check_link_unless_outage(status, options).await?;
        }
        Ok(FoundEntry {
            status,
            is_checked,
            body,
            pending_check,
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
        let checked = self
            .outages
            .unless_outage(mount, &status.path, StoreNeed::Objects, check);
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
        self.heads.count_link_lookup(path);
        for _ in 0..MAX_HEAD_CHECKS {
            if !status.maybe_link {
                break;
            }
            let resolved = self.heads.resolve_link(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            let request = LookupRequest {
                cache: CacheUse::Resolved,
                ..LookupRequest::new(path, Freshness::Recent, guards)
            };
            status = self.revalidator.find(request).await?.status;
        }

        Ok(status)
    }
}
