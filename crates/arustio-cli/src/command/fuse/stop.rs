//! What the process of a FUSE mount waits for before it exits: open files, and then its moves.

use std::io::Write as _;
use std::time::Duration;

use arustio_client::FuseSupport as _;
use arustio_client::{Client, FsError};
use arustio_fuse::MountMonitor;
use arustio_types::{ErrorKind, FsPath};
use tokio::time::{sleep, timeout};

use crate::connect::Connection;

/// How long a stopping mount waits for applications to close their files.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The time without open files after which applications are assumed to be idle. It lets one that has
/// just closed a file rename it.
const IDLE_TIME: Duration = Duration::from_millis(500);
const OPEN_FILES_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval between the lines on stdout which show that moves are still in progress. A CSI mount
/// pod forwards them, so that the driver keeps waiting for it.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long closing the client may take after a move has failed. It would wait for a stalled one.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until applications have stopped using files of the mount, for at most [`GRACE_PERIOD`].
pub(super) async fn wait_for_open_files(mount: &MountMonitor) {
    let idle = async {
        let mut idle_for = Duration::ZERO;
        while idle_for < IDLE_TIME {
            sleep(OPEN_FILES_POLL_INTERVAL).await;
            idle_for = match mount.stats().open_files {
                0 => idle_for + OPEN_FILES_POLL_INTERVAL,
                _ => Duration::ZERO,
            };
        }
    };
    if timeout(GRACE_PERIOD, idle).await.is_err() {
        tracing::warn!("files are still open; exiting without publishing them");
    }
}

/// Waits until the mount's renames have reached the store, and closes its client. Fails if a move
/// stalls or is rejected, or at Ctrl-C.
pub(super) async fn close_client(connection: &Connection) -> Result<(), FsError> {
    let client = connection.fs();
    let root = FsPath::root();
    let error = tokio::select! {
        moved = client.wait_for_moves(&root) => match moved {
            Ok(()) => return connection.close().await,
            Err(error) => error,
        },
        () = print_progress(client) => unreachable!("it never returns"),
        _ = tokio::signal::ctrl_c() => {
            let message = "interrupted before the renames had reached the store; finish them with \
                           `arustio fs pending --settle`";
            FsError::new(ErrorKind::Closed, message)
        }
    };
    // The moves stay pending, and other clients take them over when the session has ended.
    let _may_time_out = timeout(CLOSE_TIMEOUT, connection.close()).await;
    Err(error)
}

async fn print_progress(client: &Client) {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let count = client.pending_moves();
        let line = format!("Waiting for {count} rename(s) to reach the store");
        let _may_be_closed = writeln!(std::io::stdout(), "{line}");
    }
}
