//! The memory budget for read-ahead.
//!
//! No reader waits for this budget, so readers that depend on each other cannot deadlock. A stream
//! may hold twice as much as is still free, which divides the budget among any number of streams
//! without counting them (the dynamic threshold of Choudhury and Hahne, 1998). When memory is short,
//! idle streams lose theirs.
//!
//! A buffer that a consumer has received cannot be revoked, and may be a whole block. Such buffers
//! have a second limit of the same size, beyond which consumers receive small copies.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::budget::Budget;

/// How long a stream must be unused before another one can take its memory.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum time between two searches for idle streams, each of which visits all streams.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(100);
/// A consumer can hold a buffer of this size without being counted.
const SMALL_BUFFER_BYTES: usize = 256 << 10;

/// An owner of reservations that can release them without the help of its consumer.
///
/// # Contract
///
/// Any task may call it, but none that holds the lock of an owner. It must not wait for I/O.
pub trait Reclaimable: Send + Sync {
    /// Frees the buffers that have been neither read nor filled since `cutoff`.
    fn release_idle(&self, cutoff: Instant);
}

/// The bytes that streams may fetch ahead of their consumers.
#[derive(derive_more::Debug)]
#[debug("ReadMemory {{ free: {free:?}, .. }}")]
pub struct ReadMemory {
    capacity: u64,
    free: AtomicU64,
    delivered: Budget,
    owners: Mutex<Owners>,
}

#[derive(Default)]
struct Owners {
    all: Vec<Weak<dyn Reclaimable>>,
    last_reclaim: Option<Instant>,
}

/// Bytes of a [`ReadMemory`], which are released on drop.
#[derive(Debug)]
pub struct Reservation {
    memory: Arc<ReadMemory>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.free.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

struct DeliveredBuffer {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for DeliveredBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ReadMemory {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            capacity: bytes,
            free: AtomicU64::new(bytes),
            delivered: Budget::new(bytes),
            owners: Mutex::default(),
        })
    }

    /// Returns the size limit of one stream's window, in bytes.
    pub fn max_window_bytes(&self) -> u64 {
        self.capacity / 2
    }

    /// Reserves `bytes` for a stream that already has `held` bytes. Returns `None` if that would
    /// exceed the stream's share.
    pub fn try_reserve(self: &Arc<Self>, bytes: u64, held: u64) -> Option<Reservation> {
        let take = |free: u64| {
            let left = free.checked_sub(bytes)?;
            ((held + bytes) / 2 <= left).then_some(left)
        };
        self.free
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
            .ok()?;
        Some(Reservation {
            memory: Arc::clone(self),
            bytes,
        })
    }

    /// Returns `bytes` for a consumer, or a copy of their start if consumers hold too much memory.
    pub fn deliver(&self, bytes: Bytes) -> Bytes {
        if bytes.len() <= SMALL_BUFFER_BYTES {
            return bytes;
        }
        match self.delivered.try_acquire(bytes.len() as u64) {
            Some(permit) => Bytes::from_owner(DeliveredBuffer {
                bytes,
                _permit: permit,
            }),
            // A small remainder would keep the whole allocation alive without being counted.
            None if bytes.len() <= 2 * SMALL_BUFFER_BYTES => Bytes::copy_from_slice(&bytes),
            None => Bytes::copy_from_slice(&bytes[..SMALL_BUFFER_BYTES]),
        }
    }

    /// Includes `owner` in every later [`reclaim`](Self::reclaim), until it is dropped.
    pub fn register(&self, owner: Weak<dyn Reclaimable>) {
        let all = &mut self.owners.lock().all;
        if all.len() == all.capacity() {
            all.retain(|owner| owner.strong_count() > 0);
            all.reserve(all.len());
        }
        all.push(owner);
    }

    /// Frees the memory of idle streams. The caller must not hold the lock of any owner.
    pub fn reclaim(&self, now: Instant) {
        let Some(cutoff) = now.checked_sub(IDLE_TIMEOUT) else {
            return;
        };
        let mut owners = self.owners.lock();
        if (owners.last_reclaim).is_some_and(|last| now < last + RECLAIM_INTERVAL) {
            return;
        }
        owners.last_reclaim = Some(now);
        let live: Vec<_> = owners.all.iter().filter_map(Weak::upgrade).collect();
        drop(owners);
        for owner in live {
            owner.release_idle(cutoff);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_get_small_copies_while_they_hold_too_many_blocks() {
        let memory = ReadMemory::new(4 << 20);
        let block = Bytes::from(vec![0; 4 << 20]);
        let held = memory.deliver(block.clone()).slice(..1);
        assert_eq!(held.as_ptr(), block.as_ptr());
        let copy = memory.deliver(block.clone());
        assert_eq!(copy.len(), SMALL_BUFFER_BYTES);
        assert_ne!(copy.as_ptr(), block.as_ptr());
        drop(held);
        assert_eq!(memory.deliver(block).len(), 4 << 20);
    }

    #[test]
    fn streams_converge_on_equal_shares_and_leave_some_memory_free() {
        let memory = ReadMemory::new(900);
        let mut streams: [Vec<Reservation>; 4] = Default::default();
        for _ in 0..1000 {
            for held in &mut streams {
                held.pop();
                while let Some(reservation) = memory.try_reserve(1, held.len() as u64) {
                    held.push(reservation);
                }
            }
        }
        assert!(streams.iter().all(|held| held.len().abs_diff(200) <= 3));
        drop(streams);
        assert_eq!(memory.free.load(Ordering::Relaxed), 900);
    }
}
