//! Protobuf conversions for the HTTP headers and user metadata of a file.

use std::sync::Arc;

use arustio_types::ObjectHeaders;

use super::ConvertError;
use crate::meta::v1 as wire;

impl From<&ObjectHeaders> for wire::ObjectHeaders {
    fn from(headers: &ObjectHeaders) -> Self {
        let headers = headers.clone();
        Self {
            content_type: headers.content_type,
            cache_control: headers.cache_control,
            content_disposition: headers.content_disposition,
            content_encoding: headers.content_encoding,
            content_language: headers.content_language,
            expires: headers.expires,
            metadata: headers.metadata,
        }
    }
}

impl TryFrom<wire::ObjectHeaders> for ObjectHeaders {
    type Error = ConvertError;
    fn try_from(headers: wire::ObjectHeaders) -> Result<Self, ConvertError> {
        let headers = Self {
            content_type: headers.content_type,
            cache_control: headers.cache_control,
            content_disposition: headers.content_disposition,
            content_encoding: headers.content_encoding,
            content_language: headers.content_language,
            expires: headers.expires,
            metadata: headers.metadata,
        };
        if headers.validate().is_err() || headers.clone().sanitized() != headers {
            return Err(ConvertError::Headers);
        }
        Ok(headers)
    }
}

pub(super) fn decode_headers(
    headers: Option<wire::ObjectHeaders>,
) -> Result<Option<Arc<ObjectHeaders>>, ConvertError> {
    let decode = |headers| ObjectHeaders::try_from(headers).map(Arc::new);
    headers.map(decode).transpose()
}

#[cfg(test)]
mod tests {
    use arustio_types::headers::MAX_HEADER_BYTES;

    use super::*;

    #[test]
    fn s8_headers_from_a_peer_are_validated() {
        let decode = |key: &str, value: &str| {
            ObjectHeaders::try_from(wire::ObjectHeaders {
                metadata: [(key.to_owned(), value.to_owned())].into(),
                ..Default::default()
            })
        };
        assert!(decode("mode", "33188").is_ok());
        let long = "x".repeat(MAX_HEADER_BYTES);
        for (key, value) in [
            ("mode", "41471"),
            ("arustio-write-id", "1"),
            ("a b", "1"),
            ("a", "1\r\nb: 2"),
            ("a", &long),
        ] {
            assert_eq!(decode(key, value), Err(ConvertError::Headers), "{key}");
        }
    }
}
