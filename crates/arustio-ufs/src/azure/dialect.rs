//! How the shared HTTP client interprets Azure requests and error responses.

use http::{HeaderMap, Method};
use object_store::client::HttpRequest;
use serde::Deserialize;

use crate::http::client::Dialect;
use crate::http::fault::{ErrorResponse, sanitize_message};
use crate::layer::Operation;

/// The dialect of the Blob service's REST API.
pub(super) const AZURE_DIALECT: Dialect = Dialect {
    operation,
    permission,
    parse_error,
};

/// The `<Error>` document. Its other fields can quote a signature, so they are not read.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ErrorDocument {
    code: String,
    message: String,
}

fn operation(request: &HttpRequest) -> Operation {
    let mut query = request.uri().query().unwrap_or_default().split('&');
    let component = query.find_map(|pair| pair.strip_prefix("comp="));
    match (request.method(), component) {
        (_, Some("list")) => Operation::List,
        (_, Some("block")) => Operation::Part,
        (_, Some("blocklist")) => Operation::Upload,
        (&Method::GET, _) => Operation::Read,
        (&Method::HEAD | &Method::POST, _) => Operation::Head,
        (&Method::DELETE, _) => Operation::Delete,
        _ => Operation::Write,
    }
}

fn permission(request: &HttpRequest) -> &'static str {
    if request.method() == Method::POST {
        return "blobServices/generateUserDelegationKey on the account";
    }
    match operation(request) {
        Operation::List => "blobs/read (SAS: l)",
        Operation::Read | Operation::Head => "blobs/read (SAS: r)",
        Operation::Delete => "blobs/delete (SAS: d)",
        _ => "blobs/write (SAS: w)",
    }
}

fn parse_error(status: u16, headers: &HeaderMap, body: &[u8]) -> ErrorResponse {
    let text = String::from_utf8_lossy(body);
    let document = quick_xml::de::from_str(text.trim_start_matches('\u{feff}'));
    let document: ErrorDocument = document.unwrap_or_default();
    let header = |name: &str| headers.get(name)?.to_str().ok();
    ErrorResponse {
        status,
        // The response to a `HEAD` has no body.
        code: sanitize_message(header("x-ms-error-code").unwrap_or(&document.code)),
        message: sanitize_message(document.message.lines().next().unwrap_or_default()),
        size: header("content-range").and_then(|range| range.rsplit('/').next()?.parse().ok()),
        ..ErrorResponse::default()
    }
}
