//! Rejects, from their headers alone, the requests that s3s would mishandle.
//!
//! s3s verifies signatures, but it parses form uploads before it authenticates them, and acts on
//! some headers that the signature does not cover. Nothing here has been authenticated yet, so the
//! work is linear in the size of the headers.

use std::collections::{BTreeMap, BTreeSet};

use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use percent_encoding::percent_decode_str;
use s3s::{S3Error, S3Result, s3_error};

use crate::checksum::{self, Hasher};

/// The only signature algorithm that is accepted.
pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The longest validity of a presigned URL, which is S3's limit of seven days.
const MAX_PRESIGNED_SECS: u32 = 7 * 24 * 60 * 60;
/// The maximum number of headers in a query. s3s compares each of them with all others.
const MAX_QUERY_HEADERS: usize = 256;
/// The query parameters that make up the signature of a presigned URL, in lowercase.
const SIGNATURE_PARAMETERS: [&str; 8] = [
    "x-amz-algorithm",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
];

/// The decoded query parameters of a request.
pub(crate) type Query = BTreeMap<String, String>;

/// The fields of a Signature Version 4, which has not been verified.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Signature<'a> {
    /// The credential scope, `DATE/REGION/s3/aws4_request`.
    pub(crate) scope: &'a str,
    /// The signature in hexadecimal.
    pub(crate) value: &'a str,
    signed_headers: &'a str,
}

impl<'a> Signature<'a> {
    /// Parses the `Authorization` header, or returns `None` if it is missing or malformed.
    pub(crate) fn from_headers(headers: &'a HeaderMap) -> Option<Self> {
        let fields = header(headers, "authorization")?.strip_prefix(ALGORITHM)?;
        let mut fields = fields.strip_prefix(' ')?.split(',').map(str::trim);
        let signature = Self {
            scope: fields
                .next()?
                .strip_prefix("Credential=")?
                .split_once('/')?
                .1,
            signed_headers: fields.next()?.strip_prefix("SignedHeaders=")?,
            value: fields.next()?.strip_prefix("Signature=")?,
        };
        (fields.next().is_none() && signature.is_for_s3()).then_some(signature)
    }

    fn from_query(query: &'a Query) -> Option<Self> {
        let signature = Self {
            scope: query.get("X-Amz-Credential")?.split_once('/')?.1,
            signed_headers: query.get("X-Amz-SignedHeaders")?,
            value: query.get("X-Amz-Signature")?,
        };
        let expires: u32 = query.get("X-Amz-Expires")?.parse().ok()?;
        (expires <= MAX_PRESIGNED_SECS && signature.is_for_s3()).then_some(signature)
    }

    /// Returns whether the scope's service is `s3`. s3s also accepts `sts`, with weaker checks.
    fn is_for_s3(&self) -> bool {
        self.scope.ends_with("/s3/aws4_request")
    }
}

/// Returns the value of a header, or `None` if it is missing or not UTF-8.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// A request that s3s can safely process.
#[derive(Debug, Default)]
pub(crate) struct Screened {
    pub(crate) query: Query,
    /// The names of the headers that were copied from the query. The signature covers them as a part
    /// of the query, so they are not among the signed headers.
    pub(crate) copied_headers: Vec<String>,
}

/// Checks that s3s can safely process a request. Query parameters that represent `x-amz-*` headers,
/// as in presigned URLs, are copied to the headers.
pub(crate) fn screen(request: &mut Parts) -> S3Result<Screened> {
    let query = parse_query(request.uri.query().unwrap_or_default())?;
    let is_form = |value: &HeaderValue| {
        let value = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        value.contains("multipart/form-data")
    };
    if request.method == Method::POST && request.headers.get_all(CONTENT_TYPE).iter().any(is_form) {
        return Err(s3_error!(
            NotImplemented,
            "form uploads are not implemented; use a presigned PUT"
        ));
    }
    let signature = find_signature(&request.headers, &query)?;
    check_signed_headers(&request.headers, signature)?;
    let copied_headers = copy_query_to_headers(&query, &mut request.headers)?;
    Ok(Screened {
        query,
        copied_headers,
    })
}

/// Decodes a query string or a form. Fails if a parameter is repeated.
pub(crate) fn parse_query(text: &str) -> S3Result<Query> {
    let decode = |text: &str| match percent_decode_str(&text.replace('+', " ")).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(s3_error!(InvalidURI, "the query is not valid UTF-8")),
    };
    let mut query = Query::new();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        // s3s treats some repeated parameters as missing.
        if query.insert(decode(name)?, decode(value)?).is_some() {
            return Err(s3_error!(
                InvalidArgument,
                "the query parameter {name} is repeated"
            ));
        }
    }
    Ok(query)
}

fn find_signature<'a>(headers: &'a HeaderMap, query: &'a Query) -> S3Result<Signature<'a>> {
    let authorization = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let is_other_algorithm = |value: &[u8]| !value.starts_with(ALGORITHM.as_bytes());
    if query.contains_key("Signature") || authorization.is_some_and(is_other_algorithm) {
        return Err(s3_error!(
            InvalidRequest,
            "only {ALGORITHM} signatures are accepted; configure the client for Signature Version \
             4 (boto3: Config(signature_version='s3v4'))"
        ));
    }
    match (authorization, query.contains_key("X-Amz-Signature")) {
        (Some(_), false) => Signature::from_headers(headers).ok_or_else(|| {
            s3_error!(
                AuthorizationHeaderMalformed,
                "the Authorization header is not a Signature Version 4 for the service s3"
            )
        }),
        (None, true) => Signature::from_query(query).ok_or_else(|| {
            s3_error!(
                AuthorizationQueryParametersError,
                "a presigned URL needs a Signature Version 4 for the service s3, and an \
                 X-Amz-Expires of at most {MAX_PRESIGNED_SECS} seconds"
            )
        }),
        (Some(_), true) => Err(s3_error!(
            InvalidArgument,
            "the request has both an Authorization header and a presigned URL; use only one"
        )),
        (None, false) => Err(anonymous()),
    }
}

/// Returns the error for a request without a signature.
pub(crate) fn anonymous() -> S3Error {
    s3_error!(
        AccessDenied,
        "anonymous access is not allowed; get a key with `arustio s3 credentials`"
    )
}

/// Checks that the signature covers the host and every `x-amz-*` header. Otherwise the holder of a
/// presigned PUT could add `x-amz-copy-source` and read any object of the signer.
fn check_signed_headers(headers: &HeaderMap, signature: Signature<'_>) -> S3Result<()> {
    let mut signed = BTreeSet::new();
    // s3s copies a header's value once for each time that it is listed.
    let mut names = signature.signed_headers.split(';');
    if !names.all(|name| signed.insert(name)) || !headers.contains_key(HOST) {
        return Err(s3_error!(
            AuthorizationHeaderMalformed,
            "the signed headers must include Host, and list each header once"
        ));
    }
    if let Some(name) = signed.iter().find(|name| !headers.contains_key(**name)) {
        return Err(s3_error!(
            AccessDenied,
            "the signed header {name} is missing from the request"
        ));
    }
    for name in headers.keys() {
        // An `If-Range` that does not match turns a signed range into the whole object.
        let needs_signature = name == HOST
            || name.as_str().starts_with("x-amz-")
            || (name == "if-range" && signed.contains("range"));
        let is_condition = name.as_str().starts_with("if-") || name == "content-md5";
        if !(needs_signature || is_condition || name == AUTHORIZATION) {
            continue;
        }
        // s3s ignores such headers when it verifies the signature, but not when it routes.
        if headers.get_all(name).iter().nth(1).is_some() || header(headers, name.as_str()).is_none()
        {
            return Err(s3_error!(
                InvalidArgument,
                "the header {name} is repeated or is not valid UTF-8"
            ));
        }
        // The payload hash has its own line in the signed text.
        if needs_signature && name != "x-amz-content-sha256" && !signed.contains(name.as_str()) {
            return Err(s3_error!(
                AccessDenied,
                "the header {name} is not signed; add it to the signed headers"
            ));
        }
    }
    Ok(())
}

/// Returns whether a query parameter concerns checksums but does not constrain the body. Some SDKs
/// put the checksum of an empty body into every presigned PUT.
fn is_placeholder_checksum(name: &str, value: &str) -> bool {
    match checksum::algorithm_of(name) {
        Some(algorithm) => Hasher::new(algorithm)
            .is_ok_and(|hasher| checksum::decode(value) == Some(hasher.finish())),
        None => name.contains("-checksum-"),
    }
}

/// Adds the `x-amz-*` parameters of `query` to `headers`, and returns their names.
fn copy_query_to_headers(query: &Query, headers: &mut HeaderMap) -> S3Result<Vec<String>> {
    let mut copied = Vec::new();
    for (name, value) in query {
        let name = name.to_ascii_lowercase();
        if !name.starts_with("x-amz-")
            || is_placeholder_checksum(&name, value)
            || SIGNATURE_PARAMETERS.contains(&name.as_str())
            || headers.contains_key(&name)
        {
            continue;
        }
        if copied.len() == MAX_QUERY_HEADERS {
            return Err(s3_error!(
                InvalidArgument,
                "the query has more than {MAX_QUERY_HEADERS} x-amz-* parameters"
            ));
        }
        let header = HeaderName::try_from(&name).ok();
        let header = header.zip(HeaderValue::try_from(value).ok());
        if header.is_none_or(|(name, value)| headers.try_insert(name, value).is_err()) {
            return Err(s3_error!(
                InvalidArgument,
                "the query parameter {name} is not a valid header"
            ));
        }
        copied.push(name);
    }
    Ok(copied)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error code for a request with `x-amz-copy-source` and these signed headers.
    fn rejection(signed_headers: &str, source: &[u8]) -> Option<String> {
        let authorization = format!(
            "{ALGORITHM} Credential=KEY/20260101/us-east-1/s3/aws4_request, \
             SignedHeaders={signed_headers}, Signature=0"
        );
        let request = http::Request::put("/bucket/key")
            .header(HOST, "localhost")
            .header(AUTHORIZATION, authorization)
            .header("x-amz-copy-source", source);
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        Some(screen(&mut head).err()?.code().as_str().to_owned())
    }

    #[test]
    fn a_header_that_s3s_would_not_verify_is_rejected() {
        let both = "host;x-amz-copy-source";
        assert_eq!(rejection(both, b"a/b"), None);
        assert_eq!(rejection(both, b"a/\xff").unwrap(), "InvalidArgument");
        for signed in ["host", "x-amz-copy-source", "host;X-Amz-Copy-Source"] {
            assert_eq!(rejection(signed, b"a/b").unwrap(), "AccessDenied");
        }
    }
}
