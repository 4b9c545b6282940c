//! Single-flight cache fills: on a miss, one reader fetches the bytes and the others wait.
//!
//! A reader that missed sends a second request, in which it offers to fetch the missing bytes. It
//! receives the cached bytes, and a lease on any range that no other reader is fetching. For the
//! other ranges it waits, and is served from the cache as the bytes arrive. The node thus protects
//! the object store from a thundering herd without ever accessing it.
//!
//! [`lease`] holds the lease table, which has no clock, storage or network. This module combines
//! the table with a [`BlockStore`] and implements waiting.
//!
//! # Why no byte is fetched twice
//! Bytes are written to the cache before the table is updated, and the cache is read again before a
//! new lease is returned. So a reader either finds the existing lease and waits, or finds the
//! bytes.
//!
//! # Which fills are accepted
//! Bytes sent under a lease are stored like any other write: their checksum must match, and they
//! must not conflict with cached bytes. Bytes sent under a lost lease are not stored, but the
//! response reports whether they match the cached bytes. The single lock is never held during a
//! call to the block store.

pub mod lease;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use arustio_types::{BlockKey, Checksum};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::chunk::{self, CHUNK};
use crate::config::FillConfig;
use crate::error::BlockError;
use crate::store::{BlockStore, BlockWrite, Parts, WriteOutcome, WriteRejection};
use lease::{
    FillDecision, FillGrant, FillHolder, FillMetrics, FillRejection, LeaseEndReason, LeaseId,
    LeaseTable,
};

/// Maximum number of attempts for a lookup, which is retried whenever the block changes
/// concurrently. After the last attempt, the reader gets a `Busy` rejection.
const MAX_LOOKUP_ATTEMPTS: usize = 64;

/// Coordinates cache misses on a [`BlockStore`]: one reader gets a fill lease (the right to fetch a
/// missing range from the object store), and the others wait for its data.
#[derive(Debug)]
pub struct FillCoordinator {
    store: Arc<dyn BlockStore>,
    table: Mutex<LeaseTable>,
}

/// A reader's request for a range of a block, with an offer to fetch the parts that are not cached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FillQuery {
    /// The block's key.
    pub key: BlockKey,
    /// The requested byte range within the block. It must be aligned to chunk boundaries.
    pub range: Range<u64>,
    /// Length of the whole block in bytes.
    pub block_len: u64,
    /// The requesting reader, which will hold any fill leases (rights to fetch missing ranges) that
    /// are granted.
    pub holder: FillHolder,
}

/// The response to a [`FillQuery`]. It contains the bytes that are cached. For the missing bytes,
/// it contains either leases that tell the reader to fetch them into the cache, or a rejection.
#[derive(Debug, Default)]
pub struct FillOffer {
    /// The parts of the requested range that are cached.
    pub parts: Parts,
    /// Leases on the ranges that the reader must fetch from the store.
    pub grants: Vec<FillGrant>,
    /// If set, the reader must read the missing bytes directly from the store, for this reason. It
    /// gets no lease to cache them and must not wait for them.
    pub rejection: Option<FillRejection>,
}

/// The result of [`FillCoordinator::lookup`].
#[derive(Debug)]
pub enum FillLookup {
    /// A response is ready. It has cached bytes, leases that tell the reader to fetch missing
    /// ranges, or a rejection.
    Offer(FillOffer),
    /// None of the range is cached yet and other readers are fetching all of it, so the reader
    /// should wait.
    Wait(FillWaiter),
}

/// The result of writing bytes to the cache under a fill lease (the right to fetch a missing range
/// from the store).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FillOutcome {
    /// At least one new chunk was stored.
    Stored,
    /// Every chunk was already cached, with the same checksum.
    AlreadyPresent,
    /// The cache rejected the fetched bytes for this reason. Nothing was stored, and the sender's
    /// lease on the range has ended.
    Rejected(WriteRejection),
    /// The sender no longer holds the fill lease (the right to fetch this range into the cache), so
    /// nothing was stored.
    Late {
        /// `true` if the whole range is already cached and its checksum equals that of the
        /// discarded bytes.
        matches_cache: bool,
    },
}

/// A reader that is waiting for another reader to fetch a range into the cache. Dropping it
/// unregisters the waiter.
#[derive(Debug)]
pub struct FillWaiter {
    fills: Arc<FillCoordinator>,
    key: BlockKey,
    changes: watch::Receiver<()>,
    lease_expiry: Instant,
}

impl FillQuery {
    fn check(&self) -> Result<(), BlockError> {
        let Range { start, end } = self.range;
        let is_aligned =
            start.is_multiple_of(CHUNK) && (end.is_multiple_of(CHUNK) || end == self.block_len);
        let is_in_bounds =
            start < end && end <= self.block_len && self.block_len <= self.key.size.bytes();
        if is_aligned && is_in_bounds {
            Ok(())
        } else {
            Err(BlockError::InvalidFillRange {
                key: self.key,
                range: self.range.clone(),
            })
        }
    }
}

impl FillCoordinator {
    /// Creates a coordinator for `store`. `first_lease_id` should be random, to distinguish this
    /// run's leases from those of other runs.
    pub fn new(store: Arc<dyn BlockStore>, config: FillConfig, first_lease_id: u64) -> Arc<Self> {
        Arc::new(Self {
            store,
            table: Mutex::new(LeaseTable::new(config, first_lease_id)),
        })
    }

    /// Returns the cached bytes for `query` and any new fill leases (rights to fetch missing
    /// ranges), or a waiter if other readers are fetching the whole range. Cancel safe: dropping
    /// the future leaves no lease behind.
    ///
    /// # Errors
    /// Returns [`BlockError::InvalidFillRange`] if the range does not consist of whole chunks of
    /// the block.
    pub async fn lookup(self: &Arc<Self>, query: &FillQuery) -> Result<FillLookup, BlockError> {
        query.check()?;
        for _ in 0..MAX_LOOKUP_ATTEMPTS {
            let seen_version = self.table.lock().version(&query.key);
            let parts = self.store.read(query.key, query.range.clone()).await?;
            if let Some(lookup) = self.decide(query, parts, seen_version).await? {
                return Ok(lookup);
            }
        }
        Ok(self.reject_as_busy())
    }

    /// Decides how to respond to `query`, given the cached `parts`. Returns `None` if the block
    /// changed since `seen_version`, in which case the caller must retry.
    async fn decide(
        self: &Arc<Self>,
        query: &FillQuery,
        parts: Parts,
        seen_version: u64,
    ) -> Result<Option<FillLookup>, BlockError> {
        if parts.block_len.is_some_and(|len| len != query.block_len) {
            // Another client cached a block with a different length under this key.
            return Ok(Some(self.reject_as_busy()));
        }
        let gaps = parts.missing(&query.range);
        let offer = FillOffer {
            parts,
            ..FillOffer::default()
        };
        if gaps.is_empty() {
            return Ok(Some(FillLookup::Offer(offer)));
        }
        let now = Instant::now();
        let decision = {
            let mut table = self.table.lock();
            table.request(query.key, &gaps, seen_version, query.holder, now)
        };
        Ok(match decision {
            FillDecision::Retry => None,
            FillDecision::Rejected(reason) => Some(FillLookup::Offer(FillOffer {
                rejection: Some(reason),
                ..offer
            })),
            FillDecision::Granted(grants) => self.confirm(query, offer, grants).await?,
            FillDecision::Filling {
                changes,
                until: lease_expiry,
            } => {
                let waiter = FillWaiter {
                    fills: Arc::clone(self),
                    key: query.key,
                    changes,
                    lease_expiry,
                };
                Some(if offer.parts.is_empty() {
                    FillLookup::Wait(waiter)
                } else {
                    FillLookup::Offer(offer)
                })
            }
        })
    }

    /// Checks that the newly granted leases `grants` are still needed, by reading the block again.
    /// If more bytes have been cached since the first read, cancels the leases and returns `None`
    /// so that the caller retries. Otherwise returns `offer` with the leases added.
    async fn confirm(
        &self,
        query: &FillQuery,
        offer: FillOffer,
        grants: Vec<FillGrant>,
    ) -> Result<Option<FillLookup>, BlockError> {
        let undelivered = UndeliveredGrants {
            table: &self.table,
            grants,
        };
        let reread = self.store.read(query.key, query.range.clone()).await?;
        if reread.len() > offer.parts.len() {
            return Ok(None);
        }
        Ok(Some(FillLookup::Offer(FillOffer {
            grants: undelivered.deliver(),
            ..offer
        })))
    }

    /// Returns a `Busy` rejection and counts it in the metrics. The rejected reader fetches the
    /// missing bytes directly from the store, without coordinating with other readers.
    fn reject_as_busy(&self) -> FillLookup {
        self.table.lock().reject(FillRejection::Busy);
        FillLookup::Offer(FillOffer {
            rejection: Some(FillRejection::Busy),
            ..FillOffer::default()
        })
    }

    /// Stores bytes that were fetched under `lease`, and wakes the readers that wait for them.
    ///
    /// # Errors
    /// Fails if the write is invalid, which also ends the lease.
    pub async fn fill(&self, lease: LeaseId, write: BlockWrite) -> Result<FillOutcome, BlockError> {
        let range = write.range();
        if !self.table.lock().holds(lease, &write.key, &range) {
            return self
                .compare_late_fill(write.key, &range, write.checksum)
                .await;
        }
        let outcome = self.store.write(write).await;
        let now = Instant::now();
        let mut table = self.table.lock();
        Ok(match outcome {
            Ok(WriteOutcome::Stored) => {
                table.progress(lease, range.end - range.start, now);
                FillOutcome::Stored
            }
            Ok(WriteOutcome::AlreadyPresent) => {
                table.progress(lease, range.end - range.start, now);
                FillOutcome::AlreadyPresent
            }
            Ok(WriteOutcome::Rejected(reason)) => {
                table.end(lease, end_reason(reason), now);
                FillOutcome::Rejected(reason)
            }
            Err(error) => {
                table.end(lease, LeaseEndReason::Released, now);
                return Err(error);
            }
        })
    }

    /// Handles fetched bytes that arrive after their sender's lease on the range has ended. Stores
    /// nothing, and only reports whether their `checksum` matches the bytes that are already
    /// cached.
    async fn compare_late_fill(
        &self,
        key: BlockKey,
        range: &Range<u64>,
        checksum: Checksum,
    ) -> Result<FillOutcome, BlockError> {
        self.table.lock().metrics.late += 1;
        let cached = self.store.read(key, range.clone()).await?;
        let mut crc = 0;
        for part in &cached.parts {
            crc = chunk::append(crc, part.checksum.0, part.bytes.len() as u64);
        }
        let matches_cache = cached.covers(range) && Checksum(crc) == checksum;
        Ok(FillOutcome::Late { matches_cache })
    }

    /// Returns the block that `lease` is for, or `None` if the lease no longer exists.
    pub fn leased_block(&self, lease: LeaseId) -> Option<BlockKey> {
        self.table.lock().leased_block(lease)
    }

    /// Renews a fill lease (the right to fetch a missing range) whose holder has no bytes to send
    /// yet. Returns `false` if the lease no longer exists.
    pub fn renew(&self, lease: LeaseId) -> bool {
        self.table.lock().renew(lease, Instant::now())
    }

    /// Ends a fill lease (the right to fetch a missing range) early, on behalf of its holder or the
    /// node. Returns `false` if the lease no longer exists.
    pub fn end(&self, lease: LeaseId, reason: LeaseEndReason) -> bool {
        self.table.lock().end(lease, reason, Instant::now())
    }

    /// Ends all fill leases (rights to fetch missing ranges) of a reader that has disconnected, so
    /// that other readers can take over.
    pub fn abandon(&self, holder: FillHolder) {
        self.table.lock().abandon(holder, Instant::now());
    }

    /// Wakes the readers that are waiting for missing bytes of the block. Call this after a write
    /// without a lease has stored part of the block.
    pub fn notify_written(&self, key: &BlockKey) {
        self.table.lock().notify(key);
    }

    /// Returns a snapshot of the counters for fill leases (rights to fetch missing ranges into the
    /// cache).
    pub fn metrics(&self) -> FillMetrics {
        self.table.lock().metrics()
    }

    /// Returns three counts: the active fill leases (ranges being fetched), the blocks for which
    /// new leases are temporarily rejected, and the waiting readers.
    #[cfg(test)]
    fn table_counts(&self) -> (usize, usize, usize) {
        self.table.lock().counts()
    }
}

impl FillWaiter {
    /// Waits until the lookup is worth repeating: the block's cached bytes have changed, or another
    /// reader's lease on the block has changed or expired. Returns `false` if `deadline` passes
    /// first. Cancel safe.
    pub async fn changed(mut self, deadline: Instant) -> bool {
        let lease_expiry = self.lease_expiry.min(deadline);
        // The caller retries in every case: a closed channel will report no further changes, and an
        // expired lease can be taken over.
        let _ = timeout_at(lease_expiry, self.changes.changed()).await;
        Instant::now() < deadline
    }
}

/// A guard that cancels newly granted fill leases (rights to fetch missing ranges) on drop, unless
/// they were delivered to the reader.
struct UndeliveredGrants<'a> {
    table: &'a Mutex<LeaseTable>,
    grants: Vec<FillGrant>,
}

impl UndeliveredGrants<'_> {
    fn deliver(mut self) -> Vec<FillGrant> {
        std::mem::take(&mut self.grants)
    }
}

impl Drop for UndeliveredGrants<'_> {
    fn drop(&mut self) {
        if !self.grants.is_empty() {
            self.table.lock().cancel(&self.grants);
        }
    }
}

impl Drop for FillWaiter {
    fn drop(&mut self) {
        self.fills.table.lock().remove_waiter(&self.key);
    }
}

/// Returns the reason for ending a reader's lease after the cache has rejected the bytes that it
/// fetched. Bad data gives `Released`, so that another reader can try. A cache that cannot accept
/// writes gives `NoCapacity`.
fn end_reason(reason: WriteRejection) -> LeaseEndReason {
    match reason {
        // The bytes were bad or were corrupted in transit, so another reader may succeed.
        WriteRejection::ChecksumMismatch
        | WriteRejection::Disagrees
        | WriteRejection::Unaligned => LeaseEndReason::Released,
        WriteRejection::NoSpace
        | WriteRejection::TooLarge
        | WriteRejection::Busy
        | WriteRejection::WritesOff
        | WriteRejection::Closed => LeaseEndReason::NoCapacity,
    }
}
