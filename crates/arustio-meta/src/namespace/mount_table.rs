//! The mount table: which store is mounted at which path.

use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::meta::credential::Credential;
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::mount::{MountEntry, MountSpec};
use arustio_types::meta::setting::PathConf;
use arustio_types::text::shell_quoted;
use arustio_types::{ContentId, EffectId, ErrorKind, FsPath, InodeId, MountId};

use super::resolve::{self, ResolvedPath};
use super::txn::{Context, Read, Step, Txn};
use super::{
    credential, dentry, directory, inode, pending_ops, pins, settings, tree, uploads, users,
};
use crate::engine::record::{DirRecord, InodeRecord, Loaded};
use crate::engine::{Family, key};

/// The maximum number of mounts in a cluster.
const MAX_MOUNTS: usize = 10_000;
/// The maximum number of unfinished writes and store operations that a forced unmount abandons.
/// With more, the unmount is rejected.
const MAX_ABANDONED: usize = 100_000;
/// The maximum number of abandoned operations that an unmount lists in its outcome. The rest are
/// only counted.
const MAX_ABANDONED_LISTED: usize = 1_000;

fn reject(kind: ErrorKind, path: &FsPath, message: impl Into<String>) -> super::txn::CommandAbort {
    Rejection::on(kind, path, message).into()
}

/// Mounts a store at `spec.path`. Repeating an identical mount succeeds and changes nothing.
pub(crate) fn mount(txn: &mut Txn<'_>, ctx: &Context, spec: &MountSpec) -> Step<Outcome> {
    let mounts = txn.mounts()?;
    if let Some(existing) = mounts.iter().find(|mount| mount.spec.path == spec.path) {
        return already_mounted(existing, spec);
    }
    if mounts.len() >= MAX_MOUNTS {
        let message =
            format!("the limit of {MAX_MOUNTS} mounts has been reached; unmount one first");
        return Err(reject(ErrorKind::NoSpace, &spec.path, message));
    }
    reject_overlap(&mounts, spec)?;
    let resolved = mount_point(txn, ctx, &spec.path)?;
    let id = MountId::new(txn.next_id(|next| &mut next.mount)?);
    if id > ContentId::MAX_MOUNT {
        let message = "this cluster has used all its mount ids; mount the store in a new cluster";
        return Err(reject(ErrorKind::NoSpace, &spec.path, message));
    }
    credential::store(txn, id, &spec.credential)?;
    let entry = MountEntry {
        id,
        generation: 1,
        root: resolved.id,
        last_undone_move: EffectId::new(0),
        spec: without_credential(spec),
    };
    txn.put(Family::Mounts, key::mount(id), &entry);
    let DirRecord {
        attributes, parent, ..
    } = dentry::dir_record(txn, resolved.id)?;
    let record = DirRecord {
        parent,
        mount: Some(id),
        ..inode::new_dir(attributes, ctx.log_index, Loaded::None)
    };
    txn.put_inode(resolved.id, &InodeRecord::Dir(record));
    Ok(Outcome::Mounted {
        entry,
        already: false,
    })
}

fn without_credential(spec: &MountSpec) -> MountSpec {
    MountSpec {
        credential: Credential::Provider,
        ..spec.clone()
    }
}

fn already_mounted(existing: &MountEntry, spec: &MountSpec) -> Step<Outcome> {
    let current = &existing.spec;
    let same = current.uri == spec.uri
        && current.options == spec.options
        && current.readonly == spec.readonly;
    if same {
        return Ok(Outcome::Mounted {
            entry: existing.clone(),
            already: true,
        });
    }
    let message = if current.uri == spec.uri {
        "it is already mounted with different options; change them with arustio fs \
         update-mount, or unmount it first"
            .to_owned()
    } else {
        format!(
            "{} is already mounted here; choose another path, or first run: arustio fs unmount {}",
            current.uri,
            shell_quoted(&current.path)
        )
    };
    Err(reject(ErrorKind::AlreadyExists, &spec.path, message))
}

/// Returns the directory to mount on, creating it if it is missing. Rejects a file or a directory
/// that is not empty.
fn mount_point(txn: &mut Txn<'_>, ctx: &Context, path: &FsPath) -> Step<ResolvedPath> {
    let resolved = match resolve::lookup(txn, path)? {
        Ok(resolved) => resolved,
        Err(missing) => {
            if let Some(mount_ctx) = &missing.dir.mount_ctx {
                pending_ops::await_name(txn, ctx, mount_ctx, path)?;
                // Undoing a pending move from under `path` would put a file into the new mount.
                pending_ops::await_below(txn, ctx, mount_ctx, path)?;
            }
            let count = missing.names.len();
            let mut made = directory::create_missing(txn, ctx, &missing, count, &Loaded::None)?;
            return Ok(made.pop().unwrap_or(missing.dir));
        }
    };
    if let Some(mount_ctx) = &resolved.mount_ctx {
        pending_ops::await_name(txn, ctx, mount_ctx, path)?;
        pending_ops::await_below(txn, ctx, mount_ctx, path)?;
    }
    match resolved.dir() {
        None => {
            let message = "it is a file; mount on a directory or on a path that does not exist";
            Err(reject(ErrorKind::NotADirectory, path, message))
        }
        Some(dir) if dir.children > 0 => {
            let message = "the directory is not empty, and a mount would hide its contents; \
                           choose an empty directory or a path that does not exist";
            Err(reject(ErrorKind::Conflict, path, message))
        }
        Some(_) => Ok(resolved),
    }
}

/// The identity of a mount's store and the key prefix within it, used to detect overlapping mounts.
struct Location<'s> {
    scheme: &'s str,
    authority: &'s str,
    prefix: &'s str,
    endpoint: Option<&'s str>,
    spec: &'s MountSpec,
}

impl<'s> Location<'s> {
    fn of(spec: &'s MountSpec) -> Self {
        let (scheme, rest) = spec.uri.split_once("://").unwrap_or(("", &spec.uri));
        let (authority, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        Self {
            scheme,
            authority,
            prefix: prefix.trim_matches('/'),
            endpoint: spec
                .options
                .get("endpoint")
                .map(|url| url.trim_end_matches('/')),
            spec,
        }
    }

    fn overlaps(&self, other: &Location<'_>) -> bool {
        let same_store = self.scheme == other.scheme
            && self.authority == other.authority
            && self.endpoint == other.endpoint
            && self.spec.shares_host_with(other.spec);
        same_store && (is_within(self.prefix, other.prefix) || is_within(other.prefix, self.prefix))
    }
}

fn is_within(path: &str, ancestor: &str) -> bool {
    ancestor.is_empty()
        || path
            .strip_prefix(ancestor)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Rejects a writable mount that overlaps another writable mount in the same store.
fn reject_overlap(mounts: &[MountEntry], spec: &MountSpec) -> Step<()> {
    let location = Location::of(spec);
    let conflict = mounts.iter().find(|mount| {
        let other = &mount.spec;
        other.path != spec.path
            && !(other.readonly || spec.readonly)
            && location.overlaps(&Location::of(other))
    });
    match conflict {
        None => Ok(()),
        Some(mount) => {
            let message = format!(
                "{} overlaps {}, which is mounted writable at {}; mount one of them read-only \
                 (library: `readonly`, CLI: --read-only)",
                spec.uri, mount.spec.uri, mount.spec.path
            );
            Err(reject(ErrorKind::Conflict, &spec.path, message))
        }
    }
}

fn find_mount(txn: &Txn<'_>, path: &FsPath) -> Step<MountEntry> {
    let mounts = txn.mounts()?;
    let found = mounts.into_iter().find(|mount| mount.spec.path == *path);
    found.ok_or_else(|| {
        let message = "it is not a mount point; run arustio fs list to see the mounts, or \
                       arustio fuse unmount for a local FUSE mount";
        reject(ErrorKind::NotFound, path, message)
    })
}

/// Replaces the options and the credential of an existing mount. Rejects a change of its URI.
pub(crate) fn update(txn: &mut Txn<'_>, spec: &MountSpec) -> Step<Outcome> {
    let mut entry = find_mount(txn, &spec.path)?;
    if entry.spec.uri != spec.uri {
        let message = format!(
            "{} is mounted here; to mount {} instead, unmount it first",
            entry.spec.uri, spec.uri
        );
        return Err(reject(ErrorKind::Unsupported, &spec.path, message));
    }
    reject_overlap(&txn.mounts()?, spec)?;
    credential::store(txn, entry.id, &spec.credential)?;
    // A new generation changes the derived content ids, so blocks cached from the previous store
    // are not reused.
    if !entry.spec.refers_to_same_data(spec) {
        entry.generation += 1;
    }
    entry.spec = without_credential(spec);
    txn.put(Family::Mounts, key::mount(entry.id), &entry);
    Ok(Outcome::Mounted {
        entry,
        already: false,
    })
}

/// Removes a mount and its subtree from the namespace, without changing the store. Unfinished
/// writes, store operations, grants or pins on the mount cause a rejection, unless `force` is set.
pub(crate) fn unmount(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    force: bool,
) -> Step<Outcome> {
    let entry = find_mount(txn, path)?;
    if let Some(inner) = txn
        .mounts()?
        .into_iter()
        .find(|mount| mount.spec.path != *path && mount.spec.path.starts_with(path))
    {
        let inner = inner.spec.path;
        let message = format!(
            "it contains the mount {inner}; first run: arustio fs unmount {quoted}",
            quoted = shell_quoted(&inner)
        );
        return Err(reject(ErrorKind::Conflict, path, message));
    }
    let mut abandoned = abandon(txn, path, &entry, force)?;
    let grant_count = users::delete_grants_on(txn, entry.id)?;
    let pin_count = pins::count_in_mount(txn, ctx.now, entry.id)?;
    if grant_count + pin_count > 0 && !force {
        let message = format!(
            "unmounting would delete the mount's grants ({grant_count}) and pins ({pin_count}) for \
             the whole cluster; for a local directory, run `arustio fuse unmount`, or else force \
             the unmount (library: `force`, CLI: --force)"
        );
        return Err(reject(ErrorKind::Conflict, path, message));
    }
    let upload_count = uploads::delete_in_mount(txn, entry.id)?;
    if upload_count > 0 {
        abandoned.push(format!(
            "multipart uploads ({upload_count} in total), whose parts stay in the store"
        ));
    }
    txn.delete(Family::Mounts, key::mount(entry.id));
    credential::delete(txn, entry.id);
    settings::delete_below(txn, path)?;
    if settings::own(txn, path)?.cache_quota.is_some() {
        settings::change(
            txn,
            ctx,
            path,
            &PathConf::default(),
            &["cache.quota".to_owned()],
        )?;
    }
    pins::delete_if(txn, |pin| pin.mount == entry.id)?;
    empty_mount_point(txn, ctx, path)?;
    Ok(Outcome::Unmounted {
        mount: entry.id,
        abandoned,
    })
}

fn abandon(txn: &mut Txn<'_>, path: &FsPath, entry: &MountEntry, force: bool) -> Step<Vec<String>> {
    let (intents, effects) = pending_ops::list_for_mount(txn, entry.id, MAX_ABANDONED + 1)?;
    let pending_count = intents.len() + effects.len();
    let is_lost = |effect: &Effect| matches!(effect.kind, EffectKind::LostFile { .. });
    if effects.iter().any(is_lost) && !force {
        let message = "some files in the mount were lost from a move; print and dismiss the \
                       reports with `arustio fs pending --settle`, or force the unmount \
                       (library: `force`, CLI: --force)";
        return Err(reject(ErrorKind::Conflict, path, message));
    }
    if pending_count > 0 && !force {
        let message = format!(
            "the mount has unfinished writes or store operations ({pending_count} in total); wait \
             for them (arustio fs pending), or abandon them (library: `force`, CLI: --force)"
        );
        return Err(reject(ErrorKind::Conflict, path, message));
    }
    if pending_count > MAX_ABANDONED {
        let message = "the mount has too many pending operations to abandon in one command; \
                       wait for some of them to complete";
        return Err(reject(ErrorKind::Conflict, path, message));
    }
    let mut lines = Vec::new();
    for intent in &intents {
        lines.push(format!("write of {}", intent.path));
        pending_ops::delete_intent(txn, intent);
    }
    for effect in &effects {
        let target = pending_ops::describe_target(txn, effect)?;
        lines.push(format!("{} on {target}", effect.kind.name()));
        if let EffectKind::DeleteTree { root, .. } = effect.kind {
            tree::discard(txn, root);
        }
        pending_ops::delete_effect(txn, effect);
    }
    if lines.len() > MAX_ABANDONED_LISTED {
        let more = lines.len() - MAX_ABANDONED_LISTED;
        lines.truncate(MAX_ABANDONED_LISTED);
        lines.push(format!("and {more} more"));
    }
    Ok(lines)
}

/// Replaces the mount point with a new, empty directory. The old directory and its subtree are
/// freed incrementally.
fn empty_mount_point(txn: &mut Txn<'_>, ctx: &Context, path: &FsPath) -> Step<()> {
    let Some((old, parent)) = resolve_ignoring_mounts(txn, path)? else {
        return Ok(());
    };
    let attributes = dentry::dir_record(txn, old)?.attributes;
    let record = InodeRecord::Dir(inode::new_dir(attributes, ctx.log_index, Loaded::None));
    let id = txn.next_inode()?;
    match (parent, path.name()) {
        (Some(parent), Some(name)) => {
            dentry::link(txn, parent, name, id, &record, ctx.log_index)?;
            dentry::entries_changed(txn, ctx, parent)?;
        }
        _ => {
            txn.put_inode(id, &record);
            txn.set_root(id);
        }
    }
    tree::discard(txn, old);
    Ok(())
}

/// Returns the inode at `path` and its parent (`None` for the root), or `None` if the path does not
/// exist. Does not read mount records, so it works after the mount's record has been deleted.
pub(crate) fn resolve_ignoring_mounts(
    txn: &Txn<'_>,
    path: &FsPath,
) -> Read<Option<(InodeId, Option<InodeId>)>> {
    let mut cursor = (txn.root()?, None);
    for name in path.components() {
        match txn.dentry(cursor.0, name)? {
            Some(entry) => cursor = (entry.child, Some(cursor.0)),
            None => return Ok(None),
        }
    }
    Ok(Some(cursor))
}

/// Returns all mounts, sorted by path.
pub(crate) fn list(txn: &Txn<'_>) -> Read<Vec<MountEntry>> {
    let mut mounts = txn.mounts()?;
    mounts.sort_by(|a, b| a.spec.path.cmp(&b.spec.path));
    Ok(mounts)
}
