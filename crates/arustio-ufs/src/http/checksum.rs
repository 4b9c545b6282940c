//! Computes the checksums of uploads to S3 and Azure.

use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::thread::available_parallelism;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::error::Result;
use crate::ufs::Payload;

/// The size in bytes of the largest body that is hashed on the caller's thread. It takes 0.5 ms.
const MAX_INLINE_BYTES: u64 = 256 << 10;

/// Hashes the request bodies for one store without blocking the runtime.
#[derive(Debug, Default)]
pub(crate) struct BodyHasher {
    /// One permit per core, so that the first of many parts is sent while the others wait.
    permits: OnceLock<Arc<Semaphore>>,
}

impl BodyHasher {
    /// Returns the value of the `Content-MD5` header for `body`.
    pub(crate) async fn content_md5(&self, body: &Payload) -> String {
        self.hash(body, content_md5).await
    }

    /// Returns the result of `checksum` for `body`.
    pub(crate) async fn hash(&self, body: &Payload, checksum: fn(&Payload) -> String) -> String {
        if body.len() <= MAX_INLINE_BYTES {
            return checksum(body);
        }
        let permits = self.permits.get_or_init(|| {
            let cores = available_parallelism().map_or(1, NonZeroUsize::get);
            Arc::new(Semaphore::new(cores))
        });
        // The semaphore is never closed.
        let permit = Arc::clone(permits).acquire_owned().await;
        let shared = body.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            checksum(&shared)
        });
        // A runtime that is shutting down cancels the task.
        task.await.unwrap_or_else(|_| checksum(body))
    }
}

/// The MD5 of a body that is hashed while it is sent, to be compared with the one in the response.
#[derive(Debug, Default)]
pub(crate) struct StreamedMd5(Arc<Mutex<Md5>>);

impl StreamedMd5 {
    /// Returns a stream that yields and hashes `chunks`.
    pub(crate) fn observe(
        &self,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxStream<'static, Result<Bytes>> {
        let digest = Arc::clone(&self.0);
        chunks
            .inspect_ok(move |chunk| digest.lock().update(chunk))
            .boxed()
    }

    /// Returns the MD5 of the chunks so far.
    pub(crate) fn value(&self) -> [u8; 16] {
        self.0.lock().clone().finalize().into()
    }
}

/// Returns the value of the `Content-MD5` header for a small `body`.
pub(crate) fn content_md5(body: &Payload) -> String {
    let mut digest = Md5::new();
    body.chunks().iter().for_each(|chunk| digest.update(chunk));
    BASE64_STANDARD.encode(digest.finalize())
}
