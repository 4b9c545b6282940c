//! Schedules the write-back of complete blocks from memory to disk.
//!
//! A client that reads a store through the cache needs the CPU and the memory bandwidth right away,
//! while the disk copy can wait. Blocks are therefore written, oldest first, when no new block has
//! arrived for a while, when they have waited too long, or when the queue is long enough that
//! memory could run out of clean blocks to evict. Queued blocks use no extra space, because they
//! are in memory anyway.
//!
//! An idle cache does not imply an idle disk: an application that has read a file through a mount
//! reads it from disk the second time. Writes are therefore paced over the time left until their
//! deadline.
//!
//! This module has no I/O, clock or locks.

use std::collections::VecDeque;
use std::time::Duration;

use arustio_types::BlockKey;
use tokio::time::Instant;

/// The cache counts as idle once no new block has arrived for this long. A client that does a
/// multipart upload regularly pauses for a few hundred milliseconds, and those pauses must not
/// count as idle.
const IDLE_THRESHOLD: Duration = Duration::from_secs(1);
/// Maximum time that a block stays queued before it must be written to disk.
const MAX_WRITE_BACK_DELAY: Duration = Duration::from_secs(10);
/// Minimum write-back rate once the cache is idle, in bytes per second.
const MIN_WRITE_BYTES_PER_SEC: u64 = 128 << 20;

/// A FIFO queue of the blocks to write to disk, which decides when each is due.
#[derive(Debug, Default)]
pub(super) struct WriteBackQueue {
    queue: VecDeque<QueuedBlock>,
    bytes: u64,
    /// When the next block is scheduled to be written to disk. A block is written earlier if it has
    /// been queued too long, a flush is requested, or memory runs low.
    next: Option<Instant>,
    /// Whether a caller is waiting for the queue to drain, which makes every block due immediately.
    flushing: bool,
    /// Whether a write-back task is running. Cleared when `next_write` reports an empty queue.
    has_task: bool,
}

#[derive(Debug)]
struct QueuedBlock {
    key: BlockKey,
    bytes: u64,
    queued_at: Instant,
}

/// The next action for the write-back task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextWrite {
    /// Write this block now. It has been removed from the queue.
    Now(BlockKey),
    /// Poll the queue again at this time, or earlier if it changes.
    At(Instant),
    /// The queue is empty, and the task must exit.
    Empty,
}

impl WriteBackQueue {
    /// Queues a block for write-back. Returns `true` if no write-back task is running, in which
    /// case the caller must start one.
    ///
    /// If the queue exceeds `max_bytes`, the memory tier's capacity, its oldest entries are
    /// dropped. Those blocks have been or will soon be evicted, which writes them to disk.
    pub(super) fn push(&mut self, key: BlockKey, bytes: u64, now: Instant, max_bytes: u64) -> bool {
        self.queue.push_back(QueuedBlock {
            key,
            bytes,
            queued_at: now,
        });
        self.bytes += bytes;
        self.next = Some(now + IDLE_THRESHOLD);
        while self.bytes > max_bytes && self.pop().is_some() {}
        !std::mem::replace(&mut self.has_task, true)
    }

    fn pop(&mut self) -> Option<BlockKey> {
        let oldest = self.queue.pop_front()?;
        self.bytes -= oldest.bytes;
        Some(oldest.key)
    }

    /// Returns the next action for the write-back task. A block is due immediately if more than
    /// `max_queued_bytes` are queued.
    pub(super) fn next_write(&mut self, now: Instant, max_queued_bytes: u64) -> NextWrite {
        let Some(oldest) = self.queue.front() else {
            (self.flushing, self.has_task) = (false, false);
            return NextWrite::Empty;
        };
        let next = self.next.unwrap_or(now);
        let deadline = oldest.queued_at + MAX_WRITE_BACK_DELAY;
        let at = next.min(deadline);
        if !self.flushing && self.bytes <= max_queued_bytes && now < at {
            return NextWrite::At(at);
        }
        if next <= now {
            let secs_left = (deadline - now).as_secs_f64();
            let secs_per_byte =
                (secs_left / self.bytes.max(1) as f64).min(1.0 / MIN_WRITE_BYTES_PER_SEC as f64);
            let micros = secs_per_byte * oldest.bytes as f64 * 1e6;
            self.next = Some(next + Duration::from_micros(micros as u64));
        }
        self.pop().map_or(NextWrite::Empty, NextWrite::Now)
    }

    /// Makes every queued block due for writing to disk immediately, until the queue is empty.
    pub(super) fn start_flush(&mut self) {
        self.flushing = !self.queue.is_empty();
    }

    /// Empties the queue. The caller becomes responsible for writing the blocks.
    pub(super) fn clear(&mut self) {
        self.queue.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::small_key;

    const MAX_QUEUED_BYTES: u64 = 100;
    const MEMORY_CAPACITY: u64 = 150;

    fn key(index: u64) -> BlockKey {
        small_key(1, index)
    }

    #[test]
    fn blocks_are_written_once_the_cache_is_idle() {
        let mut queue = WriteBackQueue::default();
        let start = Instant::now();
        assert_eq!(queue.next_write(start, MAX_QUEUED_BYTES), NextWrite::Empty);
        assert!(queue.push(key(0), 10, start, MEMORY_CAPACITY));
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::At(start + IDLE_THRESHOLD)
        );
        let next = start + IDLE_THRESHOLD / 2;
        assert!(!queue.push(key(1), 10, next, MEMORY_CAPACITY));
        assert_eq!(
            queue.next_write(start + IDLE_THRESHOLD, MAX_QUEUED_BYTES),
            NextWrite::At(next + IDLE_THRESHOLD)
        );
        assert_eq!(
            queue.next_write(next + IDLE_THRESHOLD, MAX_QUEUED_BYTES),
            NextWrite::Now(key(0))
        );
        assert_eq!(
            queue.next_write(next + IDLE_THRESHOLD, MAX_QUEUED_BYTES),
            NextWrite::Now(key(1))
        );
        assert_eq!(
            queue.next_write(next + IDLE_THRESHOLD, MAX_QUEUED_BYTES),
            NextWrite::Empty
        );
    }

    #[test]
    fn writes_are_paced_evenly_and_finish_by_the_deadline() {
        const BLOCK: u64 = 4 << 20;
        for (blocks, seconds) in [
            (64, 2.0),
            (4_096, (MAX_WRITE_BACK_DELAY - IDLE_THRESHOLD).as_secs_f64()),
        ] {
            let mut queue = WriteBackQueue::default();
            let start = Instant::now();
            for index in 0..blocks {
                queue.push(key(index), BLOCK, start, u64::MAX);
            }
            let mut now = start;
            for index in 0..blocks {
                if let NextWrite::At(at) = queue.next_write(now, u64::MAX) {
                    now = at;
                }
                assert_eq!(queue.next_write(now, u64::MAX), NextWrite::Now(key(index)));
                let expected = seconds * index as f64 / blocks as f64;
                assert!(((now - start - IDLE_THRESHOLD).as_secs_f64() - expected).abs() < 0.01);
            }
        }
    }

    #[test]
    fn a_block_is_written_by_its_deadline_even_if_others_keep_arriving() {
        let mut queue = WriteBackQueue::default();
        let start = Instant::now();
        queue.push(key(0), 10, start, MEMORY_CAPACITY);
        let end = start + MAX_WRITE_BACK_DELAY;
        queue.push(key(1), 10, end - IDLE_THRESHOLD / 2, MEMORY_CAPACITY);
        assert_eq!(
            queue.next_write(end - IDLE_THRESHOLD / 4, MAX_QUEUED_BYTES),
            NextWrite::At(end)
        );
        assert_eq!(
            queue.next_write(end, MAX_QUEUED_BYTES),
            NextWrite::Now(key(0))
        );
        assert_eq!(
            queue.next_write(end, MAX_QUEUED_BYTES),
            NextWrite::At(end + IDLE_THRESHOLD / 2)
        );
    }

    #[test]
    fn blocks_over_the_queue_limit_are_written_immediately() {
        let mut queue = WriteBackQueue::default();
        let start = Instant::now();
        for index in 0..12 {
            queue.push(key(index), 10, start, MEMORY_CAPACITY);
        }
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::Now(key(0))
        );
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::Now(key(1))
        );
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::At(start + IDLE_THRESHOLD)
        );
    }

    #[test]
    fn a_flush_makes_blocks_due_until_the_queue_is_empty() {
        let mut queue = WriteBackQueue::default();
        let start = Instant::now();
        queue.start_flush();
        queue.push(key(0), 10, start, MEMORY_CAPACITY);
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::At(start + IDLE_THRESHOLD),
            "a flush should not affect a block queued after it"
        );
        queue.start_flush();
        queue.push(key(1), 10, start, MEMORY_CAPACITY);
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::Now(key(0))
        );
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::Now(key(1))
        );
        assert_eq!(queue.next_write(start, MAX_QUEUED_BYTES), NextWrite::Empty);
        queue.push(key(2), 10, start, MEMORY_CAPACITY);
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::At(start + IDLE_THRESHOLD)
        );
        queue.clear();
        assert_eq!(queue.next_write(start, MAX_QUEUED_BYTES), NextWrite::Empty);
    }

    #[test]
    fn only_one_task_is_started_until_the_queue_is_reported_empty() {
        let mut queue = WriteBackQueue::default();
        let start = Instant::now();
        assert!(queue.push(key(0), 10, start, MEMORY_CAPACITY));
        assert_eq!(
            queue.next_write(start + IDLE_THRESHOLD, MAX_QUEUED_BYTES),
            NextWrite::Now(key(0))
        );
        assert!(
            !queue.push(key(1), 10, start, MEMORY_CAPACITY),
            "the task is still writing the previous block"
        );
        queue.clear();
        assert!(!queue.push(key(2), 10, start, MEMORY_CAPACITY));
        assert_eq!(
            queue.next_write(start + IDLE_THRESHOLD, MAX_QUEUED_BYTES),
            NextWrite::Now(key(2))
        );
        assert_eq!(
            queue.next_write(start + IDLE_THRESHOLD, MAX_QUEUED_BYTES),
            NextWrite::Empty
        );
        assert!(queue.push(key(3), 10, start, MEMORY_CAPACITY));
    }

    #[test]
    fn an_undrained_queue_is_bounded_by_the_memory_capacity() {
        let mut queue = WriteBackQueue::default();
        let start = Instant::now();
        for index in 0..1_000 {
            queue.push(key(index), 10, start, MEMORY_CAPACITY);
        }
        assert_eq!(queue.queue.len() as u64, MEMORY_CAPACITY / 10);
        assert_eq!(
            queue.next_write(start, MAX_QUEUED_BYTES),
            NextWrite::Now(key(985))
        );
    }
}
