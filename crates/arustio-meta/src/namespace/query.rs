//! Serves read-only queries from the current state. The rules themselves are in the other modules.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use arustio_types::meta::Freshness;
use arustio_types::meta::command::{PendingOp, Rejection};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::meta::query::{Absent, DetachedFile, MAX_PAGE, Query, QueryResponse, UsagePart};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId, Source};

use super::detached::DetachedTree;
use super::proof::first_missing;
use super::resolve::{self, MissingPath, MountContext, Resolution, ResolvedPath};
use super::txn::{Read, Txn};
use super::{effect, guard, inode, listing, mount_table, nodes, parents, settings, tree, usage};
use crate::engine::record::{IdentityRecord, InodeRecord, Record};
use crate::engine::{Family, key};
use crate::state_machine::Applied;

/// A read-only view of the state for one query: the records, the applied position and the cluster
/// identity.
#[derive(Debug)]
pub(crate) struct QueryView<'e> {
    pub(crate) txn: Txn<'e>,
    pub(crate) applied: Applied,
    pub(crate) identity: IdentityRecord,
}

/// Checks a query's guards (preconditions on its paths), runs it and returns its response.
pub(crate) fn query(view: &QueryView<'_>, query: &Query) -> Read<QueryResponse> {
    if let Query::Stat { guards, .. } | Query::List { guards, .. } = query
        && let Some(rejection) = guard::first_failure(&view.txn, guards)?
    {
        return Ok(QueryResponse::Rejected(rejection));
    }
    match query {
        Query::Stat { path, .. } => stat(view, path),
        Query::List {
            path, after, limit, ..
        } => listing::page(view, path, after.as_deref(), *limit),
        Query::Locate { directory } => match parents::path_of(&view.txn, *directory)? {
            Ok(path) => stat(view, &path),
            Err(rejection) => Ok(QueryResponse::Rejected(rejection)),
        },
        Query::Mounts => Ok(QueryResponse::Mounts(mount_table::list(&view.txn)?)),
        Query::OpenMount { mount } => open_mount(view, *mount),
        Query::Conf { path } => Ok(QueryResponse::Conf {
            own: settings::own(&view.txn, path)?,
            effective: settings::effective(&view.txn, path)?,
            origins: settings::origins(&view.txn, path)?,
        }),
        Query::Pending { after, limit } => list_pending(view, *after, *limit),
        Query::Detached { root, after, limit } => list_detached(view, *root, *after, *limit),
        Query::Usage { path, after } => usage(view, path, after.as_ref()),
        Query::Nodes => Ok(QueryResponse::Nodes(nodes::entries(&view.txn)?)),
        Query::ClusterView => Ok(QueryResponse::ClusterView(nodes::view(&view.txn)?)),
        Query::Identity => Ok(QueryResponse::Identity {
            cluster: view.identity.cluster,
            incarnation: view.identity.incarnation,
            applied: view.applied.position.index,
        }),
    }
}

/// Runs `queries` and returns their responses in order. The parent directory of unguarded stats is
/// resolved once, which leaves two record reads per file instead of two per path component.
pub(crate) fn query_batch(view: &QueryView<'_>, queries: &[Query]) -> Read<Vec<QueryResponse>> {
    let mut dirs = BTreeMap::new();
    let respond = |request: &Query| {
        if let Query::Stat { path, guards } = request
            && guards.is_empty()
            && let (Some(parent), Some(name)) = (path.parent(), path.name())
        {
            let dir = match dirs.entry(parent) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let dir = resolve::find(&view.txn, entry.key())?;
                    entry.insert(dir)
                }
            };
            if let Resolution::Exists(dir) = dir
                && dir.dir().is_some()
                && let Some(resolved) = resolve::child(&view.txn, dir, name)?
            {
                return status_response(view, resolved);
            }
        }
        query(view, request)
    };
    queries.iter().map(respond).collect()
}

fn stat(view: &QueryView<'_>, path: &FsPath) -> Read<QueryResponse> {
    Ok(match resolve::find(&view.txn, path)? {
        Resolution::Exists(resolved) => status_response(view, resolved)?,
        Resolution::MissingPath(missing) => absent_response(view, &missing)?,
        Resolution::Blocked(file) => QueryResponse::Rejected(resolve::not_a_directory(path, &file)),
    })
}

fn status_response(view: &QueryView<'_>, resolved: ResolvedPath) -> Read<QueryResponse> {
    let conf = settings::effective(&view.txn, &resolved.path)?;
    let mut status = inode::status(&resolved, &conf, view.identity.incarnation);
    status.freshness = Some(Freshness {
        interval: conf.effective_sync_interval(),
        age: None,
        dir: resolved.parent,
        names_ttl: conf.names_ttl.unwrap_or_default(),
        append_delay: conf.append_delay.unwrap_or_default(),
        read_only: resolved
            .mount_ctx
            .is_some_and(|mount_ctx| mount_ctx.entry.spec.readonly),
    });
    Ok(QueryResponse::Status(status))
}

fn usage(view: &QueryView<'_>, path: &FsPath, after: Option<&FsPath>) -> Read<QueryResponse> {
    Ok(match resolve::find(&view.txn, path)? {
        Resolution::Exists(resolved) => QueryResponse::Usage(UsagePart {
            position: view.applied.position.index,
            ..usage::count_part(&view.txn, resolved, after)?
        }),
        Resolution::MissingPath(missing) => absent_response(view, &missing)?,
        Resolution::Blocked(file) => QueryResponse::Rejected(resolve::not_a_directory(path, &file)),
    })
}

pub(super) fn absent_response(view: &QueryView<'_>, missing: &MissingPath) -> Read<QueryResponse> {
    let conf = settings::effective(&view.txn, &first_missing(missing)?)?;
    Ok(QueryResponse::Absent(Absent {
        dir: missing.dir.path.clone(),
        dir_inode: missing.dir.id,
        mount: missing.dir.mount_ctx.as_ref().map(MountContext::id),
        name: missing.name().to_owned(),
        position: view.applied.position.index,
        interval: conf.effective_sync_interval(),
    }))
}

fn page_size(limit: usize) -> usize {
    limit.clamp(1, MAX_PAGE)
}

/// Returns a mount's entry without its secrets. The server, which holds the cluster key, decrypts
/// the stored credential separately.
fn open_mount(view: &QueryView<'_>, mount: MountId) -> Read<QueryResponse> {
    Ok(match view.txn.mount(mount)? {
        Some(entry) => QueryResponse::OpenedMount {
            entry,
            secrets: SecretOptions::default(),
        },
        None => QueryResponse::Rejected(Rejection::new(
            ErrorKind::Stale,
            format!("mount {mount} no longer exists; look up the path again"),
        )),
    })
}

/// Returns a page of the pending operations that follow `after`: first intents (unfinished writes),
/// then effects (changes that a store still needs), each oldest first.
fn list_pending(
    view: &QueryView<'_>,
    after: Option<PendingOp>,
    limit: usize,
) -> Read<QueryResponse> {
    let limit = page_size(limit);
    let (mut intents, mut effects) = (Vec::new(), Vec::new());
    let start = match after {
        Some(PendingOp::Effect(_)) => None,
        Some(PendingOp::Intent(id)) => Some(id.get() + 1),
        None => Some(0),
    };
    if let Some(start) = start {
        intents = page_of(view, Family::Intents, start, limit)?;
    }
    let remaining = limit - intents.len();
    if remaining > 0 {
        let start = match after {
            Some(PendingOp::Effect(id)) => id.get() + 1,
            _ => 0,
        };
        effects = page_of(view, Family::Effects, start, remaining)?;
    }
    let full = intents.len() + effects.len() == limit;
    let last_intent = intents
        .last()
        .map(|last: &Intent| PendingOp::Intent(last.id));
    let last_effect = effects
        .last()
        .map(|last: &Effect| PendingOp::Effect(last.id));
    Ok(QueryResponse::Pending {
        intents,
        effects,
        now: view.applied.time.millis(),
        next: last_effect.or(last_intent).filter(|_| full),
    })
}

fn page_of<R: Record>(
    view: &QueryView<'_>,
    family: Family,
    start: u64,
    limit: usize,
) -> Read<Vec<R>> {
    let txn = &view.txn;
    txn.records(family, key::RECORDS, &key::pending_op(start), limit)
}

/// Returns a page of the objects of the unlinked directory tree at `root`. A directory's contents
/// come before the marker object that represents the directory, and the root comes last.
fn list_detached(
    view: &QueryView<'_>,
    root: InodeId,
    after: Option<InodeId>,
    limit: usize,
) -> Read<QueryResponse> {
    let txn = &view.txn;
    let tree = DetachedTree::load(txn, root)?;
    let Some(prefix) = tree.prefix else {
        let message = "the tree no longer exists; its deletion has completed";
        return Ok(QueryResponse::Rejected(Rejection::new(
            ErrorKind::NotFound,
            message,
        )));
    };
    let limit = page_size(limit);
    let mut files = Vec::new();
    let mut past_cursor = after.is_none();
    for node in tree::walk_after(txn, root, tree.last_freed.as_deref())? {
        let node = node?;
        if !past_cursor {
            past_cursor = after == Some(node.id);
            continue;
        }
        let record = txn.linked_inode(node.id)?;
        let source = effect::detached_source(&record, &prefix, &node.relative);
        files.push(detached_file(node.id, &record, source));
        if files.len() == limit {
            break;
        }
    }
    if files.len() < limit && after != Some(root) {
        let record = txn.linked_inode(root)?;
        let source = effect::detached_source(&record, &prefix, "");
        files.push(detached_file(root, &record, source));
    }
    let last = files.last().map(|file| file.inode);
    let next = last.filter(|last| files.len() == limit && *last != root);
    Ok(QueryResponse::Detached {
        files,
        next,
        incarnation: view.identity.incarnation,
    })
}

fn detached_file(inode: InodeId, record: &InodeRecord, source: Option<Source>) -> DetachedFile {
    let file = match record {
        InodeRecord::File(file) => Some(file),
        InodeRecord::Dir(_) => None,
    };
    DetachedFile {
        inode,
        source,
        size: file.map_or(0, |file| file.size),
        content: file.and_then(|file| file.content),
        block_size: file.and_then(|file| file.block_size),
    }
}
