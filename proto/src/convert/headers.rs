//! Protobuf conversions for the HTTP headers and user metadata of a file.

use std::sync::Arc;

use arustio_types::{
    ChecksumAlgorithm, Encryption, ObjectChecksum, ObjectHeaders, StorageAttributes,
};

use super::ConvertError;
use crate::meta::v1 as wire;

impl From<&ObjectHeaders> for wire::ObjectHeaders {
    fn from(headers: &ObjectHeaders) -> Self {
        let headers = headers.clone();
        let storage = headers.storage;
        let algorithm = storage.checksum.as_ref().map(|it| it.algorithm.name());
        Self {
            encryption: storage.encryption.map(|it| wire::Encryption {
                algorithm: it.algorithm,
                key_id: it.key_id,
                context: it.context,
                bucket_key: it.bucket_key,
            }),
            checksum_algorithm: algorithm.unwrap_or_default().to_owned(),
            checksum: storage.checksum.map(|it| it.value).unwrap_or_default(),
            checksum_unknown: storage.checksum_unknown,
            tag_count: storage.tag_count,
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
        let algorithm = ChecksumAlgorithm::from_name(&headers.checksum_algorithm);
        let storage = StorageAttributes {
            encryption: headers.encryption.map(|it| Encryption {
                algorithm: it.algorithm,
                key_id: it.key_id,
                context: it.context,
                bucket_key: it.bucket_key,
            }),
            checksum: algorithm.map(|algorithm| ObjectChecksum {
                algorithm,
                value: headers.checksum,
            }),
            checksum_unknown: headers.checksum_unknown,
            tag_count: headers.tag_count,
        };
        let headers = Self {
            storage,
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
    fn headers_from_a_peer_are_validated() {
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
