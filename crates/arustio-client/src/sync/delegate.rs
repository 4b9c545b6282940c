//! Has a server sync for a user with only a read grant.
//!
//! Such a *reader* can neither list the store nor merge. It decides when a sync is needed like any
//! other client, and the server runs it in [`for_reader`](super::for_reader).

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, not_found};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::MountTable;
use arustio_types::meta::store_access::{ListingHint, RefreshReport, RefreshRequest, RefreshScope};
use arustio_types::{FsPath, MountId, UfsKey};
use arustio_ufs::{KeyLocation, UfsError};
use futures::FutureExt as _;

use super::merge::SyncDir;
use crate::control::SyncSummary;

/// How often a listing that a server is running counts as progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Sends a reader's refresh requests, and retries them while the store fails.
#[derive(Debug)]
pub(crate) struct SyncDelegator {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) entropy: Arc<Entropy>,
}

impl SyncDelegator {
    /// Requests that a server refresh `path`, which is in `mount`, and waits for the result.
    pub(crate) async fn delegate(
        &self,
        mount: MountId,
        path: &FsPath,
        scope: RefreshScope,
    ) -> Result<RefreshReport> {
        self.delegate_with(mount, path, scope, ListingHint::default())
            .await
    }

    /// Requests a refresh like [`delegate`](Self::delegate), with the context of a listing.
    pub(crate) async fn delegate_with(
        &self,
        mount: MountId,
        path: &FsPath,
        scope: RefreshScope,
        hint: ListingHint,
    ) -> Result<RefreshReport> {
        let refresh = || {
            self.metadata.refresh(RefreshRequest {
                id: self.entropy.bits() as u64,
                mount,
                path: path.clone(),
                scope,
                hint: hint.clone(),
            })
        };
        let retry = &self.mounts.access.retry;
        // A check for a link must not delay cached reads during an outage.
        if retry.timeout.is_zero() || matches!(scope, RefreshScope::Link(_)) {
            return refresh().await;
        }
        // The server retries only briefly. Unlike its own failures, those of a store have a path.
        let attempt = || async {
            match refresh().await {
                Err(error) if error.is_outage() && error.path().is_some() => {
                    Err(UfsError::Unavailable {
                        at: KeyLocation::new(&path.as_str().into(), &UfsKey::default()),
                        cause: error.message().to_owned(),
                        in_doubt: false,
                    })
                }
                result => Ok(result),
            }
        };
        let retried = retry.run_delegated(self.entropy.bits() as u64, attempt);
        let mut retried = retried.boxed();
        // A large listing takes minutes. The server fails it if the store stops responding.
        let is_listing = matches!(scope, RefreshScope::Directory(_) | RefreshScope::Tree(_));
        let result = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut retried).await {
                Ok(result) => break result,
                Err(_) if is_listing => self.mounts.record_progress(Some(mount)),
                Err(_) => {}
            }
        };
        result.map_err(|error| FsError::from_store(error).at(path))?
    }

    /// Requests that a server list `dir`, and returns what changed.
    pub(super) async fn delegate_listing(
        &self,
        dir: &SyncDir,
        scope: RefreshScope,
    ) -> Result<SyncSummary> {
        let report = self.delegate(dir.mount, &dir.path, scope).await?;
        if !report.exists {
            return Err(not_found(&dir.path));
        }
        Ok(SyncSummary {
            added: report.added,
            changed: report.changed,
            removed: report.removed,
            directories: report.directories,
            unusable: report.unusable,
        })
    }
}
