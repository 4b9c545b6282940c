//! Work of the client crate that this server schedules.
//!
//! Recovery: intents and effects whose holder died are brought to their end, by a client
//! of our own over loopback. It reaches stores with the credentials of their mounts; with those
//! of this server, and its own files, only where the operator says so, and leaves the rest to
//! clients. What a round cannot do is tried again in a later one, with a growing pause.

use std::time::Duration;

use arustio_client::{
    ArustioFileSystem, Builder, FileSystem as _, FsError, PendingReport, RecoveryScanState,
};
use arustio_ufs::uri::UfsUri;
use tokio_util::sync::CancellationToken;

/// Pieces of work that are taken over in one round.
const MOST: usize = 256;

/// Looks for work that nobody does until it is stopped.
///
/// Only while this server leads: one of a group is enough.
pub(crate) async fn recover(
    address: String,
    lent: Vec<UfsUri>,
    interval: Duration,
    leads: impl Fn() -> bool + Send,
    stop: CancellationToken,
) {
    let mut recovery = Recovery {
        address,
        lent,
        client: None,
        rounds: RecoveryScanState::default(),
    };
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(interval) => {}
        }
        if !leads() {
            recovery.release().await;
            continue;
        }
        // What a round has begun is left where it is; every step can be resumed.
        let rounds = async { while recovery.round().await == MOST && leads() {} };
        tokio::select! {
            () = stop.cancelled() => break,
            () = rounds => {}
        }
    }
    recovery.release().await;
}

struct Recovery {
    address: String,
    lent: Vec<UfsUri>,
    client: Option<ArustioFileSystem>,
    rounds: RecoveryScanState,
}

impl Recovery {
    /// Returns how much was finished.
    async fn round(&mut self) -> usize {
        match self.try_round().await {
            Ok(report) => {
                self.ended(&report).await;
                report.finished
            }
            Err(error) => {
                tracing::warn!("cannot look for unfinished work: {error}");
                self.release().await;
                0
            }
        }
    }

    async fn try_round(&mut self) -> Result<PendingReport, FsError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let builder = Builder::new().from_env();
                let builder = builder.allow_own_credentials_for(self.lent.iter().cloned());
                builder.addresses([self.address.clone()]).connect().await?
            }
        };
        let client = self.client.insert(client);
        client.run_pending(&mut self.rounds, MOST).await
    }

    async fn ended(&mut self, report: &PendingReport) {
        if report.finished > 0 {
            let finished = report.finished;
            tracing::info!(finished, "finished what clients left");
        }
        for failure in &report.failed {
            tracing::warn!("unfinished work stays: {failure}");
        }
        // What we failed at must not wait for the end of our session.
        if report.finished + report.failed.len() > 0 {
            self.release().await;
        }
    }

    /// Gives free what we hold.
    async fn release(&mut self) {
        if let Some(client) = self.client.take()
            && let Err(error) = client.close().await
        {
            tracing::debug!("the client of recovery did not close well: {error}");
        }
    }
}
