//! Creates, removes and lists pins.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::ListOptions;
use arustio_client_core::runtime::cancellation;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::pin::{PinRequest, PinStatus};
use arustio_types::meta::{Command, Consistency, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath};
use futures::TryStreamExt as _;
use tokio::time::{Instant, sleep};

use super::commands::CommandRunner;
use super::list::DirLister;
use crate::control::PinOptions;

/// How long `pin` waits for the block nodes. It covers the leader's walk of the largest pins, and
/// the expiry of a node that has died.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(120);
const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Manages the pins of the cluster.
#[derive(Debug)]
pub(crate) struct PinManager {
    pub(super) commands: Arc<CommandRunner>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) lister: Arc<DirLister>,
}

impl PinManager {
    /// Reserves space for the files at and under `path`, and waits until the block nodes enforce
    /// the pin.
    pub(crate) async fn pin(&self, path: &FsPath, options: PinOptions) -> Result<PinStatus> {
        let mut request = PinRequest {
            path: path.clone(),
            files: 0,
            bytes: 0,
            ttl: options.ttl,
            capacity: 0,
        };
        // Unlike a usage query, a listing refreshes expired metadata, as the load that follows does.
        let mut entries = self
            .lister
            .list(path.clone(), ListOptions::new().recursive(true));
        while let Some(entry) = entries.try_next().await? {
            request.files += u64::from(entry.size > 0);
            request.bytes = request.bytes.saturating_add(entry.size);
        }
        self.commands.submit(Command::Pin(request)).await?;
        cancellation::checkpoint()?;
        self.wait_for_pin(path).await
    }

    async fn wait_for_pin(&self, path: &FsPath) -> Result<PinStatus> {
        let deadline = Instant::now() + ACTIVATION_TIMEOUT;
        loop {
            let mut pins = self.pins().await?.into_iter();
            let (kind, message) = match pins.find(|status| status.pin.path == *path) {
                Some(status) if status.active => return Ok(status),
                Some(_) if Instant::now() < deadline => {
                    sleep(ACTIVATION_POLL_INTERVAL).await;
                    continue;
                }
                Some(_) => (
                    ErrorKind::Timeout,
                    "the pin was created, but a block node has not applied it; check the nodes' \
                     logs and retry",
                ),
                None => (
                    ErrorKind::Conflict,
                    "the pin expired or was removed before it took effect; pin the path again",
                ),
            };
            return Err(FsError::on(kind, path, message));
        }
    }

    pub(crate) async fn unpin(&self, path: &FsPath) -> Result<()> {
        let command = Command::Unpin { path: path.clone() };
        self.commands.submit(command).await?;
        Ok(())
    }

    pub(crate) async fn pins(&self) -> Result<Vec<PinStatus>> {
        match self
            .metadata
            .checked_query(Query::Pins, Consistency::Linearizable)
            .await?
        {
            QueryResponse::Pins(pins) => Ok(pins),
            other => Err(unexpected("listing pins", &other)),
        }
    }
}
