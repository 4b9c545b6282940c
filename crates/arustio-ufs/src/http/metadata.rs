//! Converts between [`ObjectHeaders`] and the headers of S3 requests and responses. Azure uses the
//! same encoding under other names.
//!
//! S3 accepts a metadata value that is not ASCII only as encoded words (RFC 2047). Stores return it
//! either as it was sent or in an encoding of their own choice.

use arustio_types::ObjectHeaders;
use arustio_types::headers::STANDARD_HEADERS;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

/// The prefix of the headers that hold user metadata.
pub(crate) const METADATA_PREFIX: &str = "x-amz-meta-";

/// Returns the request headers that set `headers`, without reserved and invalid entries.
pub(crate) fn to_http(headers: &ObjectHeaders) -> HeaderMap {
    let headers = headers.clone().sanitized();
    let standard = STANDARD_HEADERS.into_iter().zip(headers.standard());
    let standard = standard.filter_map(|(name, value)| Some((name.to_owned(), value.clone()?)));
    let metadata = headers.metadata.iter();
    let metadata = metadata.map(|(key, value)| (format!("{METADATA_PREFIX}{key}"), encode(value)));
    let convert = |(name, value): (String, String)| {
        let name = HeaderName::try_from(name).ok()?;
        Some((name, HeaderValue::try_from(value).ok()?))
    };
    standard.chain(metadata).filter_map(convert).collect()
}

/// Extracts an object's headers from a request or response. Omits the entries that are reserved or
/// invalid, or that exceed the limits, so that such an object can still be read.
pub(crate) fn from_http(http: &HeaderMap) -> ObjectHeaders {
    let joined = |name: &str| {
        let values = http.get_all(name).iter();
        let values: Vec<_> = values.map(|value| to_text(value.as_bytes())).collect();
        values.join(",")
    };
    let mut headers = ObjectHeaders::default();
    for (name, slot) in STANDARD_HEADERS.into_iter().zip(headers.standard_mut()) {
        *slot = http.contains_key(name).then(|| joined(name));
    }
    for name in http.keys().map(HeaderName::as_str) {
        if let Some(key) = name.strip_prefix(METADATA_PREFIX) {
            let value = joined(name);
            let value = decode(&value).unwrap_or(value);
            headers.metadata.insert(key.to_owned(), value);
        }
    }
    headers.sanitized()
}

/// Decodes UTF-8, or else ISO 8859-1, which is the historical character set of HTTP.
pub(crate) fn to_text(bytes: &[u8]) -> String {
    let latin1 = |_| bytes.iter().copied().map(char::from).collect();
    str::from_utf8(bytes).map_or_else(latin1, str::to_owned)
}

/// Returns `value` as one encoded word, unless it survives an HTTP request unchanged.
fn encode(value: &str) -> String {
    if value.is_ascii() && value == value.trim_ascii() && decode(value).is_none() {
        return value.to_owned();
    }
    format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(value))
}

/// Decodes a value that consists only of encoded words in UTF-8. Returns `None` for any other value.
fn decode(value: &str) -> Option<String> {
    let mut bytes = Vec::new();
    for word in value.split(' ') {
        let word = word.strip_prefix("=?")?.strip_suffix("?=")?;
        let (charset, rest) = word.split_once('?')?;
        charset.eq_ignore_ascii_case("utf-8").then_some(())?;
        match rest.split_once('?')? {
            ("B" | "b", text) => BASE64_STANDARD.decode_vec(text, &mut bytes).ok()?,
            // The Q encoding is percent-encoding with other special characters.
            ("Q" | "q", text) => {
                let text = text.replace('%', "%25").replace('=', "%").replace('_', " ");
                bytes.extend(percent_decode_str(&text));
            }
            _ => return None,
        }
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_values_are_sent_as_ascii_and_survive() {
        for value in ["", "a  b", " a ", "Köln 東京", "=?UTF-8?B?YQ==?=", "=?x"] {
            let headers = ObjectHeaders {
                metadata: [("k".to_owned(), value.to_owned())].into(),
                ..ObjectHeaders::default()
            };
            let http = to_http(&headers);
            let sent = http["x-amz-meta-k"].to_str().unwrap();
            assert_eq!(sent, sent.trim());
            assert_eq!(from_http(&http), headers);
        }
    }

    #[test]
    fn metadata_from_a_store_is_decoded_and_filtered() {
        let long = vec![b'x'; 9000];
        let response: [(&str, &[u8]); 9] = [
            ("a", b"=?utf-8?q?K=C3=B6ln_5%?= =?UTF-8?B?NDE=?="),
            ("b", "Köln 5%41".as_bytes()),
            ("c", b"K\xf6ln 5%41"),
            ("injected", b"=?UTF-8?Q?a=0D=0Ab:_c?="),
            ("long", &long),
            ("mode", b"41471"),
            ("arustio-write-id", b"1"),
            ("twice", b"1"),
            ("twice", b"2"),
        ];
        let mut http = HeaderMap::new();
        for (key, value) in response {
            let name = HeaderName::try_from(format!("{METADATA_PREFIX}{key}")).unwrap();
            http.append(name, HeaderValue::from_bytes(value).unwrap());
        }
        let city = "Köln 5%41";
        let expected = [("a", city), ("b", city), ("c", city), ("twice", "1,2")];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(from_http(&http).metadata, expected.into());
    }
}
