//! Complete blocks that wait for a quiet moment to be written to disk.
//!
//! Whoever reads a store through the cache needs the processor and the memory's bandwidth
//! now; the disk needs its copy some time. So blocks are written when none has come for a
//! while, the oldest first, or when they have waited for long, or when so many wait that
//! memory could run out of blocks that it may give up at once. What waits takes up nothing:
//! the blocks are in memory anyway.
//!
//! That no block comes does not mean that nobody needs the disk: whoever has read a file through a mount
//! reads it from there the second time. So the writes are spread over the time that is left for them.
//!
//! No I/O, no clock, no locks.

use std::collections::VecDeque;
use std::time::Duration;

use arustio_types::BlockKey;
use tokio::time::Instant;

/// It is quiet when no block has come for so long. A writer pauses for some tenths of a second
/// whenever all of its parts are on their way.
const QUIET: Duration = Duration::from_secs(1);
/// The longest that a block waits.
const LONGEST: Duration = Duration::from_secs(10);
/// Bytes a second that are written at least, once it is quiet.
const SLOWEST: u64 = 128 << 20;

/// The queue.
#[derive(Debug, Default)]
pub(super) struct WriteBackQueue {
    queue: VecDeque<Waiting>,
    bytes: u64,
    /// When the next one is written, unless something is more urgent.
    next: Option<Instant>,
    /// Somebody waits until nothing waits here.
    hurry: bool,
    /// Somebody sees to the queue, until it was told that nothing waits.
    attended: bool,
}

#[derive(Debug)]
struct Waiting {
    key: BlockKey,
    bytes: u64,
    since: Instant,
}

/// What is to be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    /// Write this block; it waits here no longer.
    Now(BlockKey),
    /// Ask again then, or when something has changed.
    At(Instant),
    /// Nothing waits.
    Nothing,
}

impl WriteBackQueue {
    /// Adds a block. True: nobody sees to the queue yet, and whoever is told this has to.
    ///
    /// Of more than `most` bytes, which is what memory holds, the oldest are forgotten:
    /// memory has given them up, or will before long, and they go to disk on that way.
    pub(super) fn push(&mut self, key: BlockKey, bytes: u64, now: Instant, most: u64) -> bool {
        self.queue.push_back(Waiting {
            key,
            bytes,
            since: now,
        });
        self.bytes += bytes;
        self.next = Some(now + QUIET);
        while self.bytes > most && self.pop().is_some() {}
        !std::mem::replace(&mut self.attended, true)
    }

    fn pop(&mut self) -> Option<BlockKey> {
        let oldest = self.queue.pop_front()?;
        self.bytes -= oldest.bytes;
        Some(oldest.key)
    }

    /// What is to be done now, where memory has room for so many waiting bytes.
    pub(super) fn due(&mut self, now: Instant, room: u64) -> Due {
        let Some(oldest) = self.queue.front() else {
            (self.hurry, self.attended) = (false, false);
            return Due::Nothing;
        };
        let (next, latest) = (self.next.unwrap_or(now), oldest.since + LONGEST);
        let at = next.min(latest);
        if !self.hurry && self.bytes <= room && now < at {
            return Due::At(at);
        }
        if next <= now {
            let for_all = (latest - now).as_secs_f64();
            let for_each_byte = (for_all / self.bytes.max(1) as f64).min(1.0 / SLOWEST as f64);
            let micros = for_each_byte * oldest.bytes as f64 * 1e6;
            self.next = Some(next + Duration::from_micros(micros as u64));
        }
        self.pop().map_or(Due::Nothing, Due::Now)
    }

    /// Everything is due from now on, until nothing waits.
    pub(super) fn hurry(&mut self) {
        self.hurry = !self.queue.is_empty();
    }

    /// Somebody else sees to all of them.
    pub(super) fn clear(&mut self) {
        self.queue.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::small_key;

    const ROOM: u64 = 100;
    const MOST: u64 = 150;

    fn key(index: u64) -> BlockKey {
        small_key(1, index)
    }

    #[test]
    fn blocks_wait_until_none_comes_any_more() {
        let (mut later, start) = (WriteBackQueue::default(), Instant::now());
        assert_eq!(later.due(start, ROOM), Due::Nothing);
        assert!(later.push(key(0), 10, start, MOST));
        assert_eq!(later.due(start, ROOM), Due::At(start + QUIET));
        let next = start + QUIET / 2;
        assert!(!later.push(key(1), 10, next, MOST));
        assert_eq!(later.due(start + QUIET, ROOM), Due::At(next + QUIET));
        assert_eq!(later.due(next + QUIET, ROOM), Due::Now(key(0)));
        assert_eq!(later.due(next + QUIET, ROOM), Due::Now(key(1)));
        assert_eq!(later.due(next + QUIET, ROOM), Due::Nothing);
    }

    #[test]
    fn writes_are_spread_evenly_and_end_in_time() {
        const BLOCK: u64 = 4 << 20;
        for (blocks, seconds) in [(64, 2.0), (4_096, (LONGEST - QUIET).as_secs_f64())] {
            let (mut later, start) = (WriteBackQueue::default(), Instant::now());
            for index in 0..blocks {
                later.push(key(index), BLOCK, start, u64::MAX);
            }
            let mut now = start;
            for index in 0..blocks {
                if let Due::At(at) = later.due(now, u64::MAX) {
                    now = at;
                }
                assert_eq!(later.due(now, u64::MAX), Due::Now(key(index)));
                let expected = seconds * index as f64 / blocks as f64;
                assert!(((now - start - QUIET).as_secs_f64() - expected).abs() < 0.01);
            }
        }
    }

    #[test]
    fn none_waits_for_ever_while_others_come() {
        let (mut later, start) = (WriteBackQueue::default(), Instant::now());
        later.push(key(0), 10, start, MOST);
        let end = start + LONGEST;
        later.push(key(1), 10, end - QUIET / 2, MOST);
        assert_eq!(later.due(end - QUIET / 4, ROOM), Due::At(end));
        assert_eq!(later.due(end, ROOM), Due::Now(key(0)));
        assert_eq!(later.due(end, ROOM), Due::At(end + QUIET / 2));
    }

    #[test]
    fn more_than_there_is_room_for_goes_at_once() {
        let (mut later, start) = (WriteBackQueue::default(), Instant::now());
        for index in 0..12 {
            later.push(key(index), 10, start, MOST);
        }
        assert_eq!(later.due(start, ROOM), Due::Now(key(0)));
        assert_eq!(later.due(start, ROOM), Due::Now(key(1)));
        assert_eq!(later.due(start, ROOM), Due::At(start + QUIET));
    }

    #[test]
    fn somebody_who_waits_hurries_those_that_are_there() {
        let (mut later, start) = (WriteBackQueue::default(), Instant::now());
        later.hurry();
        later.push(key(0), 10, start, MOST);
        assert_eq!(
            later.due(start, ROOM),
            Due::At(start + QUIET),
            "it came after"
        );
        later.hurry();
        later.push(key(1), 10, start, MOST);
        assert_eq!(later.due(start, ROOM), Due::Now(key(0)));
        assert_eq!(later.due(start, ROOM), Due::Now(key(1)));
        assert_eq!(later.due(start, ROOM), Due::Nothing);
        later.push(key(2), 10, start, MOST);
        assert_eq!(later.due(start, ROOM), Due::At(start + QUIET));
        later.clear();
        assert_eq!(later.due(start, ROOM), Due::Nothing);
    }

    #[test]
    fn one_sees_to_the_queue_until_it_was_told_that_nothing_waits() {
        let (mut later, start) = (WriteBackQueue::default(), Instant::now());
        assert!(later.push(key(0), 10, start, MOST));
        assert_eq!(later.due(start + QUIET, ROOM), Due::Now(key(0)));
        assert!(!later.push(key(1), 10, start, MOST), "it is on its way");
        later.clear();
        assert!(!later.push(key(2), 10, start, MOST));
        assert_eq!(later.due(start + QUIET, ROOM), Due::Now(key(2)));
        assert_eq!(later.due(start + QUIET, ROOM), Due::Nothing);
        assert!(later.push(key(3), 10, start, MOST));
    }

    #[test]
    fn no_more_waits_than_memory_holds_when_nobody_comes_for_it() {
        let (mut later, start) = (WriteBackQueue::default(), Instant::now());
        for index in 0..1_000 {
            later.push(key(index), 10, start, MOST);
        }
        assert_eq!(later.queue.len() as u64, MOST / 10);
        assert_eq!(later.due(start, ROOM), Due::Now(key(985)));
    }
}
