//! Checks that a namespace reports every change of a cacheable directory to its [`ReadLeaseTable`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::engine::record::{InodeRecord, Record as _};
use arustio_meta::engine::{Family, KvEngine, key};
use arustio_meta::lease_table::{Aspect, ReadLeaseTable, Subject};
use arustio_meta::namespace::Namespace;
use arustio_meta::state_machine::StateMachine as _;
use arustio_types::meta::effect::RestoreMode;
use arustio_types::meta::query::MAX_LIST_ENTRIES;
use arustio_types::meta::watch::{WatchQuery, WatchScope};
use arustio_types::meta::{Command, FileStatus, Query, QueryResponse};
use arustio_types::{FsPath, InodeId, LogIndex};
use parking_lot::Mutex;

/// Compares the listings of all directories in mounts with those at the previous check.
#[derive(Debug)]
pub(super) struct ChangeAudit {
    leases: Arc<ReadLeaseTable>,
    /// The log index at the previous check, and the listings at that index.
    previous: Mutex<(LogIndex, BTreeMap<FsPath, Listing>)>,
}

#[derive(Debug)]
struct Listing {
    /// What the leader watches for a client that caches the directory.
    subjects: Vec<Subject>,
    entries: Vec<FileStatus>,
    /// The subdirectories that are completely loaded. A cached status may only understate that.
    loaded: Vec<FsPath>,
    /// Whether the directory is part of a large move. It then gets no grant, so only the end of the
    /// move has to be reported.
    is_moving: bool,
}

impl ChangeAudit {
    /// Returns `namespace` with a new lease table, and the audit of that table.
    pub(super) fn attach(namespace: Namespace) -> (Namespace, Self) {
        let leases = Arc::new(ReadLeaseTable::new(|| Duration::ZERO));
        let namespace = namespace.with_leases(Arc::clone(&leases));
        let previous = Mutex::default();
        (namespace, Self { leases, previous })
    }

    /// Returns the log index of the last change that affected all directories.
    pub(super) fn last_global_change(&self) -> LogIndex {
        self.leases.changed_at(&[])
    }

    /// Fails with a description if a listing has changed since the previous call, although the
    /// lease table reports no change.
    pub(super) fn check(&self, namespace: &Namespace, engine: &dyn KvEngine) -> Result<(), String> {
        let (checked, old_listings) = &mut *self.previous.lock();
        let index = namespace.applied().position.index;
        if index == *checked {
            return Ok(());
        }
        let listings = list_mounts(namespace, engine);
        for (dir, old) in &*old_listings {
            let new = listings.get(dir);
            let is_valid = new.is_some_and(|new| old.remains_valid(new));
            if !is_valid && self.leases.changed_at(&old.subjects) <= *checked {
                return Err(format!(
                    "{dir} changed unreported from {old:#?} to {new:#?}"
                ));
            }
        }
        (*checked, *old_listings) = (index, listings);
        Ok(())
    }
}

impl Listing {
    /// Returns whether a client may keep this listing when the directory has become `new`.
    fn remains_valid(&self, new: &Self) -> bool {
        if self.is_moving || new.is_moving {
            return self.is_moving && new.is_moving;
        }
        self.entries == new.entries && self.loaded.iter().all(|it| new.loaded.contains(it))
    }
}

/// Returns whether `command` may end the read leases of all mounts. An undo whose caller has
/// stopped waiting is recorded in its mount.
pub(super) fn may_affect_all(command: &Command) -> bool {
    matches!(
        command,
        Command::Mount(_)
            | Command::UpdateMount(_)
            | Command::Unmount { .. }
            | Command::SetConf { .. }
            | Command::ChangeAccess(_)
            | Command::UndoEffect {
                restore: RestoreMode::Private,
                ..
            }
    )
}

/// Returns the query that watches the parent of `path`.
pub(super) fn watch_query(path: FsPath) -> Query {
    Query::Watch(WatchQuery {
        path,
        guards: Vec::new(),
        scope: WatchScope::Lookups,
        hits: 0,
        distinct_files: 0,
        misses: 0,
    })
}

/// Returns whether `dir` is the root of a large move.
fn is_move_root(engine: &dyn KvEngine, dir: InodeId) -> bool {
    let record = engine.get(Family::Inodes, &key::inode(dir)).unwrap();
    let record = InodeRecord::decode(&record.unwrap()).unwrap();
    matches!(record, InodeRecord::Dir(dir) if dir.origin.is_some())
}

/// Clears the fields that may be outdated in a cached status, and that its comparison includes.
fn tracked_fields(mut status: FileStatus) -> FileStatus {
    status.changed_at = LogIndex::default();
    status.checked_at = None;
    status.maybe_link = false;
    status.loaded = false;
    status
}

/// Returns the first page of each directory in a mount.
fn list_mounts(namespace: &Namespace, engine: &dyn KvEngine) -> BTreeMap<FsPath, Listing> {
    let mut listings = BTreeMap::new();
    let mut dirs = vec![(FsPath::root(), Vec::new(), false)];
    while let Some((path, mut ancestry, is_parent_moving)) = dirs.pop() {
        let query = Query::List {
            path: path.clone(),
            after: None,
            limit: MAX_LIST_ENTRIES,
            guards: Vec::new(),
        };
        let Ok(QueryResponse::Page(page)) = namespace.query(query) else {
            continue;
        };
        ancestry.push((page.dir.inode, Aspect::Location));
        let is_moving = is_parent_moving || is_move_root(engine, page.dir.inode);
        let mut listing = Listing {
            subjects: [&ancestry[..], &[(page.dir.inode, Aspect::Entries)]].concat(),
            entries: Vec::new(),
            loaded: Vec::new(),
            is_moving,
        };
        for status in page.entries.statuses() {
            if status.is_dir() {
                dirs.push((status.path.clone(), ancestry.clone(), is_moving));
                let loaded = status.loaded.then(|| status.path.clone());
                listing.loaded.extend(loaded);
            }
            listing.entries.push(tracked_fields(status));
        }
        if page.dir.mount.is_some() {
            listings.insert(path, listing);
        }
    }
    listings
}
