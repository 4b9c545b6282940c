//! What a running mount waits for before another process replaces it.

use std::time::Duration;

use arustio_client::FuseSupport as _;
use arustio_fuse::MountMonitor;
use tokio::time::{Instant, sleep};

use super::metrics::MountMetrics;
use crate::output::printable;

/// Short, to find the gap between two files that a job writes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long no file must have been in progress. Applications rename a file just after closing it, and
/// a `rename` fails with `EXDEV` if the mount is replaced between the lookups of its two paths.
const QUIET_TIME: Duration = Duration::from_millis(100);
const MAX_NAMED_FILES: usize = 10;

/// Waits for at most `timeout` until the store has all changes of a mount, except for new appends.
/// Fails with a message that names the files, and immediately after a failed publish.
pub(super) async fn drain(sources: &MountMetrics, timeout: Duration) -> Result<(), String> {
    let started = Instant::now();
    let mut busy_at = None;
    sources.mount.publish_appends().await;
    loop {
        match find_obstacle(sources).await? {
            Some(obstacle) if started.elapsed() >= timeout => return Err(obstacle),
            Some(obstacle) => {
                if busy_at.replace(Instant::now()).is_none() {
                    tracing::info!("a replacement waits: {}", printable(&obstacle));
                }
            }
            None if busy_at.unwrap_or(started).elapsed() >= QUIET_TIME => return Ok(()),
            // A job that writes one file after another leaves only short gaps.
            None if started.elapsed() >= timeout / 2 => return Ok(()),
            None => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes what a replacement has to wait for, if anything. Fails if waiting does not help.
async fn find_obstacle(sources: &MountMetrics) -> Result<Option<String>, String> {
    let changes = sources.mount.local_changes().await;
    if !changes.failed.is_empty() {
        return Err(format!(
            "these files could not be published, so write them again or delete them: {}",
            list(&changes.failed)
        ));
    }
    if !changes.in_progress.is_empty() {
        return Ok(Some(format!(
            "these files are still being written, so close them or retry later: {}",
            list(&changes.in_progress)
        )));
    }
    // An `fsync` through the new mount would not wait for them. Waiting here would consume the error
    // of a failed one, which the application must get.
    let moves = sources.client.pending_moves();
    Ok((moves > 0).then(|| {
        format!(
            "{moves} rename(s) have not reached the store; `sync` on the mount point waits for them"
        )
    }))
}

/// Fails if a mount that was replaced has unpublished data. The kernel would not prevent an unmount
/// of its successor.
pub(super) async fn check_published(mount: &MountMonitor) -> Result<(), String> {
    let changes = mount.local_changes().await;
    let paths = [changes.in_progress, changes.appended].concat();
    if paths.is_empty() {
        return Ok(());
    }
    Err(format!(
        "a replaced process still has {} open for writing",
        list(&paths)
    ))
}

fn list(paths: &[String]) -> String {
    let (named, others) = paths.split_at(paths.len().min(MAX_NAMED_FILES));
    match others.len() {
        0 => named.join(", "),
        count => format!("{} and {count} more", named.join(", ")),
    }
}
