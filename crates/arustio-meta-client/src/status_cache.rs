//! Caches the status of files under a path with `names.ttl`.
//!
//! Every command of this client invalidates the paths that it may have changed, before its caller
//! sees the outcome. A lookup that overlaps an invalidation is not cached, because its response may
//! predate the change. Directories and missing paths are never cached.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use arustio_types::meta::command::{DeleteArgs, MkdirArgs, RenameArgs};
use arustio_types::meta::{Command, FileStatus, Outcome};
use arustio_types::{FsPath, ObjectHeaders};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The memory limit, which is enough for about 100,000 files. A host may run a client in each of
/// dozens of worker processes.
const MAX_CACHE_BYTES: usize = 64 << 20;
/// The estimated size of an entry's slot in the map and of the allocator's bookkeeping.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The cached file statuses of one client. The default value caches nothing.
#[derive(Debug, Default)]
pub struct StatusCache {
    capacity_bytes: usize,
    state: Mutex<State>,
}

/// The start of a lookup whose result may be cached.
#[derive(Debug, Clone, Copy)]
pub struct LookupStart {
    at: Instant,
    invalidations: u64,
}

/// Invalidates what a command may have changed when it is dropped, so also if the command is
/// canceled.
pub(super) struct CommandInvalidation<'a> {
    cache: &'a StatusCache,
    command: &'a Command,
    committed: Option<FsPath>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<Box<str>, Box<CachedStatus>>,
    bytes: usize,
    invalidations: u64,
    /// Eviction cycles through the paths in order. LRU would evict each file of a large data set
    /// shortly before the next epoch reads it.
    last_evicted: Box<str>,
}

#[derive(Debug)]
struct CachedStatus {
    status: FileStatus,
    requested_at: Instant,
}

impl StatusCache {
    /// Creates an empty cache. The [default](Self::default) one accepts nothing.
    pub fn new() -> Self {
        Self {
            capacity_bytes: MAX_CACHE_BYTES,
            state: Mutex::default(),
        }
    }

    /// Returns the status of the file at `path`, unless it is older than its `names.ttl`.
    pub fn get(&self, path: &FsPath) -> Option<FileStatus> {
        let mut state = self.state.lock();
        let cached = state.files.get(path.as_str())?;
        let elapsed = cached.requested_at.elapsed();
        if elapsed >= ttl_of(&cached.status) {
            state.remove(path.as_str());
            return None;
        }
        let mut status = cached.status.clone();
        if let Some(age) = status.freshness.as_mut().and_then(|it| it.age.as_mut()) {
            *age = age.saturating_add(elapsed);
        }
        Some(status)
    }

    /// Marks the start of a lookup. Call it before the request is sent.
    pub fn start_lookup(&self) -> LookupStart {
        LookupStart {
            at: Instant::now(),
            invalidations: self.state.lock().invalidations,
        }
    }

    /// Returns whether `status` may be cached.
    pub fn accepts(&self, status: &FileStatus) -> bool {
        self.capacity_bytes > 0 && !status.is_dir() && !ttl_of(status).is_zero()
    }

    /// Caches the result of a lookup, which the cache must [accept](Self::accepts).
    pub fn insert(&self, status: &FileStatus, start: LookupStart) {
        let mut state = self.state.lock();
        if state.invalidations != start.invalidations {
            return;
        }
        let path = status.path.as_str();
        state.remove(path);
        state.bytes += entry_bytes(status);
        while state.bytes > self.capacity_bytes && state.evict() {}
        let cached = CachedStatus {
            status: status.clone(),
            requested_at: start.at,
        };
        state.files.insert(path.into(), Box::new(cached));
    }

    /// Removes `path`, and any of its ancestors that is cached as a file.
    pub fn invalidate(&self, path: &FsPath) {
        let mut state = self.state.lock();
        state.invalidations += 1;
        let path = path.as_str();
        state.remove(path);
        for (end, _) in path.match_indices('/') {
            state.remove(&path[..end]);
        }
    }

    /// Removes `path` and all files under it.
    pub fn invalidate_tree(&self, path: &FsPath) {
        self.invalidate(path);
        let prefix = format!("{}/", path.as_str().trim_end_matches('/'));
        let mut state = self.state.lock();
        while let Some(file) = state.path_after(&prefix)
            && file.starts_with(&prefix)
        {
            state.remove(&file);
        }
    }

    /// Returns the guard to hold while `command` is in flight.
    pub(super) fn invalidate_after<'a>(&'a self, command: &'a Command) -> CommandInvalidation<'a> {
        CommandInvalidation {
            cache: self,
            command,
            committed: None,
        }
    }
}

impl CommandInvalidation<'_> {
    /// Narrows the invalidation to what `outcome` reports.
    pub(super) fn set_outcome(&mut self, outcome: &Outcome) {
        if let Outcome::Committed(status) = outcome {
            self.committed = Some(status.path.clone());
        }
    }
}

impl Drop for CommandInvalidation<'_> {
    fn drop(&mut self) {
        let cache = self.cache;
        if let Some(path) = &self.committed {
            return cache.invalidate(path);
        }
        match self.command {
            // A caller whose precondition fails must find the current version when it retries.
            Command::BeginWrite(write) | Command::BeginCompletion(write) => {
                cache.invalidate(&write.path);
            }
            Command::Mkdir(MkdirArgs { path, .. })
            | Command::SetMarker { path, .. }
            | Command::SetAttributes { path, .. } => cache.invalidate(path),
            Command::Delete(DeleteArgs { path, .. })
            | Command::SetConf { path, .. }
            | Command::Unmount { path, .. } => cache.invalidate_tree(path),
            Command::Mount(spec) | Command::UpdateMount(spec) => cache.invalidate_tree(&spec.path),
            Command::Rename(RenameArgs { from, to, .. }) => {
                cache.invalidate_tree(from);
                cache.invalidate_tree(to);
            }
            // These commands do not name their paths.
            Command::CommitWrite(_)
            | Command::UndoEffect { .. }
            | Command::DropRename { .. }
            | Command::DecideHeld { .. } => cache.invalidate_tree(&FsPath::root()),
            // A merge applies the changes of other programs, which `names.ttl` may hide.
            _ => {}
        }
    }
}

impl State {
    fn path_after(&self, path: &str) -> Option<Box<str>> {
        let range = (Bound::Excluded(path), Bound::Unbounded);
        let (next, _) = self.files.range::<str, _>(range).next()?;
        Some(next.clone())
    }

    fn remove(&mut self, path: &str) {
        if let Some(cached) = self.files.remove(path) {
            self.bytes -= entry_bytes(&cached.status);
        }
    }

    /// Evicts one file. Returns `false` if there is none.
    fn evict(&mut self) -> bool {
        let next = self.path_after(&self.last_evicted);
        let Some(path) = next.or_else(|| self.path_after("")) else {
            return false;
        };
        self.remove(&path);
        self.last_evicted = path;
        true
    }
}

/// Estimates the memory that `headers` use, in bytes.
pub fn header_bytes(headers: &ObjectHeaders) -> usize {
    let standard = headers.standard().into_iter().flatten().map(String::len);
    let metadata = headers.metadata.iter();
    let metadata = metadata.map(|(key, value)| key.len() + value.len() + ENTRY_OVERHEAD_BYTES);
    let encryption = headers.storage.encryption.iter();
    let encryption = encryption.flat_map(|it| it.to_headers().map(|(_, value)| value.len()));
    let checksum = headers.storage.checksum.iter().map(|it| it.value.len());
    let texts = standard.chain(metadata).chain(encryption).chain(checksum);
    size_of::<ObjectHeaders>() + texts.sum::<usize>()
}

fn entry_bytes(status: &FileStatus) -> usize {
    let source = status.source.as_ref();
    size_of::<CachedStatus>()
        + ENTRY_OVERHEAD_BYTES
        + 2 * status.path.as_str().len()
        + status.owner.len()
        + status.group.len()
        + status.target.as_ref().map_or(0, String::len)
        + source.map_or(0, |it| {
            it.key.as_str().len() + it.version.identity.as_str().len()
        })
        + status.headers.as_deref().map_or(0, header_bytes)
}

fn ttl_of(status: &FileStatus) -> Duration {
    status.freshness.map_or(Duration::ZERO, |it| it.names_ttl)
}

#[cfg(test)]
mod tests {
    use arustio_types::InodeId;
    use arustio_types::meta::FileKind;

    use super::*;

    fn file(path: &str) -> FileStatus {
        FileStatus::new(FsPath::new(path).unwrap(), InodeId::new(2), FileKind::File)
    }

    fn paths(cache: &StatusCache) -> Vec<String> {
        let state = cache.state.lock();
        state.files.keys().map(ToString::to_string).collect()
    }

    #[test]
    fn the_cache_stays_within_its_capacity() {
        let cache = StatusCache {
            capacity_bytes: 10 * entry_bytes(&file("/000")),
            state: Mutex::default(),
        };
        for number in (0..100).rev() {
            cache.insert(&file(&format!("/{number:03}")), cache.start_lookup());
        }
        assert_eq!(paths(&cache).len(), 10);
        cache.invalidate_tree(&FsPath::root());
        assert_eq!(cache.state.lock().bytes, 0);
    }

    #[test]
    fn an_invalidation_covers_its_tree_and_the_lookups_in_flight() {
        let cache = StatusCache::new();
        let start = cache.start_lookup();
        for path in ["/a", "/a/b.txt", "/a/b/c", "/a/b/d/e", "/a/b0"] {
            cache.insert(&file(path), start);
        }
        cache.invalidate_tree(&FsPath::new("/a/b").unwrap());
        cache.insert(&file("/a/b/c"), start);
        assert_eq!(paths(&cache), ["/a/b.txt", "/a/b0"]);
    }
}
