//! Invariant: a request takes effect at most once. If the same request ID is committed again, the
//! result is either the recorded outcome or a rejection of the late retry.

use std::collections::HashMap;

use arustio_proto::convert;
use arustio_types::ErrorKind;
use arustio_types::meta::command::Rejection;
use arustio_types::meta::{Command, Outcome, RequestContext};

use super::{Checked, InvariantViolation};
use crate::testing::sim::observed::AppliedEntry;

/// Decodes the request in a committed entry. Returns `None` if the entry contains no request.
pub(in crate::testing::sim) fn request(record: &AppliedEntry) -> Option<(RequestContext, Command)> {
    if record.observed.payload.is_empty() {
        return None;
    }
    convert::decode_entry(&record.observed.payload).ok()
}

#[derive(Debug, Default)]
pub(super) struct AppliedOnce(HashMap<(u64, u64), (u64, Option<Outcome>)>);

impl AppliedOnce {
    pub(super) fn on_commit(
        &mut self,
        record: &AppliedEntry,
        context: &RequestContext,
        command: &Command,
    ) -> Checked<()> {
        let session = context.id.session.get();
        let sequence = context.id.sequence;
        if sequence == 0 {
            return Ok(());
        }
        let index = record.observed.position.index.get();
        let first = (index, record.outcome.clone());
        let (first_index, first_outcome) = self.0.entry((session, sequence)).or_insert(first);
        if *first_outcome == record.outcome
            || *first_index == index
            || is_late_retry(record.outcome.as_ref())
        {
            return Ok(());
        }
        let detail = format!(
            "request {sequence} of session {session} ({command:?}) had outcome \
             {first_outcome:?} at index {first_index} and {:?} at index {index}",
            record.outcome
        );
        Err(InvariantViolation::new(
            "a request takes effect once",
            detail,
        ))
    }
}

/// Returns `true` if `outcome` rejects a retry that came too late to get the recorded outcome.
fn is_late_retry(outcome: Option<&Outcome>) -> bool {
    match outcome {
        Some(Outcome::SessionExpired) => true,
        Some(Outcome::Rejected(Rejection { kind, .. })) => *kind == ErrorKind::Unknown,
        _ => false,
    }
}
