//! Detects that a store does not respond, so that reads can use expired metadata.
//!
//! A sync that is merely slow must not count as an outage. When one takes long, a single `HEAD`
//! therefore tests the store, and later a `LIST` too, because listings can fail by themselves. Each
//! client decides for itself, so that one host's network cannot make the others serve expired
//! metadata.
//!
//! A store that throttles is not down, so its requests are retried for longer. The checks of single
//! files need no `LIST`, and continue while only listings fail.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
/// How long a store may throttle a sync before that counts as an outage.
const THROTTLING_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a read whose sync is slow polls the result of the tests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The name that a test requests. It does not have to exist.
const CHECKED_NAME: &str = ".arustio-check";

/// The requests that a sync depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum StoreNeed {
    Objects,
    Listings,
}

/// The result of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Down,
    Throttling,
    Up,
}

/// The tests of each mount's store.
#[derive(Debug, Default)]
pub(super) struct StoreChecks(Mutex<HashMap<(MountId, StoreNeed), Arc<StoreCheck>>>);

impl StoreChecks {
    fn get(&self, mount: MountId, need: StoreNeed) -> Arc<StoreCheck> {
        Arc::clone(self.0.lock().entry((mount, need)).or_default())
    }
}

#[derive(Debug, Default)]
struct StoreCheck {
    head: Test,
    list: Test,
    /// Its only target is the store, which [`await_recovery`] probes on behalf of all reads.
    breaker: CircuitBreaker<()>,
    /// Whether [`await_recovery`] is running.
    has_outage: AtomicBool,
}

/// When the last test request of one kind ended, and its result. It is locked
/// during a test, so that concurrent reads share it.
#[derive(Debug, Default)]
struct Test(tokio::sync::Mutex<Option<(Instant, Health)>>);

impl Test {
    async fn run<T>(
        &self,
        mounted: &OpenedMount,
        request: impl Future<Output = arustio_ufs::Result<T>>,
    ) -> Health {
        let mut last_result = self.0.lock().await;
        if let Some((_, health)) = last_result.filter(|(at, _)| at.elapsed() < CHECK_INTERVAL) {
            return health;
        }
        let transferred = mounted.usage.transferred_bytes();
        let request = with_retry_timeout(Duration::ZERO, request);
        let health = match timeout(CHECK_TIMEOUT, request).await {
            Ok(Err(error)) if error.is_throttling() => Health::Throttling,
            Ok(Err(error)) if error.is_transient() => Health::Down,
            // The request may have been queued behind this client's own transfers.
            Err(_) if mounted.usage.transferred_bytes() == transferred => Health::Down,
            Ok(_) | Err(_) => Health::Up,
        };
        *last_result = Some((Instant::now(), health));
        health
    }

    /// Returns whether the last test has failed, and is recent enough to belong to the current sync.
    async fn has_just_failed(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() < CHECK_INTERVAL + CHECK_TIMEOUT;
        (*self.0.lock().await).is_some_and(|(at, health)| health != Health::Up && is_recent(at))
    }
}

impl StoreCheck {
    fn is_down(&self) -> bool {
        self.breaker.admit(()) != CircuitState::Closed
    }

    async fn health(&self, mounted: &OpenedMount, key: &UfsKey, need: StoreNeed) -> Health {
        let health = self.head.run(mounted, mounted.ufs.head(key)).await;
        if health != Health::Up || need == StoreNeed::Objects {
            return health;
        }
        let prefix = format!("{key}/");
        self.list
            .run(mounted, probe_prefix(&*mounted.ufs, &prefix))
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
    /// store of `mount` is down or keeps throttling, immediately if that is already known.
    pub(crate) async fn unless_outage<'a, T>(
        &self,
        mount: MountId,
        path: &FsPath,
        need: StoreNeed,
        sync: impl Fn() -> BoxFuture<'a, Result<T>> + Send + Sync,
    ) -> Result<Option<T>> {
        let mounted = self.mounts.mounted(mount).await?;
        if mounted.is_reader() {
            // The server that runs the sync applies this rule.
            return sync().await.map(Some);
        }
        let [objects, check] =
            [StoreNeed::Objects, need].map(|it| self.store_checks.get(mount, it));
        if objects.is_down() || check.is_down() {
            return Ok(None);
        }
        let key = UfsKey::new(&format!("{}{CHECKED_NAME}", mounted.directory_key(path)?));
        let deadline = Instant::now() + CHECK_INTERVAL + CHECK_TIMEOUT;
        let throttling_deadline = Instant::now() + THROTTLING_TIMEOUT;
        let attempts = async {
            loop {
                match with_retry_timeout(CHECK_INTERVAL + CHECK_TIMEOUT, sync()).await {
                    Err(error)
                        if error.is_store_throttling() && Instant::now() < throttling_deadline =>
                    {
                        sleep(
                            error
                                .store_retry_after()
                                .unwrap_or(POLL_INTERVAL)
                                .min(THROTTLING_TIMEOUT),
                        )
                        .await;
                    }
                    result => return result,
                }
            }
        };
        let silence = async {
            sleep(CHECK_INTERVAL).await;
            // If the store hangs, this result is ready at the deadline.
            check.health(&mounted, &key, StoreNeed::Objects).await;
            sleep_until(deadline).await;
            while check.health(&mounted, &key, need).await > Health::Down {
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
        // The checks of single files would otherwise wait for the same outage again.
        let (check, need) = if check.head.has_just_failed().await {
            (objects, StoreNeed::Objects)
        } else {
            (check, need)
        };
        check
            .breaker
            .record_failure((), (), Backoff::constant(CHECK_INTERVAL));
        if !check.has_outage.swap(true, Ordering::Relaxed) {
            mounted.usage.has_outage.store(true, Ordering::Relaxed);
            let mount = &mounted.entry.spec.path;
            tracing::warn!(%mount, "the store does not respond; serving metadata that may be out of date");
            self.tasks.background(await_recovery(
                check,
                Arc::clone(&self.mounts),
                mounted,
                key,
                need,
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
    need: StoreNeed,
) {
    sleep(CHECK_INTERVAL).await;
    while check.breaker.has_failed(()) && check.health(&mounted, &key, need).await != Health::Up {
        // The outage of the other kind of request may have ended.
        mounted.usage.has_outage.store(true, Ordering::Relaxed);
        sleep(CHECK_INTERVAL).await;
        // An operator may have given the mount another endpoint.
        mounted = mounts.mounted(mounted.id()).await.unwrap_or(mounted);
    }
    // In this order, a concurrent failure cannot leave the circuit open without this task.
    mounted.usage.has_outage.store(false, Ordering::Relaxed);
    check.has_outage.store(false, Ordering::Relaxed);
    check.breaker.record_success(());
}
