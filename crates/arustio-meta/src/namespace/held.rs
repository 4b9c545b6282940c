//! Holds the deletes and moves of a restored backup until an operator decides about them.
//!
//! The lost cluster may have completed such an effect long ago, and its keys may have been written
//! again since. A held effect cannot be claimed. It is discarded in one command, so that no failure
//! in between can leave it executable.

use arustio_types::meta::command::Outcome;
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

/// Applies an operator's `decision` to the effect `id`. Aborts with `Outcome::Superseded` unless the
/// effect is held.
pub(crate) fn decide(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    decision: HeldDecision,
) -> Step<Outcome> {
    let held = txn.effect(id)?.filter(|effect| effect.held);
    let held = held.ok_or(Outcome::Superseded)?;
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
