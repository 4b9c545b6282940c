//! Schedules recovery, which is implemented in the client crate.
//!
//! The server runs its own client over loopback to complete the intents and effects of clients that
//! have died. That client accesses stores with their mounts' credentials. It uses the server's own
//! credentials and local files only for the stores in `identity.allowed_stores`, and leaves the remaining
//! work to other clients. Failed operations are retried in later rounds with backoff.

use std::time::Duration;

use arustio_client::{Client, ClientConfig, FsError, PendingReport, RecoveryScanState};
use arustio_service::tasks::Ticker;
use arustio_ufs::uri::UfsUri;
use tokio_util::sync::CancellationToken;

use crate::own_client::OwnClient;

/// Maximum number of unfinished operations of crashed clients that the server takes over in one
/// recovery round.
const MAX_OPS_PER_ROUND: usize = 256;

/// Every `interval`, completes the intents and effects that crashed clients left unfinished, until
/// `stop` is canceled.
///
/// Recovery runs only while `is_leader` returns `true`, because one server per group is enough.
pub(crate) async fn recover(
    own_client: OwnClient,
    allowed_stores: Vec<UfsUri>,
    interval: Duration,
    is_leader: impl Fn() -> bool + Send,
    stop: CancellationToken,
) {
    let mut recovery = Recovery {
        own_client,
        allowed_stores,
        client: None,
        rounds: RecoveryScanState::default(),
    };
    let mut ticker = Ticker::every(interval).until(&stop);
    while ticker.tick().await {
        if !is_leader() {
            recovery.release().await;
            continue;
        }
        // A round can be canceled at any point, because every step can be resumed.
        let rounds = async { while recovery.round().await >= MAX_OPS_PER_ROUND && is_leader() {} };
        stop.run_until_cancelled(rounds).await;
    }
    recovery.release().await;
}

struct Recovery {
    own_client: OwnClient,
    allowed_stores: Vec<UfsUri>,
    client: Option<Client>,
    rounds: RecoveryScanState,
}

impl Recovery {
    /// Takes over one batch of operations that crashed clients left unfinished, and returns the
    /// number that it completed.
    async fn round(&mut self) -> usize {
        match self.try_round().await {
            Ok(report) => {
                self.handle_report(&report).await;
                report.finished
            }
            Err(error) => {
                tracing::warn!("failed to check for pending operations: {error}");
                self.release_if_idle().await;
                0
            }
        }
    }

    async fn try_round(&mut self) -> Result<PendingReport, FsError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                self.own_client
                    .connect(ClientConfig::new(), &self.allowed_stores)
                    .await?
            }
        };
        let client = self.client.insert(client);
        client
            .run_pending(&mut self.rounds, MAX_OPS_PER_ROUND)
            .await
    }

    async fn handle_report(&mut self, report: &PendingReport) {
        if report.finished > 0 {
            let finished = report.finished;
            tracing::info!(
                finished,
                "completed operations that clients left unfinished"
            );
        }
        for failure in &report.failed {
            tracing::warn!("failed to complete a pending operation: {failure}");
        }
        // Close the session, so that other clients can take over failed operations without waiting
        // for it to expire.
        if report.finished + report.failed.len() > 0 {
            self.release_if_idle().await;
        }
    }

    /// Closes the client unless it is still working. That would delay the next round until its copies
    /// have ended.
    async fn release_if_idle(&mut self) {
        if !self.rounds.has_running_operations() {
            self.release().await;
        }
    }

    /// Closes the client that performs recovery. This releases any operations that the client took
    /// over but did not finish, so that another client can complete them.
    async fn release(&mut self) {
        if self.rounds.has_running_operations() {
            // Dropping the state stops them.
            self.rounds = RecoveryScanState::default();
        }
        if let Some(client) = self.client.take()
            && let Err(error) = client.close().await
        {
            tracing::debug!("failed to close the recovery client: {error}");
        }
    }
}
