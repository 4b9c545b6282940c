//! Invariant: a session is valid from when it is opened until its lease, including renewals,
//! expires in replicated time. None of its commands takes effect outside that period.

use std::collections::HashMap;

use arustio_types::meta::{Command, Outcome, RequestContext};

use super::{Checked, InvariantViolation};
use crate::testing::sim::observed::AppliedEntry;

#[derive(Debug, Clone, Copy)]
struct Lease {
    ttl: u64,
    until: u64,
    closed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Sessions(HashMap<u64, Lease>);

impl Sessions {
    pub(super) fn on_commit(
        &mut self,
        record: &AppliedEntry,
        context: &RequestContext,
        command: &Command,
    ) -> Checked<()> {
        let now = record.observed.time.millis();
        if let Command::OpenSession { ttl, .. } = command {
            if let Some(Outcome::SessionOpened { session }) = &record.outcome {
                let ttl = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
                let until = now.saturating_add(ttl);
                self.0.entry(session.get()).or_insert(Lease {
                    ttl,
                    until,
                    closed: false,
                });
            }
            return Ok(());
        }
        let session = context.id.session.get();
        if session == 0 {
            return Ok(());
        }
        let lease = self.0.get_mut(&session);
        let is_valid = lease
            .as_ref()
            .is_some_and(|lease| now < lease.until && !lease.closed);
        let expired = record.outcome == Some(Outcome::SessionExpired);
        if let Some(lease) = lease.filter(|_| !expired) {
            match command {
                Command::KeepSession => lease.until = lease.until.max(now + lease.ttl),
                Command::CloseSession => lease.closed = true,
                _ => {}
            }
        }
        if is_valid != expired {
            return Ok(());
        }
        let detail = format!(
            "session {session} {} at {now} ms, but {command:?} had outcome {:?}",
            if is_valid { "is valid" } else { "has expired" },
            record.outcome
        );
        Err(InvariantViolation::new(
            "a session is valid exactly as long as its lease",
            detail,
        ))
    }
}
