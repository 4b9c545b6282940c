//! Queries the namespace for a path, and checks the store if the response is too old.
//!
//! [`Revalidator::find`] has the steps of `docs/design/lookup.md`. A change that depends on the
//! store's contents forces its sync, and so never relies on expired metadata.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, not_found};
use arustio_client_core::fs::Freshness;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::cached::CachedMetadata;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::FsPath;
use arustio_types::meta::query::Absent;
use arustio_types::meta::status::is_within;
use arustio_types::meta::{Consistency, FileStatus, Guard, Query, QueryResponse};
use futures::FutureExt as _;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::entry::{Discovery, EntrySync, SyncOutcome, max_age_of_absence};
use super::found::{FoundEntry, Wanted};
use super::invalidations::{Invalidations, limit_interval};
use super::merge::{EntryCheck, HeaderCheck};
use super::new_paths::NewPaths;
use super::outage::OutageDetector;

/// The maximum number of revalidations that one client runs in the background.
pub(super) const MAX_BACKGROUND_SYNCS: usize = 8;
/// The number of sync attempts that a stat makes for each component of its path before it gives up.
const MAX_SYNCS_PER_COMPONENT: usize = 3;

/// The arguments of [`Revalidator::find`].
#[derive(Debug, Clone, Copy)]
pub(super) struct LookupRequest<'a> {
    pub(super) path: &'a FsPath,
    pub(super) freshness: Freshness,
    pub(super) wanted: Wanted,
    pub(super) guards: &'a [Guard],
    /// Whether a file's status includes its headers, if they are recorded or the store returns them.
    pub(super) headers: bool,
    pub(super) cache: CacheUse,
}

/// Which results a lookup may take from the client's cached directories, under a read lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheUse {
    None,
    /// All except files that may be symbolic links.
    Resolved,
    Any,
}

impl<'a> LookupRequest<'a> {
    /// Returns a request for any kind of entry, without its headers.
    pub(super) fn new(path: &'a FsPath, freshness: Freshness, guards: &'a [Guard]) -> Self {
        Self {
            path,
            freshness,
            wanted: Wanted::Any,
            guards,
            headers: false,
            cache: CacheUse::None,
        }
    }
}

/// Decides which lookups have to check the store, and renews metadata that is in sustained use.
#[derive(Debug)]
pub(crate) struct Revalidator {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) cached: Arc<CachedMetadata>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) tasks: ClientTasks,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) outages: Arc<OutageDetector>,
    pub(super) new_paths: Arc<NewPaths>,
    pub(super) invalidations: Arc<Invalidations>,
    pub(super) background_syncs: Arc<Semaphore>,
}

impl Revalidator {
    /// Looks up a path. Fails with `Moved` unless each guard still resolves to its expected id.
    pub(super) async fn find(self: &Arc<Self>, request: LookupRequest<'_>) -> Result<FoundEntry> {
        if request.freshness == Freshness::StaleOk {
            return self.find_stale(request).await.map(FoundEntry::from);
        }
        let started = Instant::now();
        let (mut found, has_synced) = self.find_fresh(request).await?;
        // The age alone proves nothing, because it omits the time that the response took to arrive.
        let age = found.status.freshness.and_then(|it| it.age);
        found.is_checked |= has_synced && is_within(age, started.elapsed());
        self.invalidations.record_lookup(request.path, started);
        Ok(found)
    }

    /// Returns the entry, and whether the lookup had to sync it or one of its parents.
    async fn find_fresh(
        self: &Arc<Self>,
        mut request: LookupRequest<'_>,
    ) -> Result<(FoundEntry, bool)> {
        let LookupRequest {
            path,
            guards,
            headers,
            ..
        } = request;
        let unguarded = |error: FsError| error.unguarded(guards);
        let mut is_synced = false;
        let mut by_component = false;
        let mut has_object = false;
        let mut superseded_at = None;
        for attempt in 0..MAX_SYNCS_PER_COMPONENT * (path.depth() + 1) {
            let (response, freshness) = self.query(request).await?;
            // Only the leader knows the result of a sync.
            request.cache = CacheUse::None;
            let absent = match response {
                QueryResponse::Status(status) => {
                    if is_synced
                        || !self
                            .check_known(&status, freshness, headers)
                            .await
                            .map_err(unguarded)?
                    {
                        return Ok((status.into(), attempt > 0));
                    }
                    is_synced = true;
                    continue;
                }
                QueryResponse::Absent(absent) => absent,
                other => return Err(unexpected("querying a path", &other)),
            };
            let first = absent.dir.join(&absent.name)?;
            // One forced check of the path is enough.
            let freshness = if is_synced {
                freshness.min(Freshness::Strict)
            } else {
                freshness
            };
            let discovery = if by_component {
                self.check_unknown(&absent, &first, Wanted::Any, freshness)
            } else {
                self.check_unknown(&absent, path, request.wanted, freshness)
            };
            let discovery = match discovery.await.map_err(unguarded)? {
                Some(discovery) => discovery,
                None if has_object => {
                    superseded_at = None;
                    let forced = self.entry_sync.sync_missing(&absent, true).await;
                    forced.map_err(unguarded)?
                }
                None => break,
            };
            match discovery {
                Discovery::Found(parent) if parent.status.path != *path => {}
                Discovery::Found(mut found) if guards.is_empty() => {
                    found.status.headers.take_if(|_| !headers);
                    return Ok((*found, true));
                }
                // Only a query checks the guards.
                Discovery::Found(_) => is_synced = true,
                Discovery::Inconclusive => by_component = true,
                Discovery::Unmerged => {
                    by_component = true;
                    has_object = true;
                }
                Discovery::Superseded if superseded_at.as_ref() != Some(&first) => {
                    superseded_at = Some(first)
                }
                Discovery::Missing if guards.is_empty() => break,
                Discovery::Missing | Discovery::Superseded => {
                    // The store was checked by path. The directory may have moved away before that,
                    // together with the missing object. A superseded sync may have added the path.
                    if let QueryResponse::Status(status) =
                        self.metadata.query_status(path, guards, headers).await?
                    {
                        return Ok((status.into(), true));
                    }
                    break;
                }
            }
        }
        Err(not_found(path))
    }

    async fn find_stale(&self, request: LookupRequest<'_>) -> Result<FileStatus> {
        let query = Query::Stat {
            path: request.path.clone(),
            guards: request.guards.to_vec(),
            headers: request.headers,
        };
        match self
            .metadata
            .checked_query(query, Consistency::Stale)
            .await?
        {
            QueryResponse::Status(status) => Ok(status),
            QueryResponse::Absent(_) => Err(not_found(request.path)),
            other => Err(unexpected("querying a path", &other)),
        }
    }

    /// Queries the leader, again if a file above the path was outdated. Also returns the freshness that
    /// applies, which is strict after an invalidation.
    async fn query(&self, request: LookupRequest<'_>) -> Result<(QueryResponse, Freshness)> {
        let LookupRequest {
            path,
            guards,
            mut freshness,
            ..
        } = request;
        let limit = self.invalidations.max_age(path);
        let query = || self.metadata.query_status(path, guards, request.headers);
        let force = freshness == Freshness::Refresh;
        let is_cacheable = freshness == Freshness::Normal && !request.headers && limit.is_none();
        let first = match request.cache {
            CacheUse::Resolved if is_cacheable => self.cached.stat(path, guards, false).await,
            CacheUse::Any if is_cacheable => self.cached.stat(path, guards, true).await,
            _ => query().await,
        };
        let mut response = match first {
            Err(error)
                if self
                    .entry_sync
                    .revalidate_blocker(path, &error, force, guards)
                    .await? =>
            {
                query().await?
            }
            response => response?,
        };
        if limit.is_some_and(|it| limit_interval(&mut response, it)) {
            freshness = freshness.max(Freshness::Strict);
        }
        Ok((response, freshness))
    }

    /// Checks `status` as `freshness` requires, and returns whether the caller has to query again.
    async fn check_known(
        self: &Arc<Self>,
        status: &FileStatus,
        freshness: Freshness,
        with_headers: bool,
    ) -> Result<bool> {
        let headers = if with_headers {
            HeaderCheck::Record
        } else {
            HeaderCheck::IfRecorded
        };
        match freshness {
            Freshness::StaleOk => Ok(false),
            Freshness::Normal => self.revalidate(status, headers).await,
            Freshness::Strict => self.revalidate_strictly(status, headers).await,
            Freshness::Refresh => {
                Ok(self.entry_sync.refresh_with(status, true, headers).await?
                    == SyncOutcome::Updated)
            }
        }
    }

    /// Checks the store for `path`, whose first unknown component `absent` describes. Returns `None` if
    /// it counts as missing without that.
    async fn check_unknown(
        &self,
        absent: &Absent,
        path: &FsPath,
        wanted: Wanted,
        freshness: Freshness,
    ) -> Result<Option<Discovery>> {
        let Some(mount) = absent.mount else {
            return Ok(None);
        };
        let sync = |force| self.entry_sync.sync_unknown(absent, path, wanted, force);
        if freshness == Freshness::Refresh {
            return sync(true).await.map(Some);
        }
        let first = absent.dir.join(&absent.name)?;
        let mounted = self.mounts.mounted(mount).await?;
        mounted.check_key_len(&first)?;
        self.new_paths.record_missing(&first, absent);
        let max_age = max_age_of_absence(absent);
        if is_within(absent.age, max_age)
            || self
                .new_paths
                .is_being_filled(mount, &absent.dir, max_age, absent.expired_before)
        {
            if wanted == Wanted::Any || absent.interval.max_age().is_none() {
                return Ok(None);
            }
            let recheck = || {
                self.entry_sync
                    .recheck_file(&mounted, absent, path, wanted)
                    .boxed()
            };
            return self.outages.unless_outage(mount, &first, recheck).await;
        }
        let is_strict = freshness == Freshness::Strict;
        if is_strict || max_age.is_zero() || absent.unloaded_since.is_some() {
            // During an outage, a server skips any sync that is not forced.
            return sync(is_strict && mounted.is_reader()).await.map(Some);
        }
        self.outages
            .unless_outage(mount, &first, || sync(false))
            .await
    }

    /// Checks `status` against the store if it has expired, and returns whether the caller has to
    /// query the namespace again.
    pub(super) async fn revalidate(
        self: &Arc<Self>,
        status: &FileStatus,
        headers: HeaderCheck,
    ) -> Result<bool> {
        let (Some(mount), Some(freshness)) = (status.mount, status.freshness) else {
            return Ok(false);
        };
        if status.mount_point || self.refresh_ahead_if_fresh(status) {
            return Ok(false);
        }
        let mut check = EntryCheck::new(freshness.max_age().unwrap_or_default(), headers);
        if check.max_age.is_zero() {
            return self
                .entry_sync
                .sync_known(status, check)
                .await
                .map(|_| true);
        }
        if !status.is_dir()
            && self
                .new_paths
                .was_empty(mount, status.path.clone(), check.max_age)
        {
            return Ok(false);
        }
        check.accepts_object = true;
        let sync = || self.entry_sync.sync_known(status, check).boxed();
        Ok(self
            .outages
            .unless_outage(mount, &status.path, sync)
            .await?
            .is_some())
    }

    /// Revalidates `status` for a read on which a change depends. Neither a large working set nor an
    /// outage extends its bound.
    async fn revalidate_strictly(&self, status: &FileStatus, headers: HeaderCheck) -> Result<bool> {
        let (Some(mount), Some(freshness)) = (status.mount, status.freshness) else {
            return Ok(false);
        };
        let Some(mut max_age) = freshness
            .interval
            .max_age()
            .filter(|max_age| !status.mount_point && !is_within(freshness.age, *max_age))
        else {
            return Ok(false);
        };
        if self.mounts.mounted(mount).await?.is_reader() {
            // A server extends the bound of any sync that is not forced.
            max_age = Duration::ZERO;
        }
        self.entry_sync
            .sync_known(status, EntryCheck::new(max_age, headers))
            .await
            .map(|_| true)
    }

    /// Returns whether a read can use `status` as it is. If the leader expects more reads after it
    /// expires, also starts revalidating it in the background.
    pub(super) fn use_if_fresh(self: &Arc<Self>, status: &FileStatus) -> bool {
        let in_effect = status.freshness.and_then(|it| it.max_age());
        let limit = self.invalidations.max_age(&status.path);
        let is_invalidated = limit.is_some_and(|limit| in_effect.is_none_or(|it| limit < it));
        !is_invalidated && self.refresh_ahead_if_fresh(status)
    }

    fn refresh_ahead_if_fresh(self: &Arc<Self>, status: &FileStatus) -> bool {
        let Some(freshness) = status.freshness.filter(|known| known.is_fresh()) else {
            return false;
        };
        if freshness.refresh_ahead
            && let (Some(mount), Some(max_age)) = (status.mount, freshness.max_age())
            && let Ok(permit) = Arc::clone(&self.background_syncs).try_acquire_owned()
        {
            let check = EntryCheck {
                accepts_object: true,
                waits: false,
                ..EntryCheck::new(max_age / 2, HeaderCheck::IfRecorded)
            };
            let this = Arc::clone(self);
            let status = status.clone();
            self.tasks.background(async move {
                let sync = || this.entry_sync.sync_known(&status, check).boxed();
                if let Err(error) = this.outages.unless_outage(mount, &status.path, sync).await {
                    // The first read after the expiry reports it.
                    tracing::debug!(%error, "failed to revalidate metadata before its expiry");
                }
                drop(permit);
            });
        }
        true
    }
}
