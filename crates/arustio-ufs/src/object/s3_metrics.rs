//! Counts the HTTP requests that are sent to an S3 store, which is what the store bills.

use http::{Method, Request, StatusCode};
use tokio::time::Instant;

use crate::layer::{Operation, UfsMetrics};

/// A request that has been counted and has no response yet. A canceled request is not an error.
pub(super) struct CountedRequest<'a> {
    metrics: &'a UfsMetrics,
    operation: Operation,
    started: Instant,
}

impl<'a> CountedRequest<'a> {
    /// Counts `request`, which the caller is about to send.
    pub(super) fn start<T>(metrics: &'a UfsMetrics, request: &Request<T>) -> Self {
        let operation = operation_of(request);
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
/// object, a failed precondition or a feature that it does not have.
fn is_expected(status: StatusCode) -> bool {
    status.is_success() || matches!(status.as_u16(), 304 | 404 | 409 | 412 | 416 | 501)
}

fn operation_of<T>(request: &Request<T>) -> Operation {
    let query = request.uri().query().unwrap_or_default();
    let names = query.split('&').filter_map(|pair| pair.split('=').next());
    let has_param = |name: &str| names.clone().any(|known| known == name);
    let is_multipart = has_param("uploads") || has_param("uploadId");
    match *request.method() {
        Method::GET if has_param("list-type") || is_multipart => Operation::List,
        Method::GET if has_param("tagging") => Operation::Head,
        Method::GET => Operation::Read,
        Method::HEAD => Operation::Head,
        Method::PUT if request.headers().contains_key("x-amz-copy-source") => Operation::Copy,
        Method::PUT if is_multipart => Operation::Part,
        Method::PUT => Operation::Write,
        _ if is_multipart => Operation::Upload,
        _ => Operation::Delete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_counts_as_its_operation() {
        for (line, operation) in [
            ("GET /b?list-type=2&prefix=k", Operation::List),
            ("GET /b/k?uploadId=u", Operation::List),
            ("GET /b/uploads?X-Amz-Signature=s", Operation::Read),
            ("HEAD /b/k", Operation::Head),
            ("PUT /b/k", Operation::Write),
            ("PUT /b/k?partNumber=1&uploadId=u", Operation::Part),
            ("POST /b/k?uploads=", Operation::Upload),
            ("DELETE /b/k?uploadId=u", Operation::Upload),
            ("DELETE /b/k", Operation::Delete),
            ("POST /b?delete=", Operation::Delete),
        ] {
            let (method, uri) = line.split_once(' ').unwrap();
            let request = Request::builder().method(method).uri(uri).body(());
            assert_eq!(operation_of(&request.unwrap()), operation, "{line}");
        }
    }
}
