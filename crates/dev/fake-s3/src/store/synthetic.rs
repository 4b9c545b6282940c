//! Data sets whose objects are computed instead of stored, so their size costs no memory.
//!
//! In every layout, the key of an object increases with its index. A lookup is therefore a binary
//! search, and a listing counts upward from its result.

use std::ops::Bound;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use serde::Serialize;

use crate::blob::Blob;
use crate::object::{Object, ObjectAttributes};

/// The number of directories in [`DataSetLayout::Classes`], as in ImageNet.
const CLASSES: u64 = 1000;
/// The start of the day on which all objects were modified, in seconds since the UNIX epoch.
const MODIFIED_SECONDS: u64 = 1_700_000_000;

/// How the keys of a [`SyntheticDataSet`] are divided into directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum DataSetLayout {
    /// 1,000 directories of equal size: `set/n0007/0000009000.jpg`.
    Classes,
    /// One directory: `set/0000009000.jpg`.
    Flat,
    /// A directory for every two files: `set/0000004500/image.jpg` and `label.json`.
    Samples,
    /// Names of 32 hexadecimal digits under two levels of prefixes: `set/3f/a2/3fa2...`.
    Hashed,
}

/// Objects under the prefix `set/`. Each contains its own key, truncated or padded with zeros to
/// its size. The ETags look like MD5 digests, but are not those of the contents.
#[derive(Clone, Copy, Debug)]
pub struct SyntheticDataSet {
    /// The form of the keys.
    pub layout: DataSetLayout,
    /// The number of objects.
    pub objects: u32,
    /// The size of each object.
    pub object_bytes: u32,
}

impl SyntheticDataSet {
    pub(crate) const EMPTY: Self = Self {
        layout: DataSetLayout::Flat,
        objects: 0,
        object_bytes: 0,
    };

    /// Returns the key at position `index` in byte order.
    ///
    /// # Panics
    /// Panics unless `index` is less than the number of objects.
    #[must_use]
    pub fn key(&self, index: u32) -> String {
        assert!(index < self.objects, "there is no object {index}");
        let index = u64::from(index);
        let count = u64::from(self.objects);
        match self.layout {
            DataSetLayout::Classes => {
                format!("set/n{:04}/{index:010}.jpg", index * CLASSES / count)
            }
            DataSetLayout::Flat => format!("set/{index:010}.jpg"),
            DataSetLayout::Samples => {
                let name = ["image.jpg", "label.json"][index as usize % 2];
                format!("set/{:010}/{name}", index / 2)
            }
            DataSetLayout::Hashed => {
                // Each index has its own interval of hashes, which preserves the order.
                let interval = u64::MAX / count;
                let high = index * interval + mix(index) % interval;
                let [first, second, ..] = high.to_be_bytes();
                format!("set/{first:02x}/{second:02x}/{high:016x}{:016x}", mix(high))
            }
        }
    }

    /// Returns the keys and objects that start at `from`, in byte order.
    pub(crate) fn iter_from(
        self,
        from: Bound<&str>,
    ) -> impl Iterator<Item = (String, Object)> + use<> {
        (self.first_index(from)..self.objects).map(move |index| {
            let key = self.key(index);
            let object = self.object(index, &key);
            (key, object)
        })
    }

    fn first_index(&self, from: Bound<&str>) -> u32 {
        let mut candidates = 0..self.objects;
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let is_before = match from {
                Bound::Included(from) => self.key(middle).as_str() < from,
                Bound::Excluded(from) => self.key(middle).as_str() <= from,
                Bound::Unbounded => false,
            };
            if is_before {
                candidates.start = middle + 1;
            } else {
                candidates.end = middle;
            }
        }
        candidates.start
    }

    fn object(&self, index: u32, key: &str) -> Object {
        let mut start = Bytes::copy_from_slice(key.as_bytes());
        start.truncate(self.object_bytes as usize);
        let blob = Blob::sparse(self.object_bytes.into(), &[(0, start)]);
        let hash = mix(!u64::from(index));
        let etag = format!("{hash:016x}{:016x}", mix(hash));
        Object {
            modified: UNIX_EPOCH + Duration::from_secs(MODIFIED_SECONDS + hash % 86_400),
            ..Object::with_etag(blob, etag, ObjectAttributes::default())
        }
    }
}

/// Hashes `value` with one step of SplitMix64.
fn mix(value: u64) -> u64 {
    let mut bits = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
