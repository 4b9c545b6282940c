//! The HTTP frontend of the S3 server, through which every request and response passes.
//!
//! Each request runs in its own task, owned by the server, so that it continues if the client
//! disconnects, as in a real store. Faults that affect the connection or the response body are
//! injected here, because only this layer has access to both.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::{CONTENT_LENGTH, EXPECT};
use http::{Method, Request, Response};
use hyper::body::Incoming;
use s3s::HttpResponse;
use s3s::service::S3Service;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::body::{CountedBody, ResponseBody, Truncation, discard};
use super::exchange::Exchange;
use super::faults::{FaultAction, FaultDecision, Faults};
use super::operation::S3Operation;
use super::stats::{RequestOutcome, Stats, Transfer};

/// Maximum number of bytes of a rejected request's body that are drained to keep its connection
/// open.
const MAX_DISCARD_BYTES: u64 = 64 << 20;

/// The request handler and server state that all connections share.
#[derive(Clone, Debug)]
pub(crate) struct Frontend {
    pub(crate) service: S3Service,
    pub(crate) stats: Stats,
    pub(crate) faults: Faults,
    pub(crate) tasks: TaskTracker,
    pub(crate) stopping: CancellationToken,
    /// The bandwidth of each connection; `None` is unlimited.
    pub(crate) bytes_per_second: Option<NonZeroU64>,
}

/// The error that makes hyper close the connection without sending a response.
#[derive(Debug, thiserror::Error)]
#[error("the request was dropped without a response")]
pub(crate) struct NoResponse;

impl Frontend {
    /// Executes one request and applies any connection or body fault to its response.
    pub(crate) async fn handle(
        self,
        request: Request<Incoming>,
        reset_flag: Arc<ResetFlag>,
    ) -> Result<Response<ResponseBody>, NoResponse> {
        let _in_flight = self.stats.enter();
        let request_bytes = http_body::Body::size_hint(request.body()).lower();
        let transfer = self.stats.start_transfer(request_bytes);
        let exchange = Exchange::new(self.stats.clone(), self.stopping.clone());
        let mut guard = RequestGuard::new(&exchange);
        let is_head = request.method() == Method::HEAD;
        let waits_for_continue = request.headers().contains_key(EXPECT);

        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(Arc::clone(&exchange));
        let (body, remainder) = CountedBody::new(body, Arc::clone(&exchange));
        let request = Request::from_parts(parts, s3s::Body::http_body(body));
        let response = self.execute(request).await;

        if matches!(
            exchange.action(),
            Some(FaultAction::Reset | FaultAction::ApplyThenReset)
        ) {
            reset_flag.set();
            return Err(NoResponse);
        }
        let response = response.filter(|_| exchange.action() != Some(FaultAction::Hang));
        let mut response = response.ok_or(NoResponse)?;
        if response.status().is_success() {
            response.headers_mut().extend(exchange.reported());
        }
        if exchange.operation() == S3Operation::ListObjectsV2
            && let Some(date) = self.faults.listing_date()
        {
            response.headers_mut().insert("date", date);
        }
        if !waits_for_continue {
            discard(&remainder, MAX_DISCARD_BYTES).await;
        }
        guard.outcome = RequestOutcome::Responded(response.status());
        drop(guard);
        Ok(wrap_response(response, exchange, transfer, is_head))
    }

    /// Executes the request in a separate task, which keeps running if the connection closes and is
    /// canceled when the server stops. Returns `None` if the task produced no response.
    async fn execute(&self, request: Request<s3s::Body>) -> Option<HttpResponse> {
        let service = self.service.clone();
        let stopping = self.stopping.clone();
        let work = async move { service.call(request).await };
        let task = self.tasks.spawn(stopping.run_until_cancelled_owned(work));
        task.await.ok()??.ok()
    }
}

/// A guard that is held while a client waits for a response. On drop, it signals that the client is
/// no longer waiting and records the request's outcome in the counters.
#[derive(Debug)]
struct RequestGuard {
    exchange: Arc<Exchange>,
    outcome: RequestOutcome,
}

impl RequestGuard {
    fn new(exchange: &Arc<Exchange>) -> Self {
        Self {
            exchange: Arc::clone(exchange),
            outcome: RequestOutcome::Dropped,
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.exchange.client_gone().cancel();
        // Counts a request that was rejected before its operation was identified.
        self.exchange
            .classify(S3Operation::Other, FaultDecision::default());
        let stats = self.exchange.stats();
        stats.record_outcome(self.exchange.operation(), self.outcome);
    }
}

/// Wraps the response body so that its bytes are counted and any truncation fault is applied.
fn wrap_response(
    response: HttpResponse,
    exchange: Arc<Exchange>,
    mut transfer: Transfer,
    is_head: bool,
) -> Response<ResponseBody> {
    let (mut parts, body) = response.into_parts();
    let body_len = http_body::Body::size_hint(&body).exact().unwrap_or(0);
    transfer.bytes += body_len;
    let truncation = match exchange.action() {
        _ if is_head || body_len == 0 || !parts.status.is_success() => Truncation::Disabled,
        Some(FaultAction::TruncateBody) => Truncation::Abort {
            remaining: body_len / 2,
            flushed: false,
        },
        Some(FaultAction::WrongLength) => Truncation::Short(body_len - 1),
        _ => Truncation::Disabled,
    };
    if let Truncation::Short(len) = truncation {
        parts.headers.insert(CONTENT_LENGTH, len.into());
    }
    Response::from_parts(
        parts,
        ResponseBody::new(body, exchange, transfer, truncation),
    )
}

/// Records whether a connection must end with a TCP reset.
#[derive(Debug, Default)]
pub(crate) struct ResetFlag(AtomicBool);

impl ResetFlag {
    /// Makes the connection send a TCP reset when it is dropped.
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
