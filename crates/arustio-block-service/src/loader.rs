//! Connects a block node to its loader, which the server supplies.
//!
//! A job runs in its own task, and its client polls it with short requests. A slow store therefore
//! never makes the node appear silent, and a job ends soon after its client has.

mod reports;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_proto::loader::{LoaderContext, LoaderJob};
use arustio_proto::node::v1::{DrainProgress, HeartbeatResponse, LoadRequest, LoadResult};
use arustio_service::tasks::Ticker;
use arustio_transport::fair_share::{
    Share, SharePermit, SharedLimit, UserClass, UserKey, UserTable,
};
use arustio_types::cluster::ClusterView;
use arustio_types::{BlockKey, ErrorKind, NodeId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::reports::{FileReports, report_for};

/// How long a request waits for its job. It is well below the silence after which clients consider
/// a node dead.
const POLL_WAIT: Duration = Duration::from_millis(500);
/// The time between two searches for jobs that no client polls.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A job that has not been polled for more sweeps is canceled, which releases its fill leases.
/// Unlike a clock, this count does not advance while the node itself is stalled.
const MAX_IDLE_SWEEPS: u32 = 4;
/// The maximum number of jobs of all ordinary users. Further requests are retried by their clients.
const MAX_JOBS: u64 = 2048;
/// The maximum number of jobs of one user, which is twice the concurrency of a store's client.
const MAX_JOBS_PER_USER: u64 = 512;

/// A callback that runs one job of a user on a node's loader. Dropping the future cancels the job.
pub type LoaderFn =
    Box<dyn Fn(LoaderJob, UserKey, UserClass) -> BoxFuture<'static, LoadResult> + Send + Sync>;

/// Identifies a job. Each request is authorized for the mount of the block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum JobId {
    /// The first block, and the ID that the job's only client chose.
    Private(BlockKey, u64),
    /// The first block, and the start and end of a range that any number of readers wait for.
    Shared(BlockKey, u64, u64),
}

impl JobId {
    pub(crate) fn new(key: BlockKey, request: &LoadRequest) -> Self {
        if request.for_reader && !request.order.is_empty() {
            Self::Shared(key, request.start, request.end)
        } else {
            Self::Private(key, request.id)
        }
    }
}

/// The state that a block node shares with its loader.
#[derive(Default, derive_more::Debug)]
#[debug("LoaderLink {{ .. }}")]
pub(crate) struct LoaderLink {
    pub(crate) run: OnceLock<LoaderFn>,
    pub(crate) context: watch::Sender<LoaderContext>,
    pub(crate) drain: Mutex<Option<DrainProgress>>,
    pub(crate) reports: Arc<FileReports>,
    jobs: Mutex<HashMap<JobId, RunningJob>>,
    limits: JobLimits,
}

struct JobLimits {
    jobs: SharedLimit,
    users: UserTable<Share>,
}

impl Default for JobLimits {
    fn default() -> Self {
        Self {
            jobs: SharedLimit::new(MAX_JOBS_PER_USER, MAX_JOBS),
            users: UserTable::default(),
        }
    }
}

/// Allows a user to have one more job.
pub(crate) struct JobPermit {
    user: UserKey,
    class: UserClass,
    _permit: SharePermit,
    _share: Arc<Share>,
}

struct RunningJob {
    result: watch::Receiver<Option<LoadResult>>,
    /// The ID in the request that has started the job.
    request_id: u64,
    /// The number of sweeps since the last poll.
    idle_sweeps: u32,
    _permit: JobPermit,
    _task: AbortOnDropHandle<()>,
}

impl LoaderLink {
    /// Passes the view and the token in a heartbeat response to the loader.
    pub(crate) fn receive(&self, node: NodeId, response: &HeartbeatResponse) {
        let Some(token) = response.loader_token.clone() else {
            return;
        };
        let view = response.view.clone().map(ClusterView::try_from);
        self.context.send_modify(|context| {
            context.node = node;
            context.token = token;
            if let Some(Ok(view)) = view {
                context.view = Arc::new(view);
            }
        });
    }

    pub(crate) fn has_job(&self, id: JobId) -> bool {
        self.jobs.lock().contains_key(&id)
    }

    /// Waits briefly until `user` may start another job. Returns `None` if the client must send its
    /// request again.
    pub(crate) async fn admit(&self, user: UserKey, class: UserClass) -> Option<JobPermit> {
        let share = self
            .limits
            .users
            .get(&user, || self.limits.jobs.share(class));
        let permit = timeout(POLL_WAIT, share.acquire(1)).await.ok()?;
        Some(JobPermit {
            user,
            class,
            _permit: permit,
            _share: share,
        })
    }

    /// Starts `job`, unless it is running. Fails if the node has no loader.
    pub(crate) fn start(&self, job: LoaderJob, permit: JobPermit) -> Result<(), Failure> {
        let stopped = || Failure::new(ErrorKind::Unavailable, "the node's loader is not running");
        let run = self.run.get().ok_or_else(stopped)?;
        let mut jobs = self.jobs.lock();
        jobs.entry(JobId::new(job.key, &job.request))
            .or_insert_with(|| {
                let (sender, result) = watch::channel(None);
                let request_id = job.request.id;
                let report = report_for(&job);
                let reports = Arc::clone(&self.reports);
                let work = run(job, permit.user.clone(), permit.class);
                let task = tokio::spawn(async move {
                    let result = work.await;
                    // The loader sets this only if the order covers the job's content.
                    if let Some(mut report) = report.filter(|_| result.is_regular_file) {
                        report.headers.clone_from(&result.headers);
                        reports.push(report);
                    }
                    sender.send_replace(Some(result));
                });
                RunningJob {
                    result,
                    request_id,
                    idle_sweeps: 0,
                    _permit: permit,
                    _task: AbortOnDropHandle::new(task),
                }
            });
        Ok(())
    }

    /// Waits briefly for the result of a job. Returns `None` if the client must send its request
    /// again. Only the request that has started the job gets the counts of its store requests.
    pub(crate) async fn poll(
        &self,
        id: JobId,
        request_id: u64,
    ) -> Result<Option<LoadResult>, Failure> {
        let found = self.jobs.lock().get_mut(&id).map(|job| {
            job.idle_sweeps = 0;
            (job.result.clone(), job.request_id)
        });
        let Some((mut result, started_by)) = found else {
            return Ok(None);
        };
        let Ok(ended) = timeout(POLL_WAIT, result.wait_for(Option::is_some)).await else {
            return Ok(None);
        };
        let mut jobs = self.jobs.lock();
        if jobs
            .get(&id)
            .is_some_and(|job| job.request_id == started_by)
        {
            jobs.remove(&id);
        }
        drop(jobs);
        let aborted = |_| Failure::new(ErrorKind::Unavailable, "the loader's job was aborted");
        let mut ended = ended.map_err(aborted)?.clone();
        if let Some(ended) = ended.as_mut().filter(|_| request_id != started_by) {
            ended.store_bytes = 0;
            ended.store_requests = 0;
        }
        Ok(ended)
    }

    /// Cancels the jobs that no client polls, and all jobs when `stop` is canceled.
    pub(crate) async fn cancel_idle_jobs(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::every(SWEEP_INTERVAL).until(&stop);
        while ticker.tick().await {
            self.jobs.lock().retain(|_, job| {
                job.idle_sweeps += 1;
                job.idle_sweeps <= MAX_IDLE_SWEEPS
            });
        }
        self.jobs.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use arustio_types::access::Authority;
    use arustio_types::{BlockSize, ContentId};

    use super::*;

    /// Starts a reader's job for the block `index`. Returns `None` if `user` is at its limit.
    async fn start(link: &LoaderLink, user: &str, index: u64, request_id: u64) -> Option<JobId> {
        let job = LoaderJob {
            key: BlockKey {
                content: ContentId::new(1),
                size: BlockSize::DEFAULT,
                index,
            },
            hint: None,
            request: LoadRequest {
                id: request_id,
                order: "signed".into(),
                for_reader: true,
                ..LoadRequest::default()
            },
            order: None,
        };
        let id = JobId::new(job.key, &job.request);
        let permit = link
            .admit(UserKey::new(Authority::User, user), UserClass::Ordinary)
            .await?;
        link.start(job, permit).unwrap();
        Some(id)
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_without_polls_is_canceled_but_not_because_the_node_has_stalled() {
        let link = Arc::new(LoaderLink::default());
        link.run
            .get_or_init(|| Box::new(|_, _, _| Box::pin(std::future::pending())));
        tokio::spawn(Arc::clone(&link).cancel_idle_jobs(CancellationToken::new()));
        start(&link, "ann", 0, 1).await.unwrap();
        tokio::time::advance(60 * SWEEP_INTERVAL).await;
        for (sweeps, jobs) in [(2, 1), (MAX_IDLE_SWEEPS, 0)] {
            tokio::time::sleep(sweeps * SWEEP_INTERVAL).await;
            assert_eq!(link.jobs.lock().len(), jobs);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_a_job_and_one_user_cannot_take_all_jobs() {
        let link = LoaderLink::default();
        let runs = AtomicU64::new(0);
        link.run.get_or_init(|| {
            Box::new(move |_, _, _| {
                let store_requests = runs.fetch_add(1, Ordering::Relaxed) + 1;
                Box::pin(async move {
                    LoadResult {
                        store_requests,
                        ..LoadResult::default()
                    }
                })
            })
        });
        let first = start(&link, "ann", 0, 1).await.unwrap();
        let second = start(&link, "bob", 0, 2).await.unwrap();
        let results = tokio::try_join!(link.poll(first, 1), link.poll(second, 2)).unwrap();
        assert_eq!(results.0.unwrap().store_requests, 1);
        assert_eq!(results.1.unwrap().store_requests, 0);

        let limit = MAX_JOBS_PER_USER;
        for index in 0..limit {
            start(&link, "ann", index, 3).await.unwrap();
        }
        assert_eq!(start(&link, "ann", limit, 3).await, None);
        start(&link, "bob", limit, 4).await.unwrap();
        link.poll(first, 3).await.unwrap().unwrap();
        start(&link, "ann", limit + 1, 3).await.unwrap();
    }
}
