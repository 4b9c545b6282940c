//! The messages with which a client caches directories under a read lease.
//!
//! See `docs/design/directory-cache.md`.

use std::time::Duration;

use crate::id::MountId;
use crate::meta::guard::Guard;
use crate::meta::merge::KeyRange;
use crate::path::FsPath;

/// A period in which no watched directory of a mount has changed. Later epochs compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epoch {
    /// The Raft term of the leader that started the epoch.
    pub term: u64,
    /// The epoch's number on that leader.
    pub number: u64,
}

/// The leader's promise that no client observes the end of an epoch for some time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadLease {
    /// The mount whose directories the lease covers.
    pub mount: MountId,
    /// The mount's current epoch.
    pub epoch: Epoch,
    /// How long the lease lasts, counted from before its request was sent.
    pub duration: Duration,
}

/// The calls that a watch of a path lets a client serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchScope {
    /// Lookups in the path's parent.
    Lookups,
    /// Listings of the directory at the path.
    Listing,
    /// Checks that the directory is still at the path. Its entries and attributes may change.
    Location,
}

/// A stat that also requests permission to serve similar lookups from a cache.
#[derive(Debug, Clone, PartialEq)]
pub struct WatchQuery {
    /// The path to resolve.
    pub path: FsPath,
    /// Preconditions, as for `Query::Stat`.
    pub guards: Vec<Guard>,
    /// What to watch.
    pub scope: WatchScope,
    /// The number of lookups that the client has served under the previous grant for this name.
    pub hits: u32,
    /// A lower bound for the number of different files among the `hits`.
    pub distinct_files: u32,
    /// The number of lookups in the directory for which the client has had no page.
    pub misses: u32,
}

/// Permission to serve lookups from a cache during the leases of one epoch.
///
/// It covers only results of the same kind as its response: existing entries, missing names, or the
/// directory's listing. They share the response's settings and age. Every grant also covers the
/// location of the watched directory.
#[derive(Debug, Clone, PartialEq)]
pub struct WatchGrant {
    /// The first lease, whose epoch is that of the grant.
    pub lease: ReadLease,
    /// The covered child keys, or `None` for only the requested name. A missing name is covered if
    /// its keys as a file and as a directory both are.
    pub keys: Option<KeyRange>,
    /// How long the grant lasts, counted from before its request was sent.
    pub duration: Duration,
    /// Whether the client should fetch another page of the directory.
    pub fetch_page: bool,
}
