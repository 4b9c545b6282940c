//! Waiting until nobody pays for the job before his own.
//!
//! Programs leave work behind: the kernel writes their files out, a store empties its trash, our cache
//! makes its copies on disk.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::time::sleep;

/// Longer than a block node waits before it writes to its disk.
const QUIET: Duration = Duration::from_millis(1_250);
/// Ticks of 10 ms that all processors together may work meanwhile.
const MOST_BUSY: u64 = 15;
/// Pages of files that may be written meanwhile.
const MOST_WRITTEN: u64 = 1_024;
/// A machine that has other work never comes to rest.
const LOOKS: usize = 10;

/// The moment from which a job is timed.
pub(crate) async fn at_rest() -> Result<Instant> {
    for _ in 0..LOOKS {
        rustix::fs::sync();
        let (ticks, pages) = (busy()?, written()?);
        sleep(QUIET).await;
        if busy()? <= ticks + MOST_BUSY && written()? <= pages + MOST_WRITTEN {
            break;
        }
    }
    Ok(Instant::now())
}

/// Flushes dirty pages and pauses once, without checking that the machine is idle.
pub(crate) async fn pause() {
    rustix::fs::sync();
    sleep(QUIET).await;
}

/// Drops the kernel's cached pages, directory entries and inodes. Requires root.
pub(crate) fn drop_page_cache() -> Result<()> {
    rustix::fs::sync();
    std::fs::write("/proc/sys/vm/drop_caches", "3").context("cannot drop the page cache")
}

/// Ticks of users' programs and of the system since it was started.
fn busy() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let ticks = text.split_whitespace().skip(1).take(3);
    ticks
        .map(|ticks| ticks.parse::<u64>().context("/proc/stat"))
        .sum()
}

/// Pages of files that were written since the system was started.
fn written() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/vmstat")?;
    let pages = text
        .lines()
        .find_map(|line| line.strip_prefix("nr_dirtied "));
    pages
        .and_then(|pages| pages.parse().ok())
        .context("/proc/vmstat")
}
