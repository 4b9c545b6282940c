//! What a running mount waits for before another process replaces it.

use std::time::Duration;

use arustio_fuse::MountMonitor;
use tokio::time::{Instant, sleep};

use crate::output::printable;

/// Short, to find the gap between two files that a job writes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long no file must have been in progress. Applications rename a file just after closing it, and
/// a `rename` fails with `EXDEV` if the mount is replaced between the lookups of its two paths.
const QUIET_TIME: Duration = Duration::from_millis(100);
const MAX_NAMED_FILES: usize = 10;

/// Waits for at most `timeout` until `mount` has no local changes other than
/// appends. Fails with a message that names the files, and immediately after a failed publish.
pub(super) async fn drain(mount: &MountMonitor, timeout: Duration) -> Result<(), String> {
    let started = Instant::now();
    let mut busy_at = started;
    mount.publish_closed().await;
    loop {
        let changes = mount.local_changes().await;
        if !changes.failed.is_empty() {
            return Err(format!(
                "these files could not be published, so write them again or delete them: {}",
                list(&changes.failed)
            ));
        }
        if changes.in_progress.is_empty() {
            // A job that writes one file after another leaves only short gaps.
            if busy_at.elapsed() >= QUIET_TIME || started.elapsed() >= timeout / 2 {
                return Ok(());
            }
        } else if started.elapsed() >= timeout {
            return Err(format!(
                "these files are still being written, so close them or retry later: {}",
                list(&changes.in_progress)
            ));
        } else if std::mem::replace(&mut busy_at, Instant::now()) == started {
            let paths = printable(&list(&changes.in_progress)).to_string();
            tracing::info!("a replacement waits until these files are published: {paths}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn list(paths: &[String]) -> String {
    let (named, others) = paths.split_at(paths.len().min(MAX_NAMED_FILES));
    match others.len() {
        0 => named.join(", "),
        count => format!("{} and {count} more", named.join(", ")),
    }
}
