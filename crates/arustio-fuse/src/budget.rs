//! Byte budgets for memory and local disk space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_types::ByteSize;

/// The smallest memory budget without a cgroup limit. Its inode table holds 134,000 files.
const MIN_MEMORY_BYTES: u64 = 256 << 20;

/// A limit in bytes that several users share. Reserving never waits.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: u64,
    used: AtomicU64,
}

/// A share of a [`Budget`], released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Budget {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self {
            limit,
            used: AtomicU64::new(0),
        })
    }

    /// Returns the budget for the inode table, small open files, open directories and read cache
    /// writes. It grows with the client's `buffer_memory`, and so with the host, because the kernel
    /// drops a file's cached pages with its inode.
    pub(crate) fn for_memory(buffer_memory: ByteSize, cgroup_limit: Option<u64>) -> Arc<Self> {
        // The client's buffers can take another quarter of the limit.
        let max_bytes = cgroup_limit.unwrap_or(u64::MAX) / 4;
        Self::new(
            (buffer_memory.get() / 2)
                .max(MIN_MEMORY_BYTES)
                .min(max_bytes),
        )
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the number of bytes that are not reserved.
    pub(crate) fn available(&self) -> u64 {
        self.limit.saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Returns a reservation of zero bytes.
    pub(crate) fn empty(self: &Arc<Self>) -> Reservation {
        Reservation {
            budget: Arc::clone(self),
            bytes: 0,
        }
    }

    /// Reserves `bytes`, or returns `None` if that would exceed the limit.
    pub(crate) fn try_reserve(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        let mut reservation = self.empty();
        reservation.try_grow(bytes).then_some(reservation)
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reserves `bytes` more. Returns `false` if that would exceed the limit.
    pub(crate) fn try_grow(&mut self, bytes: u64) -> bool {
        let Budget { limit, used } = &*self.budget;
        let add = |used: u64| {
            used.checked_add(bytes)
                .filter(|sum| bytes == 0 || sum <= limit)
        };
        let grown = used.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        if grown.is_ok() {
            self.bytes += bytes;
        }
        grown.is_ok()
    }

    /// Sets the size regardless of the limit, for bytes that are already in use.
    pub(crate) fn set(&mut self, bytes: u64) {
        // The difference wraps around when the reservation shrinks, and so does the addition.
        let difference = bytes.wrapping_sub(self.bytes);
        self.budget.used.fetch_add(difference, Ordering::Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_respect_the_limit_and_are_released_on_drop() {
        let budget = Budget::new(10);
        let mut first = budget.try_reserve(6).unwrap();
        assert!(budget.try_reserve(5).is_none());
        assert!(!first.try_grow(u64::MAX));
        first.set(12);
        assert_eq!(budget.available(), 0);
        first.set(3);
        assert_eq!(budget.available(), 7);
        drop(first);
        assert_eq!(budget.available(), 10);
    }
}
