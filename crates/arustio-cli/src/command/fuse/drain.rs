//! What a running mount waits for before another process replaces it.

use std::time::Duration;

use arustio_client::FuseSupport as _;
use arustio_fuse::{MountMonitor, WriterPause};
use tokio::time::{Instant, sleep, timeout};

use super::metrics::MountMetrics;
use crate::output::printable;

/// The longest time for which writers are paused. One of them may need a second file before it can
/// close its first.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long no file must have been in progress. Applications rename a file just after closing it, and
/// a `rename` fails with `EXDEV` if the mount is replaced between the lookups of its two paths.
const QUIET_TIME: Duration = Duration::from_millis(100);
const MAX_NAMED_FILES: usize = 10;

/// Waits for about `wait` until the store has all changes of a mount, except for new appends, and
/// returns with its writers paused. Pauses them for at most `max_pause` at a time.
///
/// Fails with a message that names the files, and immediately after a failed publish.
pub(super) async fn drain(
    sources: &MountMetrics,
    wait: Duration,
    max_pause: Duration,
) -> Result<WriterPause, String> {
    let mount = &sources.mount;
    let started = Instant::now();
    mount.publish_appends().await;
    loop {
        // A file that stays open must not cause a pause.
        let mut paths = files_in_progress(mount).await?;
        if !paths.is_empty() {
            tracing::info!("a replacement waits for {}", printable(&list(&paths)));
        }
        while !paths.is_empty() {
            if started.elapsed() >= wait {
                return Err(still_written(&paths));
            }
            sleep(POLL_INTERVAL).await;
            let current = files_in_progress(mount).await?;
            paths.retain(|path| current.binary_search(path).is_ok());
        }
        let mut obstacle = "the mount is waiting for the cluster".to_owned();
        let max_pause = max_pause.min(wait);
        if let Ok(paused) = timeout(max_pause, pause(sources, &mut obstacle)).await {
            return paused;
        }
        if started.elapsed() + max_pause >= wait {
            return Err(obstacle);
        }
        sleep(max_pause).await;
    }
}

/// Pauses the writers, and waits until their files and renames are finished. `obstacle` receives what
/// this is waiting for.
async fn pause(sources: &MountMetrics, obstacle: &mut String) -> Result<WriterPause, String> {
    let client = &sources.client;
    let paused = sources.mount.pause_writers().await;
    tracing::info!("a replacement has paused new writers");
    let mut busy_at = Instant::now();
    loop {
        let paths = files_in_progress(&sources.mount).await?;
        // An `fsync` through the new mount would not wait for the renames.
        if !paths.is_empty() {
            *obstacle = still_written(&paths);
            busy_at = Instant::now();
        } else if client.pending_moves() > 0 {
            *obstacle = format!(
                "{} rename(s) have not reached the store; `sync` on the mount point waits for them",
                client.pending_moves()
            );
            let _counted_again = client.refresh_pending_moves().await;
        } else if busy_at.elapsed() >= QUIET_TIME {
            return Ok(paused);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the sorted paths of the files that are being written, or can be. The new process could
/// rename or delete them without their later changes. Fails if a publish has failed.
async fn files_in_progress(mount: &MountMonitor) -> Result<Vec<String>, String> {
    let changes = mount.local_changes().await;
    if changes.failed.is_empty() {
        let mut paths = [changes.in_progress, changes.writable].concat();
        paths.sort();
        paths.dedup();
        return Ok(paths);
    }
    Err(format!(
        "these files could not be published, so write them again or delete them: {}",
        list(&changes.failed)
    ))
}

fn still_written(paths: &[String]) -> String {
    format!(
        "these files are still open for writing, so close them or retry later: {}",
        list(paths)
    )
}

/// Fails if a mount that was replaced has unpublished data. The kernel would not prevent an unmount
/// of its successor.
pub(super) async fn check_published(mount: &MountMonitor) -> Result<(), String> {
    let changes = mount.local_changes().await;
    let mut paths = [changes.in_progress, changes.appended].concat();
    paths.sort();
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
