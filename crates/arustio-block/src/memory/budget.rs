//! Exact memory accounting for the memory tier.
//!
//! Bytes are reserved before they are allocated, and released by dropping the reservation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Tracks how much of the memory tier's capacity is reserved. The memory that the disk tier's index
/// needs is deducted from that capacity.
#[derive(Debug)]
pub(super) struct Budget {
    pub(super) total: u64,
    pub(super) external: AtomicU64,
    /// The part of `used` that evicted blocks will release once they are written to disk.
    pub(super) draining: AtomicU64,
    used: AtomicU64,
}

impl Budget {
    pub(super) fn new(total: u64) -> Self {
        Self {
            total,
            external: AtomicU64::new(0),
            draining: AtomicU64::new(0),
            used: AtomicU64::new(0),
        }
    }

    /// Returns the bytes available for blocks: the total budget minus twice the memory of the disk
    /// tier's index. The index counts twice because it doubles in size when it grows.
    pub(super) fn capacity(&self) -> u64 {
        let external = self.external.load(Ordering::Relaxed);
        self.total.saturating_sub(external.saturating_mul(2))
    }

    pub(super) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns whether `bytes` more will fit once the evicted blocks that are being written to disk
    /// have released their memory.
    pub(super) fn fits_after_draining(&self, bytes: u64) -> bool {
        let draining = self.draining.load(Ordering::Relaxed);
        self.used().saturating_sub(draining).saturating_add(bytes) <= self.capacity()
    }

    pub(super) fn reserve(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        let capacity = self.capacity();
        let fits = |used: u64| {
            used.checked_add(bytes)
                .filter(|new_used| *new_used <= capacity)
        };
        self.used
            .try_update(Ordering::Relaxed, Ordering::Relaxed, fits)
            .ok()?;
        Some(Reservation {
            budget: Arc::clone(self),
            bytes,
        })
    }

    pub(super) fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Bytes reserved from a [`Budget`]. They are released on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Reservation {
    pub(super) fn split(&mut self, bytes: u64) -> Reservation {
        self.bytes -= bytes;
        Reservation {
            budget: Arc::clone(&self.budget),
            bytes,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Consumes the reservation without releasing its bytes. The caller must release them later
    /// with [`Budget::release`].
    pub(super) fn detach(mut self) {
        self.bytes = 0;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}
