//! Sync locks, which let only one client at a time refresh a directory or entry from the store.
//!
//! The locks are soft state of a metadata server and are not replicated. Losing them costs an extra
//! store request but never affects correctness.
//!
//! A *path key* is the absolute path of a file, or that of a directory followed by `/`. Within a
//! mount, path keys have the same order as the object keys in its store.

use std::time::Duration;

use crate::id::{InodeId, LogIndex};
use crate::meta::merge::KeyRange;
use crate::path::FsPath;
use crate::time::Timestamp;

/// A directory, or one entry in it, whose metadata is to be refreshed from the store. Targets sort
/// by directory. Within a directory, the target for the whole listing comes first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SyncTarget {
    /// The inode of the directory.
    pub dir: InodeId,
    /// The name of one entry in the directory, or `None` for the whole listing. A text that
    /// ends in `/` selects the entries whose names start with the rest of it, and an absolute path
    /// selects one object.
    pub name: Option<String>,
}

impl SyncTarget {
    /// Returns the target for the whole listing of `dir`.
    pub fn directory(dir: InodeId) -> Self {
        Self { dir, name: None }
    }

    /// Returns the target for the entry `name` of `dir`.
    pub fn entry(dir: InodeId, name: &str) -> Self {
        let name = Some(name.to_owned());
        Self { dir, name }
    }

    /// Returns the target for only the object at `path`, which is at any depth under `dir`. It shows
    /// nothing about a directory at that path.
    pub fn object(dir: InodeId, path: &FsPath) -> Self {
        let name = Some(path.as_str().to_owned());
        Self { dir, name }
    }

    /// Returns the target for the entries of `dir` whose names start with `prefix`.
    pub fn name_prefix(dir: InodeId, prefix: &str) -> Self {
        let name = (!prefix.is_empty()).then(|| format!("{prefix}/"));
        Self { dir, name }
    }
}

/// A reading of the leader's clock. It marks the start of a read without the error that the latency
/// of requests would add to a duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct SyncInstant {
    /// The leader's Raft term.
    pub term: u64,
    /// The leader's monotonic time.
    pub elapsed: Duration,
}

/// The start of a read that has to be current. Only a sync that started later serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SyncSince {
    /// The arrival of this request, which is the read's first.
    Request,
    /// The time that the leader has reported for an earlier request.
    Instant(SyncInstant),
}

/// A request to acquire or renew a sync lock, which lets only one client at a time refresh a
/// directory or entry from the store.
#[derive(Debug, Clone, PartialEq)]
pub struct SyncRequest {
    /// The directory or entry to refresh from the store.
    pub target: SyncTarget,
    /// The maximum age at which cached metadata needs no refresh from the store. Zero forces a
    /// refresh, and `None` accepts any age.
    pub max_age: Option<Duration>,
    /// For a read that has to be current, its start. `max_age` then only determines whether the
    /// neighbors of the target are due for a listing.
    pub since: Option<SyncSince>,
    /// `None` to acquire the lock for refreshing the target from the store. To renew the lock
    /// instead, pass the ticket that was returned when it was acquired.
    pub keep: Option<u64>,
    /// `true` if the lock holder has paused its store listing because the application is not
    /// reading the results. The next client that requests the lock then takes it over. Used only
    /// when renewing the lock.
    pub paused: bool,
    /// The read that needs the sync. Without it, the leader grants only [`SyncPlan::Target`].
    pub lookup: Option<SyncLookup>,
    /// What the holder has merged since its last renewal. Used only when renewing the lock.
    pub progress: SyncProgress,
}

impl SyncRequest {
    /// Returns a request that acquires the lock of `target`, unless that was synced within
    /// `max_age`.
    pub fn new(target: SyncTarget, max_age: Option<Duration>) -> Self {
        Self {
            target,
            max_age,
            since: None,
            keep: None,
            paused: false,
            lookup: None,
            progress: SyncProgress::default(),
        }
    }
}

/// A read that has found no fresh metadata.
#[derive(Debug, Clone, PartialEq)]
pub struct SyncLookup {
    /// The path of the entry, or of the listed directory.
    pub path: FsPath,
    /// What the read needs.
    pub kind: LookupKind,
    /// The log index at which the target's directory appeared, unless it is fully loaded. A key
    /// range that was merged earlier has not added its entries.
    pub unloaded_since: Option<LogIndex>,
    /// What the client can list in place of the target, or `None` if it syncs only the target.
    pub unit: Option<SyncUnit>,
    /// For a listing that is part of a walk of a whole tree, the depth of that tree's root.
    pub walk_depth: Option<usize>,
    /// For a listing, whether the store is listed without a delimiter.
    pub is_recursive: bool,
    /// The time since the read started. It can use any sync that has started since then, even one
    /// that has expired early.
    pub elapsed: Duration,
}

/// What a [`SyncLookup`] needs to check in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupKind {
    /// A file that the namespace has.
    File,
    /// A directory that the namespace has, without its entries.
    Directory,
    /// A name that the namespace does not have.
    Missing,
    /// The entries of a directory.
    Listing,
}

/// The largest group of neighboring entries that a store lists efficiently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncUnit {
    /// One directory.
    Directory,
    /// A range of keys of any depth.
    Range,
}

/// How the holder of a sync lock is to check the store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum SyncPlan {
    /// Syncs the requested target.
    #[default]
    Target,
    /// Lists the requested directory, and can fetch its pages concurrently.
    Pages {
        /// The path keys at which the pages of an earlier listing started, except for the first.
        starts: Vec<String>,
    },
    /// Syncs the requested entry, and does not check whether a directory hides its object.
    Object,
    /// Lists the entry's directory, whose lock the holder has received instead.
    Directory {
        /// The number of pages after which the listing is abandoned.
        max_pages: usize,
    },
    /// Lists the first page of `range`. If that ends before `key`, also lists a page from `key`.
    Range {
        /// The keys that other clients do not list until the lock is released.
        range: PathRange,
        /// The path key that the read needs.
        key: String,
        /// The ranges that a walk is likely to need next, in order. Each has about one page.
        following: Vec<PathRange>,
    },
}

/// A range of path keys of any depth under one directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathRange {
    /// The directory whose prefix is listed.
    pub root: FsPath,
    /// The inclusive start.
    pub from: String,
    /// The exclusive end.
    pub to: String,
}

impl PathRange {
    /// Returns the range of all keys under `root`, including its own.
    pub fn under(root: &FsPath) -> Self {
        let path = root.as_str().trim_end_matches('/');
        Self {
            root: root.clone(),
            from: format!("{path}/"),
            // `0` is the character after `/`.
            to: format!("{path}0"),
        }
    }

    /// Returns whether the path key `key` is in this range.
    pub fn contains(&self, key: &str) -> bool {
        self.from.as_str() <= key && key < self.to.as_str()
    }

    /// Returns the part of this range that is under `root`, or `None` if that is empty.
    pub fn within(&self, root: &FsPath) -> Option<Self> {
        let mut part = Self::under(root);
        part.from = part.from.max(self.from.clone());
        part.to = part.to.min(self.to.clone());
        (part.from < part.to).then_some(part)
    }
}

/// A range of keys that a client has listed and merged completely.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedRange {
    /// The keys that the listing covered.
    pub range: PathRange,
    /// The number of objects in it, or 0 if that is not known.
    pub keys: usize,
    /// A lower bound for the time between the grant of the lock and the request to the store.
    pub delay: Duration,
}

/// The maximum number of keys in a [`SyncPlan::Pages`], which covers a million objects.
pub const MAX_PAGE_STARTS: usize = 1_024;
/// The maximum number of pages of one listing that are fetched concurrently.
pub const MAX_CONCURRENT_PAGES: usize = 16;
/// The maximum number of ranges in one [`SyncProgress`].
pub const MAX_REPORTED_RANGES: usize = 64;

/// The parts of a sync that are complete, so that reads can rely on them before it ends.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncProgress {
    /// Ranges from a recursive listing.
    pub ranges: Vec<ListedRange>,
    /// The child keys of the locked directory that a listing of its own entries has covered.
    pub children: Option<KeyRange>,
    /// Whether the store has listed keys that are not valid paths.
    pub has_unusable: bool,
}

/// The result that a client reports when it releases a sync lock (the exclusive right to refresh a
/// directory or entry from the store).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncCompletion {
    /// Whether the refresh from the store finished and its result was applied to the namespace. If
    /// `false`, the lock simply passes to the next client.
    pub complete: bool,
    /// The number of keys that a listing returned.
    pub keys: usize,
    /// Whether the sync found a directory whose contents it did not list. It then does not show
    /// that a recursive listing of its neighbors would be useful.
    pub found_directory: bool,
    /// Whether the store has listed keys that are not valid paths.
    pub has_unusable: bool,
}

/// The response to a request for a sync lock (the exclusive right to refresh a directory or entry
/// from the store).
#[derive(Debug, Clone, PartialEq)]
pub enum SyncLockResult {
    /// No lock is needed, because the directory or entry was refreshed from the store recently
    /// enough.
    Fresh {
        /// The wall-clock time at which the directory or entry was last refreshed from the store.
        checked_at: Timestamp,
        /// Whether that sync has found keys that are not valid paths.
        has_unusable: bool,
    },
    /// The caller acquired the lock, and is now the only client that refreshes the target from the
    /// store. The caller must renew the lock periodically, or another client gets it. When the
    /// refresh ends, the caller must release the lock with `ticket`.
    Acquired {
        /// The token that identifies this hold of the lock, for renewing and releasing it.
        ticket: u64,
        /// The metadata log index that was applied when the lock was granted. The caller submits it
        /// with its store listing, so that the listing does not undo later changes.
        seen: LogIndex,
        /// How the caller is to check the store.
        plan: SyncPlan,
        /// The time of the response.
        at: SyncInstant,
    },
    /// Another client holds the lock and is refreshing the same directory or entry from the store.
    Busy {
        /// How long to wait before requesting the lock again.
        retry_in: Duration,
        /// The time of the response.
        at: SyncInstant,
    },
}
