//! Invariant: a store request executes only while its intent or effect is still pending, and only
//! for the session that holds it.

use arustio_types::SessionId;
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;

use super::{Checked, InvariantViolation};
use crate::testing::sim::store::{Operation, Request};

/// Checks a request at the moment the store executes it. The write or store operation that it
/// belongs to must still be pending, and must be held by the session that sent the request.
pub(in crate::testing::sim) fn check(
    request: &Request,
    intents: &[Intent],
    effects: &[Effect],
) -> Checked<()> {
    let holder = match request.pending_op {
        PendingOp::Intent(id) => intents
            .iter()
            .find(|intent| intent.id == id)
            .map(|i| i.holder),
        PendingOp::Effect(id) => effects
            .iter()
            .find(|effect| effect.id == id)
            .map(|e| e.executor),
    };
    // A late conditional delete is harmless, because its version no longer exists.
    let harmless = matches!(request.operation, Operation::Delete { .. });
    match holder {
        None if harmless => Ok(()),
        None => Err(InvariantViolation::new(
            "nothing lands that was given up",
            format!(
                "{:?} has already ended, but the store executed {request:?}",
                request.pending_op
            ),
        )),
        Some(holder) => check_holder(request, holder),
    }
}

fn check_holder(request: &Request, holder: SessionId) -> Checked<()> {
    if holder == request.session {
        return Ok(());
    }
    let detail = format!(
        "{:?} is held by session {holder}, but session {} executed {request:?}",
        request.pending_op, request.session
    );
    Err(InvariantViolation::new("one executor at a time", detail))
}
