//! Questions and answers, from the state as it is. No rule lives here.

use std::ops::ControlFlow;

use arustio_types::meta::Freshness;
use arustio_types::meta::command::{PendingOp, Rejection};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::intent::Intent;
use arustio_types::meta::query::{Absent, DetachedFile, MAX_PAGE, Query, QueryResponse, UsagePart};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId, Source, UfsKey};

use super::detached::Detached;
use super::proof::first_missing;
use super::resolve::{self, Found, Missing, MountContext};
use super::txn::{Read, Txn};
use super::{effect, guard, inode, listing, mount_table, nodes, parents, settings, tree, usage};
use crate::engine::record::{IdentityRecord, InodeRecord, Record};
use crate::engine::{Family, key};
use crate::state_machine::Applied;

/// What a question needs beside the records.
#[derive(Debug)]
pub(crate) struct View<'e> {
    pub(crate) txn: Txn<'e>,
    pub(crate) applied: Applied,
    pub(crate) identity: IdentityRecord,
}

/// Answers a question.
pub(crate) fn query(view: &View<'_>, query: &Query) -> Read<QueryResponse> {
    if let Query::Stat { guards, .. } | Query::List { guards, .. } = query
        && let Some(refusal) = guard::first_failure(&view.txn, guards)?
    {
        return Ok(QueryResponse::Rejected(refusal));
    }
    match query {
        Query::Stat { path, .. } => stat(view, path),
        Query::List {
            path, after, limit, ..
        } => listing::page(view, path, after.as_deref(), *limit),
        Query::Locate { directory } => match parents::path_of(&view.txn, *directory)? {
            Ok(path) => stat(view, &path),
            Err(refusal) => Ok(QueryResponse::Rejected(refusal)),
        },
        Query::Mounts => Ok(QueryResponse::Mounts(mount_table::list(&view.txn)?)),
        Query::OpenMount { mount } => open_mount(view, *mount),
        Query::Conf { path } => Ok(QueryResponse::Conf {
            own: settings::own(&view.txn, path)?,
            effective: settings::effective(&view.txn, path)?,
            origins: settings::origins(&view.txn, path)?,
        }),
        Query::Pending { after, limit } => pending(view, *after, *limit),
        Query::Detached { root, after, limit } => detached(view, *root, *after, *limit),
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

fn stat(view: &View<'_>, path: &FsPath) -> Read<QueryResponse> {
    Ok(match resolve::find(&view.txn, path)? {
        Found::Here(place) => {
            let conf = settings::effective(&view.txn, path)?;
            let mut status = inode::status(&place, &conf, view.identity.incarnation);
            status.freshness = Some(Freshness {
                interval: conf.effective_sync_interval(),
                age: None,
                dir: place.parent,
                names_ttl: conf.names_ttl.unwrap_or_default(),
                append_delay: conf.append_delay.unwrap_or_default(),
                read_only: place.under.is_some_and(|under| under.entry.spec.readonly),
            });
            QueryResponse::Status(status)
        }
        Found::Missing(missing) => absent(view, &missing)?,
        Found::Blocked(file) => QueryResponse::Rejected(resolve::blocked(path, &file)),
    })
}

fn usage(view: &View<'_>, path: &FsPath, after: Option<&FsPath>) -> Read<QueryResponse> {
    Ok(match resolve::find(&view.txn, path)? {
        Found::Here(place) => QueryResponse::Usage(UsagePart {
            position: view.applied.position.index,
            ..usage::part(&view.txn, place, after)?
        }),
        Found::Missing(missing) => absent(view, &missing)?,
        Found::Blocked(file) => QueryResponse::Rejected(resolve::blocked(path, &file)),
    })
}

pub(super) fn absent(view: &View<'_>, missing: &Missing) -> Read<QueryResponse> {
    let conf = settings::effective(&view.txn, &first_missing(missing)?)?;
    Ok(QueryResponse::Absent(Absent {
        dir: missing.dir.path.clone(),
        dir_inode: missing.dir.id,
        mount: missing.dir.under.as_ref().map(MountContext::id),
        name: missing.name().to_owned(),
        position: view.applied.position.index,
        interval: Some(conf.effective_sync_interval()),
    }))
}

fn page_size(limit: usize) -> usize {
    limit.clamp(1, MAX_PAGE)
}

/// The secrets are left out: whoever holds the cluster key opens the sealed credential.
fn open_mount(view: &View<'_>, mount: MountId) -> Read<QueryResponse> {
    Ok(match view.txn.mount(mount)? {
        Some(entry) => QueryResponse::OpenedMount {
            entry,
            secrets: SecretOptions::default(),
        },
        None => QueryResponse::Rejected(Rejection::new(
            ErrorKind::Stale,
            format!("mount {mount} is gone; look the path up again"),
        )),
    })
}

/// Intents first, then effects, each oldest first.
fn pending(view: &View<'_>, after: Option<PendingOp>, limit: usize) -> Read<QueryResponse> {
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
    let room = limit - intents.len();
    if room > 0 {
        let start = match after {
            Some(PendingOp::Effect(id)) => id.get() + 1,
            _ => 0,
        };
        effects = page_of(view, Family::Effects, start, room)?;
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

fn page_of<R: Record>(view: &View<'_>, family: Family, start: u64, limit: usize) -> Read<Vec<R>> {
    let txn = &view.txn;
    txn.records(family, key::RECORDS, &key::pending_op(start), limit)
}

/// Objects of a detached tree, those in a directory before its marker, the root's last.
fn detached(
    view: &View<'_>,
    root: InodeId,
    after: Option<InodeId>,
    limit: usize,
) -> Read<QueryResponse> {
    let txn = &view.txn;
    let Some(prefix) = prefix_of(view, root)? else {
        let message = "this tree is gone; the removal has ended";
        return Ok(QueryResponse::Rejected(Rejection::new(
            ErrorKind::NotFound,
            message,
        )));
    };
    let limit = page_size(limit);
    let mut files = Vec::new();
    let mut passed = after.is_none();
    let freed = Detached::load(txn, root)?.freed;
    for node in tree::walk_after(txn, root, freed.as_deref())? {
        let node = node?;
        if !passed {
            passed = after == Some(node.id);
            continue;
        }
        let record = txn.named_inode(node.id)?;
        let source = effect::detached_source(&record, &prefix, &node.relative);
        files.push(detached_file(node.id, &record, source));
        if files.len() == limit {
            break;
        }
    }
    if files.len() < limit && after != Some(root) {
        let record = txn.named_inode(root)?;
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

fn prefix_of(view: &View<'_>, root: InodeId) -> Read<Option<UfsKey>> {
    if let Some(prefix) = Detached::load(&view.txn, root)?.prefix {
        return Ok(Some(prefix));
    }
    // A tree that an earlier release detached.
    let mut found = None;
    let all = key::RECORDS;
    view.txn
        .each(Family::Effects, all, all, usize::MAX, &mut |_, value| {
            let effect = Effect::decode_stored(value)?;
            if let EffectKind::DeleteTree { prefix, root: own } = effect.kind
                && own == root
            {
                found = Some(prefix);
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
    Ok(found)
}
