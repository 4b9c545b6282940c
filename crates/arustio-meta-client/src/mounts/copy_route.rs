//! Determines whether a store can copy a file into a mount by itself.
//!
//! A copy between two mounts of one S3 bucket uses the credentials of its destination. It also needs
//! a grant on the source's mount, whatever those credentials can read.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::FileStatus;
use arustio_types::{Classify as _, ErrorKind, MountId, Source, UfsKey};
use arustio_ufs::UnderFileSystem;
use arustio_ufs::uri::{Scheme, UfsUri};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{MountTable, OpenedMount};

/// How long a mount's credentials are not tried on another mount after the store has denied that.
/// Each denial makes the client request new credentials.
const DENIAL_TTL: Duration = Duration::from_secs(60);

/// A store that contains both objects of a copy, and their keys in it.
#[derive(Debug)]
pub struct CopyRoute {
    /// The store that executes the copy.
    pub ufs: Arc<dyn UnderFileSystem>,
    /// The source object, with its key in that store.
    pub source: Source,
    /// The key of the copy in that store.
    pub target: UfsKey,
}

/// The whole S3 bucket of a mount, accessed with that mount's credentials and options.
#[derive(Debug)]
pub(super) struct Bucket {
    ufs: Arc<dyn UnderFileSystem>,
    mount_prefix: String,
    /// When the store last denied access to an object of each other mount.
    denials: Mutex<HashMap<MountId, Instant>>,
}

impl Bucket {
    /// Returns `None` unless `uri` is in S3.
    pub(super) fn new(uri: &UfsUri, ufs: Arc<dyn UnderFileSystem>) -> Option<Self> {
        (uri.scheme() == Scheme::S3).then(|| Self {
            ufs,
            mount_prefix: uri.key_prefix(),
            denials: Mutex::default(),
        })
    }

    fn full_key(&self, key: &UfsKey) -> UfsKey {
        UfsKey::new(&format!("{}{key}", self.mount_prefix))
    }

    /// Returns whether the credentials find `source`, which belongs to `mount`. In a store with
    /// tenants, they can also lead to another bucket with the same name.
    async fn can_read(&self, mount: MountId, source: &Source) -> bool {
        let denied_at = self.denials.lock().get(&mount).copied();
        if denied_at.is_some_and(|time| time.elapsed() < DENIAL_TTL) {
            return false;
        }
        match self.ufs.head(&source.key).await {
            Ok(found) => found.is_some_and(|found| found.version == source.version),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let mut denials = self.denials.lock();
                denials.retain(|_, time| time.elapsed() < DENIAL_TTL);
                denials.insert(mount, Instant::now());
                false
            }
            // The copy has its own retries.
            Err(error) => error.is_transient(),
        }
    }
}

impl MountTable {
    /// Returns how the store can copy `file` to the key `target` of `destination`, or `None` if the
    /// client has to read the file. That read reports any error.
    pub async fn copy_route(
        &self,
        file: &FileStatus,
        destination: &OpenedMount,
        target: UfsKey,
    ) -> Option<CopyRoute> {
        let mount = file.mount?;
        let mut source = file.source.clone()?;
        if mount == destination.id() {
            let ufs = Arc::clone(&destination.ufs);
            return Some(CopyRoute {
                ufs,
                source,
                target,
            });
        }
        let bucket = destination.bucket.as_ref()?;
        // This fails without a grant.
        let origin = self.mounted(mount).await.ok()?;
        let origin = origin.bucket.as_ref()?;
        if origin.ufs.describe() != bucket.ufs.describe() {
            return None;
        }
        source.key = origin.full_key(&source.key);
        bucket.can_read(mount, &source).await.then(|| CopyRoute {
            ufs: Arc::clone(&bucket.ufs),
            source,
            target: bucket.full_key(&target),
        })
    }
}
