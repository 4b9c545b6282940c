//! How the shared HTTP client interprets Google Cloud Storage requests and error responses.

use http::{HeaderMap, Method};
use object_store::client::HttpRequest;
use serde_json::Value;

use crate::http::client::Dialect;
use crate::http::fault::{BAD_DIGEST, ErrorResponse, sanitize_message};
use crate::http::messages::total_size;
use crate::layer::Operation;

/// The dialect of the JSON and XML APIs.
pub(super) const GCS_DIALECT: Dialect = Dialect {
    operation: |request| classify(request).0,
    permission: |request| classify(request).1,
    parse_error,
};

/// Returns the operation that a request is counted as, and the permission that it requires.
fn classify(request: &HttpRequest) -> (Operation, &'static str) {
    let get = "storage.objects.get";
    let create = "storage.objects.create";
    let path = request.uri().path();
    // The segments after the bucket. An object's name is one segment, because `/` is encoded.
    let segments = path.strip_prefix("/storage/v1/b/");
    let segments = segments.map(|rest| rest.matches('/').count());
    let query = request.uri().query().unwrap_or_default();
    match (request.method(), segments) {
        (&Method::PUT, _) => (Operation::Part, create),
        _ if query.contains("uploadType=resumable") => (Operation::Upload, create),
        (&Method::DELETE, _) => (Operation::Delete, "storage.objects.delete"),
        (&Method::GET, None) => (Operation::Read, get),
        (&Method::GET, Some(0)) => (Operation::Head, "storage.buckets.get"),
        (&Method::GET, Some(1)) => (Operation::List, "storage.objects.list"),
        (&Method::GET, Some(_)) => (Operation::Head, get),
        (_, None) => (Operation::Write, create),
        (_, Some(3)) => (Operation::Upload, create),
        (_, Some(_)) => (Operation::Copy, create),
    }
}

/// Parses an error of the JSON or XML API, and translates it to the codes that `fault` classifies.
fn parse_error(status: u16, headers: &HeaderMap, body: &[u8]) -> ErrorResponse {
    let text = String::from_utf8_lossy(body);
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split('<').next()
    };
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let field = |pointer: &str| json.pointer(pointer).and_then(Value::as_str);
    let message = field("/error/message").or_else(|| element("Message"));
    let message = message.unwrap_or_default();
    let code = field("/error/errors/0/reason").or_else(|| element("Code"));
    let code = match (status, code.unwrap_or_default()) {
        (404, _) if message.starts_with("The specified bucket does not exist") => "NoSuchBucket",
        (400, _) if message.to_ascii_lowercase().contains("crc32c") => BAD_DIGEST,
        (408, _) => "RequestTimeout",
        (_, code) => code,
    };
    let message = if status == 400 && message.to_ascii_lowercase().contains("requester pays") {
        "it is a Requester Pays bucket; mount it with -o user_project=PROJECT_ID"
    } else {
        message
    };
    let is_throttled = matches!(code, "rateLimitExceeded" | "userRateLimitExceeded");
    let size = if status == 308 {
        // The number of bytes that a resumable upload has, from `Range: bytes=0-LAST`.
        let range = headers.get("range").and_then(|range| range.to_str().ok());
        let last = range.and_then(|range| range.strip_prefix("bytes=0-")?.parse::<u64>().ok());
        last.and_then(|last| last.checked_add(1))
    } else {
        total_size(headers).filter(|_| headers.contains_key("content-range"))
    };
    ErrorResponse {
        // Some rate limits are reported with 403, which would not be retried.
        status: if is_throttled { 429 } else { status },
        code: sanitize_message(code),
        message: sanitize_message(message),
        size,
        ..ErrorResponse::default()
    }
}
