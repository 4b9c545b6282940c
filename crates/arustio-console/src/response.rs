//! Builds responses. Every response has the same security headers.

use arustio_client::{ErrorKind, FsError};
use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use serde_json::{Value, json};

/// Allows only the console's own files and requests. `require-trusted-types-for` makes a browser
/// reject every assignment of a string to `innerHTML` and similar properties.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

pub(crate) fn with_body(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

/// Adds a header to `response`, unless `value` contains control characters.
pub(crate) fn with_header(
    mut response: Response<Bytes>,
    name: HeaderName,
    value: &str,
) -> Response<Bytes> {
    let header = HeaderValue::from_str(value).map(|value| (name, value));
    response.headers_mut().extend(header.ok());
    response
}

pub(crate) fn text(status: StatusCode, message: &'static str) -> Response<Bytes> {
    with_body(status, "text/plain; charset=utf-8", message)
}

/// Returns a redirect. A browser carries the fragment of a login URL over to `location`.
pub(crate) fn redirect(location: &str) -> Response<Bytes> {
    let response = text(StatusCode::TEMPORARY_REDIRECT, "");
    with_header(response, header::LOCATION, location)
}

pub(crate) fn document(value: &Value) -> Response<Bytes> {
    with_body(StatusCode::OK, "application/json", value.to_string())
}

/// Returns the JSON document for `error`. The page treats status 401 as the end of its session.
pub(crate) fn failure(error: &FsError) -> Response<Bytes> {
    let status = match error.kind() {
        ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::InvalidPath | ErrorKind::InvalidArgument | ErrorKind::NotADirectory => {
            StatusCode::BAD_REQUEST
        }
        ErrorKind::Unavailable | ErrorKind::Timeout => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_GATEWAY,
    };
    let body = json!({"error": error.kind().name(), "message": error.to_string()});
    with_body(status, "application/json", body.to_string())
}
