//! Sessions and their recorded outcomes, which give exactly-once semantics for as long as a session
//! lives.
//!
//! One command opens a session and another renews it. It expires by replicated time, which only log
//! entries advance. Each request carries a sequence number. Its outcome, even a rejection, is
//! recorded under that number and returned again when the request is retried. The client reports
//! the number below which it has received every response. Those outcomes are deleted, and a late
//! duplicate of such a request is rejected and never applied again.
//!
//! The intents and effects that a session holds share its lease. A session that its client has
//! closed accepts no more commands, but its record stays until the lease would have expired. This
//! prevents a takeover of keys that one of its requests may still modify.
//!
//! A session belongs to the user who opened it, and appears expired to every other caller. It also
//! appears expired to its owner once the owner cannot write to a mount that the session wrote to.
//! Its lease then runs out, so that other clients can complete its operations there.

pub(super) mod locks;

use std::ops::ControlFlow;
use std::time::Duration;

use arustio_types::meta::command::{Command, Outcome, Rejection};
use arustio_types::{ClientId, ErrorKind, MountId, RequestId, SessionId};

use super::caller::{Caller, Role};
use super::txn::{Read, Step, Txn};
use crate::engine::record::SessionRecord;
use crate::engine::{Family, Scan, key};
use crate::error::StateMachineError;

/// The allowed range of a session's TTL (its lifetime without renewal), in milliseconds.
const TTL_MILLIS: std::ops::RangeInclusive<u64> = 1..=24 * 60 * 60 * 1_000;
/// The maximum TTL for a user who is not an administrator, in milliseconds. It bounds how long the
/// user's unfinished operations block other writers after its grant is revoked.
const MAX_USER_TTL_MILLIS: u64 = 15 * 60 * 1_000;
/// The maximum number of sessions of one user. A closed session counts until its lease ends, so with
/// the default TTL this allows more than 300 short-lived clients per second.
const MAX_SESSIONS_PER_USER: u64 = 20_000;
/// The size of a user's stored outcomes at which its commands are rejected. A client acknowledges
/// outcomes with its next request, so this allows 3 KiB per session at the session limit.
const MAX_OUTCOME_BYTES_PER_USER: u64 = 64 << 20;
/// The bytes that are counted for each stored outcome in addition to its own, which limits their
/// number.
const OUTCOME_OVERHEAD_BYTES: u64 = 256;
/// The size of the deleted outcomes at which a sweep of expired sessions stops.
const MAX_SWEPT_OUTCOME_BYTES: u64 = 1 << 20;
/// The number of deleted locks at which a sweep stops. It fits in the small work budget.
const MAX_SWEPT_LOCKS: usize = 128;
/// The maximum length of a recorded rejection message, in bytes. A message can quote arbitrary
/// input from the caller.
const MAX_MESSAGE_LEN: usize = 4_096;
/// The largest number of acknowledged requests whose stored results are deleted one sequence number
/// at a time. If a client acknowledges more in one request, a range scan finds the results to
/// delete.
const MAX_DELETES_WITHOUT_SCAN: u64 = 16;
/// The maximum number of expired sessions that are deleted each time a session is opened.
const MAX_SWEPT_SESSIONS: usize = 16;
/// The maximum number of a client's sessions that one command revokes. A client has one at a time,
/// plus expired ones that have not been deleted yet.
const MAX_REVOKED: usize = 64;

/// The decision whether to apply a request.
#[derive(Debug)]
pub(crate) enum Admission {
    /// Apply the request.
    Apply {
        /// Whether to store the request's result under its sequence number, so that a retry gets
        /// the same result.
        record: bool,
    },
    /// Do not apply the request; respond with this outcome.
    Respond(Box<Outcome>),
}

/// Decides whether to apply a request, by checking its session and detecting retries. Also deletes
/// the outcomes that the request acknowledges.
pub(crate) fn admit(
    txn: &mut Txn<'_>,
    caller: &Caller,
    now: u64,
    id: RequestId,
    command: &Command,
) -> Read<Admission> {
    let respond = |outcome| Ok(Admission::Respond(Box::new(outcome)));
    let mut session = match check(txn, caller, now, id, command) {
        Ok(Some(session)) => session,
        Ok(None) => return Ok(Admission::Apply { record: false }),
        Err(abort) => return respond(abort.into_outcome()?),
    };
    // A request cannot acknowledge itself or a later request.
    let first_unacked = id.first_unacked.min(id.sequence);
    if first_unacked > session.first_unacked {
        let freed = delete_acknowledged(txn, id.session, session.first_unacked, first_unacked)?;
        update_outcome_bytes(txn, &session.owner, |bytes| bytes.saturating_sub(freed))?;
        session.first_unacked = first_unacked;
        txn.put(Family::Sessions, key::session(id.session), &session);
    }
    if id.sequence - session.first_unacked >= RequestId::MAX_UNACKED {
        return respond(Outcome::Rejected(Rejection::new(
            ErrorKind::Unavailable,
            format!(
                "this session has {} unacknowledged requests; retry later",
                RequestId::MAX_UNACKED
            ),
        )));
    }
    if is_outcome_limit_reached(txn, &session.owner)? {
        sweep(txn, now)?;
        // These two are idempotent, and a client needs them to acknowledge outcomes.
        if let Command::KeepSession | Command::CloseSession = command {
            return Ok(Admission::Apply { record: false });
        }
        if is_outcome_limit_reached(txn, &session.owner)? {
            let message = format!(
                "this user's clients have not acknowledged {} MiB of responses; retry later",
                MAX_OUTCOME_BYTES_PER_USER >> 20
            );
            return respond(Outcome::Rejected(Rejection::new(
                ErrorKind::Unavailable,
                message,
            )));
        }
    }
    Ok(Admission::Apply { record: true })
}

/// Aborts a request whose session the caller cannot use, or that was already applied. Returns the
/// session if the request has a sequence number.
pub(crate) fn check(
    txn: &Txn<'_>,
    caller: &Caller,
    now: u64,
    id: RequestId,
    command: &Command,
) -> Step<Option<SessionRecord>> {
    let respond = |outcome: Outcome| Err(outcome.into());
    match command {
        Command::OpenSession { .. }
        | Command::ChangeAccess(_)
        | Command::RegisterNode { .. }
        | Command::ChangeNode { .. }
        | Command::ReserveNodeId { .. }
        | Command::ResealCredential { .. }
            if id.sequence == 0 =>
        {
            return Ok(None);
        }
        _ => {}
    }
    let Some(session) = load(txn, id.session)? else {
        return respond(Outcome::SessionExpired);
    };
    if !may_use(txn, caller, &session)? {
        return respond(Outcome::SessionExpired.denied());
    }
    if matches!(command, Command::CloseSession) && session.closed {
        return respond(Outcome::Done);
    }
    if session.closed || now >= session.expires_at {
        return respond(Outcome::SessionExpired);
    }
    if id.sequence == 0 {
        return match command {
            Command::KeepSession | Command::CloseSession => Ok(None),
            _ => respond(Outcome::Rejected(Rejection::new(
                ErrorKind::InvalidArgument,
                "a command that changes the namespace needs a sequence number; this is a bug in \
                 the client",
            ))),
        };
    }
    if let Some(bytes) = txn.raw(Family::Sessions, &key::outcome(id.session, id.sequence))? {
        // Reject the request instead of failing. Otherwise every member would fail on this log
        // entry, and again after each restart.
        let unreadable = |_| {
            let message = "this request was already processed, but its recorded outcome cannot \
                           be read; check the path to see whether it took effect";
            Outcome::Rejected(Rejection::new(ErrorKind::Unknown, message))
        };
        return respond(decode_outcome(&bytes).unwrap_or_else(unreadable));
    }
    if id.sequence < session.first_unacked {
        return respond(Outcome::Rejected(Rejection::new(
            ErrorKind::Unknown,
            "this request was already processed and its response was acknowledged; check the \
             path to see whether it took effect",
        )));
    }
    Ok(Some(session))
}

fn may_use(txn: &Txn<'_>, caller: &Caller, session: &SessionRecord) -> Read<bool> {
    for mount in &session.written_mounts {
        if !caller.can_write(*mount) && txn.mount(*mount)?.is_some() {
            return Ok(false);
        }
    }
    // A block node or a removed user also has an empty `session_owner`, and must not match the
    // system's sessions.
    let has_sessions = matches!(caller.role, Role::System | Role::User);
    Ok(has_sessions && session.owner == caller.session_owner)
}

/// Records that a user's session writes to `mount`.
pub(crate) fn record_write(txn: &mut Txn<'_>, id: SessionId, mount: MountId) -> Read<()> {
    let record = load(txn, id)?.filter(|record| !record.written_mounts.contains(&mount));
    let Some(mut record) = record else {
        return Ok(());
    };
    // Dropping unmounted mounts keeps the list within the size of the mount table.
    for earlier in std::mem::replace(&mut record.written_mounts, vec![mount]) {
        record
            .written_mounts
            .extend(txn.mount(earlier)?.map(|entry| entry.id));
    }
    txn.put(Family::Sessions, key::session(id), &record);
    Ok(())
}

fn load(txn: &Txn<'_>, id: SessionId) -> Read<Option<SessionRecord>> {
    txn.get(Family::Sessions, &key::session(id))
}

pub(crate) fn decode_outcome(bytes: &[u8]) -> Read<Outcome> {
    arustio_proto::convert::decode_outcome(bytes).map_err(|error| StateMachineError::Corrupt {
        what: "the recorded outcome of a request",
        detail: error.to_string(),
    })
}

/// Truncates a rejection's message to [`MAX_MESSAGE_LEN`] bytes, so that the outcome can be
/// recorded and read back.
pub(crate) fn truncate_message(mut outcome: Outcome) -> Outcome {
    if let Outcome::Rejected(Rejection { message, .. }) = &mut outcome
        && message.len() > MAX_MESSAGE_LEN
    {
        let mut ends = (0..=MAX_MESSAGE_LEN).rev();
        let end = ends.find(|end| message.is_char_boundary(*end));
        message.truncate(end.unwrap_or_default());
        message.push_str("...");
    }
    outcome
}

/// Records a request's outcome under its session and sequence number.
pub(crate) fn record(
    txn: &mut Txn<'_>,
    caller: &Caller,
    id: RequestId,
    outcome: &Outcome,
) -> Read<()> {
    let encoded = arustio_proto::convert::encode_outcome(outcome);
    update_outcome_bytes(txn, &caller.session_owner, |bytes| {
        bytes + outcome_bytes(&encoded)
    })?;
    txn.put_raw(
        Family::Sessions,
        key::outcome(id.session, id.sequence),
        encoded,
    );
    Ok(())
}

/// Returns how many bytes a stored outcome counts toward the limit of its user.
pub(crate) fn outcome_bytes(encoded: &[u8]) -> u64 {
    encoded.len() as u64 + OUTCOME_OVERHEAD_BYTES
}

fn is_outcome_limit_reached(txn: &Txn<'_>, owner: &str) -> Read<bool> {
    Ok(load_total(txn, key::outcome_bytes, owner)? >= MAX_OUTCOME_BYTES_PER_USER)
}

fn update_outcome_bytes(
    txn: &mut Txn<'_>,
    owner: &str,
    update: impl FnOnce(u64) -> u64,
) -> Read<()> {
    let bytes = load_total(txn, key::outcome_bytes, owner)?;
    store_total(txn, key::outcome_bytes, owner, update(bytes));
    Ok(())
}

/// Deletes a session's outcomes with sequence numbers in `from..to`, and returns their size.
///
/// At most [`RequestId::MAX_UNACKED`] exist. Usually there are only one or two, which are deleted
/// without a scan.
fn delete_acknowledged(txn: &mut Txn<'_>, id: SessionId, from: u64, to: u64) -> Read<u64> {
    if to - from > MAX_DELETES_WITHOUT_SCAN {
        return delete_outcomes(
            txn,
            &key::outcome(id, from),
            &key::outcome(id, to),
            u64::MAX,
        );
    }
    let mut freed = 0;
    for record_key in (from..to).map(|sequence| key::outcome(id, sequence)) {
        if let Some(encoded) = txn.raw(Family::Sessions, &record_key)? {
            freed += outcome_bytes(&encoded);
            txn.delete(Family::Sessions, record_key);
        }
    }
    Ok(freed)
}

/// Deletes the outcomes with keys in `start..end` until their size reaches `max_bytes`, and returns
/// that size.
fn delete_outcomes(txn: &mut Txn<'_>, start: &[u8], end: &[u8], max_bytes: u64) -> Read<u64> {
    let mut record_keys = Vec::new();
    let mut freed = 0;
    let scan = Scan::range(start, Some(end));
    txn.scan(Family::Sessions, scan, &mut |record_key, encoded| {
        record_keys.push(record_key.to_vec());
        freed += outcome_bytes(encoded);
        Ok(if freed < max_bytes {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    for record_key in record_keys {
        txn.delete(Family::Sessions, record_key);
    }
    Ok(freed)
}

/// Opens a session. If a live session already has this nonce, returns that session, which makes
/// retries idempotent.
pub(crate) fn open(
    txn: &mut Txn<'_>,
    caller: &Caller,
    now: u64,
    nonce: u128,
    ttl: Duration,
) -> Step<Outcome> {
    sweep(txn, now)?;
    let ttl = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    if !TTL_MILLIS.contains(&ttl) {
        let message = "the session TTL must be between one millisecond and one day";
        return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
    }
    if ttl > MAX_USER_TTL_MILLIS && !caller.can_administer() {
        let message = "a user's session TTL must not exceed 15 minutes; reduce session_ttl";
        return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
    }
    let known = txn.get_u64(Family::Sessions, &key::session_nonce(nonce))?;
    if let Some(id) = known.map(SessionId::new)
        && let Some(record) = load(txn, id)?
    {
        if record.owner != caller.session_owner {
            let message = "the nonce belongs to another user's session; create a new client";
            let rejection = Rejection::new(ErrorKind::PermissionDenied, message);
            return Err(Outcome::Rejected(rejection).denied().into());
        }
        if !record.closed && now < record.expires_at {
            return Ok(Outcome::SessionOpened { session: id });
        }
    }
    let count = load_total(txn, key::session_count, &caller.session_owner)?;
    if count >= MAX_SESSIONS_PER_USER {
        let message = format!(
            "this user has {MAX_SESSIONS_PER_USER} sessions; close some clients and retry later"
        );
        // Return a rejection instead of aborting. An abort would also undo the removal of expired
        // sessions, which lets a retry succeed.
        return Ok(Outcome::Rejected(Rejection::new(
            ErrorKind::Unavailable,
            message,
        )));
    }
    store_total(txn, key::session_count, &caller.session_owner, count + 1);
    let id = SessionId::new(txn.next_id(|next| &mut next.session)?);
    let record = SessionRecord {
        nonce,
        ttl,
        expires_at: now.saturating_add(ttl),
        closed: false,
        first_unacked: 1,
        owner: caller.session_owner.clone(),
        written_mounts: Vec::new(),
    };
    let id_bytes = id.get().to_be_bytes().to_vec();
    txn.put_raw(Family::Sessions, key::session_nonce(nonce), id_bytes);
    store(txn, id, &record);
    Ok(Outcome::SessionOpened { session: id })
}

/// Returns the total of `owner` that is stored under `key_of`. The system has no totals.
fn load_total(txn: &Txn<'_>, key_of: fn(&str) -> Vec<u8>, owner: &str) -> Read<u64> {
    if owner.is_empty() {
        return Ok(0);
    }
    let count = txn.get_u64(Family::Sessions, &key_of(owner))?;
    Ok(count.unwrap_or_default())
}

fn store_total(txn: &mut Txn<'_>, key_of: fn(&str) -> Vec<u8>, owner: &str, count: u64) {
    let record_key = key_of(owner);
    match (owner, count) {
        ("", _) => {}
        (_, 0) => txn.delete(Family::Sessions, record_key),
        _ => txn.put_raw(Family::Sessions, record_key, count.to_be_bytes().to_vec()),
    }
}

fn store(txn: &mut Txn<'_>, id: SessionId, record: &SessionRecord) {
    txn.put(Family::Sessions, key::session(id), record);
    let record_key = key::session_expiry(record.expires_at, id);
    txn.put_raw(Family::Sessions, record_key, Vec::new());
}

/// Extends a session's lease to one TTL from `now`.
pub(crate) fn renew(txn: &mut Txn<'_>, now: u64, id: SessionId) -> Step<Outcome> {
    let mut record = load(txn, id)?.ok_or(Outcome::SessionExpired)?;
    txn.delete(Family::Sessions, key::session_expiry(record.expires_at, id));
    record.expires_at = record.expires_at.max(now.saturating_add(record.ttl));
    store(txn, id, &record);
    Ok(Outcome::Done)
}

/// Closes a session, so that it accepts no further commands. The session's lease stays valid until
/// its normal expiry.
pub(crate) fn close(txn: &mut Txn<'_>, id: SessionId) -> Step<Outcome> {
    let mut record = load(txn, id)?.ok_or(Outcome::SessionExpired)?;
    record.closed = true;
    store(txn, id, &record);
    Ok(Outcome::Done)
}

/// Closes all sessions of a client that has exited, and shortens their leases so that they expire
/// no later than `lease_end`. Only an administrator can revoke the sessions of another user.
pub(crate) fn revoke(
    txn: &mut Txn<'_>,
    caller: &Caller,
    client: ClientId,
    lease_end: u64,
) -> Step<Outcome> {
    let mut revoked = Vec::new();
    let mut has_foreign = false;
    for record_key in txn.keys(Family::Sessions, &key::client_sessions(client), MAX_REVOKED)? {
        if let Some(id) = txn
            .get_u64(Family::Sessions, &record_key)?
            .map(SessionId::new)
            && let Some(mut record) = load(txn, id)?
        {
            if record.owner != caller.session_owner && !caller.can_administer() {
                has_foreign = true;
                continue;
            }
            txn.delete(Family::Sessions, key::session_expiry(record.expires_at, id));
            record.closed = true;
            record.expires_at = record.expires_at.min(lease_end);
            store(txn, id, &record);
            revoked.push(id);
        }
    }
    let outcome = Outcome::SessionsRevoked(revoked);
    Ok(if has_foreign {
        outcome.denied()
    } else {
        outcome
    })
}

/// Returns the time on the cluster's logical clock, in milliseconds, at which a session's lease
/// expires and other clients can take over its unfinished operations. Returns 0 for an unknown
/// session.
pub(crate) fn lease_end(txn: &Txn<'_>, id: SessionId) -> Read<u64> {
    Ok(load(txn, id)?.map_or(0, |record| record.expires_at))
}

/// Deletes up to [`MAX_SWEPT_SESSIONS`] sessions whose leases have expired. The index is ordered by
/// expiry, so the scan ends before it reaches the live sessions.
fn sweep(txn: &mut Txn<'_>, now: u64) -> Read<()> {
    let first = key::session_expiry(0, SessionId::new(0));
    let end = key::session_expiry(now, SessionId::new(u64::MAX));
    let scan = Scan::range(&first, Some(&end)).limit(MAX_SWEPT_SESSIONS);
    let expired = txn.keys_in(Family::Sessions, scan)?;
    let mut bytes_left = MAX_SWEPT_OUTCOME_BYTES;
    let mut locks_left = MAX_SWEPT_LOCKS;
    for record_key in expired {
        let Some(id) = key::last_number(&record_key).map(SessionId::new) else {
            continue;
        };
        if let Some(record) = load(txn, id)? {
            let end = key::outcome(SessionId::new(id.get().saturating_add(1)), 0);
            let freed = delete_outcomes(txn, &key::outcome(id, 0), &end, bytes_left)?;
            update_outcome_bytes(txn, &record.owner, |bytes| bytes.saturating_sub(freed))?;
            bytes_left = bytes_left.saturating_sub(freed);
            locks_left -= locks::delete_of_session(txn, id, &record.owner, locks_left)?;
            // Outcomes or locks may remain, so the session stays for the next sweep.
            if bytes_left == 0 || locks_left == 0 {
                break;
            }
            delete_session(txn, id, &record)?;
        }
        txn.delete(Family::Sessions, record_key);
    }
    Ok(())
}

/// Deletes a session that has no stored outcomes or locks.
fn delete_session(txn: &mut Txn<'_>, id: SessionId, record: &SessionRecord) -> Read<()> {
    let nonce = key::session_nonce(record.nonce);
    let id_bytes = id.get().to_be_bytes();
    if txn.raw(Family::Sessions, &nonce)?.as_deref() == Some(&id_bytes[..]) {
        txn.delete(Family::Sessions, nonce);
    }
    txn.delete(Family::Sessions, key::session(id));
    let count = load_total(txn, key::session_count, &record.owner)?;
    store_total(
        txn,
        key::session_count,
        &record.owner,
        count.saturating_sub(1),
    );
    Ok(())
}
