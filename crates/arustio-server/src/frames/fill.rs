//! Leases over frames: who would bring what is missing, bytes that are brought, and words
//! about a lease. The rules are those of [`arustio_block::fills`].

use std::sync::Arc;

use arustio_block::{
    BlockWrite, FillHolder, FillOffer, FillOutcome, FillQuery, FillRejection, LeaseEndReason,
    LeaseId,
};
use arustio_proto::failure::Failure;
use arustio_proto::frame::{Flags, FrameOperation, Header, Status, body};
use arustio_types::ErrorKind;
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::Endpoint;
use super::request::{AGAIN, Reply, busy, heed, key, patience};
use crate::blocks::{self, ByteBudget, MAX_FILL_WAIT};
use crate::error::failure;

/// The answer to a reader who would bring what is missing, and the leases in it. Where
/// others bring it, it is waited for: safe to drop.
pub(super) async fn want(
    endpoint: &Endpoint,
    share: &ByteBudget,
    header: &Header,
    holder: FillHolder,
) -> Result<(Reply, Vec<LeaseId>), Failure> {
    let until = Instant::now() + patience(header).min(MAX_FILL_WAIT);
    let key = key(header)?;
    let want = FillQuery {
        key,
        range: blocks::clip_to_block(&key, header.offset, header.length),
        block_len: header.block_length.into(),
        holder,
    };
    let budgets = [share, &endpoint.sending];
    let (offer, held) = blocks::wait_for_offer(&endpoint.fills, &budgets, &want, until).await?;
    let leases = offer.grants.iter().map(|grant| grant.lease).collect();
    let reply = offered(header, offer, held).at_epoch(endpoint.identity.epoch());
    Ok((reply, leases))
}

/// One frame for each part, and one for what else there is to say.
fn offered(header: &Header, offer: FillOffer, held: Vec<OwnedSemaphorePermit>) -> Reply {
    let answer = |status| Header::response(FrameOperation::Read, header.request_id, status);
    let words = |status, why| {
        let words = body::encode_text(blocks::fill_rejection_message(why));
        (answer(status).with_payload(&words), Bytes::from(words))
    };
    let grant = |grant: &arustio_block::FillGrant| body::LeaseGrant {
        lease: grant.lease.0,
        offset: grant.range.start,
        length: grant.range.end - grant.range.start,
    };
    let last = match (offer.grants.first(), offer.rejection) {
        (Some(first), _) => {
            let grants: Vec<_> = offer.grants.iter().map(grant).collect();
            let payload = body::encode_grants(&grants);
            let mut yours = answer(Status::YouFill).with_payload(&payload);
            yours.millis = u32::try_from(first.duration.as_millis()).unwrap_or(u32::MAX);
            Some((yours, Bytes::from(payload)))
        }
        (None, Some(why @ FillRejection::Stale)) => Some(words(Status::Stale, why)),
        (None, Some(why @ FillRejection::Uncacheable)) => Some(words(Status::Rejected, why)),
        (None, Some(FillRejection::Busy)) => Some((busy(header, AGAIN), Bytes::new())),
        (None, None) => None,
    };
    Reply::parts(header, offer.parts, held).and(last)
}

/// The answer to bytes that were brought.
pub(super) async fn fill(
    endpoint: &Endpoint,
    header: &Header,
    write: BlockWrite,
) -> Result<Reply, Failure> {
    let key = write.key;
    let awaited = endpoint.fills.has_waiters(&key);
    let outcome = endpoint.fills.fill(LeaseId(header.epoch), write).await;
    heed(endpoint, header, key);
    let reply = match outcome.map_err(failure)? {
        FillOutcome::Stored => Reply::status(header, Status::Ok),
        FillOutcome::AlreadyPresent
        | FillOutcome::Late {
            matches_cache: true,
        } => Reply::status(header, Status::AlreadyPresent),
        FillOutcome::Late {
            matches_cache: false,
        } => Reply::status(header, Status::Miss),
        FillOutcome::Rejected(why) => Reply::words(
            header,
            Status::Rejected,
            blocks::write_rejection_message(why),
        ),
    };
    Ok(reply.awaited(awaited))
}

/// The answer to a word about a lease.
pub(super) fn word(endpoint: &Arc<Endpoint>, header: &Header) -> Result<Reply, Failure> {
    let (fills, lease) = (&endpoint.fills, LeaseId(header.epoch));
    let held = match header.status {
        Status::Ok => fills.renew(lease),
        Status::Miss => fills.end(lease, LeaseEndReason::Released),
        Status::Stale => fills.end(lease, LeaseEndReason::Stale),
        Status::Rejected => fills.end(lease, LeaseEndReason::Uncacheable),
        Status::YouFill
        | Status::Busy
        | Status::AlreadyPresent
        | Status::Unsupported
        | Status::UnknownVersion
        | Status::UnknownOperation
        | Status::Failed(_) => {
            let message = "it does not say what becomes of the lease";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
    };
    Ok(match held {
        true => Reply::status(header, Status::Ok),
        false => Reply::status(header, Status::Miss),
    })
}

/// Whether a read is one of a reader who would bring what is missing.
pub(super) fn is_want(header: &Header) -> bool {
    header.operation == FrameOperation::Read && header.flags.has(Flags::WANT_FILL)
}
