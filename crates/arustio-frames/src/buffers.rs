//! A pool of reusable receive buffers for frame payloads.
//!
//! Allocating a buffer of several MiB costs about as much as filling it, because the kernel faults
//! in and zeroes every page, and later reclaims it. A buffer therefore returns to the pool when its
//! last reference is dropped. The pool is LIFO, so the next payload of that size gets the buffer
//! most likely to be in the CPU cache.
//!
//! Buffers are page-aligned. The kernel copies from the page cache one page at a time, and some
//! CPUs copy four times more slowly if the destination's offset within its page is slightly greater
//! than the source's. That is exactly where allocators place large buffers.
//!
//! Size classes are powers of two. Payloads that are small, very large, or would waste much of
//! their class are allocated without the pool. The total size of idle buffers is bounded; callers
//! must bound the buffers in use. A pool that is in use frees the buffers that a past burst has left
//! in it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The size of the smallest pooled buffers, in bytes. The allocator already reuses smaller
/// allocations.
const MIN_CLASS_SIZE: usize = 64 << 10;
/// The size of the largest pooled buffers, in bytes.
const MAX_CLASS_SIZE: usize = 16 << 20;
/// Default limit on the total size of a pool's idle buffers.
const DEFAULT_MAX_IDLE_BYTES: usize = 32 << 20;
/// A buffer that has been idle for this long is freed when the pool is next used.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The memory page size on most systems, in bytes.
const PAGE_SIZE: usize = 4096;
/// The number of buffer sizes that the pool distinguishes, one for each power of two.
const CLASS_COUNT: usize = (MAX_CLASS_SIZE.ilog2() - MIN_CLASS_SIZE.ilog2() + 1) as usize;

/// A pool of reusable payload buffers. Clones share the same pool.
#[derive(Debug, Clone)]
pub struct BufferPool(Arc<PoolInner>);

#[derive(derive_more::Debug)]
#[debug("PoolInner {{ max_idle_bytes: {max_idle_bytes}, idle: {} }}", idle.lock().bytes)]
struct PoolInner {
    /// Limit on the total size of the idle buffers.
    max_idle_bytes: usize,
    idle: Mutex<IdleBuffers>,
}

#[derive(Default)]
struct IdleBuffers {
    bytes: usize,
    /// The idle buffers of each size class and the time of their last use, oldest first.
    classes: [VecDeque<(Vec<u8>, Instant)>; CLASS_COUNT],
}

impl Default for BufferPool {
    /// Creates a pool that retains up to 32 MiB of idle buffers.
    fn default() -> Self {
        Self::with_max_idle(DEFAULT_MAX_IDLE_BYTES)
    }
}

impl BufferPool {
    /// Creates a pool that retains up to `max_idle_bytes` of idle buffers.
    pub fn with_max_idle(max_idle_bytes: usize) -> Self {
        Self(Arc::new(PoolInner {
            max_idle_bytes,
            idle: Mutex::default(),
        }))
    }

    /// Returns an empty buffer with space for `length` bytes, reusing an idle one if possible.
    pub fn take(&self, length: usize) -> Buffer {
        let class = class_of(length);
        let size = class.map_or(length, size_of_class);
        let padding = if length < MIN_CLASS_SIZE {
            0
        } else {
            PAGE_SIZE
        };
        let reused = class.and_then(|class| self.reuse(class));
        // A large zeroed allocation uses zero pages from the kernel, so there is no memset here.
        let bytes = reused.unwrap_or_else(|| vec![0; size + padding]);
        Buffer {
            start: bytes.as_ptr().align_offset(PAGE_SIZE).min(padding),
            bytes,
            length,
            filled: 0,
            pool: class.map(|class| (class, Arc::downgrade(&self.0))),
        }
    }

    /// Returns the total size of the idle buffers in the pool.
    pub fn idle_bytes(&self) -> usize {
        self.0.idle.lock().bytes
    }

    fn reuse(&self, class: usize) -> Option<Vec<u8>> {
        let mut idle = self.0.idle.lock();
        let reused = idle.take(class);
        let _expired = idle.take_expired();
        // The expired buffers are freed outside the lock.
        drop(idle);
        reused
    }
}

impl IdleBuffers {
    fn take(&mut self, class: usize) -> Option<Vec<u8>> {
        let (bytes, _) = self.classes[class].pop_back()?;
        self.bytes -= bytes.len();
        Some(bytes)
    }

    fn take_expired(&mut self) -> Vec<Vec<u8>> {
        let now = Instant::now();
        let mut expired = Vec::new();
        for class in &mut self.classes {
            let count = class.partition_point(|(_, used)| now - *used >= IDLE_TIMEOUT);
            expired.extend(class.drain(..count).map(|(bytes, _)| bytes));
        }
        self.bytes -= expired.iter().map(Vec::len).sum::<usize>();
        expired
    }

    /// Adds a buffer to the pool. If that would exceed the limit, returns it so that the caller can
    /// free it outside the lock.
    fn put(&mut self, class: usize, bytes: Vec<u8>, max_idle_bytes: usize) -> Option<Vec<u8>> {
        if self.bytes + bytes.len() > max_idle_bytes {
            return Some(bytes);
        }
        self.bytes += bytes.len();
        self.classes[class].push_back((bytes, Instant::now()));
        None
    }
}

/// Returns the size class for a payload of `length` bytes, or `None` if it should not be pooled.
fn class_of(length: usize) -> Option<usize> {
    if !(MIN_CLASS_SIZE..=MAX_CLASS_SIZE).contains(&length) {
        return None;
    }
    let size = length.next_power_of_two();
    let wasteful = size - length > length / 4;
    (!wasteful).then(|| (size.ilog2() - MIN_CLASS_SIZE.ilog2()) as usize)
}

fn size_of_class(class: usize) -> usize {
    MIN_CLASS_SIZE << class
}

/// A receive buffer that is filled incrementally. It returns to its pool when dropped or, once
/// frozen, when the last clone of its `Bytes` is dropped.
#[derive(Debug)]
pub struct Buffer {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which the data starts, chosen for page alignment.
    start: usize,
    length: usize,
    filled: usize,
    /// The size class and the pool to return to. `None` if the buffer is not pooled.
    pool: Option<(usize, Weak<PoolInner>)>,
}

impl Buffer {
    /// Returns the number of bytes that the buffer holds when it is full.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Returns the bytes received so far.
    pub fn filled(&self) -> &[u8] {
        &self.bytes[self.start..self.start + self.filled]
    }

    /// Returns up to `max_len` bytes of the unfilled space to write into. Its current contents are
    /// unspecified.
    pub fn unfilled_mut(&mut self, max_len: usize) -> &mut [u8] {
        let end = self.length.min(self.filled.saturating_add(max_len));
        &mut self.bytes[self.start + self.filled..self.start + end]
    }

    /// Marks the first `written` bytes of [`unfilled_mut`](Self::unfilled_mut) as filled.
    pub fn advance(&mut self, written: usize) {
        self.filled = self.length.min(self.filled + written);
    }

    /// Converts the filled part into immutable `Bytes` without copying.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self.filled()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some((class, pool)) = self.pool.take() else {
            return;
        };
        if let Some(pool) = pool.upgrade() {
            let bytes = std::mem::take(&mut self.bytes);
            let excess = pool.idle.lock().put(class, bytes, pool.max_idle_bytes);
            drop(excess);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn filled_buffer(buffers: &BufferPool, length: usize, byte: u8) -> Bytes {
        let mut buffer = buffers.take(length);
        while buffer.filled().len() < buffer.length() {
            let unfilled = buffer.unfilled_mut(100_000);
            unfilled.fill(byte);
            let written = unfilled.len();
            buffer.advance(written);
        }
        assert!(buffer.unfilled_mut(1).is_empty());
        let bytes = buffer.freeze();
        assert!(length < MIN_CLASS_SIZE || bytes.as_ptr().align_offset(PAGE_SIZE) == 0);
        bytes
    }

    #[test]
    fn buffer_is_reused_after_its_last_reference_is_dropped() {
        let buffers = BufferPool::with_max_idle(8 * MIB);
        let allocation_size = MIB + PAGE_SIZE;
        let first = filled_buffer(&buffers, MIB, 1);
        let address = first.as_ptr();
        let part = first.slice(100..200);
        drop(first);
        assert_eq!(buffers.idle_bytes(), 0);
        let second = filled_buffer(&buffers, MIB, 2);
        assert_ne!(
            second.as_ptr(),
            address,
            "the first buffer is still referenced"
        );
        assert!(part.iter().all(|byte| *byte == 1));
        drop(part);
        assert_eq!(buffers.idle_bytes(), allocation_size);
        // A slightly smaller payload reuses the buffer, without seeing its old contents.
        let again = filled_buffer(&buffers, MIB - 100, 3);
        assert_eq!(again.as_ptr(), address);
        assert!(again.iter().all(|byte| *byte == 3) && again.len() == MIB - 100);
    }

    #[test]
    fn pool_respects_its_limit_and_only_retains_size_classes() {
        let max_idle_bytes = 2 * (MIB + PAGE_SIZE);
        let buffers = BufferPool::with_max_idle(max_idle_bytes);
        let several: Vec<Bytes> = (0..5).map(|at| filled_buffer(&buffers, MIB, at)).collect();
        drop(several);
        assert_eq!(buffers.idle_bytes(), max_idle_bytes);
        let buffers = BufferPool::with_max_idle(1 << 30);
        for unpooled in [0, 1, MIN_CLASS_SIZE - 1, MIB + 1, MAX_CLASS_SIZE + 1] {
            drop(filled_buffer(&buffers, unpooled, 7));
        }
        assert_eq!(buffers.idle_bytes(), 0);
        for (length, class_size) in [
            (MIN_CLASS_SIZE, MIN_CLASS_SIZE),
            (900 << 10, MIB),
            (MAX_CLASS_SIZE, MAX_CLASS_SIZE),
        ] {
            let buffers = BufferPool::with_max_idle(1 << 30);
            drop(filled_buffer(&buffers, length, 7));
            assert_eq!(buffers.idle_bytes(), class_size + PAGE_SIZE);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn buffers_of_a_past_burst_are_freed() {
        let buffers = BufferPool::default();
        drop([8 * MIB, MIB, MIB, MIB].map(|length| buffers.take(length)));
        let burst_bytes = buffers.idle_bytes();
        for remaining_bytes in [burst_bytes, MIB + PAGE_SIZE] {
            tokio::time::advance(IDLE_TIMEOUT / 2).await;
            drop(buffers.take(MIB));
            assert_eq!(buffers.idle_bytes(), remaining_bytes);
        }
    }

    #[test]
    fn reused_buffer_only_exposes_the_filled_bytes() {
        let buffers = BufferPool::with_max_idle(MIB);
        drop(filled_buffer(&buffers, MIB, 9));
        let mut buffer = buffers.take(MIB - 5);
        buffer.unfilled_mut(10).fill(4);
        buffer.advance(10);
        let bytes = buffer.freeze();
        assert_eq!(bytes, [4; 10][..]);
        // A buffer can outlive its pool.
        drop(buffers);
        drop(bytes);
    }
}
