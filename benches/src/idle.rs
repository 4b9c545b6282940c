//! Waits for the machine to become idle, so that one job's background work does not slow down the
//! next job.
//!
//! After a job returns, the kernel may still flush dirty pages, the store may purge deleted
//! objects, and Arustio's cache may write blocks to disk.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::sleep;

use crate::cpu::CpuMeter;

/// How long the machine must be idle before a measurement starts. This is longer than a block node
/// waits before it writes cached blocks to disk.
const IDLE_WINDOW: Duration = Duration::from_millis(1_250);
/// The machine counts as idle only if all cores together use at most this much CPU time during one
/// `IDLE_WINDOW`. The unit is ticks of 10 ms.
const MAX_BUSY_TICKS: u64 = 15;
/// Arustio's processes count as idle if they use at most this much CPU time during one
/// `IDLE_WINDOW`.
const MAX_IDLE_CPU_SECONDS: f64 = 0.05;
/// The maximum number of pages that may be dirtied during one `IDLE_WINDOW` for the machine to
/// count as idle.
const MAX_DIRTIED_PAGES: u64 = 1_024;
/// The maximum number of `IDLE_WINDOW` periods to wait for an idle machine, because a machine with
/// other work never becomes idle.
const MAX_IDLE_CHECKS: usize = 10;

/// Waits until the machine is idle, but stops waiting after [`MAX_IDLE_CHECKS`] checks.
pub(crate) async fn wait_for_idle() -> Result<()> {
    for _ in 0..MAX_IDLE_CHECKS {
        rustix::fs::sync();
        let ticks = busy_ticks()?;
        let pages = dirtied_pages()?;
        sleep(IDLE_WINDOW).await;
        if busy_ticks()? <= ticks + MAX_BUSY_TICKS && dirtied_pages()? <= pages + MAX_DIRTIED_PAGES
        {
            break;
        }
    }
    Ok(())
}

/// Waits until the processes of `meter` are idle, for at most [`MAX_IDLE_CHECKS`] checks.
pub(crate) async fn wait_for_processes(meter: &CpuMeter) -> Result<()> {
    let used = || anyhow::Ok(meter.seconds()?.values().sum::<f64>());
    for _ in 0..MAX_IDLE_CHECKS {
        let before = used()?;
        sleep(IDLE_WINDOW).await;
        if used()? <= before + MAX_IDLE_CPU_SECONDS {
            break;
        }
    }
    Ok(())
}

/// Flushes dirty pages and pauses once, without checking that the machine is idle.
pub(crate) async fn pause() {
    rustix::fs::sync();
    sleep(IDLE_WINDOW).await;
}

/// Drops the kernel's cached pages, directory entries and inodes. Requires root.
pub(crate) fn drop_page_cache() -> Result<()> {
    rustix::fs::sync();
    std::fs::write("/proc/sys/vm/drop_caches", "3").context("cannot drop the page cache")
}

/// Returns the user and system CPU time since boot, in ticks.
fn busy_ticks() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let ticks = text.split_whitespace().skip(1).take(3);
    ticks
        .map(|ticks| ticks.parse::<u64>().context("cannot parse /proc/stat"))
        .sum()
}

/// Returns the number of pages dirtied since boot.
fn dirtied_pages() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/vmstat")?;
    let pages = text
        .lines()
        .find_map(|line| line.strip_prefix("nr_dirtied "));
    pages
        .and_then(|pages| pages.parse().ok())
        .context("cannot parse /proc/vmstat")
}
