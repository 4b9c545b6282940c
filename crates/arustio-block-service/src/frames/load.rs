//! Handles `Load` requests. No order reaches the loader unless the leader has signed it (Q7).

use arustio_auth::block_token::InvalidBlockToken;
use arustio_frames::ReceivedPayload;
use arustio_proto::codec::RpcMessage as _;
use arustio_proto::failure::Failure;
use arustio_proto::frame::{FrameOperation, Header, Status};
use arustio_proto::loader::LoaderJob;
use arustio_proto::node::v1::{LoadOrder, LoadRequest};
use arustio_types::ErrorKind;

use super::Endpoint;
use super::access::Authorization;
use super::request::{Reply, key};

/// Starts the job that the request describes unless it is running, and waits briefly for its result.
pub(super) async fn load(
    endpoint: &Endpoint,
    authorization: &Authorization,
    header: &Header,
    payload: ReceivedPayload,
) -> Result<Reply, Failure> {
    let key = key(header)?;
    let request = LoadRequest::from_wire(payload.bytes).ok();
    let Some(request) = request.filter(|_| payload.crc32c == header.payload_crc32c) else {
        return Err(Failure::new(
            ErrorKind::InvalidArgument,
            "the load request is malformed",
        ));
    };
    let id = (key, request.id);
    if !endpoint.loader.has_job(id) {
        let deny = |reason| authorization.deny(endpoint, header.operation, "load order", reason);
        let order = verify_order(endpoint, &request.order).await.map_err(deny)?;
        endpoint.loader.start(LoaderJob {
            key,
            hint: super::request::eviction_hint(header),
            request,
            order,
        })?;
    }
    let Some(result) = endpoint.loader.poll(id).await? else {
        return Ok(Reply::status(header, Status::Busy));
    };
    let result = result.to_wire();
    let response = Header::response(FrameOperation::Load, header.request_id, Status::Ok);
    Ok(Reply::single(response.with_payload(&result), result).at_epoch(endpoint.identity.epoch()))
}

/// Returns the order in `signed`, or `None` if that is empty.
async fn verify_order(endpoint: &Endpoint, signed: &[u8]) -> Result<Option<LoadOrder>, Failure> {
    if signed.is_empty() {
        return Ok(None);
    }
    let problem = match endpoint.identity.token_verifier.verify_order(signed).await {
        Ok(order) => return Ok(Some(LoadOrder::from_wire(order.into())?)),
        Err(InvalidBlockToken::Malformed) => "is malformed",
        Err(InvalidBlockToken::UnknownIssuer) => "was signed by another cluster or a former leader",
        Err(InvalidBlockToken::Forged) => "has an invalid signature",
        Err(InvalidBlockToken::Expired) => "has expired",
    };
    let message = format!("the load order {problem}; request a new one");
    Err(Failure::new(ErrorKind::PermissionDenied, message))
}
