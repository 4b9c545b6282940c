//! Serves read-only queries from the current state. The rules themselves are in the other modules.

mod listing;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::time::Duration;

use arustio_types::access::Permissions;
use arustio_types::meta::FreshnessInfo;
use arustio_types::meta::bulk::BulkClasses;
use arustio_types::meta::command::{PendingOp, Rejection};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::meta::query::{Absent, DetachedFile, MAX_PAGE, Query, QueryResponse, UsagePart};
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::meta::store_access::StoreAccessMode;
use arustio_types::meta::watch::WatchQuery;
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex, MountId, Source, UfsKey};

use super::caller::{Caller, Lookup, admins_only};
use super::detached::{self, DetachedTree};
use super::proof::first_missing;
use super::resolve::{self, MissingPath, MountContext, Resolution, ResolvedPath};
use super::session::locks;
use super::txn::{Read, Txn};
use super::{
    guard, inode, mount_table, nodes, parents, pending_ops, pins, settings, tree, uploads, usage,
};
use crate::engine::record::{IdentityRecord, InodeRecord, Loaded, Record as _};
use crate::engine::{Family, key};
use crate::state_machine::Applied;

/// The maximum number of pending operations that one query reads. If too many belong to mounts of
/// other users, the page is short or empty, and has a cursor.
const MAX_SCANNED_PENDING: usize = 10 * MAX_PAGE;

/// A read-only view of the state for one query: the records, the applied position, the cluster
/// identity and the caller.
#[derive(Debug)]
pub(crate) struct QueryView<'e> {
    pub(crate) txn: Txn<'e>,
    pub(crate) applied: Applied,
    pub(crate) identity: IdentityRecord,
    pub(crate) caller: Caller,
}

/// Checks the caller's access and the query's guards (preconditions on its paths), runs the query
/// and returns its response.
///
/// The match has no default, so a new query does not compile until it states who may see what.
pub(crate) fn query(view: &QueryView<'_>, query: &Query) -> Read<QueryResponse> {
    let QueryView { txn, caller, .. } = view;
    let guards = match query {
        Query::Stat { guards, .. }
        | Query::Watch(WatchQuery { guards, .. })
        | Query::List { guards, .. } => &guards[..],
        _ => &[],
    };
    if !guards.is_empty()
        && let Some(response) = stat_in_parent(view, query, &mut BTreeMap::new())?
    {
        return Ok(response);
    }
    if let Some(rejection) = caller.role_rejection(matches!(query, Query::Identity)) {
        return Ok(QueryResponse::Rejected(rejection).denied());
    }
    if let Some((rejection, hidden)) = guard::first_failure(txn, caller, guards)? {
        return Ok(denied_if(hidden, QueryResponse::Rejected(rejection)));
    }
    match query {
        Query::Stat { path, headers, .. } => {
            on_path(view, path, |found| status_response(view, found, *headers))
        }
        // `Namespace::grant_lease` completes these two responses.
        Query::Watch(WatchQuery { path, .. }) => {
            on_path(view, path, |found| status_response(view, found, false))
        }
        Query::RenewLease { mount } => {
            let hidden = !caller.can_see(*mount);
            Ok(denied_if(hidden, QueryResponse::Lease(None)))
        }
        Query::List {
            path, after, limit, ..
        } => on_path(view, path, |found| {
            listing::page(view, found, after.as_deref(), *limit)
        }),
        Query::Usage { path, after } => on_path(view, path, |found| {
            Ok(QueryResponse::Usage(UsagePart {
                position: view.applied.position.index,
                ..usage::count_part(txn, caller, found, after.as_ref())?
            }))
        }),
        Query::Locate { inode } => locate(view, *inode),
        Query::Mounts => {
            let mut mounts = mount_table::list(txn)?;
            mounts.retain(|mount| caller.can_see(mount.id));
            Ok(QueryResponse::Mounts(mounts))
        }
        Query::OpenMount { mount } => open_mount(view, *mount),
        Query::Conf { path } => conf(view, path),
        Query::Pending { after, limit } => list_pending(view, *after, *limit),
        Query::Uploads(query) => uploads::query(txn, caller, view.applied.time.millis(), query),
        Query::Detached { root, after, limit } => list_detached(view, *root, *after, *limit),
        Query::Lock(query) => locks::query(txn, caller, view.applied.time.millis(), query),
        Query::Locks { cursor } if caller.can_administer() => {
            locks::list(txn, view.applied.time.millis(), cursor).map(QueryResponse::Locks)
        }
        Query::Locks { .. } => Ok(QueryResponse::Rejected(admins_only("list locks")).denied()),
        Query::Pins if caller.can_administer() => Ok(QueryResponse::Pins(pins::list(txn)?)),
        Query::Pins => Ok(QueryResponse::Rejected(admins_only("list pins")).denied()),
        Query::Nodes if caller.can_administer() => Ok(QueryResponse::Nodes(nodes::entries(txn)?)),
        Query::Nodes => Ok(QueryResponse::Rejected(admins_only("list block nodes")).denied()),
        Query::ClusterView => Ok(QueryResponse::ClusterView(nodes::view(txn)?)),
        Query::Identity => Ok(QueryResponse::Identity {
            cluster: view.identity.cluster,
            incarnation: view.identity.incarnation,
            applied: view.applied.position.index,
        }),
    }
}

/// Runs `queries` and returns their responses in order. The parent directory of stats is resolved
/// once, which leaves two record reads per file instead of two per path component.
pub(crate) fn query_batch(view: &QueryView<'_>, queries: &[Query]) -> Read<Vec<QueryResponse>> {
    let mut dirs = BTreeMap::new();
    let respond = |request: &Query| match stat_in_parent(view, request, &mut dirs)? {
        Some(response) => Ok(response),
        None => query(view, request),
    };
    queries.iter().map(respond).collect()
}

/// Serves a stat that has no guards except on its parent directory, which is resolved only if it is
/// not in `dirs`. Returns `None` for any other query, and if a guard fails or an entry is hidden.
fn stat_in_parent(
    view: &QueryView<'_>,
    query: &Query,
    dirs: &mut BTreeMap<FsPath, Resolution>,
) -> Read<Option<QueryResponse>> {
    let QueryView { txn, caller, .. } = view;
    let (path, guards, headers) = match query {
        Query::Stat {
            path,
            guards,
            headers,
        } => (path, guards, *headers),
        Query::Watch(WatchQuery { path, guards, .. }) => (path, guards, false),
        _ => return Ok(None),
    };
    let (Some(parent), Some(name)) = (path.parent(), path.name()) else {
        return Ok(None);
    };
    if caller.role_rejection(false).is_some() || guards.iter().any(|guard| guard.path != parent) {
        return Ok(None);
    }
    let dir = match dirs.entry(parent) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => {
            let dir = caller.find(txn, entry.key())?;
            entry.insert(dir.resolution)
        }
    };
    let Resolution::Exists(dir) = dir else {
        return Ok(None);
    };
    if dir.dir().is_none() || guards.iter().any(|guard| guard.id != dir.file_id()) {
        return Ok(None);
    }
    if let Some(resolved) = caller.child(txn, dir, name)? {
        return status_response(view, resolved, headers).map(Some);
    }
    if caller.is_masked(dir) || txn.dentry(dir.id, name)?.is_some() {
        return Ok(None);
    }
    let missing = MissingPath {
        dir: dir.clone(),
        names: vec![name.to_owned()],
    };
    absent_response(view, &missing, false).map(Some)
}

fn denied_if(hidden: bool, response: QueryResponse) -> QueryResponse {
    if hidden { response.denied() } else { response }
}

/// Resolves `path` as the caller sees it. Returns the response of `respond` if it exists.
fn on_path(
    view: &QueryView<'_>,
    path: &FsPath,
    respond: impl FnOnce(ResolvedPath) -> Read<QueryResponse>,
) -> Read<QueryResponse> {
    let Lookup { resolution, hidden } = view.caller.find(&view.txn, path)?;
    match resolution {
        Resolution::Exists(resolved) => respond(resolved),
        Resolution::Blocked(file) => Ok(QueryResponse::Rejected(resolve::not_a_directory(
            path, &file,
        ))),
        Resolution::MissingPath(missing) => absent_response(view, &missing, hidden),
    }
}

/// Returns the response for a path that does not exist, or that is `hidden` from the caller.
fn absent_response(
    view: &QueryView<'_>,
    missing: &MissingPath,
    hidden: bool,
) -> Read<QueryResponse> {
    let conf = if hides_settings(view, missing, hidden) {
        settings::effective(&view.txn, &missing.dir.path)?
    } else {
        settings::effective(&view.txn, &first_missing(missing)?)?
    };
    let conf = with_mount_overrides(conf, &missing.dir);
    let is_final = missing.dir.is_immutable()
        && missing
            .dir
            .dir()
            .is_some_and(|dir| dir.loaded == Loaded::Complete);
    let mount = missing.dir.mount_ctx.as_ref().map(MountContext::id);
    let is_current = (conf.sync_interval).is_none_or(|it| it.max_age() == Some(Duration::ZERO));
    // A writer that has died may have stored the object, which a check then publishes.
    let is_claimed = match &missing.dir.mount_ctx {
        Some(mount_ctx) if !hidden && !is_current => {
            let pending_op =
                pending_ops::covering_path(&view.txn, mount_ctx, &first_missing(missing)?)?;
            matches!(pending_op, Some(PendingOp::Intent(_)))
        }
        _ => false,
    };
    let absent = QueryResponse::Absent(Absent {
        dir: missing.dir.path.clone(),
        dir_inode: missing.dir.id,
        mount: mount.filter(|_| !is_final),
        name: missing.name().to_owned(),
        position: view.applied.position.index,
        interval: conf.effective_sync_interval(),
        age: None,
        unloaded_since: missing.dir.unloaded_since(),
        expired_before: LogIndex::default(),
        checks_each_use: is_current || is_claimed,
    });
    Ok(denied_if(hidden, absent))
}

/// Returns `conf` with the settings that the mount of `resolved` determines: the metadata of an
/// immutable store never expires.
fn with_mount_overrides(mut conf: PathConf, resolved: &ResolvedPath) -> PathConf {
    if resolved.is_immutable() {
        conf.sync_interval = Some(SyncInterval::Never);
    }
    conf
}

/// Returns whether the caller may see only the settings that a missing path inherits from its
/// deepest existing directory.
fn hides_settings(view: &QueryView<'_>, missing: &MissingPath, hidden: bool) -> bool {
    hidden || view.caller.is_masked(&missing.dir)
}

fn conf(view: &QueryView<'_>, path: &FsPath) -> Read<QueryResponse> {
    let txn = &view.txn;
    let mut own = settings::own(txn, path)?;
    let mut source = path.clone();
    let mut hidden = false;
    let lookup = view.caller.find(txn, path)?;
    if !view.caller.is_admin()
        && let Resolution::MissingPath(missing) = &lookup.resolution
        && hides_settings(view, missing, lookup.hidden)
    {
        own = PathConf::default();
        source = missing.dir.path.clone();
        hidden = lookup.hidden;
    }
    let deepest = lookup.resolution.deepest();
    let mut origins = settings::origins(txn, &source)?;
    origins.retain(|origin| !(deepest.is_immutable() && origin.key == "sync.interval"));
    let conf = QueryResponse::Conf {
        own,
        effective: with_mount_overrides(settings::effective(txn, &source)?, deepest),
        origins,
    };
    Ok(denied_if(hidden, conf))
}

fn locate(view: &QueryView<'_>, inode: InodeId) -> Read<QueryResponse> {
    let QueryView { txn, caller, .. } = view;
    let hidden = || QueryResponse::Rejected(parents::no_such_directory(inode)).denied();
    match parents::path_of(txn, inode)? {
        Ok(path) => match caller.find(txn, &path)?.resolution {
            Resolution::Exists(resolved) => status_response(view, resolved, false),
            Resolution::MissingPath(_) | Resolution::Blocked(_) => Ok(hidden()),
        },
        Err(rejection) if rejection.kind == ErrorKind::NotFound || caller.is_admin() => {
            Ok(QueryResponse::Rejected(rejection))
        }
        Err(too_long) => match parents::mount_of(txn, inode)? {
            Some(mount) if caller.can_see(mount) => Ok(QueryResponse::Rejected(too_long)),
            _ => Ok(hidden()),
        },
    }
}

fn status_response(
    view: &QueryView<'_>,
    resolved: ResolvedPath,
    with_headers: bool,
) -> Read<QueryResponse> {
    let conf = settings::effective(&view.txn, &resolved.path)?;
    let conf = with_mount_overrides(conf, &resolved);
    let mut status = inode::status(&resolved, &conf, view.identity.incarnation);
    if let Some(file) = resolved.file().filter(|_| with_headers) {
        status.headers = inode::headers_of(file)?.map(Into::into);
    }
    status.freshness = Some(FreshnessInfo {
        interval: conf.effective_sync_interval(),
        extended_interval: conf.sync_interval.is_none().then_some(Duration::ZERO),
        bulk: BulkClasses::default(),
        refresh_ahead: false,
        listing_age: None,
        age: None,
        dir: resolved.parent,
        names_ttl: conf.names_ttl.unwrap_or_default(),
        append_delay: conf.append_delay.unwrap_or_default(),
        read_only: resolved.mount_ctx.is_some_and(|mount_ctx| {
            mount_ctx.entry.spec.readonly || !view.caller.can_write(mount_ctx.id())
        }),
    });
    Ok(QueryResponse::Status(status))
}

fn page_size(limit: usize) -> usize {
    limit.clamp(1, MAX_PAGE)
}

/// Returns a mount's entry without its secrets. The server, which holds the cluster key, decrypts
/// the stored credential separately.
fn open_mount(view: &QueryView<'_>, mount: MountId) -> Read<QueryResponse> {
    Ok(match view.txn.mount(mount)? {
        Some(entry) if view.caller.can_see(mount) => QueryResponse::OpenedMount {
            entry,
            secrets: SecretOptions::default(),
            mode: StoreAccessMode::default(),
        },
        entry => {
            let message = format!("mount {mount} no longer exists; look up the path again");
            let stale = QueryResponse::Rejected(Rejection::new(ErrorKind::Stale, message));
            denied_if(entry.is_some(), stale)
        }
    })
}

/// Returns a page of the pending operations that follow `after`: first intents, then effects, each
/// oldest first. It omits the operations on mounts that the caller cannot write to.
fn list_pending(
    view: &QueryView<'_>,
    after: Option<PendingOp>,
    limit: usize,
) -> Read<QueryResponse> {
    let limit = page_size(limit);
    let mut intents = Vec::new();
    let mut effects = Vec::new();
    let mut next = None;
    let (first_intent, first_effect) = match after {
        None => (Some(0), Some(0)),
        Some(PendingOp::Intent(id)) => (id.get().checked_add(1), Some(0)),
        Some(PendingOp::Effect(id)) => (None, id.get().checked_add(1)),
    };
    let mut scanned = 0;
    for (family, first) in [
        (Family::Intents, first_intent),
        (Family::Effects, first_effect),
    ] {
        let Some(first) = first.filter(|_| next.is_none()) else {
            continue;
        };
        let mut visit = |_: &[u8], value: &[u8]| {
            let id = if family == Family::Intents {
                let mut intent = Intent::decode(value)?;
                intent.headers = None;
                let id = PendingOp::Intent(intent.id);
                intents.extend(view.caller.can_write(intent.mount).then_some(intent));
                id
            } else {
                let effect = Effect::decode(value)?;
                let id = PendingOp::Effect(effect.id);
                effects.extend(view.caller.can_write(effect.mount).then_some(effect));
                id
            };
            scanned += 1;
            if intents.len() + effects.len() < limit
                && scanned < MAX_SCANNED_PENDING
                && !view.txn.is_step_complete()
            {
                return Ok(ControlFlow::Continue(()));
            }
            next = Some(id);
            Ok(ControlFlow::Break(()))
        };
        let start = key::pending_op(first);
        (view.txn).each(
            family,
            key::RECORDS,
            &start,
            MAX_SCANNED_PENDING,
            &mut visit,
        )?;
    }
    Ok(QueryResponse::Pending {
        intents,
        effects,
        now: view.applied.time.millis(),
        next,
    })
}

/// Returns whether the caller can write to the mount of the detached tree at `root`.
fn may_delete_tree(view: &QueryView<'_>, prefix: &UfsKey, root: InodeId) -> Read<bool> {
    let Permissions::Mounts(mounts) = &view.caller.permissions else {
        return Ok(true);
    };
    for mount in mounts.keys().filter(|mount| view.caller.can_write(**mount)) {
        if pending_ops::deletes_tree(&view.txn, *mount, prefix, root)? {
            return Ok(true);
        }
    }
    Ok(false)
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
    let prefix = match tree.prefix {
        Some(prefix) if may_delete_tree(view, &prefix, root)? => prefix,
        prefix => {
            let message = "the tree no longer exists; its deletion has completed";
            let missing = QueryResponse::Rejected(Rejection::new(ErrorKind::NotFound, message));
            return Ok(denied_if(prefix.is_some(), missing));
        }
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
        let source = detached::source_of(&record, &prefix, &node.relative);
        files.push(detached_file(node.id, &record, source));
        if files.len() == limit {
            break;
        }
    }
    if files.len() < limit && after != Some(root) {
        let record = txn.linked_inode(root)?;
        let source = detached::source_of(&record, &prefix, "");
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
