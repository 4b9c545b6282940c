//! Refreshes metadata from stores on behalf of readers, who cannot do so themselves.
//!
//! The work is done by the server's own client, as in recovery. A refresh can take much longer than
//! a request may, so it runs in a task, and the reader repeats its request until the result is
//! there. A refresh whose reader stops doing so is canceled.
//!
//! Each user has a share of the concurrent refreshes. Lookups and listings have separate limits, so
//! that long listings do not delay a `stat`. Requests over a limit are not queued: the reader must
//! retry them.
//!
//! The same client records what loaders report about the files that they fetch for readers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{Client, ClientConfig, FsError};
use arustio_proto::loader::report_bytes;
use arustio_proto::node::v1::RegularFile;
use arustio_service::tasks::Tasks;
use arustio_transport::fair_share::{
    Share, SharePermit, SharedLimit, UserClass, UserKey, UserTable,
};
use arustio_types::FsPath;
use arustio_types::meta::Rejection;
use arustio_types::meta::store_access::{RefreshReport, RefreshRequest, RefreshScope};
use arustio_ufs::uri::UfsUri;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::own_client::OwnClient;

/// How long a request waits for its result. It is shorter than the timeout of a client's attempt.
const MAX_REQUEST_WAIT: Duration = Duration::from_secs(1);
/// How long a refresh continues, or its result is kept, after the last request for it.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a refresh retries a store. The reader continues the retries, so that a refresh does not
/// hold a permit that requests for cached metadata need during an outage.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent refreshes of one entry or page, for one user and for all users.
const MAX_LOOKUPS: Limit = Limit {
    per_user: 64,
    total: 512,
};
/// The maximum number of concurrent listings, each of which buffers some pages of up to 1,000 keys.
const MAX_LISTINGS: Limit = Limit {
    per_user: 8,
    total: 32,
};
/// The memory limit for the reports of loaders that wait to be recorded, about 100,000 files.
const MAX_REPORT_BYTES: usize = 32 << 20;
/// The number of reports that are recorded concurrently, and so can share a sync of the Raft log.
const MAX_CONCURRENT_REPORTS: usize = 3;

/// The result of a finished refresh.
pub(crate) type RefreshResult = Result<RefreshReport, Rejection>;

#[derive(Debug, Clone, Copy)]
struct Limit {
    per_user: u64,
    total: u64,
}

/// Runs the refreshes of all readers.
#[derive(Debug)]
pub(crate) struct ReaderRefresher {
    own_client: OwnClient,
    allowed_stores: Vec<UfsUri>,
    client: OnceCell<Client>,
    tasks: Tasks,
    lookups: FairLimiter,
    listings: FairLimiter,
    report_bytes: Arc<Semaphore>,
    running_reports: Semaphore,
    jobs: Mutex<HashMap<(UserKey, RefreshRequest), Arc<Job>>>,
}

/// A refresh that is running, or whose result has not been returned yet.
#[derive(Debug, Default)]
struct Job {
    result: watch::Sender<Option<RefreshResult>>,
    /// Notified by every request for this refresh.
    requested: Notify,
    returned: CancellationToken,
}

/// Limits concurrency for each user and in total.
#[derive(Debug)]
struct FairLimiter {
    limit: SharedLimit,
    users: UserTable<Share>,
}

impl ReaderRefresher {
    /// Creates a refresher that connects to this server on first use. It uses the
    /// server's own identity only for `allowed_stores`, and stops together with `tasks`.
    pub(crate) fn start(
        own_client: OwnClient,
        allowed_stores: Vec<UfsUri>,
        tasks: Tasks,
    ) -> Arc<Self> {
        let refresher = Arc::new(Self {
            own_client,
            allowed_stores,
            client: OnceCell::new(),
            tasks: tasks.clone(),
            lookups: FairLimiter::new(MAX_LOOKUPS),
            listings: FairLimiter::new(MAX_LISTINGS),
            report_bytes: Arc::new(Semaphore::new(MAX_REPORT_BYTES)),
            running_reports: Semaphore::new(MAX_CONCURRENT_REPORTS),
            jobs: Mutex::default(),
        });
        let owner = Arc::clone(&refresher);
        let stop = tasks.stop_token();
        tasks.spawn("reader refresh", async move {
            stop.cancelled().await;
            if let Some(client) = owner.client.get() {
                // The session holds no intents or effects, so it can just as well expire.
                let _ = timeout(MAX_REQUEST_WAIT, client.close()).await;
            }
        });
        refresher
    }

    /// Starts the refresh unless it is already running, and waits a short time for its result.
    /// Returns `None` if `user` has to repeat the request.
    pub(crate) async fn refresh(
        self: &Arc<Self>,
        user: UserKey,
        request: RefreshRequest,
    ) -> Option<RefreshResult> {
        let finished = async {
            let job = self.find_or_start((user, request)).await;
            job.requested.notify_one();
            let mut result = job.result.subscribe();
            let result = result.wait_for(Option::is_some).await.ok()?.clone();
            job.returned.cancel();
            result
        };
        timeout(MAX_REQUEST_WAIT, finished).await.ok()?
    }

    /// Records a loader's report in the namespace in the background, or drops it if too many wait.
    pub(crate) fn record_regular_files(self: &Arc<Self>, files: Vec<RegularFile>) {
        if files.is_empty() {
            return;
        }
        let bytes =
            u32::try_from(files.iter().map(report_bytes).sum::<usize>()).unwrap_or(u32::MAX);
        let Ok(memory) = Arc::clone(&self.report_bytes).try_acquire_many_owned(bytes) else {
            tracing::debug!("dropped a loader's report, because too many are queued");
            return;
        };
        let refresher = Arc::clone(self);
        let record = Box::pin(async move {
            let _memory = memory;
            let _permit = refresher.running_reports.acquire().await;
            let client = refresher.client().await?;
            client.record_regular_files(files).await
        });
        let stop = self.tasks.stop_token();
        self.tasks.spawn("loader report", async move {
            if let Some(Err(error)) = stop.run_until_cancelled(record).await {
                tracing::debug!(%error, "failed to record a loader's report");
            }
        });
    }

    async fn find_or_start(self: &Arc<Self>, key: (UserKey, RefreshRequest)) -> Arc<Job> {
        if let Some(job) = self.jobs.lock().get(&key) {
            return Arc::clone(job);
        }
        let limiter = match key.1.scope {
            RefreshScope::ExpiredEntry
            | RefreshScope::Entry
            | RefreshScope::Link(_)
            | RefreshScope::File
            | RefreshScope::Headers
            | RefreshScope::Keys { .. } => &self.lookups,
            RefreshScope::Directory(_) | RefreshScope::Tree(_) => &self.listings,
        };
        let permits = limiter.acquire(&key.0).await;
        let mut jobs = self.jobs.lock();
        let job = jobs.entry(key).or_insert_with_key(|key| {
            let job = Arc::default();
            let run = Arc::clone(self).run(key.clone(), Arc::clone(&job), permits);
            self.tasks.spawn("refresh", run);
            job
        });
        Arc::clone(job)
    }

    /// Runs a refresh, and holds its permits until the result was returned or abandoned.
    async fn run(
        self: Arc<Self>,
        key: (UserKey, RefreshRequest),
        job: Arc<Job>,
        _permits: (SharePermit, Arc<Share>),
    ) {
        let work = async {
            let result = Box::pin(self.execute(&key.1))
                .await
                .map_err(|error| Rejection {
                    kind: error.kind(),
                    path: error.path().and_then(|path| FsPath::new(path).ok()),
                    message: error.message().to_owned(),
                });
            job.result.send_replace(Some(result));
            job.returned.cancelled().await;
        };
        let abandoned = async {
            while timeout(ABANDON_TIMEOUT, job.requested.notified())
                .await
                .is_ok()
            {}
        };
        let stop = self.tasks.stop_token();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = work => {}
            () = abandoned => {}
        }
        self.jobs.lock().remove(&key);
    }

    async fn execute(&self, request: &RefreshRequest) -> Result<RefreshReport, FsError> {
        let client = self.client().await?;
        client.refresh_for_reader(request).await
    }

    async fn client(&self) -> Result<&Client, FsError> {
        let connect = || {
            let config = ClientConfig::new().store_timeout(STORE_TIMEOUT);
            self.own_client.connect(config, &self.allowed_stores)
        };
        self.client.get_or_try_init(connect).await
    }
}

impl FairLimiter {
    fn new(limit: Limit) -> Self {
        Self {
            limit: SharedLimit::new(limit.per_user, limit.total),
            users: UserTable::default(),
        }
    }

    /// Waits for a permit of `user`. The caller must keep the share as long as the permit.
    async fn acquire(&self, user: &UserKey) -> (SharePermit, Arc<Share>) {
        let share = self
            .users
            .get(user, || self.limit.share(UserClass::Ordinary));
        (share.acquire(1).await, share)
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::access::Authority;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_ninth_listing_of_one_user_waits_while_another_user_lists() {
        let limiter = FairLimiter::new(MAX_LISTINGS);
        let acquire = async |name| {
            let user = UserKey::new(Authority::User, name);
            timeout(MAX_REQUEST_WAIT, limiter.acquire(&user)).await.ok()
        };
        let mut permits = Vec::new();
        for _ in 0..8 {
            permits.push(acquire("ann").await.unwrap());
        }
        assert!(acquire("ann").await.is_none());
        assert!(acquire("bob").await.is_some());
        permits.pop();
        assert!(acquire("ann").await.is_some());
    }
}
