//! Handles `Load` requests. No order reaches the loader unless the leader has signed it.

use arustio_auth::block_token::InvalidBlockToken;
use arustio_frames::ReceivedPayload;
use arustio_proto::codec::RpcMessage as _;
use arustio_proto::failure::Failure;
use arustio_proto::frame::{FrameOperation, Header, Status};
use arustio_proto::loader::LoaderJob;
use arustio_proto::node::v1::{LoadOrder, LoadRequest, LoadResult};
use arustio_types::meta::Rejection;
use arustio_types::{BlockKey, ErrorKind};

use super::Endpoint;
use super::access::Authorization;
use super::request::{Reply, key};
use crate::loader::JobId;
use crate::resources::ByteBudget;

/// Starts the job that the request describes unless it is running, and waits briefly for its result.
pub(super) async fn load(
    endpoint: &Endpoint,
    send_budget: &ByteBudget,
    authorization: &Authorization,
    header: &Header,
    payload: ReceivedPayload,
) -> Result<Reply, Failure> {
    let key = key(header)?;
    let request = LoadRequest::from_wire(payload.bytes).ok();
    // The loader would charge such a job for a reader's range, but fetch its blocks.
    let request = request.filter(|request| !(request.prefetch && request.for_reader));
    let Some(request) = request.filter(|_| payload.crc32c == header.payload_crc32c) else {
        return Err(Failure::new(
            ErrorKind::InvalidArgument,
            "the load request is malformed",
        ));
    };
    let reply = |result| result_reply(endpoint, send_budget, authorization, header, key, result);
    let id = JobId::new(key, &request);
    let request_id = request.id;
    if !endpoint.loader.has_job(id) {
        let (user, class) = authorization.user();
        let Some(permit) = endpoint.loader.admit(user, class).await else {
            return Ok(Reply::status(header, Status::Busy));
        };
        let deny = |reason| authorization.deny(endpoint, header.operation, "load order", reason);
        let order = verify_order(endpoint, key, &request.order)
            .await
            .map_err(deny)?;
        let file = order.as_ref().and_then(|order| order.file.as_ref());
        let block_len = file.map_or(0, |file| key.len_in(file.size));
        // The cache would reject the data too, but only after the store has sent it.
        if request.prefetch && !endpoint.store.has_spare_space(key, block_len) {
            let error = Rejection::new(ErrorKind::NoSpace, "its cache has no free or idle space");
            let result = LoadResult {
                error: Some((&error).into()),
                is_cache_error: true,
                ..LoadResult::default()
            };
            return Ok(reply(result));
        }
        let job = LoaderJob {
            key,
            hint: super::request::eviction_hint(header),
            request,
            order,
        };
        endpoint.loader.start(job, permit)?;
    }
    let Some(result) = endpoint.loader.poll(id, request_id).await? else {
        return Ok(Reply::status(header, Status::Busy));
    };
    Ok(reply(result))
}

/// Returns the response with the `result` of the job for `key`. It omits data that exceeds the budget.
fn result_reply(
    endpoint: &Endpoint,
    send_budget: &ByteBudget,
    authorization: &Authorization,
    header: &Header,
    key: BlockKey,
    mut result: LoadResult,
) -> Reply {
    let permit = send_budget.try_acquire(result.data.len() as u64);
    if permit.is_none() {
        result.data.clear();
    }
    if !result.data.is_empty() {
        authorization.audit_read(endpoint, key.content);
    }
    let result = result.to_wire();
    let response = Header::response(FrameOperation::Load, header.request_id, Status::Ok);
    let reply = Reply::gather(
        response.with_payload(&result),
        vec![result],
        permit.into_iter().flatten().collect(),
    );
    reply.at_epoch(endpoint.identity.epoch())
}

/// Returns the order in `signed`, or `None` if that is empty. It must be for the mount of `key`.
async fn verify_order(
    endpoint: &Endpoint,
    key: BlockKey,
    signed: &[u8],
) -> Result<Option<LoadOrder>, Failure> {
    if signed.is_empty() {
        return Ok(None);
    }
    let problem = match endpoint.identity.token_verifier.verify_order(signed).await {
        Ok(order) => {
            let order = LoadOrder::from_wire(order.into())?;
            if order.mount.as_ref().map(|mount| mount.id) == Some(key.content.mount().get()) {
                return Ok(Some(order));
            }
            "is for another mount"
        }
        Err(InvalidBlockToken::Malformed) => "is malformed",
        Err(InvalidBlockToken::UnknownIssuer) => "was signed by another cluster or a former leader",
        Err(InvalidBlockToken::Forged) => "has an invalid signature",
        Err(InvalidBlockToken::Expired) => "has expired",
    };
    let message = format!("the load order {problem}; request a new one");
    Err(Failure::new(ErrorKind::PermissionDenied, message))
}
