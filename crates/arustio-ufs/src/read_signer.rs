//! The source of presigned URLs for a store that is opened without credentials.

use std::sync::Arc;

use arustio_types::Source;
use arustio_types::meta::Rejection;
use arustio_types::meta::store_access::PresignedRead;
use futures::future::BoxFuture;

/// The future of a presigned URL, or of the reason why there is none.
pub type SignFuture = BoxFuture<'static, Result<PresignedRead, Rejection>>;

/// A callback that returns a presigned URL for one version of one object.
#[derive(Clone, derive_more::Debug)]
#[debug("ReadSigner {{ .. }}")]
pub struct ReadSigner(Arc<dyn Fn(Source, Option<PresignedRead>) -> SignFuture + Send + Sync>);

impl ReadSigner {
    /// Wraps `sign`. Its arguments are the object, with a key relative to the mount, and a URL that
    /// the store has just rejected, which must not be returned from a cache.
    pub fn new(
        sign: impl Fn(Source, Option<PresignedRead>) -> SignFuture + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(sign))
    }

    /// Returns a presigned URL for `source`, and a new one if `rejected` is the cached one.
    pub fn sign(&self, source: Source, rejected: Option<PresignedRead>) -> SignFuture {
        (self.0)(source, rejected)
    }
}
