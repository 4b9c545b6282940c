//! Keeps the credential that a server has issued to a writer up to date.
//!
//! The credential is first requested when the store is accessed, so cached files are readable while
//! STS is down.
//!
//! The credential is replaced inside the open store, so open files and multipart uploads are not
//! affected. It is renewed in the background well before it expires, and immediately if the store
//! rejects it. If it expires while STS is down, requests are retried as in an outage of the store.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_types::meta::Rejection;
use arustio_types::meta::store_access::IssuedCredential;
use arustio_types::{ErrorKind, MountId};
use arustio_ufs::secrets::Secrets;
use futures::FutureExt as _;

use crate::MetadataClient;

/// The delay after a failed renewal. The current credential is valid for minutes longer.
const RETRY_DELAY: Duration = Duration::from_secs(20);
/// The minimum delay between renewals, whatever the server responds.
const MIN_RENEWAL_DELAY: Duration = Duration::from_secs(1);

/// The secrets of an open store. They are renewed until this value is dropped.
#[derive(Debug)]
pub(super) struct IssuedSecrets {
    pub(super) secrets: Secrets,
    source: Arc<CredentialSource>,
}

#[derive(Debug)]
struct CredentialSource {
    metadata: Arc<dyn MetadataClient>,
    mount: MountId,
    /// The serial number of the last credential that was received.
    serial: AtomicU64,
}

impl IssuedSecrets {
    /// Creates the secrets for `mount`. The first request to the store obtains a credential, and
    /// starts the task that renews it.
    pub(super) fn new(
        metadata: &Arc<dyn MetadataClient>,
        mount: MountId,
        tasks: &ClientTasks,
    ) -> Arc<Self> {
        let source = Arc::new(CredentialSource {
            metadata: Arc::clone(metadata),
            mount,
            serial: AtomicU64::new(0),
        });
        let shared_source = Arc::clone(&source);
        let replace_rejected = move || {
            let source = Arc::clone(&shared_source);
            let rejected = source.serial.load(Ordering::Relaxed);
            async move {
                match source.fetch(Some(rejected)).await {
                    Err(error) if error.is_outage() => Err(store_rejection(error)),
                    fetched => Ok(fetched.ok().map(|issued| issued.secrets)),
                }
            }
            .boxed()
        };
        Arc::new_cyclic(|issued: &Weak<Self>| {
            let captured = (Arc::clone(&source), Weak::clone(issued), tasks.clone());
            let load = move || {
                let (source, issued, tasks) = captured.clone();
                async move {
                    let first = source.fetch(None).await.map_err(store_rejection)?;
                    tasks.background(renew(issued, first.renew_after));
                    Ok::<_, Rejection>(first.secrets)
                }
                .boxed()
            };
            let secrets = Secrets::on_demand(Box::new(load), Box::new(replace_rejected));
            Self { secrets, source }
        })
    }
}

/// Converts a failed request for a credential to the error of the store request that needed it.
/// Kinds such as `Stale` and `Conflict` are not passed on, because they would describe the object.
fn store_rejection(error: FsError) -> Rejection {
    let kind = match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated | ErrorKind::Unsupported => {
            error.kind()
        }
        _ => ErrorKind::Unavailable,
    };
    Rejection::new(kind, error.message())
}

impl CredentialSource {
    async fn fetch(&self, rejected_serial: Option<u64>) -> Result<IssuedCredential> {
        let issued = self.metadata.issue_credential(self.mount, rejected_serial);
        let issued = issued.await?;
        self.serial.store(issued.serial, Ordering::Relaxed);
        Ok(issued)
    }
}

async fn renew(issued: Weak<IssuedSecrets>, mut delay: Duration) {
    loop {
        tokio::time::sleep(delay.max(MIN_RENEWAL_DELAY)).await;
        let Some(issued) = issued.upgrade() else {
            return;
        };
        delay = match issued.source.fetch(None).await {
            Ok(credential) => {
                issued.secrets.replace(credential.secrets);
                credential.renew_after
            }
            // The grant was revoked or the mount was removed. If the store is used again, its
            // rejection of the old credential causes another request.
            Err(error) if !error.is_outage() => return,
            Err(error) => {
                tracing::debug!(%error, "failed to renew the credential for a store");
                RETRY_DELAY
            }
        };
    }
}
