//! What is announced and owed: who holds it, what it lies on, who has to wait (P2, P4, P5).
//!
//! The lease of an intent or effect is the lease of the session that holds it. It may be
//! taken over when that lease is over and no unanswered request can arrive any more; the
//! same two conditions keep a superseded holder's requests and commands out.

use std::time::Duration;

use arustio_types::meta::command::{Outcome, PendingOn, PendingOp};
use arustio_types::meta::effect::{Effect, EffectKind, TreeRename};
use arustio_types::meta::intent::Intent;
use arustio_types::{EffectId, FsPath, IntentId, MountId, SessionId, UfsKey};

use super::resolve::MountContext;
use super::session;
use super::txn::{Context, Read, Step, Txn};
use crate::engine::{Family, key};
use crate::error::StateMachineError;
use crate::mutation::Mutation;

/// Longest that an unanswered request is said to travel: the lease, the 15 minutes after
/// which S3 refuses a dated request, and what clocks may run apart, twice.
const MAX_UNANSWERED: Duration = Duration::from_secs(20 * 60);

// ---------- storing ----------

pub(crate) fn put_intent(txn: &mut Txn<'_>, intent: &Intent) {
    let id = intent.id.get();
    txn.put(Family::Intents, key::pending_op(id), intent);
    let at = key::pending_op_by_key(intent.mount, &intent.key, id);
    txn.put_raw(Family::Intents, at, Vec::new());
}

pub(crate) fn delete_intent(txn: &mut Txn<'_>, intent: &Intent) {
    let id = intent.id.get();
    txn.delete(Family::Intents, key::pending_op(id));
    txn.delete(
        Family::Intents,
        key::pending_op_by_key(intent.mount, &intent.key, id),
    );
}

/// Records work that the caller owes from now on (P1).
pub(crate) fn new_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    kind: EffectKind,
) -> Read<Effect> {
    let effect = Effect {
        id: EffectId::new(txn.next(|next| &mut next.effect)?),
        mount,
        kind,
        executor: ctx.session,
        in_doubt_until: 0,
        recorded_at: ctx.at,
        recorded_time: ctx.time,
        last_error: None,
    };
    put_effect(txn, &effect);
    Ok(effect)
}

/// Records that a file dropped out of an acknowledged move (U4). Beyond the limit, the mount's newest
/// report counts it instead.
pub(crate) fn report_lost_file(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    (old_path, new_path): (FsPath, FsPath),
    reason: &str,
) -> Read<()> {
    let limit = ctx.limits.max_lost_files;
    if limit == 0 {
        return Ok(());
    }
    let reports = txn.keys(Family::Effects, &key::lost_files(mount), limit)?;
    if let Some(id) = reports.get(limit - 1).and_then(|at| key::last_number(at))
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
    for at in index_keys(effect) {
        txn.put_raw(Family::Effects, at, Vec::new());
    }
}

pub(crate) fn delete_effect(txn: &mut Txn<'_>, effect: &Effect) {
    txn.delete(Family::Effects, key::pending_op(effect.id.get()));
    for at in index_keys(effect) {
        txn.delete(Family::Effects, at);
    }
}

/// Where an effect is found by what it lies on.
pub(crate) fn index_keys(effect: &Effect) -> Vec<Vec<u8>> {
    let (mount, id) = (effect.mount, effect.id.get());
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
        EffectKind::Rename { from, to, .. } => {
            vec![
                key::pending_op_by_key(mount, from, id),
                key::pending_op_by_key(mount, to, id),
            ]
        }
    }
}

// ---------- who has to wait ----------

/// What lies on a name: on the key of its file, on that of its directory, or on a tree
/// that it would be part of.
pub(crate) fn on_name(
    txn: &Txn<'_>,
    under: &MountContext,
    path: &FsPath,
) -> Read<Option<PendingOp>> {
    let relative = under.relative(path);
    let mount = under.id();
    let keys = [relative.to_owned(), format!("{relative}/")];
    for exact in &keys {
        let prefix = key::pending_ops_on_key(mount, exact);
        if let Some(id) = first(txn, Family::Intents, &prefix)? {
            return Ok(Some(PendingOp::Intent(IntentId::new(id))));
        }
        if let Some(id) = first(txn, Family::Effects, &prefix)? {
            return Ok(Some(PendingOp::Effect(EffectId::new(id))));
        }
    }
    tree_around(txn, under, path)
}

/// Whether an effect lies on exactly this key.
pub(crate) fn has_effect(txn: &Txn<'_>, mount: MountId, key: &UfsKey) -> Read<bool> {
    let prefix = key::pending_ops_on_key(mount, key.as_str());
    Ok(first(txn, Family::Effects, &prefix)?.is_some())
}

/// Whether a name of a directory may have to be left alone: something lies below it, or
/// it is part of a tree that is removed or moved.
pub(crate) fn guards(txn: &Txn<'_>, under: &MountContext, dir: &FsPath) -> Read<bool> {
    Ok(tree_around(txn, under, dir)?.is_some() || below(txn, under, dir)?.is_some())
}

/// The removal or move of a tree that a path lies in, or is the top of.
pub(crate) fn tree_around(
    txn: &Txn<'_>,
    under: &MountContext,
    path: &FsPath,
) -> Read<Option<PendingOp>> {
    let key = under.dir_key(path);
    let (mount, key) = (under.id(), key.as_str());
    for (at, _) in key.match_indices('/') {
        let prefix = key::tree_ops_on_prefix(mount, &key[..=at]);
        if let Some(id) = first(txn, Family::Effects, &prefix)? {
            return Ok(Some(PendingOp::Effect(EffectId::new(id))));
        }
    }
    Ok(None)
}

/// What lies on any key below a directory, its own marker included.
pub(crate) fn below(txn: &Txn<'_>, under: &MountContext, dir: &FsPath) -> Read<Option<PendingOp>> {
    let prefix = under.dir_key(dir);
    let (mount, prefix) = (under.id(), prefix.as_str());
    if let Some(id) = first(txn, Family::Intents, &key::pending_ops_under(mount, prefix))? {
        return Ok(Some(PendingOp::Intent(IntentId::new(id))));
    }
    for index in [
        key::pending_ops_under(mount, prefix),
        key::tree_ops_under(mount, prefix),
    ] {
        if let Some(id) = first(txn, Family::Effects, &index)? {
            return Ok(Some(PendingOp::Effect(EffectId::new(id))));
        }
    }
    Ok(None)
}

/// The first effects of single objects below a prefix.
pub(crate) fn effects_below(
    txn: &Txn<'_>,
    mount: MountId,
    prefix: &UfsKey,
    limit: usize,
) -> Read<Vec<Effect>> {
    let index = key::pending_ops_under(mount, prefix.as_str());
    let found = txn.keys(Family::Effects, &index, limit)?;
    let ids = found.iter().filter_map(|at| key::last_number(at));
    ids.filter_map(|id| txn.effect(EffectId::new(id)).transpose())
        .collect()
}

fn first(txn: &Txn<'_>, family: Family, prefix: &[u8]) -> Read<Option<u64>> {
    let keys = txn.keys(family, prefix, 1)?;
    Ok(keys.first().and_then(|found| key::last_number(found)))
}

/// Stops a command on a name on which something is owed or announced, a tree around it included.
pub(crate) fn await_name(
    txn: &Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    path: &FsPath,
) -> Step<()> {
    match on_name(txn, under, path)? {
        Some(owed) => Err(pending(txn, ctx, owed)?.into()),
        None => Ok(()),
    }
}

/// Stops a command on a whole directory below which something is owed or announced.
pub(crate) fn await_below(
    txn: &Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    dir: &FsPath,
) -> Step<()> {
    match below(txn, under, dir)? {
        Some(owed) => Err(pending(txn, ctx, owed)?.into()),
        None => Ok(()),
    }
}

/// The answer to a command that has to wait.
pub(crate) fn pending(txn: &Txn<'_>, ctx: &Context, owed: PendingOp) -> Read<Outcome> {
    let missing = || StateMachineError::Corrupt {
        what: "the index of intents and effects",
        detail: format!("{owed:?} lies on a key and has no record"),
    };
    let (on, what, holder, until) = match owed {
        PendingOp::Intent(id) => {
            let intent = txn.intent(id)?.ok_or_else(missing)?;
            let until = intent.in_doubt_until;
            let what = "a write that is not finished".to_owned();
            (intent.path.to_string(), what, intent.holder, until)
        }
        PendingOp::Effect(id) => {
            let effect = txn.effect(id)?.ok_or_else(missing)?;
            let on = describe_target(txn, &effect)?;
            let what = format!("a {} that the store has not finished", effect.kind.name());
            (on, what, effect.executor, effect.in_doubt_until)
        }
    };
    let wait = wait_for(txn, ctx, holder, until)?;
    Ok(Outcome::Pending(PendingOn {
        on,
        what,
        pending_op: owed,
        claimable_in: Duration::from_millis(wait),
    }))
}

/// The path that people know an effect by.
pub(crate) fn describe_target(txn: &Txn<'_>, effect: &Effect) -> Read<String> {
    let key = match &effect.kind {
        EffectKind::Delete { key, .. } | EffectKind::PutMarker { key, .. } => key,
        EffectKind::DeleteTree { prefix, .. } => prefix,
        EffectKind::Rename { new_path, .. }
        | EffectKind::LostFile { new_path, .. }
        | EffectKind::RenameTree(TreeRename { new_path, .. }) => {
            return Ok(new_path.to_string());
        }
    };
    let mount = txn.mount(effect.mount)?;
    let path = mount.and_then(|mount| MountContext::new(mount).path_of(key));
    Ok(path.map_or_else(|| key.to_string(), |path| path.to_string()))
}

// ---------- taking over ----------

/// Milliseconds until the caller may take over what `holder` holds.
fn wait_for(txn: &Txn<'_>, ctx: &Context, holder: SessionId, unanswered_until: u64) -> Read<u64> {
    if holder == ctx.session || ctx.rules.has(Mutation::TwoExecutors) {
        return Ok(0);
    }
    let unanswered_until = match is_silent(ctx, unanswered_until) {
        true => 0,
        false => unanswered_until,
    };
    let lease = session::lease_end(txn, holder)?;
    Ok(lease.max(unanswered_until).saturating_sub(ctx.time))
}

/// Takes over an intent or effect (P4, W3).
pub(crate) fn claim(txn: &mut Txn<'_>, ctx: &Context, owed: PendingOp) -> Step<Outcome> {
    match owed {
        PendingOp::Intent(id) => {
            let mut intent = txn.intent(id)?.ok_or(Outcome::Superseded)?;
            if wait_for(txn, ctx, intent.holder, intent.in_doubt_until)? > 0 {
                return Err(pending(txn, ctx, owed)?.into());
            }
            intent.holder = ctx.session;
            put_intent(txn, &intent);
            Ok(Outcome::IntentClaimed(intent))
        }
        PendingOp::Effect(id) => {
            let is_work = |effect: &Effect| !matches!(effect.kind, EffectKind::LostFile { .. });
            let mut effect = txn.effect(id)?.filter(is_work).ok_or(Outcome::Superseded)?;
            if wait_for(txn, ctx, effect.executor, effect.in_doubt_until)? > 0 {
                return Err(pending(txn, ctx, owed)?.into());
            }
            effect.executor = ctx.session;
            put_effect(txn, &effect);
            Ok(Outcome::EffectClaimed(effect))
        }
    }
}

/// The intent, if the caller holds it.
pub(crate) fn own_intent(txn: &Txn<'_>, ctx: &Context, id: IntentId) -> Step<Intent> {
    let intent = txn.intent(id)?.ok_or(Outcome::Superseded)?;
    match intent.holder == ctx.session || ctx.rules.has(Mutation::TwoExecutors) {
        true => Ok(intent),
        false => Err(Outcome::Superseded.into()),
    }
}

/// The effect, if the caller executes it.
pub(crate) fn own_effect(txn: &Txn<'_>, ctx: &Context, id: EffectId) -> Step<Effect> {
    let effect = txn.effect(id)?.ok_or(Outcome::Superseded)?;
    match effect.executor == ctx.session || ctx.rules.has(Mutation::TwoExecutors) {
        true => Ok(effect),
        false => Err(Outcome::Superseded.into()),
    }
}

/// Stops a command that would end something while a request without an answer may still
/// be carried out (P5).
pub(crate) fn await_silence(
    ctx: &Context,
    owed: PendingOp,
    on: String,
    unanswered_until: u64,
) -> Step<()> {
    if is_silent(ctx, unanswered_until) {
        return Ok(());
    }
    let left = unanswered_until.saturating_sub(ctx.time);
    let pending = PendingOn {
        on,
        what: "a request that got no answer and may still be carried out".to_owned(),
        pending_op: owed,
        claimable_in: Duration::from_millis(left),
    };
    Err(Outcome::Pending(pending).into())
}

/// Whether no request without an answer can be carried out any more.
pub(crate) fn is_silent(ctx: &Context, unanswered_until: u64) -> bool {
    unanswered_until <= ctx.time || ctx.rules.has(Mutation::EndTooEarly)
}

/// Replicated milliseconds until which a request may still arrive.
pub(crate) fn silent_at(ctx: &Context, at_most: Duration) -> u64 {
    let millis = at_most.min(MAX_UNANSWERED).as_millis();
    ctx.time
        .saturating_add(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Records that a request got no response (P5), and optionally releases an intent (P4).
pub(crate) fn note_unanswered(
    txn: &mut Txn<'_>,
    ctx: &Context,
    owed: PendingOp,
    at_most: Duration,
    release: bool,
) -> Step<Outcome> {
    let until = silent_at(ctx, at_most);
    match owed {
        PendingOp::Intent(id) => {
            let mut intent = own_intent(txn, ctx, id)?;
            intent.in_doubt_until = intent.in_doubt_until.max(until);
            if release && ctx.limits.releases_intents {
                intent.holder = SessionId::new(0);
            }
            put_intent(txn, &intent);
        }
        PendingOp::Effect(id) => {
            let mut effect = own_effect(txn, ctx, id)?;
            effect.in_doubt_until = effect.in_doubt_until.max(until);
            put_effect(txn, &effect);
        }
    }
    Ok(Outcome::Done)
}

/// Ids of everything announced or owed on a mount.
pub(crate) fn of_mount(
    txn: &Txn<'_>,
    mount: MountId,
    limit: usize,
) -> Read<(Vec<Intent>, Vec<Effect>)> {
    let index = key::pending_ops_under(mount, "");
    let numbers = |keys: Vec<Vec<u8>>| -> std::collections::BTreeSet<u64> {
        keys.iter().filter_map(|at| key::last_number(at)).collect()
    };
    let mut intents = Vec::new();
    for id in numbers(txn.keys(Family::Intents, &index, limit)?) {
        intents.extend(txn.intent(IntentId::new(id))?);
    }
    let mut ids = numbers(txn.keys(Family::Effects, &index, limit)?);
    ids.extend(numbers(txn.keys(
        Family::Effects,
        &key::tree_ops_under(mount, ""),
        limit,
    )?));
    ids.extend(numbers(txn.keys(
        Family::Effects,
        &key::lost_files(mount),
        limit,
    )?));
    let mut effects = Vec::new();
    for id in ids {
        effects.extend(txn.effect(EffectId::new(id))?);
    }
    Ok((intents, effects))
}

/// The mount of an effect or intent, with what it needs to find paths.
pub(crate) fn mount_of(txn: &Txn<'_>, mount: MountId) -> Step<MountContext> {
    let entry = txn.mount(mount)?.ok_or(Outcome::Superseded)?;
    Ok(MountContext::new(entry))
}
