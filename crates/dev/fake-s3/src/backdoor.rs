//! Direct access to the S3 server's objects, without HTTP.
//!
//! Tests use it to act as an external writer and to inspect the bucket's actual contents. These
//! calls are not counted, are not subject to faults, and check no preconditions.

use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use bytes::Bytes;

use super::blob::Blob;
use super::condition::Conditions;
use super::object::{Object, ObjectAttributes};
use super::store::{Store, SyntheticDataSet};

/// Direct access to the objects of one S3 server. Clones access the same objects.
#[derive(Clone, Debug)]
pub struct Backdoor {
    store: Arc<Store>,
}

/// The metadata of a stored object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// The object's length in bytes.
    pub len: u64,
    /// The object's ETag, without quotes.
    pub etag: String,
    /// The time at which the object was written.
    pub modified: SystemTime,
    /// The user metadata (`x-amz-meta-*` headers), with the prefix removed from the names.
    pub metadata: HashMap<String, String>,
}

/// A multipart upload in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UploadSummary {
    /// The key of the object being uploaded.
    pub key: String,
    /// The upload ID.
    pub upload_id: String,
    /// The time at which the upload was created.
    pub initiated: SystemTime,
    /// The parts received so far, as (part number, length in bytes).
    pub parts: Vec<(i32, u64)>,
}

impl Backdoor {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store }
    }

    /// Creates or overwrites an object and returns its ETag without quotes. Creates the bucket if
    /// necessary. The bytes are shared, not copied.
    pub fn put(&self, bucket: &str, key: &str, bytes: impl Into<Bytes>) -> String {
        self.put_with_metadata(bucket, key, bytes, HashMap::new())
    }

    /// Puts an object like [`Backdoor::put`], with `x-amz-meta-*` metadata.
    pub fn put_with_metadata(
        &self,
        bucket: &str,
        key: &str,
        bytes: impl Into<Bytes>,
        metadata: HashMap<String, String>,
    ) -> String {
        let attributes = ObjectAttributes {
            metadata,
            ..ObjectAttributes::default()
        };
        self.put_with_attributes(bucket, key, bytes, attributes)
    }

    /// Puts an object like [`Backdoor::put`], with headers, metadata and tags.
    pub fn put_with_attributes(
        &self,
        bucket: &str,
        key: &str,
        bytes: impl Into<Bytes>,
        attributes: ObjectAttributes,
    ) -> String {
        self.put_blob(bucket, key, Blob::from_bytes(bytes.into()), attributes)
    }

    /// Puts a sparse object of `len` bytes, which takes almost no memory. It is zero except for
    /// `extents`: data by its offset, in ascending order and without overlaps. Returns its ETag,
    /// which is not an MD5.
    pub fn put_sparse(
        &self,
        bucket: &str,
        key: &str,
        len: u64,
        extents: &[(u64, Bytes)],
    ) -> String {
        let blob = Blob::sparse(len, extents);
        self.put_blob(bucket, key, blob, ObjectAttributes::default())
    }

    /// Adds the objects of `data_set`, which take no memory, in place of any earlier data set. They
    /// can be overwritten and deleted like other objects. Creates the bucket if necessary.
    pub fn put_synthetic(&self, bucket: &str, data_set: SyntheticDataSet) {
        self.store.create_bucket(bucket);
        let put = self.store.write(bucket, |bucket| {
            bucket.objects.set_synthetic(data_set);
            Ok(())
        });
        // This fails only if the bucket is deleted concurrently.
        drop(put);
    }

    /// Returns the extents of a [sparse object](Self::put_sparse) or of its copy, if it exists. An
    /// extent that crosses the boundary of a copied part is split there.
    #[must_use]
    pub fn extents(&self, bucket: &str, key: &str) -> Option<Vec<(u64, Bytes)>> {
        Some(self.store.object(bucket, key).ok()?.blob.extents())
    }

    /// Moves an object to an archive storage class, so that its data cannot be read or copied.
    /// Returns whether it exists.
    pub fn archive(&self, bucket: &str, key: &str) -> bool {
        let object = self.store.object(bucket, key);
        object.is_ok_and(|object| {
            object.is_archived.store(true, Ordering::Relaxed);
            true
        })
    }

    fn put_blob(
        &self,
        bucket: &str,
        key: &str,
        blob: Blob,
        attributes: ObjectAttributes,
    ) -> String {
        let md5 = blob.md5_blocking();
        let object = Arc::new(Object::new(blob, md5, attributes));
        let etag = object.etag.clone();
        self.store.create_bucket(bucket);
        let put = self.store.write(bucket, |bucket| {
            bucket.put(key.to_owned(), object, &Conditions::default())
        });
        // This fails only if the bucket is deleted concurrently.
        drop(put);
        etag
    }

    /// Returns the contents of an object, if it exists.
    #[must_use]
    pub fn get(&self, bucket: &str, key: &str) -> Option<Bytes> {
        let object = self.store.object(bucket, key).ok()?;
        Some(object.blob.to_bytes())
    }

    /// Returns the metadata of an object, if it exists.
    #[must_use]
    pub fn stat(&self, bucket: &str, key: &str) -> Option<ObjectInfo> {
        let object = self.store.object(bucket, key).ok()?;
        Some(ObjectInfo {
            len: object.blob.len(),
            etag: object.etag.clone(),
            modified: object.modified,
            metadata: object.attributes.metadata.clone(),
        })
    }

    /// Returns the headers, metadata and tags of an object, if it exists.
    #[must_use]
    pub fn attributes(&self, bucket: &str, key: &str) -> Option<ObjectAttributes> {
        Some(self.store.object(bucket, key).ok()?.attributes.clone())
    }

    /// Makes `bucket` report a default retention for Object Lock. The server retains nothing, but
    /// requires a checksum for every part.
    /// Returns `false` if the bucket does not exist.
    pub fn report_default_retention(&self, bucket: &str) -> bool {
        let changed = self.store.write(bucket, |bucket| {
            bucket.reports_default_retention = true;
            Ok(())
        });
        changed.is_ok()
    }

    /// Denies deleting the keys that start with `prefix`, as a bucket policy can. Unlike a fault, this
    /// also applies to each key of a `DeleteObjects`. Returns `false` if the bucket does not exist.
    pub fn deny_deletes(&self, bucket: &str, prefix: &str) -> bool {
        let changed = self.store.write(bucket, |bucket| {
            bucket.undeletable.push(prefix.to_owned());
            Ok(())
        });
        changed.is_ok()
    }

    /// Makes `operation` ignore `x-amz-checksum-*` in `bucket`. Returns `false` if that does not exist.
    pub fn ignore_checksums(&self, bucket: &str, operation: crate::S3Operation) -> bool {
        let changed = self.store.write(bucket, |bucket| {
            bucket.features.unverified.push(operation);
            Ok(())
        });
        changed.is_ok()
    }

    /// Makes `bucket` verify and store every `x-amz-checksum-*`. Returns `false` if it does not exist.
    pub fn enable_checksums(&self, bucket: &str) -> bool {
        let changed = self.store.write(bucket, |bucket| {
            bucket.features.has_checksums = true;
            Ok(())
        });
        changed.is_ok()
    }

    /// Gives the storage class `class` to new objects of `bucket` that select none, like
    /// `PutBucketDefaultStorageClass`. Returns `false` if the bucket does not exist.
    pub fn set_default_class(&self, bucket: &str, class: &str) -> bool {
        let changed = self.store.write(bucket, |bucket| {
            bucket.features.default_class = Some(class.to_owned());
            Ok(())
        });
        changed.is_ok()
    }

    /// Makes `bucket` report the KMS key `key_id` for new objects that select no encryption. Returns
    /// `false` if the bucket does not exist.
    pub fn set_default_kms_key(&self, bucket: &str, key_id: &str) -> bool {
        let changed = self.store.write(bucket, |bucket| {
            bucket.features.default_kms_key = Some(key_id.to_owned());
            Ok(())
        });
        changed.is_ok()
    }

    /// Makes `bucket` retain every object that is written from now on as a version. Creates the
    /// bucket if necessary.
    pub fn enable_versioning(&self, bucket: &str) {
        self.store.create_bucket(bucket);
        let enabled = self.store.write(bucket, |bucket| {
            bucket.versions.is_enabled = true;
            Ok(())
        });
        // This fails only if the bucket is deleted concurrently.
        drop(enabled);
    }

    /// Deletes an object. Returns whether it existed.
    pub fn delete(&self, bucket: &str, key: &str) -> bool {
        let deleted = self.store.write(bucket, |bucket| Ok(bucket.remove(key)));
        deleted.unwrap_or(false)
    }

    /// Deletes an empty bucket. Returns whether it was deleted.
    pub fn delete_bucket(&self, bucket: &str) -> bool {
        self.store.delete_bucket(bucket).is_ok()
    }

    /// Returns the keys that start with `prefix`, in byte order.
    #[must_use]
    pub fn list(&self, bucket: &str, prefix: &str) -> Vec<String> {
        let keys = self.store.read(bucket, |bucket| {
            let from = bucket.objects.iter_from(Bound::Included(prefix));
            let keys = from
                .map(|(key, _)| key)
                .take_while(|key| key.starts_with(prefix));
            Ok(keys.collect())
        });
        keys.unwrap_or_default()
    }

    /// Returns the multipart uploads in progress, sorted by key and upload ID.
    #[must_use]
    pub fn uploads(&self, bucket: &str) -> Vec<UploadSummary> {
        let uploads = self.store.read(bucket, |bucket| {
            let describe =
                |(key, id, upload): (&str, &str, &super::upload::Upload)| UploadSummary {
                    key: key.to_owned(),
                    upload_id: id.to_owned(),
                    initiated: upload.initiated,
                    parts: upload
                        .parts
                        .iter()
                        .map(|(number, part)| (*number, part.blob.len()))
                        .collect(),
                };
            Ok(bucket.uploads.iter().map(describe).collect())
        });
        uploads.unwrap_or_default()
    }

    /// Starts a multipart upload and returns its ID, or `None` if the bucket does not exist.
    pub fn create_upload(&self, bucket: &str, key: &str) -> Option<String> {
        let created = self.store.write(bucket, |bucket| {
            Ok(bucket
                .uploads
                .create(key.to_owned(), ObjectAttributes::default()))
        });
        created.ok()
    }

    /// Aborts a multipart upload. Returns whether it existed.
    pub fn abort_upload(&self, bucket: &str, key: &str, upload_id: &str) -> bool {
        let aborted = self
            .store
            .write(bucket, |bucket| bucket.uploads.remove(key, upload_id));
        aborted.is_ok()
    }
}
