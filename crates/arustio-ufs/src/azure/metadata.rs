//! Converts between [`ObjectHeaders`] and the properties and metadata of a blob.
//!
//! A metadata name must be a C# identifier, so any other name is stored in hexadecimal after
//! [`ESCAPED_PREFIX`]. Values are encoded as for S3.

use std::sync::Arc;

use arustio_types::{ObjectHeaders, ObjectVersion, WriteId};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::http::metadata::{self, METADATA_PREFIX as S3_PREFIX};

const PREFIX: &str = "x-ms-meta-";
const ESCAPED_PREFIX: &str = "x-ms-meta-arustio_x";
/// Blobs have no `Expires` property.
const EXPIRES_HEADER: &str = "x-ms-meta-arustio_expires";
/// The header that holds the ID of the write that created a blob.
pub(super) const WRITE_ID_HEADER: &str = "x-ms-meta-arustio_write_id";
/// The header that marks a symbolic link. BlobFuse uses the same one.
pub(super) const LINK_HEADER: &str = "x-ms-meta-is_symlink";
/// The header that marks an empty blob as a directory, for BlobFuse and Hadoop.
pub(super) const DIRECTORY_HEADER: &str = "x-ms-meta-hdi_isfolder";

/// The attributes that a blob is written with.
#[derive(Debug, Clone)]
pub(super) struct Attributes {
    pub(super) headers: Arc<ObjectHeaders>,
    pub(super) write_id: WriteId,
    pub(super) link: bool,
}

impl Attributes {
    /// Returns the request headers that set these attributes.
    pub(super) fn to_http(&self) -> Vec<(String, String)> {
        let mut http = vec![(WRITE_ID_HEADER.to_owned(), self.write_id.to_string())];
        http.extend(
            self.link
                .then(|| (LINK_HEADER.to_owned(), "true".to_owned())),
        );
        for (name, value) in &metadata::to_http(&self.headers) {
            let name = match name.as_str().strip_prefix(S3_PREFIX) {
                Some(key) if is_plain_name(key) => format!("{PREFIX}{key}"),
                Some(key) => format!("{ESCAPED_PREFIX}{}", hex::encode(key)),
                None if name == "expires" => EXPIRES_HEADER.to_owned(),
                None => format!("x-ms-blob-{name}"),
            };
            http.push((name, metadata::to_text(value.as_bytes())));
        }
        http
    }
}

/// Extracts a blob's headers from a response, without the reserved and invalid ones.
pub(super) fn from_http(response: &HeaderMap) -> ObjectHeaders {
    let translate = |(name, value): (&HeaderName, &HeaderValue)| {
        let name = name.as_str();
        let name = match (name.strip_prefix(ESCAPED_PREFIX), name.strip_prefix(PREFIX)) {
            (Some(key), _) => [S3_PREFIX.as_bytes(), &hex::decode(key).ok()?].concat(),
            _ if name == EXPIRES_HEADER => b"expires".to_vec(),
            (_, Some(key)) => is_plain_name(key).then(|| format!("{S3_PREFIX}{key}").into())?,
            _ => name.into(),
        };
        Some((HeaderName::from_bytes(&name).ok()?, value.clone()))
    };
    metadata::from_http(&response.iter().filter_map(translate).collect())
}

/// Returns whether `key` can be a metadata name as it is, and has no special meaning.
fn is_plain_name(key: &str) -> bool {
    key.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !key.starts_with("arustio_")
        && !["is_symlink", "hdi_isfolder"].contains(&key)
}

/// Returns the version of every directory. Azure does not document when a directory's ETag changes.
pub(super) fn directory_version() -> ObjectVersion {
    ObjectVersion::new("directory")
}
