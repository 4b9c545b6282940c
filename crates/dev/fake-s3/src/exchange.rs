//! Per-request state that the layers of the S3 server share.
//!
//! The frontend creates an `Exchange` for each request and passes it in the request's extensions.
//! The access check records the S3 operation and the faults to inject. The frontend reads those
//! once the response is ready.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use s3s::S3Result;
use s3s::s3_error;
use tokio_util::sync::CancellationToken;

use super::faults::{FaultAction, FaultDecision};
use super::object::storage::Headers;
use super::operation::S3Operation;
use super::stats::Stats;

/// The state of one request that the frontend, the access check and the handlers share.
#[derive(Debug)]
pub(crate) struct Exchange {
    stats: Stats,
    classification: OnceLock<Classification>,
    /// The headers that the frontend adds to a successful response.
    response_headers: OnceLock<Headers>,
    /// Canceled when the client is no longer waiting for the response.
    client_gone: CancellationToken,
    /// Canceled when the server stops.
    stopping: CancellationToken,
}

#[derive(Clone, Copy, Debug)]
struct Classification {
    operation: S3Operation,
    verdict: FaultDecision,
}

impl Exchange {
    pub(crate) fn new(stats: Stats, stopping: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            stats,
            classification: OnceLock::new(),
            response_headers: OnceLock::new(),
            client_gone: CancellationToken::new(),
            stopping,
        })
    }

    /// Records the request's S3 operation and the faults to inject into it, and updates the
    /// counters. Only the first call has an effect.
    pub(crate) fn classify(&self, operation: S3Operation, verdict: FaultDecision) {
        if self
            .classification
            .set(Classification { operation, verdict })
            .is_ok()
        {
            self.stats.record_request(operation);
            (0..verdict.faults).for_each(|_| self.stats.record_fault(operation));
        }
    }

    /// Returns the request's operation, or `Other` if it has not been classified.
    pub(crate) fn operation(&self) -> S3Operation {
        self.classification
            .get()
            .map_or(S3Operation::Other, |classification| {
                classification.operation
            })
    }

    /// Returns the fault to inject into this request, if any, not counting delays.
    pub(crate) fn action(&self) -> Option<FaultAction> {
        self.classification
            .get()
            .and_then(|classification| classification.verdict.action)
    }

    /// Sets the additional headers of a successful response. Only the first call has an effect.
    pub(crate) fn report(&self, headers: Headers) {
        self.response_headers.get_or_init(|| headers);
    }

    /// Returns the headers that the handler has [reported](Self::report).
    pub(crate) fn reported(&self) -> http::HeaderMap {
        let headers = self.response_headers.get().into_iter().flatten();
        headers
            .filter_map(|(name, value)| {
                Some((name.parse::<http::HeaderName>().ok()?, value.parse().ok()?))
            })
            .collect()
    }

    pub(crate) fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns a token that is canceled when the client is no longer waiting for the response.
    pub(crate) fn client_gone(&self) -> &CancellationToken {
        &self.client_gone
    }

    /// Sleeps for `duration`. Fails early if the server stops or the client disconnects.
    pub(crate) async fn delay(&self, duration: Duration) -> S3Result<()> {
        if duration.is_zero() {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(duration) => Ok(()),
            () = self.abandoned() => Err(s3_error!(ServiceUnavailable)),
        }
    }

    /// Waits until the client disconnects or the server stops.
    pub(crate) async fn abandoned(&self) {
        tokio::select! {
            () = self.client_gone.cancelled() => {}
            () = self.stopping.cancelled() => {}
        }
    }

    /// Waits for the injected `DelayApply` time, between receiving a change and applying it.
    /// Continues even if the client disconnects, like a real store that has received the whole
    /// request.
    pub(crate) async fn before_apply(&self) -> S3Result<()> {
        let classification = self.classification.get();
        let duration = classification.map_or(Duration::ZERO, |classification| {
            classification.verdict.delay_apply
        });
        if duration.is_zero() {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(duration) => Ok(()),
            () = self.stopping.cancelled() => Err(s3_error!(ServiceUnavailable)),
        }
    }
}
