//! Caches this process's own cloud credentials, and renews them before they expire.
//!
//! Concurrent requests share one fetch. It runs in a task, so a request that is dropped or not
//! polled delays no other. During an outage of the source, the last credentials stay in use until
//! they expire.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::fault::Fault;

/// Timeout for one fetch, with all its programs and requests. It is shorter than the deadline of a
/// read, so that the error is about the credentials.
const FETCH_TIMEOUT: Duration = Duration::from_secs(25);
/// How long requests wait for a renewal while the previous credentials are still valid.
const RENEWAL_WAIT: Duration = Duration::from_secs(1);
/// The minimum time between fetches that follow a failure or a rejection by the store.
const MIN_REFETCH_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest assumed lifetime. During an outage, EC2 returns expired credentials that still work.
const MIN_LIFETIME: Duration = Duration::from_secs(2);
/// The longest assumed lifetime, so that a change of the configuration takes effect.
pub(crate) const MAX_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// New credentials, and the time for which they are valid. [`Fault::Unreachable`] means that a
/// metadata service did not respond, which is an outage only if it has responded before.
pub(crate) type Fetched<T> = Result<(T, Duration), Fault>;

/// Credentials that are fetched on first use, and again after half of their lifetime.
#[derive(derive_more::Debug)]
#[debug("CredentialCache {{ .. }}")]
pub(crate) struct CredentialCache<T> {
    fetch: Box<dyn Fn() -> BoxFuture<'static, Fetched<T>> + Send + Sync>,
    state: Mutex<State<T>>,
}

struct State<T> {
    current: Option<Entry<T>>,
    /// The error of the last fetch, if it failed, and when it did.
    failure: Option<(Fault, Instant)>,
    /// The fetch whose result has not been recorded yet, and when it started.
    pending: Option<(PendingFetch<T>, Instant)>,
    /// When a rejection by the store last caused a fetch.
    last_rejection: Option<Instant>,
}

/// Resolves to the result of a fetch, and the time at which it ended.
type PendingFetch<T> = Shared<BoxFuture<'static, (Fetched<Arc<T>>, Instant)>>;

struct Entry<T> {
    credentials: Arc<T>,
    renewal: Instant,
    expiry: Instant,
}

impl<T: PartialEq + Send + Sync + 'static> CredentialCache<T> {
    /// Creates an empty cache.
    pub(crate) fn new(
        fetch: impl Fn() -> BoxFuture<'static, Fetched<T>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            fetch: Box::new(fetch),
            state: Mutex::new(State {
                current: None,
                failure: None,
                pending: None,
                last_rejection: None,
            }),
        }
    }

    /// Returns credentials that have not expired, or why there are none.
    pub(crate) async fn get(&self) -> Result<Arc<T>, Fault> {
        let has_valid;
        let (fetch, started) = {
            let mut state = self.state.lock();
            state.record_finished_fetch();
            let failure = state.failure.as_ref();
            let failure = failure.filter(|(_, at)| at.elapsed() < MIN_REFETCH_INTERVAL);
            match (state.valid(), failure) {
                (Some(entry), _) if failure.is_some() || Instant::now() < entry.renewal => {
                    return Ok(Arc::clone(&entry.credentials));
                }
                // After a transient failure, the caller's retry policy sets the delay.
                (None, Some((fault @ Fault::NoCredentials(_), _))) => return Err(fault.clone()),
                (entry, _) => has_valid = entry.is_some(),
            }
            state.pending.get_or_insert_with(|| self.start()).clone()
        };
        let wait = if has_valid {
            RENEWAL_WAIT
        } else {
            2 * FETCH_TIMEOUT
        };
        let _ = timeout_at(started + wait, fetch).await;
        let mut state = self.state.lock();
        state.record_finished_fetch();
        match (state.valid(), &state.failure) {
            (Some(entry), _) => Ok(Arc::clone(&entry.credentials)),
            (None, Some((fault, _))) => Err(fault.clone()),
            (None, None) => Err(Fault::CredentialsUnavailable(
                "they have expired".to_owned(),
            )),
        }
    }

    /// Fetches new credentials after the store has rejected `rejected`, which may have been revoked
    /// or have expired by the store's clock. Returns whether the cache now has other credentials.
    pub(crate) async fn replace(&self, rejected: &T) -> Result<bool, Fault> {
        let pending = {
            let mut state = self.state.lock();
            state.record_finished_fetch();
            match &state.current {
                None => return Ok(false),
                Some(entry) if *entry.credentials != *rejected => return Ok(true),
                Some(_) => {}
            }
            let is_due = |at: Instant| at.elapsed() >= MIN_REFETCH_INTERVAL;
            if state.pending.is_none() && state.last_rejection.is_none_or(is_due) {
                state.last_rejection = Some(Instant::now());
                state.pending = Some(self.start());
            }
            state.pending.clone()
        };
        if let Some((fetch, _)) = pending {
            let _ = fetch.await;
        }
        let mut state = self.state.lock();
        state.record_finished_fetch();
        match &state.failure {
            Some((fault, _)) => Err(fault.clone()),
            None => Ok(state
                .valid()
                .is_some_and(|entry| *entry.credentials != *rejected)),
        }
    }

    fn start(&self) -> (PendingFetch<T>, Instant) {
        let fetch = timeout(FETCH_TIMEOUT, (self.fetch)());
        // The set aborts the task when the cache is dropped.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let fetched = fetch.await.unwrap_or_else(|_| {
                let cause = Fault::TimedOut(FETCH_TIMEOUT).describe();
                Err(Fault::CredentialsUnavailable(cause))
            });
            let fetched = fetched.map(|(credentials, lifetime)| (Arc::new(credentials), lifetime));
            (fetched, Instant::now())
        });
        let finished = async move {
            let joined = task.join_next().await.and_then(Result::ok);
            joined.unwrap_or_else(|| {
                let cause = "the credential provider stopped unexpectedly".to_owned();
                (Err(Fault::CredentialsUnavailable(cause)), Instant::now())
            })
        };
        (finished.boxed().shared(), Instant::now())
    }
}

impl<T> State<T> {
    fn valid(&self) -> Option<&Entry<T>> {
        self.current
            .as_ref()
            .filter(|entry| Instant::now() < entry.expiry)
    }

    fn record_finished_fetch(&mut self) {
        let pending = self.pending.clone();
        let Some((fetched, at)) = pending.and_then(|(fetch, _)| fetch.now_or_never()) else {
            return;
        };
        self.pending = None;
        let fault = match fetched {
            Ok((credentials, lifetime)) => {
                let lifetime = lifetime.clamp(MIN_LIFETIME, MAX_LIFETIME);
                self.current = Some(Entry {
                    credentials,
                    renewal: at + lifetime / 2,
                    expiry: at + lifetime,
                });
                self.failure = None;
                return;
            }
            Err(Fault::Unreachable(what)) if self.current.is_none() => Fault::NoCredentials(what),
            Err(Fault::Unreachable(what)) => Fault::CredentialsUnavailable(what),
            Err(fault) => fault,
        };
        tracing::debug!(error = fault.describe(), "failed to fetch credentials");
        self.failure = Some((fault, at));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const LIFETIME: Duration = Duration::from_secs(100);
    const LATENCY: Duration = Duration::from_secs(3);

    /// Returns a cache whose credentials are the number of their fetch, and the number of fetches.
    fn cache(fails: fn(u32) -> bool) -> (CredentialCache<u32>, impl Fn() -> u32) {
        let fetches = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&fetches);
        let cache = CredentialCache::new(move || {
            let number = counter.fetch_add(1, Ordering::Relaxed) + 1;
            Box::pin(async move {
                sleep(LATENCY).await;
                if fails(number) {
                    return Err(Fault::Unreachable("down".to_owned()));
                }
                Ok((number, LIFETIME))
            })
        });
        (cache, move || fetches.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_the_fetch_of_one_that_is_no_longer_polled() {
        let (cache, fetches) = cache(|_| false);
        let mut stalled = Box::pin(cache.get());
        assert!((&mut stalled).now_or_never().is_none());
        for credentials in join_all((0..100).map(|_| cache.get())).await {
            assert_eq!(*credentials.unwrap(), 1);
        }
        assert_eq!(fetches(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn credentials_are_used_during_an_outage_until_they_expire() {
        let (cache, fetches) = cache(|number| matches!(number, 2 | 3));
        cache.get().await.unwrap();
        sleep(LIFETIME / 2).await;
        let started = Instant::now();
        assert_eq!(*cache.get().await.unwrap(), 1);
        assert!(started.elapsed() < LATENCY);
        sleep(LATENCY).await;
        assert_eq!(*cache.get().await.unwrap(), 1);
        assert_eq!(fetches(), 2);
        sleep(LIFETIME / 2).await;
        assert!(matches!(
            cache.get().await,
            Err(Fault::CredentialsUnavailable(_))
        ));
        assert_eq!(*cache.get().await.unwrap(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_that_has_never_responded_is_not_an_outage() {
        let (cache, fetches) = cache(|number| number == 1);
        for _ in 0..3 {
            assert!(matches!(cache.get().await, Err(Fault::NoCredentials(_))));
        }
        assert_eq!(fetches(), 1);
        sleep(MIN_REFETCH_INTERVAL).await;
        assert_eq!(*cache.get().await.unwrap(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn many_rejections_cause_one_fetch() {
        let (cache, fetches) = cache(|_| false);
        cache.get().await.unwrap();
        for replaced in join_all((0..100).map(|_| cache.replace(&1))).await {
            assert_eq!(replaced, Ok(true));
        }
        assert_eq!(cache.replace(&2).await, Ok(false));
        assert_eq!(fetches(), 2);
    }
}
