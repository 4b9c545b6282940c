//! Signs requests with an account key, as described in "Authorize with Shared Key" in the Azure
//! Storage REST API reference.
//!
//! The signer of `object_store` sorts header names by byte, but Azure sorts `_` before the digits.
//! Its signature is therefore wrong for a blob with the metadata names `file1` and `file_name`.

use std::fmt::Write as _;

use arustio_types::{SystemClock, WallClock as _};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use chrono::DateTime;
use http::HeaderName;
use object_store::client::HttpRequest;
use ring::hmac;

/// The standard headers that a signature covers, in order.
const STANDARD_HEADERS: [&str; 11] = [
    "content-encoding",
    "content-language",
    "content-length",
    "content-md5",
    "content-type",
    "date",
    "if-modified-since",
    "if-match",
    "if-none-match",
    "if-unmodified-since",
    "range",
];

/// Adds the date and the signature to `request`, whose decoded parameters are `query`. Returns
/// `None` if `key` is not Base64 or a header is not ASCII.
pub(super) fn sign(
    request: &mut HttpRequest,
    query: &[(&str, String)],
    account: &str,
    key: &str,
) -> Option<()> {
    let now = DateTime::from_timestamp_millis(SystemClock.now().millis())?;
    let date = now.format("%a, %d %b %Y %H:%M:%S GMT").to_string();
    request
        .headers_mut()
        .insert("x-ms-date", date.parse().ok()?);

    let headers = request.headers();
    let value = |name: &str| headers.get(name).map_or(Some(""), |it| it.to_str().ok());
    let mut text = format!("{}\n", request.method());
    for name in STANDARD_HEADERS {
        match (name, value(name)?) {
            ("content-length", "0") => text.push('\n'),
            (_, value) => writeln!(text, "{value}").ok()?,
        }
    }
    let mut names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
    names.retain(|name| name.starts_with("x-ms-"));
    // `/` precedes the digits, and cannot occur in a name.
    names.sort_by_cached_key(|name| name.replace('_', "/"));
    for name in names {
        writeln!(text, "{name}:{}", value(name)?.trim()).ok()?;
    }
    write!(text, "/{account}{}", request.uri().path()).ok()?;
    let lowercase = |(name, value): &(&str, String)| (name.to_lowercase(), value.clone());
    let mut parameters: Vec<_> = query.iter().map(lowercase).collect();
    parameters.sort();
    for (name, value) in parameters {
        write!(text, "\n{name}:{value}").ok()?;
    }

    let key = hmac::Key::new(hmac::HMAC_SHA256, &BASE64_STANDARD.decode(key).ok()?);
    let signature = BASE64_STANDARD.encode(hmac::sign(&key, text.as_bytes()));
    let value = format!("SharedKey {account}:{signature}").parse().ok()?;
    request.headers_mut().insert("authorization", value);
    Some(())
}
