//! The trait with which a server signs reads for users who have no credentials (A11).

use std::fmt;
use std::time::Duration;

use arustio_types::meta::store_access::PresignedRead;
use arustio_types::{Source, Timestamp};
use async_trait::async_trait;

use crate::error::Result;

/// Creates URLs that allow reading one object of one mount.
///
/// # Contract
///
/// A server calls this concurrently, after it has checked the user's grant. A URL allows no write
/// and no listing, and contains no reusable credential. Calls change nothing in the store, so they
/// can be retried or canceled. The store's backend uses the URLs if it is opened with a
/// [`ReadSigner`](crate::read_signer::ReadSigner).
#[async_trait]
pub trait ReadPresigner: Send + Sync + fmt::Debug {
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
}
