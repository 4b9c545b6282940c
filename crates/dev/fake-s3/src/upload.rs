//! Stores the parts of multipart uploads and assembles them into objects.

use std::collections::BTreeMap;
use std::time::SystemTime;

use md5::{Digest, Md5};
use s3s::{S3Result, s3_error};

use super::blob::{Blob, Md5Digest};
use super::clock_and_ids::{new_id, now};
use super::object::{Object, ObjectAttributes};

/// The highest part number that S3 accepts.
pub(crate) const MAX_PART_NUMBER: i32 = 10_000;

/// One uploaded part of a multipart upload.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) blob: Blob,
    pub(crate) md5: Md5Digest,
    pub(crate) modified: SystemTime,
    /// The checksum in the upload's algorithm, if it has one.
    pub(crate) checksum: Option<String>,
}

impl Part {
    /// Creates a part, timestamped with the current time.
    pub(crate) fn new(blob: Blob, md5: Md5Digest) -> Self {
        Self {
            blob,
            md5,
            modified: now(),
            checksum: None,
        }
    }

    /// Returns the part's ETag, which the client passes to `CompleteMultipartUpload`.
    pub(crate) fn etag(&self) -> String {
        hex::encode(self.md5)
    }
}

/// A multipart upload in progress.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) initiated: SystemTime,
    pub(crate) attributes: ObjectAttributes,
    pub(crate) parts: BTreeMap<i32, Part>,
    /// Whether the key was written or deleted after the upload began.
    pub(crate) is_overtaken: bool,
}

impl Upload {
    /// Creates an upload with no parts, timestamped with the current time.
    pub(crate) fn new(attributes: ObjectAttributes) -> Self {
        Self {
            initiated: now(),
            attributes,
            parts: BTreeMap::new(),
            is_overtaken: false,
        }
    }

    /// Concatenates the `requested` parts, given as (part number, ETag) in ascending order, into an
    /// object. All parts except the last must have at least `min_part_bytes` and, if `equal_parts`
    /// is set, the same size.
    pub(crate) fn assemble(
        &self,
        requested: &[(i32, Option<String>)],
        min_part_bytes: u64,
        equal_parts: bool,
    ) -> S3Result<Object> {
        if requested.is_empty() {
            return Err(s3_error!(MalformedXML, "the request lists no parts"));
        }
        if requested.windows(2).any(|pair| pair[0].0 >= pair[1].0) {
            return Err(s3_error!(InvalidPartOrder));
        }
        let parts = self.find_parts(requested)?;
        let all_but_last = &parts[..parts.len() - 1];
        if all_but_last
            .iter()
            .any(|part| part.blob.len() < min_part_bytes)
        {
            return Err(s3_error!(EntityTooSmall));
        }
        let size = parts[0].blob.len();
        if equal_parts && all_but_last.iter().any(|part| part.blob.len() != size) {
            return Err(s3_error!(
                InvalidPart,
                "all parts except the last must have the same size"
            ));
        }
        let mut digest = Md5::new();
        parts.iter().for_each(|part| digest.update(part.md5));
        let etag = format!("{}-{}", hex::encode(digest.finalize()), parts.len());
        let blob = Blob::concat(parts.iter().map(|part| &part.blob));
        Ok(Object::with_etag(blob, etag, self.attributes.clone()))
    }

    fn find_parts(&self, requested: &[(i32, Option<String>)]) -> S3Result<Vec<&Part>> {
        let find = |(number, tag): &(i32, Option<String>)| {
            let part = self.parts.get(number);
            part.filter(|part| tag.as_ref().is_none_or(|tag| *tag == part.etag()))
                .ok_or_else(|| s3_error!(InvalidPart))
        };
        requested.iter().map(find).collect()
    }
}

/// The multipart uploads of one bucket, sorted by key and upload ID, as S3 lists them.
#[derive(Debug, Default)]
pub(crate) struct Uploads(BTreeMap<(String, String), Upload>);

impl Uploads {
    /// Returns whether no upload is in progress.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts an upload for `key` and returns its unique ID.
    pub(crate) fn create(&mut self, key: String, attributes: ObjectAttributes) -> String {
        let id = new_id();
        self.0.insert((key, id.clone()), Upload::new(attributes));
        id
    }

    /// Returns the upload with this key and ID, or fails with `NoSuchUpload`.
    pub(crate) fn get(&self, key: &str, id: &str) -> S3Result<&Upload> {
        let found = self.0.get(&(key.to_owned(), id.to_owned()));
        found.ok_or_else(|| s3_error!(NoSuchUpload))
    }

    /// Returns the upload with this key and ID for adding parts, or fails with `NoSuchUpload`.
    pub(crate) fn get_mut(&mut self, key: &str, id: &str) -> S3Result<&mut Upload> {
        let found = self.0.get_mut(&(key.to_owned(), id.to_owned()));
        found.ok_or_else(|| s3_error!(NoSuchUpload))
    }

    /// Records that the object at `key` was written or deleted.
    pub(crate) fn overtake(&mut self, key: &str) {
        let uploads = self.0.range_mut((key.to_owned(), String::new())..);
        for (_, upload) in uploads.take_while(|((other, _), _)| other == key) {
            upload.is_overtaken = true;
        }
    }

    /// Removes an upload and its parts, or fails with `NoSuchUpload`.
    pub(crate) fn remove(&mut self, key: &str, id: &str) -> S3Result<()> {
        let removed = self.0.remove(&(key.to_owned(), id.to_owned()));
        removed.map(drop).ok_or_else(|| s3_error!(NoSuchUpload))
    }

    /// Iterates over (key, upload ID, upload), sorted by key and then by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str, &Upload)> {
        self.0
            .iter()
            .map(|((key, id), upload)| (key.as_str(), id.as_str(), upload))
    }
}
