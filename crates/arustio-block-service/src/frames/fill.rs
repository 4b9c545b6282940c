//! Frame handlers for fill leases: requesting a lease, filling under it, and renewing or ending it.
//! The lease rules are in [`arustio_block::fills`].

use std::sync::Arc;

use arustio_block::{
    BlockWrite, FillHolder, FillOffer, FillOutcome, FillQuery, FillRejection, LeaseEndReason,
    LeaseId,
};
use arustio_proto::failure::Failure;
use arustio_proto::frame::{Flags, FrameOperation, Header, Status, body};
use arustio_service::error::failure;
use arustio_types::ErrorKind;
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::Endpoint;
use super::request::{RETRY_AFTER_MILLIS, Reply, apply_eviction_hint, busy, key, request_timeout};
use crate::resources;
use crate::resources::{ByteBudget, MAX_FILL_WAIT};

/// Handles a `Read` with `WANT_FILL`, whose client offers to fetch uncached data from the store.
/// Returns the response and the fill leases (rights to fetch a missing range) that it grants.
///
/// Waits if another client is already fetching the range. Cancel safe.
pub(super) async fn read_or_lease(
    endpoint: &Endpoint,
    budgets: [&ByteBudget; 2],
    header: &Header,
    holder: FillHolder,
) -> Result<(Reply, Vec<LeaseId>), Failure> {
    let deadline = Instant::now() + request_timeout(header).min(MAX_FILL_WAIT);
    let key = key(header)?;
    let want = FillQuery {
        key,
        range: resources::clip_to_block(&key, header.offset, header.length),
        block_len: header.block_length.into(),
        holder,
    };
    let (mut offer, permits) =
        resources::wait_for_offer(&endpoint.fills, &budgets, &want, deadline).await?;
    if header.flags.has(Flags::NO_DATA) {
        offer.parts.parts.clear();
    }
    let leases = offer.grants.iter().map(|grant| grant.lease).collect();
    let reply = offer_to_reply(header, offer, permits).at_epoch(endpoint.identity.epoch());
    Ok((reply, leases))
}

/// Converts `offer`, the result of a cache lookup, to the response to a read. The response has one
/// frame per cached part. If data is missing, a final frame either grants the client leases to
/// fetch it from the store, or explains why no lease was granted.
fn offer_to_reply(header: &Header, offer: FillOffer, permits: Vec<OwnedSemaphorePermit>) -> Reply {
    let response = |status| Header::response(FrameOperation::Read, header.request_id, status);
    let with_reason = |status, reason| {
        let message = body::encode_text(resources::fill_rejection_message(reason));
        (
            response(status).with_payload(&message),
            Bytes::from(message),
        )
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
            let mut lease_header = response(Status::YouFill).with_payload(&payload);
            lease_header.millis = u32::try_from(first.duration.as_millis()).unwrap_or(u32::MAX);
            Some((lease_header, Bytes::from(payload)))
        }
        (None, Some(reason @ FillRejection::Stale)) => Some(with_reason(Status::Stale, reason)),
        (None, Some(reason @ FillRejection::Uncacheable)) => {
            Some(with_reason(Status::Rejected, reason))
        }
        (None, Some(FillRejection::Busy)) => Some((busy(header, RETRY_AFTER_MILLIS), Bytes::new())),
        (None, None) => None,
    };
    Reply::parts(header, offer.parts, permits).with_final_frame(last)
}

/// Handles a `Fill` request, which delivers data that the client fetched from the store, by caching
/// the data under the lease that was granted for that range.
pub(super) async fn fill(
    endpoint: &Endpoint,
    header: &Header,
    write: BlockWrite,
) -> Result<Reply, Failure> {
    let key = write.key;
    let outcome = endpoint.fills.fill(LeaseId(header.epoch), write).await;
    apply_eviction_hint(endpoint, header, key);
    Ok(match outcome.map_err(failure)? {
        FillOutcome::Stored => Reply::status(header, Status::Ok),
        FillOutcome::AlreadyPresent
        | FillOutcome::Late {
            matches_cache: true,
        } => Reply::status(header, Status::AlreadyPresent),
        FillOutcome::Late {
            matches_cache: false,
        } => Reply::status(header, Status::Miss),
        FillOutcome::Rejected(reason) => Reply::message(
            header,
            Status::Rejected,
            resources::write_rejection_message(reason),
        ),
    })
}

/// Handles a `Fill` request without data, which renews or ends a fill lease (the right to fetch a
/// missing range from the store), depending on the header's status. Responds with `Miss` if the
/// lease is no longer held.
pub(super) fn update_lease(endpoint: &Arc<Endpoint>, header: &Header) -> Result<Reply, Failure> {
    let fills = &endpoint.fills;
    let lease = LeaseId(header.epoch);
    let was_held = match header.status {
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
            let message = "a Fill without data must have the status Ok, Miss, Stale or Rejected";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
    };
    Ok(if was_held {
        Reply::status(header, Status::Ok)
    } else {
        Reply::status(header, Status::Miss)
    })
}

/// Returns whether the request is a `Read` whose client offers to fetch any missing data from the
/// store and add it to the cache.
pub(super) fn is_lease_request(header: &Header) -> bool {
    header.operation == FrameOperation::Read && header.flags.has(Flags::WANT_FILL)
}
