//! A stored object and its attributes.

pub(crate) mod storage;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use percent_encoding::percent_decode_str;
use s3s::{S3Result, s3_error};

use super::blob::{Blob, Md5Digest};
use super::clock_and_ids::now;

/// One immutable version of an object.
#[derive(Debug)]
pub(crate) struct Object {
    /// The object's contents.
    pub(crate) blob: Blob,
    /// The object's ETag, without quotes.
    pub(crate) etag: String,
    /// The time at which the object was written.
    pub(crate) modified: SystemTime,
    /// The headers, metadata and tags stored with the object.
    pub(crate) attributes: ObjectAttributes,
    /// Whether the object is in an archive storage class.
    pub(crate) is_archived: AtomicBool,
}

impl Object {
    /// Creates an object whose ETag is the MD5 of its contents.
    pub(crate) fn new(blob: Blob, md5: Md5Digest, attributes: ObjectAttributes) -> Self {
        Self::with_etag(blob, hex::encode(md5), attributes)
    }

    /// Creates an object with an explicit ETag, as needed for multipart uploads.
    pub(crate) fn with_etag(blob: Blob, etag: String, attributes: ObjectAttributes) -> Self {
        Self {
            blob,
            etag,
            modified: now(),
            attributes,
            is_archived: AtomicBool::new(false),
        }
    }

    /// Fails with `InvalidObjectState` if the object is archived.
    pub(crate) fn check_readable(&self) -> S3Result<()> {
        if self.is_archived.load(Ordering::Relaxed) {
            return Err(s3_error!(InvalidObjectState));
        }
        Ok(())
    }
}

/// The headers, user metadata and tags that are stored with an object and returned to readers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectAttributes {
    /// The `Content-Type` header.
    pub content_type: Option<String>,
    /// The `Content-Encoding` header.
    pub content_encoding: Option<String>,
    /// The `Content-Disposition` header.
    pub content_disposition: Option<String>,
    /// The `Content-Language` header.
    pub content_language: Option<String>,
    /// The `Cache-Control` header.
    pub cache_control: Option<String>,
    /// The user metadata (`x-amz-meta-*` headers), with the prefix removed from the names.
    pub metadata: HashMap<String, String>,
    /// Object tags.
    pub tags: BTreeMap<String, String>,
    /// The encryption, storage class and checksum, by the names of their headers.
    pub storage: BTreeMap<String, String>,
    /// The annotations, by name.
    pub annotations: BTreeMap<String, bytes::Bytes>,
}

/// Decodes the value of an `x-amz-tagging` header.
pub(crate) fn parse_tags(header: Option<&str>) -> BTreeMap<String, String> {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = header.unwrap_or_default().split_terminator('&');
    pairs
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .map(|(key, value)| (decode(key), decode(value)))
        .collect()
}
