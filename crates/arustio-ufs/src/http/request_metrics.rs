//! Counts the HTTP requests that are sent to a store, which is what the store bills.

use http::StatusCode;
use tokio::time::Instant;

use crate::layer::{Operation, UfsMetrics};

/// A request that has been counted and has no response yet. A canceled request is not an error.
pub(super) struct CountedRequest<'a> {
    metrics: &'a UfsMetrics,
    operation: Operation,
    started: Instant,
}

impl<'a> CountedRequest<'a> {
    /// Counts a request for `operation`, which the caller is about to send.
    pub(super) fn start(metrics: &'a UfsMetrics, operation: Operation) -> Self {
        metrics.record_request(operation);
        Self {
            metrics,
            operation,
            started: Instant::now(),
        }
    }

    /// Records the status of the response, or `None` if the request failed without one.
    pub(super) fn finish(self, status: Option<StatusCode>) {
        self.metrics.record_latency(self.started.elapsed());
        if !status.is_some_and(is_expected) {
            self.metrics.record_error(self.operation);
        }
    }
}

/// Returns whether a working store responds with `status`: on success, or to report a missing
/// object, a failed precondition or a feature that it does not have. Google Cloud Storage
/// acknowledges a chunk of an upload with 308, and a cancellation with 499.
fn is_expected(status: StatusCode) -> bool {
    status.is_success()
        || matches!(
            status.as_u16(),
            304 | 308 | 404 | 409 | 412 | 416 | 499 | 501
        )
}
