//! Pending operations (intents and effects): which session holds them, which keys they cover, and
//! which commands must wait for them.
//!
//! An intent or effect shares the lease of the session that holds it. It can be taken over once
//! that lease has expired and no in-doubt request can still reach the store. The same two
//! conditions fence off the requests and commands of a superseded holder.
//!
//! An intent covers its key only while it has a claim. The others have an index of their own.

use std::time::Duration;

use arustio_types::meta::command::{Outcome, PendingOn, PendingOp, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind, HELD_REASON, ObjectRename, TreeRename};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::{EffectId, ErrorKind, FsPath, InodeId, IntentId, MountId, SessionId, UfsKey};

use super::resolve::MountContext;
use super::session;
use super::txn::{Context, Read, Step, Txn};
use crate::engine::{Family, key};
use crate::error::StateMachineError;
use crate::mutation::Mutation;

/// The maximum time for which an object store request that got no response could still take effect.
/// The value covers the session lease, the 15 minutes after which S3 rejects a signed request, and
/// twice the clock skew.
const MAX_IN_DOUBT: Duration = Duration::from_secs(20 * 60);

// ---------- storage ----------

/// Stores `intent`. If its hold has changed, the caller must have deleted the previous record.
pub(crate) fn put_intent(txn: &mut Txn<'_>, intent: &Intent) {
    txn.put(Family::Intents, key::pending_op(intent.id.get()), intent);
    txn.put_raw(Family::Intents, intent_index_key(intent), Vec::new());
}

pub(crate) fn delete_intent(txn: &mut Txn<'_>, intent: &Intent) {
    txn.delete(Family::Intents, key::pending_op(intent.id.get()));
    txn.delete(Family::Intents, intent_index_key(intent));
}

/// Returns the key of the index entry by which `intent` is found from its object key.
pub(crate) fn intent_index_key(intent: &Intent) -> Vec<u8> {
    let id = intent.id.get();
    let dir = match intent.hold {
        PathHold::Claimed => return key::pending_op_by_key(intent.mount, &intent.key, id),
        PathHold::Unclaimed => None,
        PathHold::Reserved(dir) => Some(dir),
    };
    let mut index_key = key::unclaimed_in(intent.mount, &intent.key, dir);
    index_key.extend(id.to_be_bytes());
    index_key
}

/// Records and returns a new effect, which the caller's session is to execute.
pub(crate) fn new_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    kind: EffectKind,
) -> Read<Effect> {
    let effect = Effect {
        id: EffectId::new(txn.next_id(|next| &mut next.effect)?),
        mount,
        kind,
        executor: ctx.session,
        in_doubt_until: 0,
        recorded_at: ctx.log_index,
        recorded_time: ctx.time,
        last_error: None,
        held: false,
    };
    put_effect(txn, &effect);
    Ok(effect)
}

/// Records a report that a file's object disappeared from the store after the file's rename had
/// been acknowledged. If the mount already has the maximum number of reports, increments a counter
/// in the newest report instead.
pub(crate) fn report_lost_file(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    old_path: FsPath,
    new_path: FsPath,
    reason: &str,
) -> Read<()> {
    let limit = ctx.limits.max_lost_files;
    let reports = txn.keys(Family::Effects, &key::lost_files(mount), limit)?;
    if let Some(id) = reports
        .get(limit - 1)
        .and_then(|index_key| key::last_number(index_key))
        && let Some(mut report) = txn.effect(EffectId::new(id))?
        && let EffectKind::LostFile { others, .. } = &mut report.kind
    {
        *others = others.saturating_add(1);
        put_effect(txn, &report);
        return Ok(());
    }
    let kind = EffectKind::LostFile {
        old_path,
        new_path,
        others: 0,
    };
    let mut report = new_effect(txn, ctx, mount, kind)?;
    report.executor = SessionId::new(0);
    report.last_error = Some(reason.to_owned());
    put_effect(txn, &report);
    Ok(())
}

pub(crate) fn put_effect(txn: &mut Txn<'_>, effect: &Effect) {
    txn.put(Family::Effects, key::pending_op(effect.id.get()), effect);
    for index_key in index_keys(effect) {
        txn.put_raw(Family::Effects, index_key, Vec::new());
    }
}

pub(crate) fn delete_effect(txn: &mut Txn<'_>, effect: &Effect) {
    txn.delete(Family::Effects, key::pending_op(effect.id.get()));
    if matches!(
        effect.kind,
        EffectKind::Delete { .. } | EffectKind::Rename(_)
    ) {
        txn.delete(Family::Jobs, key::undo_record(effect.id));
    }
    for index_key in index_keys(effect) {
        txn.delete(Family::Effects, index_key);
    }
}

/// Returns the keys of the index entries for an effect. The index is used to look up effects by the
/// object key or prefix that they apply to.
pub(crate) fn index_keys(effect: &Effect) -> Vec<Vec<u8>> {
    let mount = effect.mount;
    let id = effect.id.get();
    match &effect.kind {
        EffectKind::Delete { key, .. } | EffectKind::PutMarker { key, .. } => {
            vec![key::pending_op_by_key(mount, key, id)]
        }
        EffectKind::LostFile { .. } => vec![key::lost_file(mount, id)],
        EffectKind::DeleteTree { prefix, .. } => vec![key::tree_op_by_prefix(mount, prefix, id)],
        EffectKind::RenameTree(tree) => vec![
            key::tree_op_by_prefix(mount, &tree.from, id),
            key::tree_op_by_prefix(mount, &tree.to, id),
        ],
        EffectKind::Rename(ObjectRename { from, to, .. }) => {
            vec![
                key::pending_op_by_key(mount, from, id),
                key::pending_op_by_key(mount, to, id),
            ]
        }
    }
}

// ---------- conflicts ----------

/// Returns an unfinished write or store operation that covers `path`, if any: one on its file key,
/// on its directory key, or on a tree that contains it.
pub(crate) fn covering_path(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Read<Option<PendingOp>> {
    let relative = mount_ctx.relative(path);
    let mount = mount_ctx.id();
    let keys = [relative.to_owned(), format!("{relative}/")];
    for exact in &keys {
        let prefix = key::pending_ops_on_key(mount, exact);
        if let Some(id) = first_id(txn, Family::Intents, &prefix)? {
            return Ok(Some(PendingOp::Intent(IntentId::new(id))));
        }
        if let Some(id) = first_id(txn, Family::Effects, &prefix)? {
            return Ok(Some(PendingOp::Effect(EffectId::new(id))));
        }
    }
    let trees = enclosing_tree_effects(txn, mount_ctx, path)?;
    Ok(trees.first().map(|effect| PendingOp::Effect(effect.id)))
}

/// Aborts the command with `Outcome::Pending` if a writer has reserved `path`, whose parent is `dir`.
pub(crate) fn await_reservation(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    dir: InodeId,
    path: &FsPath,
) -> Step<()> {
    let index = key::unclaimed_in(mount_ctx.id(), &mount_ctx.file_key(path), Some(dir));
    match first_id(txn, Family::Intents, &index)? {
        Some(id) => Err(pending_outcome(txn, ctx, PendingOp::Intent(IntentId::new(id)))?.into()),
        None => Ok(()),
    }
}

/// Returns `true` if a write under `dir` has an intent but no claim.
pub(crate) fn has_unclaimed_below(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    dir: &FsPath,
) -> Read<bool> {
    let index = key::unclaimed_under(mount_ctx.id(), mount_ctx.dir_key(dir).as_str());
    Ok(first_id(txn, Family::Intents, &index)?.is_some())
}

/// Returns the write that has claimed exactly this object key, if any.
pub(crate) fn intent_on_key(txn: &Txn<'_>, mount: MountId, key: &UfsKey) -> Read<Option<Intent>> {
    let prefix = key::pending_ops_on_key(mount, key.as_str());
    let id = first_id(txn, Family::Intents, &prefix)?;
    id.map_or(Ok(None), |id| txn.intent(IntentId::new(id)))
}

/// Returns `true` if an effect is pending on exactly this object key.
pub(crate) fn has_effect(txn: &Txn<'_>, mount: MountId, key: &UfsKey) -> Read<bool> {
    let prefix = key::pending_ops_on_key(mount, key.as_str());
    Ok(first_id(txn, Family::Effects, &prefix)?.is_some())
}

/// Returns the first effect that is pending on exactly this object key, and the first on each tree
/// that contains it.
pub(crate) fn effects_on_key(txn: &Txn<'_>, mount: MountId, key: &UfsKey) -> Read<Vec<EffectId>> {
    let key = key.as_str();
    let trees = enclosing_trees(txn, mount, key)?.into_iter();
    let mut effects = Vec::new();
    for prefix in trees.chain([key::pending_ops_on_key(mount, key)]) {
        effects.extend(first_id(txn, Family::Effects, &prefix)?.map(EffectId::new));
    }
    Ok(effects)
}

/// Returns `true` if an unfinished write or store operation may cover an entry of `dir`: one is
/// pending under the directory, or the directory is part of a tree that is being deleted or moved.
pub(crate) fn affects_dir(txn: &Txn<'_>, mount_ctx: &MountContext, dir: &FsPath) -> Read<bool> {
    Ok(!enclosing_tree_effects(txn, mount_ctx, dir)?.is_empty()
        || first_below(txn, mount_ctx, dir)?.is_some())
}

/// Returns the pending deletes and moves of the trees that contain `path` or are rooted at it. There
/// are two if a move is queued there, and that one is the last.
pub(crate) fn enclosing_tree_effects(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Read<Vec<Effect>> {
    let key = mount_ctx.dir_key(path);
    let mut effects = Vec::new();
    for index in enclosing_trees(txn, mount_ctx.id(), key.as_str())? {
        effects.extend(indexed_effects(txn, &index, 2)?);
    }
    Ok(effects)
}

/// Returns the index prefixes of the trees with a pending effect that contain `key`, outermost
/// first.
///
/// A tree's index entries sort before those of the trees under it. The first entry under an ancestor
/// therefore rules out all ancestors above that entry, and one or two scans usually suffice.
fn enclosing_trees(txn: &Txn<'_>, mount: MountId, key: &str) -> Read<Vec<Vec<u8>>> {
    let target = key::tree_ops_under(mount, key);
    let header_len = target.len() - key.len();
    let mut shared_len = 0;
    let mut trees = Vec::new();
    for (slash, _) in key.match_indices('/') {
        let under = &target[..=header_len + slash];
        if under.len() < shared_len {
            continue;
        }
        let Some(first) = txn.keys(Family::Effects, under, 1)?.pop() else {
            break;
        };
        shared_len = first
            .iter()
            .zip(&target)
            .take_while(|(a, b)| a == b)
            .count();
        let index = key::tree_ops_on_prefix(mount, &key[..=slash]);
        if first.starts_with(&index) {
            trees.push(index);
        }
    }
    Ok(trees)
}

/// Returns up to `limit` pending deletes and moves of trees at or under `prefix`.
pub(crate) fn tree_effects_below(
    txn: &Txn<'_>,
    mount: MountId,
    prefix: &UfsKey,
    limit: usize,
) -> Read<Vec<Effect>> {
    indexed_effects(txn, &key::tree_ops_under(mount, prefix.as_str()), limit)
}

/// Returns an effect other than `own` on a tree or an object at or under `prefix`, if there is one.
pub(crate) fn other_effect_below(
    txn: &Txn<'_>,
    own: &Effect,
    prefix: &UfsKey,
) -> Read<Option<EffectId>> {
    let trees = tree_effects_below(txn, own.mount, prefix, 2)?;
    let objects = effects_below(txn, own.mount, prefix, 1)?;
    let mut ids = trees.iter().chain(&objects).map(|effect| effect.id);
    Ok(ids.find(|id| *id != own.id))
}

/// Returns `true` if a pending effect on `mount` deletes the detached tree at `root`, whose objects
/// have the key prefix `prefix`.
pub(crate) fn deletes_tree(
    txn: &Txn<'_>,
    mount: MountId,
    prefix: &UfsKey,
    root: InodeId,
) -> Read<bool> {
    // Operations on the same prefix wait for each other, so there is at most one.
    let index = key::tree_ops_on_prefix(mount, prefix.as_str());
    let Some(id) = first_id(txn, Family::Effects, &index)? else {
        return Ok(false);
    };
    let kind = txn.effect(EffectId::new(id))?.map(|effect| effect.kind);
    Ok(matches!(kind, Some(EffectKind::DeleteTree { root: found, .. }) if found == root))
}

/// Returns an unfinished write or store operation on any object key under `dir`, including the
/// object that represents the directory itself, if there is one.
pub(crate) fn first_below(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    dir: &FsPath,
) -> Read<Option<PendingOp>> {
    let prefix = mount_ctx.dir_key(dir);
    let mount = mount_ctx.id();
    let prefix = prefix.as_str();
    if let Some(id) = first_id(txn, Family::Intents, &key::pending_ops_under(mount, prefix))? {
        return Ok(Some(PendingOp::Intent(IntentId::new(id))));
    }
    for index in [
        key::pending_ops_under(mount, prefix),
        key::tree_ops_under(mount, prefix),
    ] {
        if let Some(id) = first_id(txn, Family::Effects, &index)? {
            return Ok(Some(PendingOp::Effect(EffectId::new(id))));
        }
    }
    Ok(None)
}

/// Returns up to `limit` effects on single objects whose keys are under `prefix`, in key order.
pub(crate) fn effects_below(
    txn: &Txn<'_>,
    mount: MountId,
    prefix: &UfsKey,
    limit: usize,
) -> Read<Vec<Effect>> {
    indexed_effects(txn, &key::pending_ops_under(mount, prefix.as_str()), limit)
}

/// Returns the effects of the first `limit` index entries whose keys start with `index`.
fn indexed_effects(txn: &Txn<'_>, index: &[u8], limit: usize) -> Read<Vec<Effect>> {
    let found = txn.keys(Family::Effects, index, limit)?;
    let ids = found
        .iter()
        .filter_map(|index_key| key::last_number(index_key));
    ids.filter_map(|id| txn.effect(EffectId::new(id)).transpose())
        .collect()
}

fn first_id(txn: &Txn<'_>, family: Family, prefix: &[u8]) -> Read<Option<u64>> {
    let keys = txn.keys(family, prefix, 1)?;
    Ok(keys.first().and_then(|found| key::last_number(found)))
}

/// Aborts the command with `Outcome::Pending` if an unfinished write or store operation covers
/// `path`, including a delete or move of a tree that contains it.
pub(crate) fn await_name(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Step<()> {
    match covering_path(txn, mount_ctx, path)? {
        Some(pending_op) => Err(pending_outcome(txn, ctx, pending_op)?.into()),
        None => Ok(()),
    }
}

/// Aborts the command with `Outcome::Pending` if a write or store operation is unfinished anywhere
/// under `dir`.
pub(crate) fn await_below(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    dir: &FsPath,
) -> Step<()> {
    match first_below(txn, mount_ctx, dir)? {
        Some(pending_op) => Err(pending_outcome(txn, ctx, pending_op)?.into()),
        None => Ok(()),
    }
}

/// Builds the `Outcome::Pending` for a command that must wait for `pending_op`, an unfinished write
/// or store operation. It includes how soon the caller may take that operation over. Returns a
/// rejection instead if the operation is held, because waiting would not help.
pub(crate) fn pending_outcome(
    txn: &Txn<'_>,
    ctx: &Context,
    pending_op: PendingOp,
) -> Read<Outcome> {
    let missing = || StateMachineError::Corrupt {
        what: "the index of intents and effects",
        detail: format!("{pending_op:?} is in the index but has no record"),
    };
    let (target, description, holder, until) = match pending_op {
        PendingOp::Intent(id) => {
            let intent = txn.intent(id)?.ok_or_else(missing)?;
            let until = intent.in_doubt_until;
            let description = "an unfinished write".to_owned();
            (intent.path.to_string(), description, intent.holder, until)
        }
        PendingOp::Effect(id) => {
            let effect = txn.effect(id)?.ok_or_else(missing)?;
            let target = describe_target(txn, &effect)?;
            let description = format!("a pending {} in the store", effect.kind.name());
            if effect.held {
                let message = format!("{target} has {description}, and {HELD_REASON}");
                let rejection = Rejection::new(ErrorKind::PermissionDenied, message);
                return Ok(Outcome::Rejected(rejection));
            }
            (target, description, effect.executor, effect.in_doubt_until)
        }
    };
    let wait = millis_until_claimable(txn, ctx, holder, until)?;
    Ok(Outcome::Pending(PendingOn {
        on: target,
        what: description,
        pending_op,
        claimable_in: Duration::from_millis(wait),
    }))
}

/// Returns the path that identifies an effect in messages, or its object key if the key maps to no
/// path.
pub(crate) fn describe_target(txn: &Txn<'_>, effect: &Effect) -> Read<String> {
    let key = match &effect.kind {
        EffectKind::Delete { key, .. } | EffectKind::PutMarker { key, .. } => key,
        EffectKind::DeleteTree { prefix, .. } => prefix,
        EffectKind::Rename(ObjectRename { new_path, .. })
        | EffectKind::LostFile { new_path, .. }
        | EffectKind::RenameTree(TreeRename { new_path, .. }) => {
            return Ok(new_path.to_string());
        }
    };
    let mount = txn.mount(effect.mount)?;
    let path = mount.and_then(|mount| MountContext::new(mount).path_of(key));
    Ok(path.map_or_else(|| key.to_string(), |path| path.to_string()))
}

// ---------- takeover ----------

/// Returns the number of milliseconds until the caller may take over an unfinished operation from
/// the session `holder`, or 0 if it may do so now. `in_doubt_until` is the time until which the
/// store may still execute a request that got no response.
fn millis_until_claimable(
    txn: &Txn<'_>,
    ctx: &Context,
    holder: SessionId,
    in_doubt_until: u64,
) -> Read<u64> {
    if holder == ctx.session || ctx.mutations.has(Mutation::TwoExecutors) {
        return Ok(0);
    }
    let in_doubt_until = if in_doubt_expired(ctx, in_doubt_until) {
        0
    } else {
        in_doubt_until
    };
    let lease = session::lease_end(txn, holder)?;
    Ok(lease.max(in_doubt_until).saturating_sub(ctx.time))
}

/// Transfers an unfinished write or store operation to the caller's session. Aborts with
/// `Outcome::Pending` if the current holder's lease has not expired, or if one of its store
/// requests got no response and could still execute.
pub(crate) fn claim(txn: &mut Txn<'_>, ctx: &Context, pending_op: PendingOp) -> Step<Outcome> {
    match pending_op {
        PendingOp::Intent(id) => {
            let mut intent = txn.intent(id)?.ok_or(Outcome::Superseded)?;
            if millis_until_claimable(txn, ctx, intent.holder, intent.in_doubt_until)? > 0 {
                return Err(pending_outcome(txn, ctx, pending_op)?.into());
            }
            intent.holder = ctx.session;
            put_intent(txn, &intent);
            Ok(Outcome::IntentClaimed(intent))
        }
        PendingOp::Effect(id) => {
            let is_work = |effect: &Effect| !matches!(effect.kind, EffectKind::LostFile { .. });
            let mut effect = txn.effect(id)?.filter(is_work).ok_or(Outcome::Superseded)?;
            if effect.held
                || millis_until_claimable(txn, ctx, effect.executor, effect.in_doubt_until)? > 0
            {
                return Err(pending_outcome(txn, ctx, pending_op)?.into());
            }
            effect.executor = ctx.session;
            put_effect(txn, &effect);
            Ok(Outcome::EffectClaimed(effect))
        }
    }
}

/// Returns the intent `id`, which the caller's session must hold. Aborts with `Outcome::Superseded`
/// if it no longer exists or has another holder.
pub(crate) fn held_intent(txn: &Txn<'_>, ctx: &Context, id: IntentId) -> Step<Intent> {
    let intent = txn.intent(id)?.ok_or(Outcome::Superseded)?;
    if intent.holder == ctx.session || ctx.mutations.has(Mutation::TwoExecutors) {
        Ok(intent)
    } else {
        Err(Outcome::Superseded.into())
    }
}

/// Records the upload and the progress of a rename that the caller is executing.
pub(crate) fn record_progress(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    upload_id: &str,
    copied: u64,
) -> Step<Outcome> {
    let mut effect = held_effect(txn, ctx, id)?;
    if let EffectKind::Rename(ObjectRename { progress, .. }) = &mut effect.kind {
        progress.upload_id = Some(upload_id.to_owned());
        progress.copied = copied.min(progress.size);
        put_effect(txn, &effect);
    }
    Ok(Outcome::Done)
}

/// Returns the effect `id`, which the caller's session must be executing. Aborts with
/// `Outcome::Superseded` if it no longer exists or another session has taken it over.
pub(crate) fn held_effect(txn: &Txn<'_>, ctx: &Context, id: EffectId) -> Step<Effect> {
    let effect = txn.effect(id)?.ok_or(Outcome::Superseded)?;
    if effect.executor == ctx.session || ctx.mutations.has(Mutation::TwoExecutors) {
        Ok(effect)
    } else {
        Err(Outcome::Superseded.into())
    }
}

/// Prevents the write or store operation `pending_op` from completing too early: aborts the command
/// if the cluster's logical clock has not reached `in_doubt_until`. Until then, the store could
/// still execute a request that got no response. `target` is the path to show in messages.
pub(crate) fn await_in_doubt_expiry(
    ctx: &Context,
    pending_op: PendingOp,
    target: String,
    in_doubt_until: u64,
) -> Step<()> {
    if in_doubt_expired(ctx, in_doubt_until) {
        return Ok(());
    }
    let remaining_millis = in_doubt_until.saturating_sub(ctx.time);
    let pending = PendingOn {
        on: target,
        what: "a request that got no response and may still be executed".to_owned(),
        pending_op,
        claimable_in: Duration::from_millis(remaining_millis),
    };
    Err(Outcome::Pending(pending).into())
}

/// Returns `true` if the cluster's logical clock has reached `in_doubt_until`, so that the store
/// can no longer execute a request that got no response.
pub(crate) fn in_doubt_expired(ctx: &Context, in_doubt_until: u64) -> bool {
    in_doubt_until <= ctx.time || ctx.mutations.has(Mutation::EndTooEarly)
}

/// Returns the expiry time of a store request that got no response: `at_most` from now, capped at
/// [`MAX_IN_DOUBT`]. The result is in milliseconds on the cluster's logical clock.
pub(crate) fn in_doubt_deadline(ctx: &Context, at_most: Duration) -> u64 {
    let millis = at_most.min(MAX_IN_DOUBT).as_millis();
    ctx.time
        .saturating_add(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Records that a store request for the write or store operation `pending_op` got no response and
/// may still execute for `at_most`. If `release` is set, the caller also releases its unfinished
/// write for another client to take over.
pub(crate) fn record_in_doubt(
    txn: &mut Txn<'_>,
    ctx: &Context,
    pending_op: PendingOp,
    at_most: Duration,
    release: bool,
) -> Step<Outcome> {
    let until = in_doubt_deadline(ctx, at_most);
    match pending_op {
        PendingOp::Intent(id) => {
            let mut intent = held_intent(txn, ctx, id)?;
            intent.in_doubt_until = intent.in_doubt_until.max(until);
            if release {
                intent.holder = SessionId::new(0);
            }
            put_intent(txn, &intent);
        }
        PendingOp::Effect(id) => {
            let mut effect = held_effect(txn, ctx, id)?;
            effect.in_doubt_until = effect.in_doubt_until.max(until);
            put_effect(txn, &effect);
        }
    }
    Ok(Outcome::Done)
}

/// Returns a mount's intents and effects. Reads at most `limit` entries of each index.
pub(crate) fn list_for_mount(
    txn: &Txn<'_>,
    mount: MountId,
    limit: usize,
) -> Read<(Vec<Intent>, Vec<Effect>)> {
    let index = key::pending_ops_under(mount, "");
    let ids_of = |keys: Vec<Vec<u8>>| -> std::collections::BTreeSet<u64> {
        keys.iter()
            .filter_map(|index_key| key::last_number(index_key))
            .collect()
    };
    let mut intents = Vec::new();
    let mut intent_keys = txn.keys(Family::Intents, &index, limit)?;
    intent_keys.extend(txn.keys(Family::Intents, &key::unclaimed_under(mount, ""), limit)?);
    for id in ids_of(intent_keys) {
        intents.extend(txn.intent(IntentId::new(id))?);
    }
    let mut effect_keys = Vec::new();
    for index in [
        index,
        key::tree_ops_under(mount, ""),
        key::lost_files(mount),
    ] {
        effect_keys.extend(txn.keys(Family::Effects, &index, limit)?);
    }
    let mut effects = Vec::new();
    for id in ids_of(effect_keys) {
        effects.extend(txn.effect(EffectId::new(id))?);
    }
    Ok((intents, effects))
}

/// Returns the context for mapping between a mount's keys and paths. Aborts with
/// `Outcome::Superseded` if the mount no longer exists.
pub(crate) fn mount_of(txn: &Txn<'_>, mount: MountId) -> Step<MountContext> {
    let entry = txn.mount(mount)?.ok_or(Outcome::Superseded)?;
    Ok(MountContext::new(entry))
}
