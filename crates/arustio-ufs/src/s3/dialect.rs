//! How the shared HTTP client interprets S3 requests and error responses.

use arustio_types::{SystemClock, WallClock as _};
use http::{HeaderMap, Method, Request};

use super::permissions::required_permission;
use super::xml::ErrorBody;
use crate::http::client::Dialect;
use crate::http::fault::{ErrorResponse, sanitize_message};
use crate::http::messages::response_time;
use crate::layer::Operation;

const SKEW_CODE: &str = "RequestTimeTooSkewed";
/// S3 rejects a signature whose time differs from its own by more than this.
const MAX_SKEW_SECONDS: u64 = 15 * 60;

/// The dialect of the S3 API.
pub(super) const S3_DIALECT: Dialect = Dialect {
    operation: operation_of,
    permission: required_permission,
    parse_error: parse_error_response,
};

fn parse_error_response(status: u16, headers: &HeaderMap, body: &[u8]) -> ErrorResponse {
    let mut error_body = ErrorBody::parse(body).unwrap_or_default();
    // The response to a `HEAD` has no body, and so would look like a missing permission.
    if status == 403
        && ["", SKEW_CODE].contains(&error_body.code.as_str())
        && let Some(time) = response_time(headers)
        && let seconds = time.millis().abs_diff(SystemClock.now().millis()) / 1000
        && seconds > MAX_SKEW_SECONDS
    {
        error_body.code = SKEW_CODE.to_owned();
        error_body.message = format!(
            "the clocks of this host and the store differ by {seconds} seconds; synchronize them"
        );
    }
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let size = header("content-range").and_then(|range| range.rsplit('/').next()?.parse().ok());
    let region = header("x-amz-bucket-region").unwrap_or(&error_body.region);
    ErrorResponse {
        status,
        code: sanitize_message(&error_body.code),
        message: sanitize_message(&error_body.message),
        size,
        region: Some(sanitize_message(region)).filter(|region| !region.is_empty()),
        ..ErrorResponse::default()
    }
}

fn operation_of<T>(request: &Request<T>) -> Operation {
    let query = request.uri().query().unwrap_or_default();
    let names = query.split('&').filter_map(|pair| pair.split('=').next());
    let has_param = |name: &str| names.clone().any(|known| known == name);
    let is_multipart = has_param("uploads") || has_param("uploadId");
    match *request.method() {
        Method::GET if has_param("list-type") || is_multipart => Operation::List,
        Method::GET if has_param("versions") || has_param("annotation") => Operation::List,
        Method::GET if has_param("tagging") || has_param("object-lock") => Operation::Head,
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
    fn a_denial_without_a_body_names_a_wrong_clock() {
        let date = "Thu, 01 Jan 2015 00:00:00 GMT".parse().unwrap();
        let headers = HeaderMap::from_iter([(http::header::DATE, date)]);
        let response = parse_error_response(403, &headers, b"");
        assert_eq!(response.code, SKEW_CODE);
        assert!(response.message.contains("synchronize"), "{response:?}");
        assert_eq!(parse_error_response(404, &headers, b"").code, "");
        assert_eq!(parse_error_response(403, &HeaderMap::new(), b"").code, "");
    }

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
