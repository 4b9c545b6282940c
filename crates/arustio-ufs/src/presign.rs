//! Limited access to a store: how a server issues it, and how a reader uses it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::Rejection;
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::store_access::PresignedRead;
use arustio_types::{Source, Timestamp};
use async_trait::async_trait;
use futures::future::BoxFuture;

use crate::error::Result;

/// The requested lifetime of a temporary credential. It is the shortest that STS grants.
pub const CREDENTIAL_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// A credential that expires and is limited to one mount.
#[derive(Debug, Clone)]
pub struct TemporaryCredential {
    /// The secrets with which to open the store.
    pub secrets: SecretOptions,
    /// How long the credential is valid, from the time of the request.
    pub valid_for: Duration,
}

/// Creates presigned URLs for the readers of one mount, and temporary credentials for its writers.
///
/// # Contract
///
/// A server calls this concurrently, after it has checked the user's grant. A URL allows no write
/// and no listing, and contains no reusable credential. Calls change nothing in the store, so they
/// can be retried or canceled. The store's backend uses the URLs if it is opened with a
/// [`ReadSigner`].
#[async_trait]
pub trait AccessIssuer: Send + Sync + fmt::Debug {
    /// Returns a URL that reads `source`, whose key is relative to the mount, from `now` until
    /// `valid_for` has passed. If `source` has a version ID, the URL reads that version even if it
    /// is noncurrent.
    ///
    /// # Errors
    /// Fails if there are no credentials that can sign, or if the key cannot be used in a URL. A
    /// store whose version IDs can be guessed fails with `Stale` for a source that has one.
    async fn presign(
        &self,
        source: &Source,
        now: Timestamp,
        valid_for: Duration,
    ) -> Result<PresignedRead>;

    /// Returns a credential that is limited to the mount's prefix, and to reads if `readonly` is
    /// set. It carries the name `user` if the store supports that.
    ///
    /// # Errors
    /// Fails with `Unsupported` if the mount's options or prefix allow no such credential, and with
    /// a transient error if the service that issues it is down.
    async fn issue_credential(
        &self,
        user: &str,
        readonly: bool,
        now: Timestamp,
    ) -> Result<TemporaryCredential>;
}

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
