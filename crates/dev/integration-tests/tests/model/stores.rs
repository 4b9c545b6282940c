//! Direct access to the mounted stores, as an external writer has it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_testkit::s3::Backdoor;
use arustio_types::{UfsKey, WriteId};
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::ufs::UfsReadOptions;
use arustio_ufs::{UfsDeleteOptions, UfsListOptions, UfsWriteOptions, UnderFileSystem, WriteMode};
use bytes::Bytes;
use futures::TryStreamExt as _;

/// The contents of a store by key. A directory's key ends in `/`, and its content is empty.
pub(crate) type Objects = BTreeMap<String, Bytes>;

/// The timeout for requests to a backend. It is long enough that no request times out.
const DEADLINE: Duration = Duration::from_secs(60);

/// A handle to the mounted root of one store.
#[derive(Debug, Clone)]
pub(crate) enum Store {
    S3 {
        objects: Backdoor,
        bucket: String,
    },
    /// A store that is accessed through its backend, and mounted with `uri` and `options`.
    Backend {
        ufs: Arc<dyn UnderFileSystem>,
        uri: String,
        options: Vec<(&'static str, String)>,
    },
    Disk(PathBuf),
}

impl Store {
    pub(crate) async fn objects(&self) -> Objects {
        match self {
            Self::S3 { objects, bucket } => {
                let keys = objects.list(bucket, "").into_iter();
                keys.filter_map(|key| {
                    let bytes = objects.get(bucket, &key)?;
                    Some((key, bytes))
                })
                .collect()
            }
            Self::Backend { ufs, .. } => {
                let entries = ufs.list_entries(UfsListOptions::all(""));
                let entries: Vec<_> = entries.try_collect().await.unwrap();
                let mut found = Objects::new();
                for entry in entries {
                    let bytes = match entry.size {
                        0 => Bytes::new(),
                        _ => {
                            let read = ufs.read_bytes(&entry.key, UfsReadOptions::default());
                            read.await.unwrap()
                        }
                    };
                    found.insert(entry.key.as_str().to_owned(), bytes);
                }
                found
            }
            Self::Disk(root) => {
                let mut found = Objects::new();
                collect_objects(root, "", &mut found);
                found
            }
        }
    }

    /// Writes a new object at `key`. Never modifies an existing object in place.
    pub(crate) async fn put(&self, key: &str, bytes: Vec<u8>) {
        match self {
            Self::S3 { objects, bucket } => {
                objects.put(bucket, key, bytes);
            }
            Self::Backend { ufs, .. } => {
                let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(0), DEADLINE);
                let payload = Bytes::from(bytes).into();
                ufs.write(&UfsKey::new(key), payload, options)
                    .await
                    .unwrap();
            }
            Self::Disk(root) => {
                let path = root.join(key);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                let temp_path = root.with_extension("new");
                std::fs::write(&temp_path, bytes).unwrap();
                std::fs::rename(temp_path, path).unwrap();
            }
        }
    }

    pub(crate) async fn remove(&self, key: &str) {
        match self {
            Self::S3 { objects, bucket } => {
                objects.delete(bucket, key);
            }
            Self::Backend { ufs, .. } => {
                let options = UfsDeleteOptions::new(None, DEADLINE);
                ufs.delete(&UfsKey::new(key), options).await.unwrap();
            }
            Self::Disk(root) => std::fs::remove_file(root.join(key)).unwrap(),
        }
    }

    /// Deletes the directory `dir` and everything under it.
    pub(crate) async fn remove_all(&self, dir: &str) {
        if let Self::Disk(root) = self {
            return std::fs::remove_dir_all(root.join(dir)).unwrap();
        }
        let prefix = format!("{dir}/");
        // A real directory can be deleted only after its entries.
        for key in self.objects().await.into_keys().rev() {
            if key.starts_with(&prefix) {
                self.remove(&key).await;
            }
        }
    }
}

fn collect_objects(dir: &Path, prefix: &str, found: &mut Objects) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        // This directory holds uploads in progress and a lock file. It is not an object and never
        // appears in listings.
        if entry.file_name() == ".arustio-tmp" {
            continue;
        }
        let key = format!("{prefix}{}", entry.file_name().to_str().unwrap());
        if entry.file_type().unwrap().is_dir() {
            let key = format!("{key}/");
            collect_objects(&entry.path(), &key, found);
            found.insert(key, Bytes::new());
        } else {
            found.insert(key, std::fs::read(entry.path()).unwrap().into());
        }
    }
}
