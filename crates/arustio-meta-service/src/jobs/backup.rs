//! Writes a backup to `backup.location` once per interval, while this server is the leader.
//!
//! The schedule follows from the newest backup in the location, so restarts and elections neither
//! skip nor add backups. Each round runs on a blocking thread, and reads a copy of the state. The
//! job always waits for that thread, which stops promptly on shutdown or when leadership is lost.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::store::{MetadataStore as _, RaftRole};
use arustio_proto::failure::Failure;
use arustio_service::error::failure;
use arustio_service::tasks::{Ticker, blocking};
use arustio_types::{Backoff, ClusterId, ErrorKind, SystemClock, Timestamp, WallClock as _};
use arustio_ufs::registry::Environment;
use tokio_util::sync::CancellationToken;

use crate::backup::{BackupLocation, BackupName, BackupProgress, BlockingRunner, Listing};
use crate::config::BackupConfig;
use crate::deferred::Deferred;
use crate::node::MetadataNode;

/// Timeout for creating the copy of the state that a backup reads.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);
/// The delays after failed rounds. The maximum is long, because each may upload a whole backup.
const RETRY_BACKOFF: Backoff = Backoff {
    initial: Duration::from_secs(1),
    max: Duration::from_secs(600),
};

/// The job of one metadata server.
#[derive(Debug, Clone)]
pub(crate) struct BackupJob {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) config: BackupConfig,
    /// The variables that define the server's identity at the store.
    pub(crate) environment: Environment,
}

impl BackupJob {
    /// Runs the job until `stop` is canceled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let Some(node) = stop.run_until_cancelled(self.node.wait()).await else {
            return;
        };
        while stop
            .run_until_cancelled(wait_for_role(node, true))
            .await
            .is_some()
        {
            node.backup.lock().interval = Some(self.config.interval);
            let cancel = stop.child_token();
            let cancel_on_step_down = async {
                cancel.run_until_cancelled(wait_for_role(node, false)).await;
                cancel.cancel();
            };
            tokio::join!(cancel_on_step_down, self.run_rounds(node, &cancel));
            *node.backup.lock() = BackupProgress::default();
        }
    }

    async fn run_rounds(&self, node: &MetadataNode, cancel: &CancellationToken) {
        let ticker = Ticker::every(self.config.interval).with_backoff(RETRY_BACKOFF);
        let mut ticker = ticker.starting_now().until(cancel);
        while ticker.tick().await {
            let job = self.clone();
            let runner = BlockingRunner::new(cancel.clone());
            match blocking(move || job.round(&runner)).await {
                Ok(newest) => {
                    node.backup.lock().last_error = None;
                    let now = SystemClock.now();
                    ticker.set_delay(time_until_due(newest, now, self.config.interval));
                }
                Err(_) if cancel.is_cancelled() => {}
                Err(error) => {
                    let location = &self.config.location;
                    let message = format!("cannot back up the metadata to {location}: {error}");
                    node.backup.lock().last_error = Some(message.clone());
                    ticker.fail_and_warn(message);
                }
            }
        }
    }

    /// Writes a backup if one is due, and returns when the newest backup was started. Blocks.
    fn round(&self, runner: &BlockingRunner) -> Result<Timestamp, Failure> {
        let node = self.node.get_or_unavailable()?;
        runner.wait(node.catch_up())?;
        for mount in node.mounts()? {
            self.config.check_outside(&mount.spec)?;
        }
        let identity = node.store.identity();
        let owner = (identity.cluster, identity.incarnation);
        let request = self.config.open_request(self.environment.clone());
        let location = BackupLocation::create(request.map_err(failure)?, runner.clone())?;
        let listing = location.list()?;
        check_owner(&listing, identity.cluster)?;
        let newest = listing
            .verified()
            .filter(|name| name.owner() == owner)
            .max();
        let newest = newest.map(|name| name.started_at());
        node.backup.lock().last_success = newest;
        let now = SystemClock.now();
        if let Some(newest) = newest
            && !time_until_due(newest, now, self.config.interval).is_zero()
        {
            return Ok(newest);
        }
        let last_sequence = listing.names_of(owner).map(|name| name.sequence).max();
        let name = BackupName {
            cluster: identity.cluster,
            incarnation: identity.incarnation,
            sequence: last_sequence.unwrap_or(0).saturating_add(1),
            seconds: now.millis() / 1000,
        };
        back_up(node, &location, name, runner)?;
        node.backup.lock().last_success = Some(name.started_at());
        if let Err(error) = location.prune(&listing, name) {
            tracing::warn!("failed to delete old backups: {error}");
        }
        Ok(name.started_at())
    }
}

/// Writes a verified backup of every change that this server has applied. Blocks.
fn back_up(
    node: &MetadataNode,
    location: &BackupLocation,
    name: BackupName,
    runner: &BlockingRunner,
) -> Result<(), Failure> {
    let copy = runner.wait(node.store.copy(COPY_TIMEOUT))?;
    // The engine is closed before `copy` is dropped, which deletes the directory.
    let engine = node.state.open_copy(copy.dir.path()).map_err(failure)?;
    let bytes = location.write(name, engine)?.bytes;
    let uri = location.uri_of(&name.to_string());
    tracing::info!(%uri, bytes, "backed up the metadata");
    Ok(())
}

/// Fails if the location has backups of another cluster and none of `cluster`. So a stray copy does
/// not stop the cluster that already uses the location.
fn check_owner(listing: &Listing, cluster: ClusterId) -> Result<(), Failure> {
    if listing.verified().any(|name| name.cluster == cluster) {
        return Ok(());
    }
    let Some(other) = listing.verified().next() else {
        return Ok(());
    };
    let message = format!(
        "the location has backups of another cluster ({}); give each cluster its own \
         backup.location",
        other.cluster
    );
    Err(Failure::new(ErrorKind::Conflict, message))
}

/// Returns the delay until the backup after the one that was started at `newest`. It is zero if
/// `newest` is far in the future, so that a wrong clock does not suspend backups.
fn time_until_due(newest: Timestamp, now: Timestamp, interval: Duration) -> Duration {
    if newest.since(now) > interval {
        return Duration::ZERO;
    }
    interval.saturating_sub(now.since(newest))
}

/// Waits until this server is the leader or, without `is_leader`, until it is not.
async fn wait_for_role(node: &MetadataNode, is_leader: bool) {
    let mut status = node.store.watch();
    if status
        .wait_for(|status| (status.role == RaftRole::Leader) == is_leader)
        .await
        .is_err()
    {
        pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_after_the_interval_or_if_the_newest_is_far_in_the_future() {
        let at = |seconds: i64| Timestamp::from_millis(seconds * 1000);
        let interval = Duration::from_secs(60);
        for (newest, delay) in [(100, 0), (940, 0), (990, 50), (1005, 60), (5000, 0)] {
            let due = time_until_due(at(newest), at(1000), interval);
            assert_eq!(due.as_secs(), delay, "{newest}");
        }
    }
}
