//! Background verification (scrubbing), which detects disk corruption before a reader hits it.
//!
//! The scrubber reads every block in small segments and verifies its header, lengths and chunk
//! checksums. A corrupt block is dropped and counted, as it would be after a read. Scrubbing should
//! have no other visible effect. It has its own thread, so readers never queue behind it. It sleeps
//! after each segment to stay at the configured rate, and it does not count as a use of a block. It
//! iterates over index slots instead of a snapshot, so a block added during a pass is verified in
//! that pass or the next.
//!
//! Reads go through the page cache, so corruption on disk is detected only after the kernel has
//! evicted the page.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::BlockKey;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::files::BlockFiles;
use super::index::WalkStep;
use super::pool::BlockingPool;
use crate::chunk::CHUNK;

/// Time between the starts of two scrubs, each of which verifies all cached blocks. If a scrub
/// takes longer, the next starts immediately.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// Bytes that the background checksum scrub verifies per read. This takes a few milliseconds on a
/// slow disk.
const SEGMENT_SIZE: u64 = 8 * CHUNK;

/// The background task that periodically verifies all blocks in a cache directory.
#[derive(Debug)]
pub(super) struct Scrubber {
    files: Arc<BlockFiles>,
    /// The scrub rate in bytes per second.
    bandwidth: u64,
    thread: Arc<BlockingPool>,
}

impl Scrubber {
    pub(super) fn new(files: Arc<BlockFiles>, bandwidth: u64, thread: Arc<BlockingPool>) -> Self {
        Self {
            files,
            bandwidth,
            thread,
        }
    }

    /// Waits for the startup scan to finish, then scrubs periodically until the future is dropped.
    pub(super) async fn run(self, mut recovered: watch::Receiver<bool>) {
        if recovered.wait_for(|done| *done).await.is_err() {
            // The tier is closing.
            return;
        }
        loop {
            let started = Instant::now();
            self.scrub_all().await;
            sleep_until(started + SCRUB_INTERVAL).await;
        }
    }

    async fn scrub_all(&self) {
        let mut next = 0;
        loop {
            next = match self.files.catalog.walk(next) {
                WalkStep::End => return,
                WalkStep::Empty { next } => next,
                WalkStep::Block {
                    slot: place,
                    key,
                    generation,
                } => {
                    self.scrub_block(key, generation).await;
                    place + 1
                }
            };
        }
    }

    async fn scrub_block(&self, key: BlockKey, generation: u32) {
        let mut offset = 0;
        loop {
            let Some(block_len) = self
                .scrub_segment(key, generation, offset..offset + SEGMENT_SIZE)
                .await
            else {
                return;
            };
            offset += SEGMENT_SIZE;
            if offset >= block_len {
                break;
            }
        }
        self.files.catalog.mark_verified(key, generation);
        self.files.counters.scrubbed_blocks.add(1);
    }

    /// Verifies `part` of a block, then sleeps to limit the rate. Returns the block's length, or
    /// `None` if the block is corrupt or was replaced or removed.
    async fn scrub_segment(&self, key: BlockKey, generation: u32, part: Range<u64>) -> Option<u64> {
        let files = Arc::clone(&self.files);
        let check = move || files.scrub(key, generation, &part);
        let block_len = self.thread.run(check).await.flatten();
        // A small block is charged as a full segment, to account for its seeks.
        let micros = SEGMENT_SIZE.saturating_mul(1_000_000) / self.bandwidth;
        sleep(Duration::from_micros(micros)).await;
        block_len
    }
}
