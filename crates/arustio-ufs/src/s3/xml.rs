//! The XML bodies of S3 requests and responses.
//!
//! This module only parses and serializes; it contains no policy. XML cannot represent every
//! character that a key may contain, so listings are requested with URL encoding. Keys are decoded
//! only if the response confirms that encoding.

use arustio_types::{ChecksumAlgorithm, ObjectChecksum, Timestamp, UfsKey};
use chrono::DateTime;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use crate::http::fault::{ErrorResponse, Fault, sanitize_message};

/// The `<Error>` document in the body of an error response, and of some responses with status 200.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ErrorBody {
    pub(super) code: String,
    pub(super) message: String,
    /// The bucket's actual region, set if the request was signed for a different one.
    pub(super) region: String,
}

impl ErrorBody {
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(body).ok()?;
        if !text.contains("<Error") {
            return None;
        }
        quick_xml::de::from_str(text).ok()
    }
}

/// One page of the response to `ListObjectsV2`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListObjectsResponse {
    #[serde(default)]
    pub(super) contents: Vec<Contents>,
    #[serde(default)]
    pub(super) common_prefixes: Vec<CommonPrefix>,
    /// Required, so that a proxy's page or another document is not taken for an empty listing.
    pub(super) is_truncated: bool,
    pub(super) next_continuation_token: Option<String>,
    pub(super) encoding_type: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Contents {
    pub(super) key: String,
    pub(super) size: u64,
    pub(super) last_modified: String,
    #[serde(rename = "ETag", default)]
    pub(super) e_tag: Option<String>,
    #[serde(default)]
    pub(super) storage_class: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CommonPrefix {
    pub(super) prefix: String,
}

/// One page of the response to `ListObjectVersions`, without its delete markers.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListVersionsResponse {
    pub(super) version: Vec<VersionItem>,
    pub(super) encoding_type: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct VersionItem {
    pub(super) key: String,
    pub(super) version_id: String,
    #[serde(rename = "ETag", default)]
    pub(super) e_tag: String,
}

/// One page of the response to `ListMultipartUploads`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListUploadsResponse {
    pub(super) upload: Vec<UploadItem>,
    pub(super) is_truncated: bool,
    pub(super) next_key_marker: Option<String>,
    pub(super) next_upload_id_marker: Option<String>,
    pub(super) encoding_type: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct UploadItem {
    pub(super) key: String,
    pub(super) upload_id: String,
    /// Empty on SeaweedFS, which omits it.
    #[serde(default)]
    pub(super) initiated: String,
}

/// One page of the response to `ListParts`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListPartsResponse {
    pub(super) part: Vec<PartItem>,
    /// Empty unless the upload was started with one.
    pub(super) checksum_algorithm: String,
    pub(super) is_truncated: bool,
}

/// Defines an element that can have a checksum. The XML parser cannot flatten a nested struct.
macro_rules! with_checksum {
    ($(#[$doc:meta])* $name:ident { $($fields:tt)* }) => {
        $(#[$doc])*
        #[derive(Debug, Deserialize)]
        #[serde(rename_all = "PascalCase")]
        pub(super) struct $name {
            $($fields)*
            #[serde(rename = "ChecksumCRC32", default)]
            crc32: String,
            #[serde(rename = "ChecksumCRC32C", default)]
            crc32c: String,
            #[serde(rename = "ChecksumCRC64NVME", default)]
            crc64nvme: String,
            #[serde(rename = "ChecksumSHA1", default)]
            sha1: String,
            #[serde(rename = "ChecksumSHA256", default)]
            sha256: String,
        }

        impl $name {
            /// Returns the element's checksum, if it has one.
            pub(super) fn checksum(&self) -> Option<ObjectChecksum> {
                let values = [&self.crc32, &self.crc32c, &self.crc64nvme, &self.sha1, &self.sha256];
                let mut pairs = ChecksumAlgorithm::ALL.into_iter().zip(values);
                let (algorithm, value) = pairs.find(|(_, value)| !value.is_empty())?;
                Some(ObjectChecksum { algorithm, value: value.clone() })
            }
        }
    };
}

with_checksum! {
    PartItem {
        pub(super) part_number: u32,
        #[serde(rename = "ETag")]
        pub(super) e_tag: String,
        pub(super) size: u64,
        pub(super) last_modified: String,
    }
}

/// The response to `GetObjectTagging`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TaggingResponse {
    pub(super) tag_set: TagSet,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TagSet {
    #[serde(default)]
    pub(super) tag: Vec<ObjectTag>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ObjectTag {
    pub(super) key: String,
    #[serde(default)]
    pub(super) value: String,
}

/// The response to `CreateMultipartUpload`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreateUploadResponse {
    pub(super) upload_id: String,
}

with_checksum! {
    /// The response to `CompleteMultipartUpload`, `CopyObject` or `UploadPartCopy`.
    ETagResponse {
        #[serde(rename = "ETag")]
        pub(super) e_tag: String,
    }
}

impl ETagResponse {
    /// Returns the response's `headers` with the checksum from its body, as a `PUT` reports it.
    pub(super) fn with_headers(&self, mut headers: http::HeaderMap) -> http::HeaderMap {
        if let Some(checksum) = self.checksum()
            && let Ok(value) = checksum.value.parse()
        {
            headers.insert(checksum.algorithm.header(), value);
        }
        headers
    }
}

/// The response to `DeleteObjects`, which lists the objects that could not be deleted.
#[derive(Debug, Deserialize)]
pub(super) struct DeleteObjectsResponse {
    #[serde(rename = "Error", default)]
    pub(super) errors: Vec<DeleteError>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DeleteError {
    pub(super) key: String,
    pub(super) code: String,
    pub(super) message: String,
}

impl DeleteError {
    pub(super) fn into_fault(self) -> Fault {
        Fault::Rejected(ErrorResponse {
            status: status_for_code(&self.code),
            code: sanitize_message(&self.code),
            message: sanitize_message(&self.message),
            permission: "s3:DeleteObject",
            ..ErrorResponse::default()
        })
    }
}

/// Parses an XML response body. An `<Error>` document is returned as [`Fault::Rejected`], even
/// though the HTTP status indicated success.
pub(super) fn parse<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Result<T, Fault> {
    if let Some(error_body) =
        ErrorBody::parse(body).filter(|error_body| !error_body.code.is_empty())
    {
        return Err(Fault::Rejected(ErrorResponse {
            status: status_for_code(&error_body.code),
            code: sanitize_message(&error_body.code),
            message: sanitize_message(&error_body.message),
            ..ErrorResponse::default()
        }));
    }
    let text = std::str::from_utf8(body);
    let text = text.map_err(|_| Fault::InvalidResponse("the body is not UTF-8".to_owned()))?;
    quick_xml::de::from_str(text)
        .map_err(|error| Fault::InvalidResponse(sanitize_message(&error.to_string())))
}

/// Returns the HTTP status that corresponds to an S3 error code received in a response with status
/// 200.
fn status_for_code(code: &str) -> u16 {
    match code {
        "PreconditionFailed" => 412,
        "NoSuchKey" | "NoSuchUpload" => 404,
        "SlowDown" | "ServiceUnavailable" => 503,
        "AccessDenied" => 403,
        _ => 500,
    }
}

/// Converts a key from a listing response, URL-decoding it if `encoding` is `url`.
pub(super) fn decode_listed_key(text: &str, encoding: Option<&str>) -> Result<UfsKey, Fault> {
    if encoding != Some("url") {
        return Ok(UfsKey::new(text));
    }
    let spaced = text.replace('+', " ");
    let decoded = percent_decode_str(&spaced).decode_utf8();
    let decoded = decoded.map_err(|_| Fault::InvalidResponse("a key is not UTF-8".to_owned()))?;
    Ok(UfsKey::new(&decoded))
}

/// Parses an RFC 3339 timestamp from a listing response.
pub(super) fn parse_listing_time(text: &str) -> Result<Timestamp, Fault> {
    let parsed = DateTime::parse_from_rfc3339(text);
    let parsed =
        parsed.map_err(|_| Fault::InvalidResponse("a timestamp is malformed".to_owned()))?;
    Ok(Timestamp::from_millis(parsed.timestamp_millis()))
}

/// Builds the body of a `CompleteMultipartUpload` request from the number, ETag and checksum of each
/// part.
pub(super) fn complete_document<'a>(
    parts: impl Iterator<Item = (u32, &'a str, Option<&'a ObjectChecksum>)>,
) -> String {
    let mut document = String::from("<CompleteMultipartUpload>");
    for (number, etag, checksum) in parts {
        let etag = quick_xml::escape::escape(etag);
        document.push_str(&format!(
            "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag>"
        ));
        if let Some(checksum) = checksum {
            let name = checksum.algorithm.name();
            let value = quick_xml::escape::escape(&checksum.value);
            document.push_str(&format!("<Checksum{name}>{value}</Checksum{name}>"));
        }
        document.push_str("</Part>");
    }
    document.push_str("</CompleteMultipartUpload>");
    document
}

/// Builds the body of a `PutObjectTagging` request.
pub(super) fn tagging_document(tags: &crate::write::ObjectTags) -> String {
    let mut document = String::from("<Tagging><TagSet>");
    for (key, value) in tags {
        let key = quick_xml::escape::escape(key);
        let value = quick_xml::escape::escape(value);
        document.push_str(&format!(
            "<Tag><Key>{key}</Key><Value>{value}</Value></Tag>"
        ));
    }
    document + "</TagSet></Tagging>"
}

/// Builds the body of a `DeleteObjects` request from keys, each with the ETag that it must have, if
/// any.
pub(super) fn delete_document<'a>(
    objects: impl Iterator<Item = (&'a UfsKey, Option<String>)>,
) -> String {
    let mut document = String::from("<Delete><Quiet>true</Quiet>");
    for (key, etag) in objects {
        let key = quick_xml::escape::escape(key.as_str());
        document.push_str(&format!("<Object><Key>{key}</Key>"));
        if let Some(etag) = etag {
            let etag = quick_xml::escape::escape(&etag);
            document.push_str(&format!("<ETag>{etag}</ETag>"));
        }
        document.push_str("</Object>");
    }
    document.push_str("</Delete>");
    document
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_document_is_not_an_empty_listing() {
        let page = b"<html><body>Down for maintenance</body></html>";
        let result = parse::<ListObjectsResponse>(page);
        assert!(matches!(result, Err(Fault::InvalidResponse(_))));
    }

    #[test]
    fn a_page_with_unusual_keys_is_parsed_completely() {
        let page = "<?xml version=\"1.0\"?><ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
            <EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
            <Contents><Key>a%2F%2Fb+c%2Bd</Key><Size>3</Size>\
            <LastModified>2024-05-01T10:00:00.000Z</LastModified><ETag>&quot;x&quot;</ETag></Contents>\
            <CommonPrefixes><Prefix>p/</Prefix></CommonPrefixes>\
            <Contents><Key>%0A</Key><Size>0</Size>\
            <LastModified>2024-05-01T10:00:00Z</LastModified></Contents>\
            <NextContinuationToken>t</NextContinuationToken></ListBucketResult>";
        let page: ListObjectsResponse = parse(page.as_bytes()).unwrap();
        let encoding = page.encoding_type.as_deref();
        let keys: Vec<_> = page
            .contents
            .iter()
            .map(|c| decode_listed_key(&c.key, encoding).unwrap())
            .collect();
        assert_eq!(keys, [UfsKey::new("a//b c+d"), UfsKey::new("\n")]);
        assert_eq!(page.contents[0].e_tag.as_deref(), Some("\"x\""));
        assert_eq!(page.common_prefixes.len(), 1);
        assert!(page.is_truncated);
        assert_eq!(
            parse_listing_time("2024-05-01T10:00:00.000Z")
                .unwrap()
                .millis(),
            1_714_557_600_000
        );
    }

    #[test]
    fn an_error_body_with_status_200_is_an_error_response() {
        let body = b"<?xml version=\"1.0\"?>\n<Error><Code>PreconditionFailed</Code></Error>";
        let Err(Fault::Rejected(response_error)) = parse::<ETagResponse>(body) else {
            panic!("expected an error response");
        };
        assert_eq!(
            (response_error.status, response_error.code.as_str()),
            (412, "PreconditionFailed")
        );
        assert!(matches!(
            parse::<ETagResponse>(b"<x"),
            Err(Fault::InvalidResponse(_))
        ));
        assert!(matches!(
            parse::<ETagResponse>(b"\xff"),
            Err(Fault::InvalidResponse(_))
        ));
    }
}
