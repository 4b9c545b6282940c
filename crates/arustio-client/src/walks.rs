//! Recognizes the listings with which one thread walks a tree.
//!
//! A walk counts as one listing: its directories have to be synced only after it started, so one
//! recursive page can serve many of them. It consists of the listings below a directory that the
//! thread has listed, and ends with a repeated directory or a pause.
//!
//! Programs also `stat` what they have listed. The first `stat` of a directory is therefore a step
//! of the walk, and waiting for that of a file is not a pause. Polling prolongs no walk.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::fs::ReadStart;
use arustio_types::FsPath;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time without a listing that ends a walk.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The number of directories without subdirectories after which a walk lists their neighbors too.
/// Their listings have then cost about as much as a few recursive pages can waste.
const LEAVES_BEFORE_RANGES: usize = 8;
/// The maximum number of listed directories in a walk, and of visited entries. Each set takes up to
/// 18 MiB.
const MAX_DIRS: usize = 1 << 20;
const MAX_WALKERS: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();

/// The current walk of each thread.
#[derive(Debug)]
pub(crate) struct Walks(Mutex<LruCache<u64, Walk>>);

/// A handle to a walk. It is locked after [`Walks`].
#[derive(Debug, Clone)]
pub(crate) struct Walk(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    root: FsPath,
    start: ReadStart,
    started: Instant,
    /// The hashes of the listed directories. A collision only ends the walk.
    listed: HashSet<u64>,
    /// The IDs of the entries that a `stat` has found.
    visited: HashSet<u64>,
    hasher: RandomState,
    leaves: usize,
    /// When a listing last made progress, or `None` after a pause.
    active_at: Option<Instant>,
}

/// A `stat` in progress by a thread that is walking a tree.
#[derive(Debug)]
pub struct WalkVisit {
    walk: Walk,
    started: Instant,
}

impl WalkVisit {
    /// Records that the call has found the entry `id`.
    pub fn found(self, id: u64, is_directory: bool) {
        let mut state = self.walk.0.lock();
        if state.visited.len() < MAX_DIRS
            && state.visited.insert(id)
            && let Some(at) = &mut state.active_at
        {
            let now = Instant::now();
            let without_wait = *at + (now - self.started);
            *at = if is_directory {
                now
            } else {
                without_wait.min(now)
            };
        }
    }
}

impl Default for Walks {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_WALKERS)))
    }
}

impl Walks {
    /// Adds a listing of `dir` to the walk of `walker`, and sets `start` to the start of that walk.
    /// Starts another walk if the listing is not a part of it.
    pub(crate) fn join(&self, walker: u64, dir: &FsPath, start: &mut ReadStart) -> Walk {
        let mut walks = self.0.lock();
        // A walk with another handle may be waiting for the store.
        let has_ended = |walk: &Walk| Arc::strong_count(&walk.0) == 1 && !walk.0.lock().is_active();
        while walks.peek_lru().is_some_and(|(_, walk)| has_ended(walk)) {
            walks.pop_lru();
        }
        if let Some(walk) = walks.get(&walker) {
            let mut state = walk.0.lock();
            let hash = state.hasher.hash_one(dir);
            if state.is_active()
                && dir.starts_with(&state.root)
                && *dir != state.root
                && state.listed.len() < MAX_DIRS
                && state.listed.insert(hash)
            {
                state.active_at = Some(Instant::now());
                start.join(&state.start);
                return walk.clone();
            }
        }
        let walk = Walk(Arc::new(Mutex::new(State {
            root: dir.clone(),
            start: start.clone(),
            started: Instant::now(),
            listed: HashSet::new(),
            visited: HashSet::new(),
            hasher: RandomState::new(),
            leaves: 0,
            active_at: Some(Instant::now()),
        })));
        walks.put(walker, walk.clone());
        walk
    }

    /// Starts a `stat` by `walker`. Returns `None` unless it has a walk.
    pub(crate) fn visit(&self, walker: u64) -> Option<WalkVisit> {
        let walk = self.0.lock().peek(&walker)?.clone();
        let started = Instant::now();
        let is_active = walk.0.lock().is_active();
        is_active.then_some(WalkVisit { walk, started })
    }
}

impl State {
    fn is_active(&self) -> bool {
        self.active_at.is_some_and(|at| at.elapsed() < MAX_PAUSE)
    }
}

impl Walk {
    pub(crate) fn started(&self) -> Instant {
        self.0.lock().started
    }

    /// Returns the depth of the walk's root, if it should list key ranges instead of directories.
    pub(crate) fn range_depth(&self) -> Option<usize> {
        let state = self.0.lock();
        (state.leaves >= LEAVES_BEFORE_RANGES).then(|| state.root.depth())
    }

    /// Counts a directory without subdirectories.
    pub(crate) fn count_leaf(&self) {
        self.0.lock().leaves += 1;
    }

    /// Records that a listing has waited for the store or the leader until now, which is not a pause.
    pub(crate) fn record_progress(&self) {
        if let Some(at) = &mut self.0.lock().active_at {
            *at = Instant::now();
        }
    }

    /// Records that a listing has waited for its consumer until now, which may have been a pause.
    pub(crate) fn record_resumption(&self) {
        let mut state = self.0.lock();
        state.active_at = state.is_active().then(Instant::now);
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::meta::sync::SyncInstant;
    use tokio::time::advance;

    use super::*;

    /// Lists `dir`, and returns whether that continues an earlier walk.
    fn continues(walks: &Walks, walker: u64, dir: &str) -> bool {
        let mut start = ReadStart::default();
        walks.join(walker, &FsPath::new(dir).unwrap(), &mut start);
        let has_started = start.instant().is_some();
        start.observe(SyncInstant::default());
        has_started
    }

    #[tokio::test(start_paused = true)]
    async fn a_walk_has_one_thread_and_stays_below_its_root() {
        let walks = Walks::default();
        assert!(!continues(&walks, 1, "/d/a"));
        assert!(continues(&walks, 1, "/d/a/x/y"));
        assert!(!continues(&walks, 2, "/d/a/z"));
        assert!(continues(&walks, 1, "/d/a/z"));
        assert!(!continues(&walks, 1, "/d/b"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_directory_or_a_pause_ends_a_walk() {
        let walks = Walks::default();
        assert!(!continues(&walks, 1, "/d"));
        assert!(!continues(&walks, 1, "/d"));
        assert!(continues(&walks, 1, "/d/a"));
        assert!(!continues(&walks, 1, "/d/a"));
        advance(MAX_PAUSE).await;
        assert!(!continues(&walks, 1, "/d/a/x"));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_stat_of_an_entry_is_not_a_pause() {
        let walks = Walks::default();
        let stat = async |id, is_directory, wait| {
            advance(MAX_PAUSE * 2 / 5).await;
            if let Some(visit) = walks.visit(1) {
                advance(wait).await;
                assert!(!continues(&walks, 2, "/other"));
                visit.found(id, is_directory);
            }
        };
        assert!(!continues(&walks, 1, "/d"));
        for directory in 0..10 {
            stat(directory, true, Duration::ZERO).await;
        }
        stat(10, false, 5 * MAX_PAUSE).await;
        assert!(continues(&walks, 1, "/d/a"));
        for file in 11..14 {
            stat(file, false, Duration::ZERO).await;
        }
        assert!(!continues(&walks, 1, "/d/b"), "reading files is a pause");
        for _ in 0..4 {
            stat(0, true, Duration::ZERO).await;
        }
        assert!(!continues(&walks, 1, "/d/b/c"), "so is polling");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_wait_for_the_consumer_is_a_pause() {
        let walks = Walks::default();
        let mut start = ReadStart::default();
        let walk = walks.join(1, &FsPath::new("/d").unwrap(), &mut start);
        start.observe(SyncInstant::default());
        advance(5 * MAX_PAUSE).await;
        walk.record_progress();
        assert!(continues(&walks, 1, "/d/a"));
        advance(Duration::from_secs(3_600)).await;
        walk.record_resumption();
        walk.record_progress();
        assert!(!continues(&walks, 1, "/d/b"));
    }
}
