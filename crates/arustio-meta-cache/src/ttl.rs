//! Serves cached entries without a lease, under `names.ttl`.
//!
//! A file's entry is used for that long after the lookup that returned it. A directory's is used only
//! while the metadata service is unavailable. Listings and missing names always need a lease, because
//! programs such as `mv` and `rsync` destroy data if those are outdated.
//!
//! A client expires the paths that it changes. A lookup that overlaps an expiry is not recorded,
//! because its response may predate the change.

use std::ops::Bound::{Included, Unbounded};
use std::time::Duration;

use arustio_types::FsPath;
use arustio_types::meta::{FileStatus, FreshnessInfo};

use crate::dir::{Single, find_in, guards_hold};
use crate::{DirCache, Request, split, split_text};

#[derive(Debug, Default)]
pub(crate) struct State {
    is_used: bool,
    expiries: u64,
    /// When all paths were last expired.
    expired_at: Option<Duration>,
}

/// The start of a lookup whose result may be recorded.
#[derive(Debug, Clone, Copy)]
pub struct LookupStart {
    at: Duration,
    expiries: u64,
}

impl DirCache {
    /// Returns whether any recorded result was under `names.ttl`.
    pub fn uses_ttl(&self) -> bool {
        self.ttl.is_used
    }

    /// Marks the start of a lookup. Call it before the first request is sent.
    pub fn start_lookup(&self, now: Duration) -> LookupStart {
        LookupStart {
            at: now,
            expiries: self.ttl.expiries,
        }
    }

    /// Records the result of a lookup if it is under `names.ttl`, or is a directory and so may be
    /// the ancestor of such a path.
    pub fn record_result(&mut self, status: &FileStatus, start: LookupStart) {
        let ttl = ttl_of(status);
        let (parent, name) = split_text(status.path.as_str());
        if !status.is_dir() && (ttl.is_zero() || start.expiries != self.ttl.expiries) {
            self.take_returned_at(&status.path);
            return;
        }
        let known = self.dirs.get(parent).and_then(|dir| dir.singles.get(name));
        let is_newer = known.is_some_and(|it| it.returned_at > Some(start.at));
        if is_newer || start.expiries != self.ttl.expiries {
            return;
        }
        let has_capacity = self.admit(parent, start.at);
        self.ttl.is_used |= has_capacity && !ttl.is_zero();
        self.update(parent, |dir| {
            let old = dir.remove_single(name);
            if has_capacity || old.is_some() {
                let same = old.filter(|it| it.status.as_deref() == Some(status));
                let single = Single {
                    status: Some(Box::new(status.clone())),
                    returned_at: Some(start.at),
                    ..same.unwrap_or_default()
                };
                dir.insert_single(name, single);
            }
        });
        let mut path = if status.is_dir() {
            status.path.as_str()
        } else {
            parent
        };
        while !ttl.is_zero() {
            self.admit(path, start.at);
            self.update(path, |dir| dir.max_ttl = dir.max_ttl.max(ttl));
            if path == "/" {
                break;
            }
            path = split_text(path).0;
        }
    }

    /// Returns the status of a file, unless it is older than its `names.ttl`.
    pub fn file_within_ttl(&mut self, request: Request<'_>) -> Option<FileStatus> {
        let (parent, _) = split(request.path)?;
        let status = self.single_within_ttl(request).filter(|it| !it.is_dir())?;
        self.dirs.get_mut(parent)?.last_use = request.started;
        Some(status)
    }

    /// Returns the status that `names.ttl` allows while the metadata service is unavailable. That
    /// includes directories, and entries that have only been listed.
    pub fn lookup_offline(&self, request: Request<'_>) -> Option<FileStatus> {
        if let Some(status) = self.single_within_ttl(request) {
            return Some(status);
        }
        let (parent, name) = split(request.path)?;
        let own = self.single_within_ttl(Request {
            path: &request.path.parent()?,
            ..request
        })?;
        let dir = self.dirs.get(parent)?;
        let page = dir.page_of(name)?;
        let (_, validated_at) = dir.validated;
        let current_at = page.sent_at.max(validated_at);
        let expired_at = dir.pages_expired_at.max(dir.expired_at);
        if request.started.saturating_sub(current_at) >= ttl_of(&own)
            || Some(current_at) <= expired_at.max(self.ttl.expired_at)
        {
            return None;
        }
        let mut status = find_in(page, name).filter(|it| !it.mount_point)?;
        status.freshness = own.freshness.map(|inherited| FreshnessInfo {
            dir: Some(own.inode),
            age: None,
            listing_age: None,
            ..inherited
        });
        Some(status)
    }

    /// Stops using the entry of `path` without a lease, after a lookup has found a newer result.
    pub fn expire_entry(&mut self, path: &FsPath) {
        if self.take_returned_at(path).is_some() {
            self.ttl.expiries += 1;
        }
    }

    /// Stops using `path` without a lease, and any of its ancestors that is cached as a file.
    pub fn expire(&mut self, path: &FsPath, now: Duration) {
        self.ttl.expiries += 1;
        let mut current = path.as_str();
        while current != "/" {
            let (parent, name) = split_text(current);
            if let Some(dir) = self.dirs.get_mut(parent) {
                let single = dir.singles.get_mut(name);
                let status = single.as_ref().and_then(|it| it.status.as_deref());
                if current != path.as_str() && status.is_some_and(FileStatus::is_dir) {
                    return;
                }
                if let Some(single) = single {
                    single.returned_at = None;
                }
                dir.pages_expired_at = Some(now);
            }
            current = parent;
        }
    }

    /// Stops using `path` and everything under it without a lease.
    pub fn expire_tree(&mut self, path: &FsPath, now: Duration) {
        self.expire(path, now);
        if path.is_root() {
            self.ttl.expired_at = Some(now);
            return;
        }
        self.update(path.as_str(), |dir| dir.expired_at = Some(now));
        let prefix = format!("{path}/");
        let below = (self.dirs).range_mut::<str, _>((Included(&*prefix), Unbounded));
        for (_, dir) in below.take_while(|(dir, _)| dir.starts_with(&prefix)) {
            dir.expired_at = Some(now);
        }
    }

    /// Records that this client is changing the namespace, and so should watch fewer directories.
    pub fn record_change(&mut self, now: Duration) {
        self.last_change = Some(now);
    }

    fn take_returned_at(&mut self, path: &FsPath) -> Option<Duration> {
        let (parent, name) = split_text(path.as_str());
        let single = self.dirs.get_mut(parent)?.singles.get_mut(name)?;
        single.returned_at.take()
    }

    fn max_ttl(&self, dir: &str) -> Duration {
        self.dirs.get(dir).map_or(Duration::ZERO, |it| it.max_ttl)
    }

    /// Returns the recorded result for the request's path, if it is within its own `names.ttl` or,
    /// for a directory, within that of a path below it.
    fn single_within_ttl(&self, request: Request<'_>) -> Option<FileStatus> {
        let (parent, name) = split_text(request.path.as_str());
        let dir = self.dirs.get(parent)?;
        let single = dir.singles.get(name)?;
        let (status, at) = (single.status.as_deref()?, single.returned_at?);
        let mut ttl = ttl_of(status);
        if status.is_dir() {
            ttl = ttl.max(self.max_ttl(request.path.as_str()));
        }
        let parent_inode = status.freshness.and_then(|it| it.dir);
        let elapsed = request.started.saturating_sub(at);
        let is_expired = elapsed >= ttl || Some(at) <= dir.expired_at.max(self.ttl.expired_at);
        if is_expired || !guards_hold(request.guards, parent, parent_inode, Some(status)) {
            return None;
        }
        let mut status = status.clone();
        if let Some(age) = status.freshness.as_mut().and_then(|it| it.age.as_mut()) {
            *age = age.saturating_add(elapsed);
        }
        Some(status)
    }
}

fn ttl_of(status: &FileStatus) -> Duration {
    status.freshness.map_or(Duration::ZERO, |it| it.names_ttl)
}
