//! The in-memory objects of all buckets, protected by one lock.
//!
//! Each change checks its precondition and swaps an `Arc` under the write lock. Bodies are received
//! and hashed beforehand, so the lock is held only for a map operation.

mod objects;
mod synthetic;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use s3s::{S3Result, s3_error};

pub(crate) use self::objects::Objects;
pub use self::synthetic::{DataSetLayout, SyntheticDataSet};
use self::versions::Versions;
use super::clock_and_ids::now;
use super::condition::Conditions;
use super::copy_rate::CopyRate;
use super::object::Object;
use super::object::storage::BucketFeatures;
use super::profile::Profile;
use super::upload::Uploads;

/// The objects and multipart uploads of one bucket.
#[derive(Debug)]
pub(crate) struct Bucket {
    pub(crate) created: SystemTime,
    pub(crate) objects: Objects,
    pub(crate) uploads: Uploads,
    pub(crate) versions: Versions,
    pub(crate) reports_default_retention: bool,
    /// The prefixes of the keys whose deletion is denied.
    pub(crate) undeletable: Vec<String>,
    pub(crate) features: BucketFeatures,
}

impl Bucket {
    fn new() -> Self {
        Self {
            created: now(),
            objects: Objects::new(),
            uploads: Uploads::default(),
            versions: Versions::default(),
            reports_default_retention: false,
            undeletable: Vec::new(),
            features: BucketFeatures::default(),
        }
    }

    /// Puts `object` under `key` if the conditions hold.
    pub(crate) fn put(
        &mut self,
        key: String,
        object: Arc<Object>,
        conditions: &Conditions,
    ) -> S3Result<()> {
        conditions.check_write(self.objects.get(&key).as_deref())?;
        self.versions.record(&key, &object);
        self.uploads.overtake(&key);
        self.objects.insert(key, object);
        Ok(())
    }

    /// Deletes the object at `key` if the preconditions hold. Deleting a missing object without
    /// preconditions succeeds.
    pub(crate) fn delete(&mut self, key: &str, conditions: &Conditions) -> S3Result<()> {
        if self
            .undeletable
            .iter()
            .any(|prefix| key.starts_with(prefix))
        {
            return Err(s3_error!(AccessDenied));
        }
        conditions.check_delete(self.objects.get(key).as_deref())?;
        self.remove(key);
        Ok(())
    }

    /// Deletes the object at `key`, and returns whether there was one.
    pub(crate) fn remove(&mut self, key: &str) -> bool {
        let existed = self.objects.remove(key);
        if existed {
            self.uploads.overtake(key);
        }
        existed
    }
}

/// All buckets of the S3 server, and the settings that apply to them.
#[derive(Debug)]
pub(crate) struct Store {
    profile: Profile,
    min_part_bytes: u64,
    page_size: usize,
    buckets: RwLock<BTreeMap<String, Bucket>>,
    pub(crate) copy_rate: CopyRate,
}

impl Store {
    /// Creates a store with no buckets.
    pub(crate) fn new(profile: Profile, min_part_bytes: u64, page_size: usize) -> Self {
        Self {
            profile,
            min_part_bytes,
            page_size,
            buckets: RwLock::default(),
            copy_rate: CopyRate::default(),
        }
    }

    /// Returns the kind of store that is being emulated.
    pub(crate) fn profile(&self) -> Profile {
        self.profile
    }

    /// Returns the minimum size in bytes of every part of a multipart upload except the last.
    pub(crate) fn min_part_bytes(&self) -> u64 {
        self.min_part_bytes
    }

    /// Returns the maximum number of entries on one page of a listing.
    pub(crate) fn page_size(&self) -> usize {
        self.page_size
    }

    /// Returns the optional features of a bucket, or fails with `NoSuchBucket`.
    pub(crate) fn features(&self, bucket: &str) -> S3Result<BucketFeatures> {
        self.read(bucket, |bucket| Ok(bucket.features.clone()))
    }

    /// Creates a bucket. Returns `false` if it already exists.
    pub(crate) fn create_bucket(&self, name: &str) -> bool {
        let mut buckets = self.buckets.write();
        if buckets.contains_key(name) {
            return false;
        }
        buckets.insert(name.to_owned(), Bucket::new());
        true
    }

    /// Deletes a bucket. Fails if it is missing, or contains an object or a multipart upload.
    pub(crate) fn delete_bucket(&self, name: &str) -> S3Result<()> {
        let mut buckets = self.buckets.write();
        let bucket = buckets.get(name).ok_or_else(|| s3_error!(NoSuchBucket))?;
        if !bucket.objects.is_empty() || !bucket.uploads.is_empty() {
            return Err(s3_error!(BucketNotEmpty));
        }
        buckets.remove(name);
        Ok(())
    }

    /// Returns the name and creation time of each bucket.
    pub(crate) fn buckets(&self) -> Vec<(String, SystemTime)> {
        let buckets = self.buckets.read();
        let named = buckets.iter();
        named
            .map(|(name, bucket)| (name.clone(), bucket.created))
            .collect()
    }

    /// Calls `read` on a bucket under the read lock. Fails with `NoSuchBucket` if it is missing.
    pub(crate) fn read<T>(
        &self,
        bucket: &str,
        read: impl FnOnce(&Bucket) -> S3Result<T>,
    ) -> S3Result<T> {
        let buckets = self.buckets.read();
        read(buckets.get(bucket).ok_or_else(|| s3_error!(NoSuchBucket))?)
    }

    /// Calls `change` on a bucket under the write lock, so that the change is atomic for readers.
    pub(crate) fn write<T>(
        &self,
        bucket: &str,
        change: impl FnOnce(&mut Bucket) -> S3Result<T>,
    ) -> S3Result<T> {
        let mut buckets = self.buckets.write();
        change(
            buckets
                .get_mut(bucket)
                .ok_or_else(|| s3_error!(NoSuchBucket))?,
        )
    }

    /// Returns the version `id` of `key`, or the current object if `id` is `None`, together with
    /// its version ID if it has one.
    pub(crate) fn version(
        &self,
        bucket: &str,
        key: &str,
        id: Option<&str>,
    ) -> S3Result<(Arc<Object>, Option<String>)> {
        self.read(bucket, |bucket| {
            let newest = bucket.versions.of(key).next();
            let Some(id) = id.filter(|id| *id != "null") else {
                let object = bucket
                    .objects
                    .get(key)
                    .ok_or_else(|| s3_error!(NoSuchKey))?;
                return Ok((object, newest.map(|version| version.id.clone())));
            };
            let found = bucket.versions.of(key).find(|version| version.id == id);
            let found = found.ok_or_else(|| s3_error!(NoSuchVersion))?;
            Ok((Arc::clone(&found.object), Some(found.id.clone())))
        })
    }

    /// Returns the current object at `key`, or fails with `NoSuchKey` or `NoSuchBucket`.
    pub(crate) fn object(&self, bucket: &str, key: &str) -> S3Result<Arc<Object>> {
        self.read(bucket, |bucket| {
            bucket.objects.get(key).ok_or_else(|| s3_error!(NoSuchKey))
        })
    }
}
