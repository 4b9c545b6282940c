//! One cached directory: its pages and single entries, and the grants under which they are served.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::entries::Entries;
use arustio_types::meta::merge::KeyRange;
use arustio_types::meta::query::{Absent, Watched};
use arustio_types::meta::watch::ReadLease;
use arustio_types::meta::{FileKind, FileStatus, FreshnessInfo, Guard, QueryResponse};
use arustio_types::{FileId, InodeId, LogIndex, ObjectHeaders};

use crate::FetchedPage;

/// The estimated size of a slot in a map and of the allocator's bookkeeping.
const OVERHEAD_BYTES: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Dir {
    pub(crate) bytes: usize,
    /// By the name after which they start, which is empty for the first.
    pages: BTreeMap<String, FetchedPage>,
    /// The results of single lookups, which take precedence over the pages.
    pub(crate) singles: HashMap<Box<str>, Single>,
    /// The grants for existing entries, by their first child key.
    entry_grants: BTreeMap<String, (KeyRange, Grant)>,
    /// The grants for missing names, by their first child key.
    absence_grants: BTreeMap<String, (KeyRange, Grant)>,
    pub(crate) listing: Option<Grant>,
    /// What the watches of its lookups and of its location promise about this directory's path.
    pub(crate) location: Option<Location>,
    /// The checks of its location that no grant has covered, since the last watch for them.
    pub(crate) location_misses: u32,
    /// What was read at this log index or later was still current at `validated`.
    valid_from: LogIndex,
    /// The log index that the newest watch reflects, and when that was sent.
    pub(crate) validated: (LogIndex, Duration),
    uses: u32,
    pub(crate) last_use: Duration,
    /// The lookups for which no page was cached, since the leader last allowed a fetch.
    pub(crate) misses: u32,
    pub(crate) next_listing_watch: Duration,
    /// The longest `names.ttl` of a cached entry at or below this directory.
    pub(crate) max_ttl: Duration,
    /// When this client last changed an entry. Older pages are not used without a lease.
    pub(crate) pages_expired_at: Option<Duration>,
    /// When this client last changed an ancestor. Nothing older is used without a lease.
    pub(crate) expired_at: Option<Duration>,
}

/// The result of one lookup.
#[derive(Debug, Default)]
pub(crate) struct Single {
    /// `None` for a missing name.
    pub(crate) status: Option<Box<FileStatus>>,
    /// The log index that the result reflects, if it is known.
    pub(crate) position: Option<LogIndex>,
    /// A grant that covers only this name.
    pub(crate) grant: Option<Box<Grant>>,
    /// The start of the lookup that returned the status, from which `names.ttl` counts.
    pub(crate) returned_at: Option<Duration>,
}

/// What a name refers to, which determines its child keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    File,
    Directory,
    Missing,
}

/// A [`WatchGrant`](arustio_types::meta::watch::WatchGrant), and the use that it has had.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) lease: ReadLease,
    pub(crate) until: Duration,
    sent_at: Duration,
    dir: InodeId,
    template: Template,
    hits: u32,
    /// One bit for the hash of each file that was served.
    files: u64,
}

/// A grant's promise that a directory stays at its path during the leases of one epoch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Location {
    pub(crate) dir: InodeId,
    pub(crate) lease: ReadLease,
    pub(crate) until: Duration,
}

/// The fields that all results under a grant share.
#[derive(Debug)]
enum Template {
    Entry(FreshnessInfo),
    Missing(Absent),
}

impl Dir {
    pub(crate) fn new(path: &str, now: Duration) -> Self {
        Self {
            bytes: size_of::<Self>() + OVERHEAD_BYTES + path.len(),
            last_use: now,
            ..Self::default()
        }
    }

    /// Counts a use, and returns the number of uses.
    pub(crate) fn record_use(&mut self, now: Duration) -> u32 {
        self.last_use = now;
        self.uses = self.uses.saturating_add(1);
        self.uses
    }

    /// Returns the status of `name`, `Some(None)` if it is missing, and `None` if that is unknown.
    pub(crate) fn entry(&self, name: &str) -> Option<Option<FileStatus>> {
        let single = self.singles.get(name);
        let status = match single.filter(|it| it.position >= Some(self.valid_from)) {
            Some(single) => single.status.as_deref().cloned(),
            None => find_in(self.page_of(name)?, name),
        };
        // A mount point has the settings and the grants of another mount.
        let is_mount_point = status.as_ref().is_some_and(|it| it.mount_point);
        (!is_mount_point).then_some(status)
    }

    /// Returns the page whose range contains `name`.
    pub(crate) fn page_of(&self, name: &str) -> Option<&FetchedPage> {
        let mut before = self.pages.range::<str, _>((Unbounded, Excluded(name)));
        let (_, page) = before.next_back()?;
        (page.next.as_deref().is_none_or(|last| name <= last)).then_some(page)
    }

    /// Returns the consecutive pages from the first one on.
    fn leading_pages(&self) -> impl Iterator<Item = &FetchedPage> {
        std::iter::successors(self.pages.get(""), |page| {
            self.pages.get(page.next.as_deref()?)
        })
    }

    /// Returns the cursor of the first page that is not cached, or `None` if all are.
    pub(crate) fn first_missing_page(&self) -> Option<Option<String>> {
        match self.leading_pages().last() {
            Some(last) => last.next.clone().map(Some),
            None => Some(None),
        }
    }

    pub(crate) fn all_pages(&self) -> Option<Vec<Arc<Entries>>> {
        let pages = self.leading_pages().map(|page| Arc::clone(&page.entries));
        self.first_missing_page().is_none().then(|| pages.collect())
    }

    /// Adds `page`, and removes the pages that start within it.
    pub(crate) fn insert_page(&mut self, page: FetchedPage) {
        let after = page.after.clone().unwrap_or_default();
        if page.position < self.valid_from || page.next.as_ref().is_some_and(|it| *it <= after) {
            return;
        }
        self.record_use(page.sent_at);
        let end = page.next.as_deref().map_or(Unbounded, Excluded);
        let replaced = self.pages.range::<str, _>((Included(&*after), end));
        for start in replaced.map(|(start, _)| start.clone()).collect::<Vec<_>>() {
            self.bytes -= self.pages.remove(&start).as_ref().map_or(0, page_bytes);
        }
        if !self.max_ttl.is_zero() {
            self.expire_changed_files(&page.entries);
        }
        self.bytes += page_bytes(&page);
        self.pages.insert(after, page);
    }

    /// Keeps lookups under `names.ttl` from returning older versions than a listing has shown.
    fn expire_changed_files(&mut self, listed: &Entries) {
        for entry in listed.iter().filter(|it| it.kind == FileKind::File) {
            if let Some(single) = self.singles.get_mut(entry.name)
                && let Some(status) = &single.status
                && (status.id, status.size, status.changed) != (entry.id, entry.size, entry.changed)
            {
                single.returned_at = None;
            }
        }
    }

    /// Retires what was read before the last change that `watched` reports.
    pub(crate) fn validate(&mut self, watched: &Watched, sent_at: Duration) {
        // The leader's bound also rises without a change, when it evicts its older records.
        if watched.changed_at > self.validated.0 {
            self.valid_from = watched.changed_at;
            for (_, page) in (self.pages).extract_if(.., |_, it| it.position < watched.changed_at) {
                self.bytes -= page_bytes(&page);
            }
        }
        self.validated = self.validated.max((watched.position, sent_at));
    }

    /// Records the result and the grant of a watch of `name`.
    pub(crate) fn record_watch(
        &mut self,
        name: &str,
        watched: &Watched,
        sent_at: Duration,
        has_capacity: bool,
    ) {
        let (Some(terms), Some(grant)) = (&watched.grant, Grant::for_lookup(watched, sent_at))
        else {
            return;
        };
        self.record_location(&grant);
        if terms.fetch_page {
            self.misses = 0;
        }
        let status = match &watched.response {
            QueryResponse::Status(status) => Some(status),
            _ => None,
        };
        let cached = self.entry(name);
        if cached.is_none() && !has_capacity {
            return;
        }
        let mut own_grant = None;
        match &terms.keys {
            Some(keys) => self.insert_grant(Kind::of(status), keys.clone(), grant),
            None => own_grant = Some(Box::new(grant)),
        }
        // Resolving a link is not a change, so a page can lack the result.
        let is_unresolved = |status: Option<&FileStatus>| status.map(|it| it.maybe_link);
        let is_cached =
            cached.is_some_and(|it| is_unresolved(it.as_ref()) == is_unresolved(status));
        let is_needed = own_grant.is_some() || !is_cached;
        if is_needed && (has_capacity || self.singles.contains_key(name)) {
            let single = Single {
                status: status.cloned().map(Box::new),
                position: Some(watched.position),
                grant: own_grant,
                returned_at: None,
            };
            self.insert_single(name, single);
        }
    }

    /// Records the location that `grant` promises, unless another promise lasts longer.
    pub(crate) fn record_location(&mut self, grant: &Grant) {
        let Grant {
            dir, lease, until, ..
        } = *grant;
        let is_older = |known: Location| (known.lease.epoch, known.until) < (lease.epoch, until);
        if self.location.is_none_or(is_older) {
            self.location = Some(Location { dir, lease, until });
        }
    }

    pub(crate) fn insert_single(&mut self, name: &str, single: Single) {
        self.remove_single(name);
        self.bytes += single.bytes(name);
        self.singles.insert(name.into(), single);
    }

    pub(crate) fn remove_single(&mut self, name: &str) -> Option<Single> {
        let single = self.singles.remove(name)?;
        self.bytes -= single.bytes(name);
        Some(single)
    }

    /// Returns the last grant that covers `name` as `kind`. It may have expired.
    pub(crate) fn grant(&mut self, name: &str, kind: Kind, now: Duration) -> Option<&mut Grant> {
        let is_missing = kind == Kind::Missing;
        let own = self.singles.get_mut(name).filter(|single| {
            single.position >= Some(self.valid_from) && single.status.is_none() == is_missing
        });
        let own = own.and_then(|single| single.grant.as_deref_mut());
        let as_dir = (kind != Kind::File).then(|| format!("{name}/"));
        let last = as_dir.as_deref().unwrap_or(name);
        let (grants, first) = match kind {
            Kind::Missing => (&mut self.absence_grants, name),
            Kind::File | Kind::Directory => (&mut self.entry_grants, last),
        };
        let mut before = grants.range_mut::<str, _>((Unbounded, Included(first)));
        let shared = before
            .next_back()
            .filter(|(_, (keys, _))| keys.contains(last));
        let candidates = own.into_iter().chain(shared.map(|(_, (_, grant))| grant));
        candidates.max_by_key(|grant| (grant.lease.epoch, now < grant.until, grant.sent_at))
    }

    /// Adds a grant for `keys`, and removes those that start within them.
    fn insert_grant(&mut self, kind: Kind, keys: KeyRange, mut grant: Grant) {
        let grants = match kind {
            Kind::Missing => &mut self.absence_grants,
            Kind::File | Kind::Directory => &mut self.entry_grants,
        };
        let replaced = grants.range(keys.from.clone()..).map(|(from, _)| from);
        let replaced = replaced.take_while(|from| keys.contains(from) || **from == keys.from);
        for from in replaced.cloned().collect::<Vec<_>>() {
            if let Some((old_keys, old)) = grants.remove(&from) {
                self.bytes -= grant_bytes(&old_keys);
                grant.hits = grant.hits.saturating_add(old.hits);
                grant.files |= old.files;
            }
        }
        self.bytes += grant_bytes(&keys);
        grants.insert(keys.from.clone(), (keys, grant));
    }

    /// Evicts the expired grants, and the single entries that can no longer be served.
    pub(crate) fn evict_unusable(&mut self, now: Duration) {
        let is_unusable = |single: &Single| {
            let has_expired = single.grant.as_ref().is_some_and(|it| it.until <= now);
            let is_outdated = single.position < Some(self.valid_from) || has_expired;
            is_outdated
                && single
                    .returned_at
                    .is_none_or(|at| now.saturating_sub(at) >= self.max_ttl)
        };
        for (name, single) in self.singles.extract_if(|_, single| is_unusable(single)) {
            self.bytes -= single.bytes(&name);
        }
        self.singles.shrink_to_fit();
        for grants in [&mut self.entry_grants, &mut self.absence_grants] {
            for (_, (keys, _)) in grants.extract_if(.., |_, (_, grant)| grant.until <= now) {
                self.bytes -= grant_bytes(&keys);
            }
        }
    }
}

impl Kind {
    pub(crate) fn of(status: Option<&FileStatus>) -> Self {
        match status {
            Some(status) if status.is_dir() => Self::Directory,
            Some(_) => Self::File,
            None => Self::Missing,
        }
    }
}

impl Grant {
    fn for_lookup(watched: &Watched, sent_at: Duration) -> Option<Self> {
        let terms = watched.grant.as_ref()?;
        let (dir, template) = match &watched.response {
            QueryResponse::Status(status) => {
                let freshness = status.freshness?;
                (
                    freshness.dir.unwrap_or(status.inode),
                    Template::Entry(freshness),
                )
            }
            QueryResponse::Absent(absent) => (absent.dir_inode, Template::Missing(absent.clone())),
            _ => return None,
        };
        Some(Self {
            lease: terms.lease,
            until: sent_at + terms.duration,
            sent_at,
            dir,
            template,
            hits: 0,
            files: 0,
        })
    }

    /// Returns the grant of a watch whose response is the watched directory itself.
    pub(crate) fn for_directory(watched: &Watched, sent_at: Duration) -> Option<Self> {
        let QueryResponse::Status(status) = &watched.response else {
            return None;
        };
        Some(Self {
            dir: status.inode,
            ..Self::for_lookup(watched, sent_at)?
        })
    }

    /// Returns whether all `guards` refer to the grant's directory, which is at `dir`, or to `entry`.
    pub(crate) fn checks(&self, guards: &[Guard], dir: &str, entry: Option<&FileStatus>) -> bool {
        guards_hold(guards, dir, Some(self.dir), entry)
    }

    /// Returns whether an open of the file `name` has to check the store.
    pub(crate) fn checks_file(&self, name: &str) -> bool {
        matches!(self.template, Template::Entry(freshness) if freshness.checks_file(name))
    }

    /// Counts a hit, and returns the response for `name`, whose cached status is `entry`.
    pub(crate) fn serve(
        &mut self,
        name: &str,
        entry: Option<FileStatus>,
        now: Duration,
    ) -> Option<QueryResponse> {
        let elapsed = now.saturating_sub(self.sent_at);
        let advance = |age: Option<Duration>| age.map(|age| age.saturating_add(elapsed));
        self.hits = self.hits.saturating_add(1);
        match (&self.template, entry) {
            (Template::Entry(freshness), Some(mut status)) => {
                if !status.is_dir() {
                    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(name);
                    self.files |= 1 << (hash % u64::from(u64::BITS));
                }
                status.headers = None;
                status.freshness = Some(FreshnessInfo {
                    age: advance(freshness.age),
                    listing_age: None,
                    refresh_ahead: false,
                    ..*freshness
                });
                Some(QueryResponse::Status(status))
            }
            (Template::Missing(absent), None) => Some(QueryResponse::Absent(Absent {
                name: name.to_owned(),
                age: advance(absent.age),
                ..absent.clone()
            })),
            _ => None,
        }
    }

    /// Returns the number of hits and of different files since the last call.
    pub(crate) fn take_demand(&mut self) -> (u32, u32) {
        let files = std::mem::take(&mut self.files);
        (std::mem::take(&mut self.hits), files.count_ones())
    }
}

impl Single {
    fn bytes(&self, name: &str) -> usize {
        let grant_bytes = self.grant.as_ref().map_or(0, |_| size_of::<Grant>());
        let status_bytes = self.status.as_deref().map_or(0, status_bytes);
        size_of::<Self>() + OVERHEAD_BYTES + name.len() + grant_bytes + status_bytes
    }
}

/// Returns whether each guard refers to the directory at `dir` with `dir_inode`, or to `entry`.
pub(crate) fn guards_hold(
    guards: &[Guard],
    dir: &str,
    dir_inode: Option<InodeId>,
    entry: Option<&FileStatus>,
) -> bool {
    guards.iter().all(|guard| {
        guard.path.as_str() == dir && Some(guard.id) == dir_inode.map(FileId::from)
            || entry.is_some_and(|it| guard.path == it.path && guard.id == it.id)
    })
}

pub(crate) fn find_in(page: &FetchedPage, name: &str) -> Option<FileStatus> {
    let entry = page.entries.find(name)?;
    Some(page.entries.status(&entry))
}

fn page_bytes(page: &FetchedPage) -> usize {
    let paths = 2 * page.entries.shared().dir().as_str().len();
    // A map allocates about ten slots for its first page.
    10 * size_of::<FetchedPage>() + size_of::<Entries>() + paths + page.entries.heap_bytes()
}

fn grant_bytes(keys: &KeyRange) -> usize {
    let text = 2 * keys.from.len() + keys.to.as_ref().map_or(0, String::len);
    // A map allocates about ten slots for its first grant.
    10 * size_of::<(KeyRange, Grant)>() + text
}

fn status_bytes(status: &FileStatus) -> usize {
    let source = status.source.as_ref();
    size_of::<FileStatus>()
        + status.path.as_str().len()
        + status.owner.len()
        + status.group.len()
        + status.target.as_ref().map_or(0, String::len)
        + source.map_or(0, |it| {
            it.key.as_str().len() + it.version.identity.as_str().len()
        })
        + status.headers.as_deref().map_or(0, header_bytes)
}

/// Estimates the memory that `headers` use, in bytes.
pub fn header_bytes(headers: &ObjectHeaders) -> usize {
    let standard = headers.standard().into_iter().flatten().map(String::len);
    let metadata = headers.metadata.iter();
    let metadata = metadata.map(|(key, value)| key.len() + value.len() + OVERHEAD_BYTES);
    let encryption = headers.storage.encryption.iter();
    let encryption = encryption.flat_map(|it| it.to_headers().map(|(_, value)| value.len()));
    let checksum = headers.storage.checksum.iter().map(|it| it.value.len());
    let texts = standard.chain(metadata).chain(encryption).chain(checksum);
    size_of::<ObjectHeaders>() + texts.sum::<usize>()
}
