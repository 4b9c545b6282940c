//! Caches the presigned URLs with which a reader reads one mount's objects.
//!
//! A URL is reused until its lifetime has passed on the monotonic clock, or until the store rejects
//! it. The wall clock is never used. Concurrent reads of one object share one signing request.

use std::num::NonZeroUsize;
use std::sync::Arc;

use arustio_types::meta::Rejection;
use arustio_types::meta::store_access::PresignedRead;
use arustio_types::{Identity, MountId, Source, UfsKey};
use arustio_ufs::presign::ReadSigner;
use futures::FutureExt as _;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::MetadataClient;

/// The maximum number of cached URLs per mount. Each takes less than 1 KiB, unless it contains a
/// session token.
const MAX_CACHED_URLS: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// The key, identity and version ID that a URL covers.
type SignedObject = (UfsKey, Identity, Option<String>);
/// A URL and the time at which it was requested. The lock is held during that request.
type Slot = tokio::sync::Mutex<Option<(Instant, PresignedRead)>>;

/// Returns a signer that requests URLs for `mount` from the metadata service and caches them.
pub(super) fn cached_signer(metadata: &Arc<dyn MetadataClient>, mount: MountId) -> ReadSigner {
    let metadata = Arc::clone(metadata);
    let slots: LruCache<SignedObject, Arc<Slot>> = LruCache::sparse(MAX_CACHED_URLS);
    let slots = Mutex::new(slots);
    ReadSigner::new(move |source: Source, rejected| {
        let version = source.version.clone();
        let object = (source.key.clone(), version.identity, version.version_id);
        let slot = Arc::clone(slots.lock().get_or_insert(object, Arc::default));
        let metadata = Arc::clone(&metadata);
        async move {
            let mut cached = slot.lock().await;
            if let Some((requested_at, signed)) = &*cached
                && requested_at.elapsed() < signed.valid_for
                && rejected.as_ref() != Some(signed)
            {
                return Ok(signed.clone());
            }
            let requested_at = Instant::now();
            let signed = metadata.sign_read(mount, source).await;
            let signed = signed.map_err(|error| Rejection::new(error.kind(), error.message()))?;
            *cached = Some((requested_at, signed.clone()));
            Ok(signed)
        }
        .boxed()
    })
}
