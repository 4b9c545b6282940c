//! Checks the history of the caching workload, each call when it returns.
//!
//! - Reads are linearizable. The log gives the order of the writes, so no search is needed: a read
//!   must match a state that is at least as new as any that a client had observed when it started.
//! - A cached location of a directory is linearizable too.
//! - A cached result is at most one `sync.interval` behind the store.
//! - After a client has seen the producer's `done<N>`, no cached result lacks `part<N>`.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds;
use std::time::Duration;

use arustio_types::meta::{Command, FileStatus, Query, QueryResponse};
use arustio_types::{FileId, FsPath, LogIndex, ObjectVersion, RequestId};

use super::{Checked, InvariantViolation};
use crate::namespace::Namespace;
use crate::state_machine::StateMachine as _;
use crate::testing::sim::scenario::{self, SYNC_INTERVAL, Scenario};

/// A lookup or a listing in progress.
#[derive(Debug)]
pub(in crate::testing::sim) struct Read {
    path: FsPath,
    is_listing: bool,
    /// The true time at which the call started.
    started: Duration,
    /// The newest state that a client had observed by then, as an index into the states.
    min_state: usize,
    /// The number of [`CachedReads::announced_parts`] by then.
    announced_parts: usize,
}

/// A change that the external producer has made.
#[derive(Debug)]
struct ExternalWrite {
    path: FsPath,
    /// The true time of the change.
    at: Duration,
    /// The previous version, or `None` for a new object.
    replaced: Option<ObjectVersion>,
}

/// The cached directories as the readers see them.
#[derive(Debug, Default, PartialEq)]
struct State {
    directories: Vec<(FsPath, FileId)>,
    entries: Vec<FileStatus>,
}

#[derive(Debug)]
pub(in crate::testing::sim) struct CachedReads {
    /// The successive states, each with the log index that produced it.
    states: Vec<(u64, State)>,
    /// The state after the first commit of each request, by session and sequence number.
    requests: HashMap<(u64, u64), usize>,
    /// The newest state that a completed call has observed.
    observed_state: usize,
    external_writes: Vec<ExternalWrite>,
    /// The parts whose `done` file a client has seen.
    announced_parts: Vec<FsPath>,
    pub(in crate::testing::sim) reads: u64,
    pub(in crate::testing::sim) hits: u64,
    /// The first violation, which the simulation reports at the end of the step.
    pub(in crate::testing::sim) violation: Option<InvariantViolation>,
}

impl Read {
    /// Returns whether the result includes `path` if that exists.
    fn covers(&self, path: &FsPath) -> bool {
        if self.is_listing {
            path.parent().as_ref() == Some(&self.path)
        } else {
            *path == self.path
        }
    }
}

impl CachedReads {
    pub(in crate::testing::sim) fn new() -> Self {
        Self {
            states: vec![(0, State::default())],
            requests: HashMap::new(),
            observed_state: 0,
            external_writes: Vec::new(),
            announced_parts: Vec::new(),
            reads: 0,
            hits: 0,
            violation: None,
        }
    }

    /// Records the state of the reference replica, which has just applied the request `id`.
    pub(in crate::testing::sim) fn on_commit(
        &mut self,
        namespace: &Namespace,
        scenario: Scenario,
        id: RequestId,
        command: &Command,
    ) {
        if matches!(command, Command::OpenSession { .. } | Command::KeepSession) {
            return;
        }
        let mut state = State::default();
        for dir in scenario.cached_dirs() {
            let query = Query::List {
                path: FsPath::new(dir).expect("simulation paths are valid"),
                after: None,
                limit: 1_000,
                guards: Vec::new(),
            };
            let response = namespace.query_as(&scenario::reader(), &query);
            if let Ok(QueryResponse::Page(page)) = response.map(QueryResponse::into_visible) {
                state.directories.push((page.dir.path.clone(), page.dir.id));
                let entries = page.entries.statuses().map(tracked_fields);
                state.entries.extend(entries);
            }
        }
        if self.states.last().is_none_or(|(_, last)| *last != state) {
            let index = namespace.applied().position.index;
            self.states.push((index.get(), state));
        }
        let request = self.requests.entry((id.session.get(), id.sequence));
        request.or_insert(self.states.len() - 1);
    }

    /// Records that a client has received the outcome of the request `id`.
    pub(in crate::testing::sim) fn on_outcome(&mut self, id: RequestId) {
        if let Some(state) = self.requests.get(&(id.session.get(), id.sequence)) {
            self.observed_state = self.observed_state.max(*state);
        }
    }

    /// Records that the producer has written `path` at the true time `at`.
    pub(in crate::testing::sim) fn on_external_write(
        &mut self,
        path: FsPath,
        replaced: Option<ObjectVersion>,
        at: Duration,
    ) {
        let write = ExternalWrite { path, at, replaced };
        self.external_writes.push(write);
    }

    /// Records that a client has seen the `done` file of `part`.
    pub(in crate::testing::sim) fn on_announcement(&mut self, part: FsPath) {
        self.announced_parts.push(part);
    }

    /// Records the start of a call at the true time `now`.
    pub(in crate::testing::sim) fn start(
        &self,
        path: &FsPath,
        is_listing: bool,
        now: Duration,
    ) -> Read {
        Read {
            path: path.clone(),
            is_listing,
            started: now,
            min_state: self.observed_state,
            announced_parts: self.announced_parts.len(),
        }
    }

    /// Checks the entries that `read` returned. A missing name or directory is one empty page.
    pub(in crate::testing::sim) fn finish(
        &mut self,
        read: &Read,
        pages: Vec<Vec<FileStatus>>,
        is_hit: bool,
    ) {
        self.reads += 1;
        self.hits += u64::from(is_hit);
        let mut entries: Vec<FileStatus> = Vec::new();
        let mut result = Ok(());
        let page_count = pages.len();
        // As without a cache, each page of a listing is a read of its own.
        for (number, page) in (1..).zip(pages) {
            let page: Vec<_> = page.into_iter().map(tracked_fields).collect();
            let last = page.last().filter(|_| number < page_count);
            let start = entries.last().map_or(Unbounded, |it| Excluded(&it.path));
            let end = last.map_or(Unbounded, |it| Included(&it.path));
            result = result.and(self.check_linearizable(read, (start, end), &page));
            entries.extend(page);
        }
        // A client checks the age of a server's response itself.
        if is_hit {
            result = result
                .and_then(|()| self.check_freshness(read, &entries))
                .and_then(|()| self.check_external_order(read, &entries));
        }
        self.violation = self.violation.take().or(result.err());
    }

    /// Checks the `id` that `read` returned for the directory at its path.
    pub(in crate::testing::sim) fn finish_location(&mut self, read: &Read, id: FileId) {
        let location = (read.path.clone(), id);
        let result = self.find_state(read, &id, |state| state.directories.contains(&location));
        self.violation = self.violation.take().or(result.err());
    }

    fn check_linearizable(
        &mut self,
        read: &Read,
        range: impl RangeBounds<FsPath>,
        entries: &[FileStatus],
    ) -> Checked<()> {
        let is_covered = |it: &&FileStatus| read.covers(&it.path) && range.contains(&it.path);
        let matches = |state: &State| state.entries.iter().filter(is_covered).eq(entries);
        self.find_state(read, &entries, matches)
    }

    /// Records that `read` has observed the oldest permitted state that `matches` its `result`.
    fn find_state(
        &mut self,
        read: &Read,
        result: &dyn Debug,
        matches: impl Fn(&State) -> bool,
    ) -> Checked<()> {
        let mut permitted = self.states[read.min_state..].iter();
        if let Some(offset) = permitted.position(|(_, state)| matches(state)) {
            self.observed_state = self.observed_state.max(read.min_state + offset);
            return Ok(());
        }
        let detail = format!(
            "{read:?} returned {result:?}, but a client had observed entry {} before it started",
            self.states[read.min_state].0
        );
        Err(InvariantViolation::new(
            "cached reads are linearizable",
            detail,
        ))
    }

    fn check_freshness(&self, read: &Read, entries: &[FileStatus]) -> Checked<()> {
        // No clock is slower than the true time, so drift needs no allowance.
        let is_missed = |write: &&ExternalWrite| {
            let entry = entries.iter().find(|it| it.path == write.path);
            let source = entry.and_then(|it| it.source.as_ref());
            write.at + SYNC_INTERVAL < read.started
                && read.covers(&write.path)
                && source.map(|it| &it.version) == write.replaced.as_ref()
        };
        match self.external_writes.iter().find(is_missed) {
            None => Ok(()),
            Some(write) => Err(InvariantViolation::new(
                "cached reads are within the sync interval",
                format!("{read:?} missed {write:?}"),
            )),
        }
    }

    fn check_external_order(&self, read: &Read, entries: &[FileStatus]) -> Checked<()> {
        let found: BTreeSet<_> = entries.iter().map(|it| &it.path).collect();
        let mut parts = self.announced_parts[..read.announced_parts].iter();
        match parts.find(|part| read.covers(part) && !found.contains(part)) {
            None => Ok(()),
            Some(part) => Err(InvariantViolation::new(
                "cached reads follow a discovery in an ancestor",
                format!("{read:?} missed {part}, although a client had seen a later file"),
            )),
        }
    }
}

/// Clears the fields that may be outdated in a cached status, and that its comparison includes.
fn tracked_fields(mut status: FileStatus) -> FileStatus {
    status.changed_at = LogIndex::default();
    status.checked_at = None;
    status.maybe_link = false;
    status.loaded = false;
    status
}
