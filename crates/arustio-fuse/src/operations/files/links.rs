//! Determines whether a listed file is a symbolic link with the request that reads it.
//!
//! The kernel needs a file's type at its lookup, before the mount knows whether an `open` follows.
//! While applications are reading small files, the lookup therefore fetches the file instead of
//! sending a `HEAD`. Other lookups may rely on a sample of the directory, and `open` then verifies
//! the type.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::FileStatus;
use arustio_types::path::MAX_TARGET;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::time::{Instant, timeout};

use super::{Files, version_to_fetch};
use crate::errno::{self, Result};
use crate::inode::{Entry, Inode};
use crate::namespace::{LinkCheck, Recency};

/// The credits that an `open` earns. A fetch costs one, so lookups keep fetching while at least half
/// of their files are opened.
const CREDITS_PER_OPEN: u32 = 2;
/// The credits that lookups need in order to fetch, so that a few reads change nothing.
const MIN_FETCH_CREDITS: u32 = 16;
/// Bounds the files that are fetched without being opened after the reads have stopped.
const MAX_FETCH_CREDITS: u32 = 128;
/// The time after which lookups stop fetching, because they must not wait out a store outage.
const LOOKUP_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Predicts whether the lookup of a file that may be a symbolic link is followed by a read.
#[derive(Debug, Default)]
pub(crate) struct FetchCredits(Mutex<u32>);

impl FetchCredits {
    /// Records that `file` is opened for reading.
    pub(super) fn record_open(&self, file: &FileStatus) {
        if file.size <= MAX_TARGET as u64 {
            let mut credits = self.0.lock();
            *credits = (*credits + CREDITS_PER_OPEN).min(MAX_FETCH_CREDITS);
        }
    }

    fn expects_read(&self) -> bool {
        *self.0.lock() >= MIN_FETCH_CREDITS
    }

    fn record_fetch(&self) {
        let mut credits = self.0.lock();
        *credits = credits.saturating_sub(1);
    }
}

impl Files {
    /// Returns the inode at `entry` with one more kernel reference. If it may be a symbolic link and
    /// is likely to be read, determines its type by fetching it.
    pub(super) async fn lookup_for_read(&self, entry: &Entry) -> Result<Arc<Inode>> {
        let recency = if self.inodes.is_contended(entry) {
            Recency::Current
        } else {
            Recency::WithinTtl
        };
        let lookup = |check| self.entries.lookup_with(entry, recency, check);
        if self.fetch_credits.expects_read() {
            let inode = lookup(LinkCheck::Skip).await?;
            if !inode.may_be_link() {
                return Ok(inode);
            }
            self.fetch_credits.record_fetch();
            let verified = timeout(LOOKUP_FETCH_TIMEOUT, self.fetch_and_verify(&inode)).await;
            if verified.is_err() {
                *self.fetch_credits.0.lock() = 0;
            }
            let Err(errno) = verified.unwrap_or(Err(Errno::STALE)) else {
                return Ok(inode);
            };
            self.inodes.forget(inode.number, 1);
            if errno != Errno::STALE {
                return Err(errno);
            }
        }
        lookup(LinkCheck::Sampled).await
    }

    /// Fetches a file that may be a symbolic link, and fails with `ESTALE` if it is one.
    pub(super) async fn fetch_and_verify(&self, inode: &Arc<Inode>) -> Result<()> {
        if let Some(version) = version_to_fetch(inode).filter(|_| inode.may_be_link()) {
            let fetch = (Instant::now(), Arc::clone(inode));
            self.prefetched.lock().push(fetch);
            // A `HEAD` can succeed where a read fails, as for an archived object.
            if let Err(error) = self.contents.fetch_head(inode, &version).await
                && error.is_outage()
            {
                return Err(errno::log(error));
            }
        }
        self.entries.verify_regular_file(inode).await
    }
}
