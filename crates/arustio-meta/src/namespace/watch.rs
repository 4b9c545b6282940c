//! Connects the namespace to the [`ReadLeaseTable`]: reports the directories that a batch has changed,
//! and completes the responses to watches and renewals.
//!
//! Changes are derived from the records that were written, so a new command needs nothing here.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::Principal;
use arustio_types::meta::query::Watched;
use arustio_types::meta::watch::{WatchGrant, WatchQuery, WatchScope};
use arustio_types::meta::{FileKind, Query, QueryResponse};
use arustio_types::{FsPath, InodeId};

use super::resolve::{self, Resolution, ResolvedPath};
use super::txn::{Read, Txn};
use super::{Namespace, settings};
use crate::engine::overlay::Change;
use crate::engine::record::{DentryRecord, InodeRecord, Loaded, Record as _};
use crate::engine::{Family, key};
use crate::error::StateMachineError;
use crate::lease_table::{Aspect, Changes, ReadLeaseTable, Subject};
use crate::mutation::Mutation;
use crate::sync_table::SyncTable;

/// What a leader needs, in addition to the namespace, to grant leases.
#[derive(Debug, Clone, Copy)]
pub struct LeaderContext<'a> {
    /// The term in which this server was the leader after it had confirmed the read.
    pub term: u64,
    /// The times of the last syncs.
    pub syncs: &'a SyncTable,
    /// A time before the namespace was read, on the clock of `syncs`.
    pub queried_at: Duration,
    /// The current time on that clock.
    pub now: Duration,
}

impl Namespace {
    /// Makes the namespace report its changes to `leases`, which must be new.
    pub fn with_leases(mut self, leases: Arc<ReadLeaseTable>) -> Self {
        self.leases = Some(leases);
        self.report_unknown_changes();
        self
    }

    /// Adds a lease to `response`, the result of the linearizable `query` on this state, if that
    /// is a watch or a renewal and may have one. Fails only if the state cannot be read.
    pub fn grant_lease(
        &self,
        principal: &Principal,
        query: &Query,
        response: QueryResponse,
        leader: LeaderContext<'_>,
    ) -> Result<QueryResponse, StateMachineError> {
        let is_leader = leader.term == self.applied.position.term;
        let Some(leases) = self.leases.as_deref().filter(|_| is_leader) else {
            return Ok(response);
        };
        match (query, response) {
            (Query::RenewLease { mount }, QueryResponse::Lease(_)) => {
                Ok(QueryResponse::Lease(leases.renew(*mount)))
            }
            (Query::Watch(query), stat @ (QueryResponse::Status(_) | QueryResponse::Absent(_))) => {
                self.watch(leases, principal, query, stat, leader)
            }
            // A hidden path gets the same response as a missing one.
            (Query::Watch(_), QueryResponse::Denied(visible)) => Ok(self
                .grant_lease(principal, query, *visible, leader)?
                .denied()),
            (_, response) => Ok(response),
        }
    }

    /// Reports that anything may have changed, because the state was loaded or replaced.
    pub(super) fn report_unknown_changes(&self) {
        let changes = Changes {
            subjects: Vec::new(),
            affects_all: self.applied.position.index.get() > 0,
        };
        self.report_changes(&changes);
    }

    pub(super) fn report_changes(&self, changes: &Changes) {
        if let Some(leases) = &self.leases {
            let position = self.applied.position;
            leases.record_changes(changes, position.term, position.index);
        }
    }

    fn watch(
        &self,
        leases: &ReadLeaseTable,
        principal: &Principal,
        query: &WatchQuery,
        mut response: QueryResponse,
        leader: LeaderContext<'_>,
    ) -> Read<QueryResponse> {
        let view = self.view_as(principal)?;
        let path = match query.scope {
            WatchScope::Lookups => query.path.parent().unwrap_or_else(FsPath::root),
            WatchScope::Listing | WatchScope::Location => query.path.clone(),
        };
        let Some((dir, ancestry)) = resolve_with_ancestry(&view.txn, &path)? else {
            return Ok(response);
        };
        // The keys under a directory that is being moved depend on the progress of that move.
        let mount_ctx = dir.mount_ctx.as_ref();
        let mount = mount_ctx
            .filter(|it| it.moving_dir().is_none())
            .map(|it| it.id());
        let is_other_mount = matches!(&response, QueryResponse::Status(it) if it.mount != mount);
        let (Some(mount), Some(record)) = (mount, dir.dir()) else {
            return Ok(response);
        };
        if is_other_mount || !view.caller.can_see(mount) {
            return Ok(response);
        }
        let mut subjects: Vec<Subject> = match query.scope {
            WatchScope::Lookups | WatchScope::Listing => vec![(dir.id, Aspect::Entries)],
            WatchScope::Location if !dir.is_mount_point() && leases.is_temporary(dir.id) => {
                return Ok(response);
            }
            WatchScope::Location => Vec::new(),
        };
        if !self.mutations.has(Mutation::WatchWithoutAncestors) {
            subjects.extend(ancestry.iter().map(|id| (*id, Aspect::Location)));
        }
        let changed_at = leases.changed_at(&subjects);
        if query.scope == WatchScope::Listing || matches!(response, QueryResponse::Absent(_)) {
            let mount_depth = mount_ctx.map_or(0, |it| it.entry.spec.path.depth());
            let in_mount = ancestry.iter().skip(mount_depth);
            subjects.extend(in_mount.map(|id| (*id, Aspect::Absence)));
        }
        let LeaderContext { syncs, now, .. } = leader;
        syncs.count_cached_lookups(query, &response, now);
        syncs.add_ages(&mut response, leader.queried_at, now);
        let shares_settings = !settings::any_below(&view.txn, &path)?;
        let terms = || syncs.coverage(query, &mut response, leader.queried_at, now);
        let grant = leases
            .watch(mount, &subjects, terms)
            .map(|(lease, coverage)| {
                let keys = coverage.keys.filter(|_| shares_settings);
                WatchGrant {
                    lease,
                    fetch_page: keys.is_some() && leases.allows_page(record.children, query.misses),
                    keys,
                    duration: coverage.duration,
                }
            });
        Ok(QueryResponse::Watched(Box::new(Watched {
            response,
            position: self.applied.position.index,
            changed_at,
            grant,
        })))
    }
}

/// Resolves `path`, and returns it with the inodes from the root down to itself.
fn resolve_with_ancestry(
    txn: &Txn<'_>,
    path: &FsPath,
) -> Read<Option<(ResolvedPath, Vec<InodeId>)>> {
    let mut resolved = resolve::root(txn)?;
    let mut ancestry = vec![resolved.id];
    for name in path.components() {
        let Some(child) = resolve::child(txn, &resolved, name)? else {
            return Ok(None);
        };
        ancestry.push(child.id);
        resolved = child;
    }
    Ok(Some((resolved, ancestry)))
}

/// Returns the directories that `writes` change in the state `before` them. `parents` has the
/// directory of each inode whose entry the batch has read.
pub(super) fn changes_of(
    before: &Txn<'_>,
    writes: &[Change],
    parents: &HashMap<InodeId, InodeId>,
) -> Read<Changes> {
    let mut changes = Changes::default();
    for write in writes {
        match write.family {
            Family::Dentries => add_entry_change(&mut changes, write)?,
            Family::Inodes => add_inode_change(&mut changes, write, parents)?,
            Family::Settings => add_settings_change(&mut changes, before, write)?,
            Family::Mounts => changes.affects_all = true,
            Family::Meta => changes.affects_all |= write.key == key::ROOT,
            Family::Access => {
                changes.affects_all |= matches!(
                    key::access_key(&write.key),
                    Some(key::AccessKey::User(_) | key::AccessKey::Grants(_))
                );
            }
            Family::Credentials
            | Family::Intents
            | Family::Effects
            | Family::Nodes
            | Family::Sessions
            | Family::Jobs
            | Family::Log => {}
        }
    }
    changes.subjects.sort_unstable();
    changes.subjects.dedup();
    Ok(changes)
}

/// Adds the directory that has or would have the path of the settings, and the tree at that path.
fn add_settings_change(changes: &mut Changes, before: &Txn<'_>, write: &Change) -> Read<()> {
    let Ok(path) = FsPath::from_bytes(&write.key) else {
        changes.affects_all = true;
        return Ok(());
    };
    match resolve::find(before, &path)? {
        Resolution::Exists(found) => {
            changes.subjects.push((found.id, Aspect::Location));
            changes
                .subjects
                .extend(found.parent.map(|it| (it, Aspect::Entries)));
        }
        Resolution::MissingPath(missing) => {
            changes.subjects.push((missing.dir.id, Aspect::Entries))
        }
        Resolution::Blocked(_) => {}
    }
    Ok(())
}

fn add_entry_change(changes: &mut Changes, write: &Change) -> Read<()> {
    let old = write.old.as_deref().map(DentryRecord::decode).transpose()?;
    let new = write.new.as_deref().map(DentryRecord::decode).transpose()?;
    // An entry's log index only protects it from outdated merges.
    if old.map(|it| it.child) == new.map(|it| it.child) {
        return Ok(());
    }
    let parent = key::parent_of_dentry(&write.key);
    changes
        .subjects
        .extend(parent.map(|it| (it, Aspect::Entries)));
    let dirs = old
        .iter()
        .chain(&new)
        .filter(|it| it.kind == FileKind::Directory);
    changes
        .subjects
        .extend(dirs.map(|it| (it.child, Aspect::Location)));
    Ok(())
}

fn add_inode_change(
    changes: &mut Changes,
    write: &Change,
    parents: &HashMap<InodeId, InodeId>,
) -> Read<()> {
    // An inode is unreachable before its entry is added, and after that is removed.
    let (Some(old), Some(new), Some(id)) = (&write.old, &write.new, key::number(&write.key)) else {
        return Ok(());
    };
    let id = InodeId::new(id);
    let (mut old, new) = (InodeRecord::decode(old)?, InodeRecord::decode(new)?);
    let has_other_object = object_details(&old) != object_details(&new);
    // Copy the fields that cached results lack, or in which an older value is only more cautious.
    let pointer = match (&mut old, &new) {
        (InodeRecord::File(old), InodeRecord::File(new)) => {
            old.headers = new.headers.clone();
            old.maybe_link &= new.maybe_link;
            new.parent.as_ref()
        }
        (InodeRecord::Dir(old), InodeRecord::Dir(new)) => {
            if old.origin != new.origin {
                changes.subjects.push((id, Aspect::Location));
            }
            if old.loaded == Loaded::Complete && new.loaded != Loaded::Complete {
                changes.subjects.push((id, Aspect::Entries));
            } else {
                old.loaded = new.loaded.clone();
            }
            (old.children, old.child_totals) = (new.children, new.child_totals);
            old.listed_since = new.listed_since;
            match &new.parent {
                None => return Ok(()),
                pointer => pointer.as_ref(),
            }
        }
        _ => None,
    };
    if old != new || has_other_object {
        let dirs = [pointer.map(|it| it.dir), parents.get(&id).copied()];
        changes.affects_all |= dirs == [None, None];
        let dirs = dirs.into_iter().flatten();
        changes
            .subjects
            .extend(dirs.map(|it| (it, Aspect::Entries)));
    }
    Ok(())
}

/// Returns the fields of a file's object that a status has, but that comparisons ignore.
fn object_details(inode: &InodeRecord) -> Option<(&Option<String>, &Option<Arc<str>>)> {
    let InodeRecord::File(file) = inode else {
        return None;
    };
    (file.version.as_ref()).map(|it| (&it.version_id, &it.storage_class))
}
