//! Holds the deletes and moves of a restored backup until an operator decides about them.
//!
//! The lost cluster may have completed such an effect long ago, and its keys may have been written
//! again since. A held effect cannot be claimed. It is discarded in one command, so that no failure
//! in between can leave it executable.

use arustio_types::meta::command::{Outcome, PendingOp};
use arustio_types::meta::effect::{Effect, EffectKind, HELD_REASON, HeldDecision, RestoreMode};
use arustio_types::{EffectId, SessionId};

use super::txn::{Context, Step, Txn};
use super::{effect, pending_ops, rename};

/// Returns `effect` without an executor, and held if it would delete or move objects.
pub(crate) fn hold(effect: Effect) -> Effect {
    let released = Effect {
        executor: SessionId::new(0),
        ..effect
    };
    match released.kind {
        EffectKind::PutMarker { .. } | EffectKind::LostFile { .. } => released,
        EffectKind::Delete { .. }
        | EffectKind::DeleteTree { .. }
        | EffectKind::Rename(_)
        | EffectKind::RenameTree(_) => Effect {
            held: true,
            // The decision ends the wait for the lost cluster's requests. There is no such wait for
            // the effects that it recorded after the backup either.
            in_doubt_until: 0,
            last_error: Some(HELD_REASON.to_owned()),
            ..released
        },
    }
}

/// Applies an operator's `decision` to the effect `id`. Discarding a failing effect only holds it,
/// so that all moves that wait for each other can be held before the first is discarded. Aborts with
/// `Outcome::Superseded` for any other effect that is not held.
pub(crate) fn decide(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    decision: HeldDecision,
) -> Step<Outcome> {
    let held = txn.effect(id)?.ok_or(Outcome::Superseded)?;
    if !held.held {
        let is_queued = matches!(&held.kind, EffectKind::RenameTree(tree) if tree.queued);
        let is_allowed = ctx.limits.discards_failing_effects && decision == HeldDecision::Discard;
        if !is_allowed || !(held.last_error.is_some() || is_queued) {
            return Err(Outcome::Superseded.into());
        }
        // This waits for its executor, and for any request that the store may still execute.
        pending_ops::claim(txn, ctx, PendingOp::Effect(id))?;
        if matches!(held.kind, EffectKind::PutMarker { .. }) {
            return discard(txn, ctx, held);
        }
        pending_ops::put_effect(txn, &hold(held));
        return Ok(Outcome::Done);
    }
    match decision {
        HeldDecision::Confirm => {
            let confirmed = Effect {
                held: false,
                last_error: None,
                ..held
            };
            pending_ops::put_effect(txn, &confirmed);
            Ok(Outcome::Done)
        }
        HeldDecision::Discard => discard(txn, ctx, held),
    }
}

/// Ends the effect `held` as if the store had rejected it. The caller then syncs its paths.
fn discard(txn: &mut Txn<'_>, ctx: &Context, held: Effect) -> Step<Outcome> {
    let id = held.id;
    let claimed = Effect {
        executor: ctx.session,
        ..held
    };
    pending_ops::put_effect(txn, &claimed);
    match claimed.kind {
        EffectKind::Delete { .. } | EffectKind::Rename(_) => {
            effect::undo(txn, ctx, id, RestoreMode::Private)
        }
        EffectKind::RenameTree(_) => {
            if let Outcome::Renamed { effects } = rename::expand(txn, ctx, id)? {
                for effect in effects {
                    pending_ops::put_effect(txn, &hold(effect));
                }
            }
            Ok(Outcome::Done)
        }
        EffectKind::DeleteTree { .. }
        | EffectKind::PutMarker { .. }
        | EffectKind::LostFile { .. } => effect::finish(txn, ctx, id, None),
    }
}
