//! Queries the namespace for a path, and checks the store if the response is too old.
//!
//! [`Revalidator::find`] has the steps of `docs/design/lookup.md`. A change that depends on the
//! store's contents forces its sync, and so never relies on expired metadata.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, not_found};
use arustio_client_core::fs::{FirstRead, Freshness, LookupUse};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::cached::CachedMetadata;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::query::Absent;
use arustio_types::meta::status::is_within;
use arustio_types::meta::{Consistency, FileStatus, Guard, Query, QueryResponse};
use arustio_types::{FsPath, MountId};
use futures::FutureExt as _;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::DEFAULT_INTERVAL;
use super::entry::{AbsenceAge, Discovery, EntrySync, SyncOutcome, max_age_of_absence};
use super::found::{FoundEntry, Wanted};
use super::invalidations::{Invalidations, limit_interval};
use super::key_page::{KeyPageRequest, KeyPageSync, PAGE_KEYS};
use super::merge::{EntryCheck, HeaderCheck};
use super::new_paths::{DirListing, MissingCheck, NewPaths};
use super::outage::{OutageDetector, StoreNeed};

/// The maximum number of revalidations that one client runs in the background.
pub(super) const MAX_BACKGROUND_SYNCS: usize = 8;
/// The number of sync attempts that a stat makes for each component of its path before it gives up.
const MAX_SYNCS_PER_COMPONENT: usize = 3;
/// How long after the check of a file its ranges are read without another. A query engine reads one
/// file with many requests, and the first has established its version.
const MAX_RANGE_AGE: Duration = Duration::from_secs(5);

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
    pub(super) usage: LookupUse,
    /// Whether the caller checks a known file with its first read.
    pub(super) defers_check: bool,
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
            usage: LookupUse::Stat,
            defers_check: false,
        }
    }

    /// Returns whether `status` is the result only after a check that starts after the call.
    fn needs_check(&self, status: &FileStatus) -> bool {
        let Some(freshness) = status.freshness else {
            return false;
        };
        let is_middle = match self.wanted {
            Wanted::File(FirstRead::Range { start, end }) => start > 0 && end <= status.size,
            _ => self.usage == LookupUse::MiddleRanges,
        };
        match self.freshness {
            Freshness::Strict => freshness.checks_each_use(),
            Freshness::Normal if is_middle && is_within(freshness.age, MAX_RANGE_AGE) => false,
            Freshness::Normal if self.usage == LookupUse::Component => {
                !status.is_dir() && (status.size == 0 || status.is_link()) && status.needs_check()
            }
            Freshness::Normal => status.needs_check(),
            Freshness::StaleOk | Freshness::Recent | Freshness::Refresh => false,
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
    pub(super) key_pages: Arc<KeyPageSync>,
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
        let started = Instant::now();
        for attempt in 0..MAX_SYNCS_PER_COMPONENT * (path.depth() + 1) {
            // Measured before the query, so that only a sync after the start can be within it.
            let elapsed = started.elapsed();
            let (response, freshness) = self.query(request).await?;
            // Only the leader knows the result of a sync.
            request.cache = CacheUse::None;
            let absent = match response {
                QueryResponse::Status(status) => {
                    let request = LookupRequest {
                        freshness,
                        ..request
                    };
                    let known = status.freshness;
                    let needs_check = request.needs_check(&status);
                    let is_listed = request.usage == LookupUse::Listing
                        && freshness >= Freshness::Normal
                        && freshness != Freshness::Refresh
                        && status.is_dir()
                        && known.is_some_and(|it| it.checks_each_use());
                    let is_current = needs_check && is_within(known.and_then(|it| it.age), elapsed);
                    if is_synced || is_listed || is_current {
                        return Ok((status.into(), attempt > 0));
                    }
                    if needs_check && request.defers_check && status.size > 0 && !status.is_link() {
                        let mut found = FoundEntry::from(status);
                        found.pending_check = Some(freshness);
                        return Ok((found, attempt > 0));
                    }
                    if !self
                        .check_known(&status, request)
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
            let request = LookupRequest {
                freshness,
                ..request
            };
            let discovery = if by_component {
                // The request for the whole key was current, so this only has to find what is above it.
                let freshness = match freshness {
                    Freshness::Normal | Freshness::Strict if absent.checks_each_use => {
                        Freshness::Recent
                    }
                    other => other,
                };
                self.check_unknown(&absent, LookupRequest::new(&first, freshness, guards))
            } else {
                self.check_unknown(&absent, request)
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
        // A link is checked when it is followed.
        let force = move |file: &FileStatus| {
            freshness == Freshness::Refresh || request.needs_check(file) && !file.is_link()
        };
        let is_cacheable = freshness <= Freshness::Normal && !request.headers && limit.is_none();
        let accepts_unchecked =
            freshness == Freshness::Recent || request.usage == LookupUse::Component;
        let cached = |accepts_link| {
            self.cached
                .stat(path, guards, accepts_link, accepts_unchecked)
        };
        let first = match request.cache {
            CacheUse::Resolved if is_cacheable => cached(false).await,
            CacheUse::Any if is_cacheable => cached(true).await,
            _ => query().await,
        };
        let mut response = match first {
            Err(error)
                if self
                    .entry_sync
                    .revalidate_blocker_if(path, &error, &force, guards)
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

    /// Checks `status` as `request` requires, and returns whether the caller has to query again.
    async fn check_known(
        self: &Arc<Self>,
        status: &FileStatus,
        request: LookupRequest<'_>,
    ) -> Result<bool> {
        let headers = if request.headers {
            HeaderCheck::Record
        } else {
            HeaderCheck::IfRecorded
        };
        match (request.freshness, request.needs_check(status)) {
            (Freshness::StaleOk, _) => Ok(false),
            (Freshness::Recent | Freshness::Normal, false) => {
                self.revalidate(status, headers).await
            }
            (Freshness::Recent | Freshness::Normal, true) => {
                self.check_current(status, headers).await
            }
            (Freshness::Strict, false) => self.revalidate_strictly(status, headers).await,
            (Freshness::Strict, true) => self.check_strictly(status, headers).await,
            (Freshness::Refresh, _) => {
                Ok(self.entry_sync.refresh_with(status, true, headers).await?
                    == SyncOutcome::Updated)
            }
        }
    }

    /// Checks the store for the request's path, whose first unknown component `absent` describes.
    /// Returns `None` if it counts as missing without that.
    async fn check_unknown(
        &self,
        absent: &Absent,
        request: LookupRequest<'_>,
    ) -> Result<Option<Discovery>> {
        let LookupRequest {
            path,
            wanted,
            freshness,
            ..
        } = request;
        let Some(mount) = absent.mount else {
            return Ok(None);
        };
        let sync = |path, age| self.entry_sync.sync_unknown(absent, path, wanted, age);
        if freshness == Freshness::Refresh {
            return sync(path, AbsenceAge::Forced).await.map(Some);
        }
        let first = absent.dir.join(&absent.name)?;
        let mounted = self.mounts.mounted(mount).await?;
        mounted.check_key_len(&first)?;
        self.new_paths.record_missing(&first, absent);
        let is_current = absent.checks_each_use && freshness >= Freshness::Normal;
        if is_current && request.usage == LookupUse::Component {
            match self.new_paths.missing_check(mount, absent) {
                MissingCheck::None => return Ok(None),
                MissingCheck::Listing if self.list_filled_dir(mount, absent).await? => {
                    return Ok(Some(Discovery::Superseded));
                }
                MissingCheck::Listing | MissingCheck::Probe => {}
            }
        }
        let max_age = if is_current {
            DEFAULT_INTERVAL
        } else {
            max_age_of_absence(absent)
        };
        let discovery = match (is_within(absent.age, max_age), wanted) {
            (false, _) if is_current => sync(path, AbsenceAge::Current).await,
            (false, _) if freshness == Freshness::Strict && mounted.is_reader() => {
                sync(path, AbsenceAge::Forced).await
            }
            (false, _) => sync(path, AbsenceAge::Interval).await,
            // The name is probably still missing, which a probe of its first component shows to all pollers.
            (true, Wanted::Any) if is_current => sync(&first, AbsenceAge::Current).await,
            (true, Wanted::File(_)) if absent.interval.max_age().is_some() => {
                self.entry_sync
                    .recheck_file(&mounted, absent, path, wanted)
                    .await
            }
            (true, _) => return Ok(None),
        };
        discovery.map(Some)
    }

    /// Lists the first page of the directory of `absent`, and returns whether it has no more.
    async fn list_filled_dir(&self, mount: MountId, absent: &Absent) -> Result<bool> {
        let page = self.key_pages.sync(KeyPageRequest {
            mount,
            dir: absent.dir.clone(),
            prefix: String::new(),
            after: String::new(),
            limit: PAGE_KEYS,
            is_recursive: false,
        });
        let is_complete = page.await?.end.is_none();
        let listing = DirListing {
            ended: Instant::now(),
            seen: absent.position,
            is_complete,
        };
        self.new_paths.record_listing(mount, &absent.dir, listing);
        Ok(is_complete)
    }

    /// Checks `status` with a request that starts after this call, unless the store is down. Returns
    /// whether the caller has to query the namespace again.
    pub(super) async fn check_current(
        &self,
        status: &FileStatus,
        headers: HeaderCheck,
    ) -> Result<bool> {
        let max_age = status
            .freshness
            .and_then(|it| it.max_age())
            .filter(|it| !it.is_zero());
        let (Some(mount), Some(max_age)) = (status.mount, max_age) else {
            return self.check_strictly(status, headers).await;
        };
        let check = EntryCheck {
            accepts_object: true,
            is_current: true,
            ..EntryCheck::new(max_age, headers)
        };
        let need = if status.is_dir() {
            StoreNeed::Listings
        } else {
            StoreNeed::Objects
        };
        let sync = || self.entry_sync.sync_known(status, check).boxed();
        let synced = self.outages.unless_outage(mount, &status.path, need, sync);
        Ok(synced.await?.is_some())
    }

    /// Checks `status` like [`check_current`](Self::check_current), but fails during an outage.
    pub(super) async fn check_strictly(
        &self,
        status: &FileStatus,
        headers: HeaderCheck,
    ) -> Result<bool> {
        let check = EntryCheck {
            accepts_object: true,
            is_current: true,
            ..EntryCheck::new(Duration::ZERO, headers)
        };
        self.entry_sync
            .sync_known(status, check)
            .await
            .map(|_| true)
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
            return self.check_strictly(status, headers).await;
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
            .unless_outage(mount, &status.path, StoreNeed::Listings, sync)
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
                if let Err(error) = this
                    .outages
                    .unless_outage(mount, &status.path, StoreNeed::Listings, sync)
                    .await
                {
                    // The first read after the expiry reports it.
                    tracing::debug!(%error, "failed to revalidate metadata before its expiry");
                }
                drop(permit);
            });
        }
        true
    }
}
