//! Detects that a store does not respond, so that reads can use expired metadata.
//!
//! A sync that is merely slow must not count as an outage. When one takes long, a single `HEAD`
//! therefore tests the store, and later a `LIST` too, because listings can fail by themselves. Each
//! client decides for itself, so that one host's network cannot make the others serve expired
//! metadata.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_client_core::runtime::circuit_breaker::{CircuitBreaker, CircuitState};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::{Backoff, FsPath, MountId, UfsKey};
use arustio_ufs::layer::with_retry_timeout;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::probe::probe_prefix;

/// How long a sync runs before the store is tested, and the interval between tests.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a store may take to respond to a test, including retries.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a read whose sync is slow polls the result of the tests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The name that a test requests. It does not have to exist.
const CHECKED_NAME: &str = ".arustio-check";

/// The tests of each mount's store.
#[derive(Debug, Default)]
pub(super) struct StoreChecks(Mutex<HashMap<MountId, Arc<StoreCheck>>>);

#[derive(Debug, Default)]
struct StoreCheck {
    head: Test,
    list: Test,
    /// Its only target is the store, which [`await_recovery`] probes on behalf of all reads.
    breaker: CircuitBreaker<()>,
}

/// When the last test request of one kind ended, and whether the store responded. It is locked
/// during a test, so that concurrent reads share it.
#[derive(Debug, Default)]
struct Test(tokio::sync::Mutex<Option<(Instant, bool)>>);

impl Test {
    async fn passes<T>(
        &self,
        mounted: &OpenedMount,
        request: impl Future<Output = arustio_ufs::Result<T>>,
    ) -> bool {
        let mut last_result = self.0.lock().await;
        if let Some((_, responds)) = last_result.filter(|(at, _)| at.elapsed() < CHECK_INTERVAL) {
            return responds;
        }
        let transferred = mounted.usage.transferred_bytes();
        let request = with_retry_timeout(Duration::ZERO, request);
        let responds = match timeout(CHECK_TIMEOUT, request).await {
            Ok(result) => !result.is_err_and(|error| error.is_transient()),
            // The request may have been queued behind this client's own transfers.
            Err(_) => mounted.usage.transferred_bytes() != transferred,
        };
        *last_result = Some((Instant::now(), responds));
        responds
    }
}

impl StoreCheck {
    async fn responds_to_head(&self, mounted: &OpenedMount, key: &UfsKey) -> bool {
        self.head.passes(mounted, mounted.ufs.head(key)).await
    }

    async fn responds(&self, mounted: &OpenedMount, key: &UfsKey) -> bool {
        let prefix = format!("{key}/");
        self.responds_to_head(mounted, key).await
            && self
                .list
                .passes(mounted, probe_prefix(&*mounted.ufs, &prefix))
                .await
    }
}

/// Tests the stores whose syncs are slow.
#[derive(Debug)]
pub(crate) struct OutageDetector {
    pub(super) mounts: Arc<MountTable>,
    pub(super) tasks: ClientTasks,
    pub(super) store_checks: StoreChecks,
}

impl OutageDetector {
    /// Runs `sync`, which revalidates metadata at `path` for a read. Returns `None` instead if the
    /// store of `mount` is down or throttling, immediately if that is already known.
    pub(crate) async fn unless_outage<'a, T>(
        &self,
        mount: MountId,
        path: &FsPath,
        sync: impl Fn() -> BoxFuture<'a, Result<T>> + Send + Sync,
    ) -> Result<Option<T>> {
        let mounted = self.mounts.mounted(mount).await?;
        if mounted.is_reader() {
            // The server that runs the sync applies this rule.
            return sync().await.map(Some);
        }
        let check = Arc::clone(self.store_checks.0.lock().entry(mount).or_default());
        if check.breaker.admit(()) != CircuitState::Closed {
            return Ok(None);
        }
        let key = UfsKey::new(&format!("{}{CHECKED_NAME}", mounted.directory_key(path)?));
        let deadline = Instant::now() + CHECK_INTERVAL + CHECK_TIMEOUT;
        let attempts = with_retry_timeout(CHECK_INTERVAL + CHECK_TIMEOUT, sync());
        let silence = async {
            sleep(CHECK_INTERVAL).await;
            // If the store hangs, this result is ready at the deadline.
            check.responds_to_head(&mounted, &key).await;
            sleep_until(deadline).await;
            while check.responds(&mounted, &key).await {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = attempts => match result {
                Err(error) if error.is_retryable_store_error() => {}
                result => return result.map(Some),
            },
            () = silence => {}
        }
        check
            .breaker
            .record_failure((), (), Backoff::constant(CHECK_INTERVAL));
        if !mounted.usage.has_outage.swap(true, Ordering::Relaxed) {
            let mount = &mounted.entry.spec.path;
            tracing::warn!(%mount, "the store does not respond; serving metadata that may be out of date");
            self.tasks.background(await_recovery(
                check,
                Arc::clone(&self.mounts),
                mounted,
                key,
            ));
        }
        Ok(None)
    }
}

/// Ends the outage of `mounted` when its store responds, or when no read depends on it anymore.
async fn await_recovery(
    check: Arc<StoreCheck>,
    mounts: Arc<MountTable>,
    mut mounted: Arc<OpenedMount>,
    key: UfsKey,
) {
    sleep(CHECK_INTERVAL).await;
    while check.breaker.has_failed(()) && !check.responds(&mounted, &key).await {
        sleep(CHECK_INTERVAL).await;
        // An operator may have given the mount another endpoint.
        mounted = mounts.mounted(mounted.id()).await.unwrap_or(mounted);
    }
    // In this order, a concurrent failure cannot leave the circuit open without this task.
    mounted.usage.has_outage.store(false, Ordering::Relaxed);
    check.breaker.record_success(());
}
