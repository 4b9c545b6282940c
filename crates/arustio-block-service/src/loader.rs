//! Connects a block node to its loader, which the server supplies (ADR 0097).
//!
//! A job runs in its own task, and its client polls it with short requests. A slow store therefore
//! never makes the node appear silent, and a job ends soon after its client has.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_proto::loader::{LoaderContext, LoaderJob};
use arustio_proto::node::v1::{DrainProgress, HeartbeatResponse, LoadResult};
use arustio_service::tasks::Ticker;
use arustio_types::cluster::ClusterView;
use arustio_types::{BlockKey, ErrorKind, NodeId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// How long a request waits for its job. It is well below the silence after which clients consider
/// a node dead.
const POLL_WAIT: Duration = Duration::from_millis(500);
/// A job that has not been polled for this long is canceled, which releases its fill leases.
const JOB_IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of jobs, most of which wait for the loader. Each load sends a node up to 16.
const MAX_JOBS: usize = 2048;

/// A callback that runs one job of a node's loader. Dropping the future cancels the job.
pub type LoaderFn = Box<dyn Fn(LoaderJob) -> BoxFuture<'static, LoadResult> + Send + Sync>;

/// A job's first block, for which each request is authorized, and the ID that its client chose.
type JobId = (BlockKey, u64);

/// The state that a block node shares with its loader.
#[derive(Default, derive_more::Debug)]
#[debug("LoaderLink {{ .. }}")]
pub(crate) struct LoaderLink {
    pub(crate) run: OnceLock<LoaderFn>,
    pub(crate) context: watch::Sender<LoaderContext>,
    pub(crate) drain: Mutex<Option<DrainProgress>>,
    jobs: Mutex<HashMap<JobId, RunningJob>>,
}

struct RunningJob {
    result: watch::Receiver<Option<LoadResult>>,
    polled_at: Instant,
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

    /// Starts `job`. Fails if the node has no loader or too many jobs.
    pub(crate) fn start(&self, job: LoaderJob) -> Result<(), Failure> {
        let unavailable = |message| Failure::new(ErrorKind::Unavailable, message);
        let run = self
            .run
            .get()
            .ok_or_else(|| unavailable("the node's loader is not running"))?;
        let mut jobs = self.jobs.lock();
        if jobs.len() >= MAX_JOBS {
            return Err(unavailable(
                "the node's loader has too many jobs; retry later",
            ));
        }
        jobs.entry((job.key, job.request.id)).or_insert_with(|| {
            let (sender, result) = watch::channel(None);
            let work = run(job);
            let task = tokio::spawn(async move {
                sender.send_replace(Some(work.await));
            });
            RunningJob {
                result,
                polled_at: Instant::now(),
                _task: AbortOnDropHandle::new(task),
            }
        });
        Ok(())
    }

    /// Waits briefly for the result of a job. Returns `None` if the client must send its request
    /// again.
    pub(crate) async fn poll(&self, id: JobId) -> Result<Option<LoadResult>, Failure> {
        let result = self.jobs.lock().get_mut(&id).map(|job| {
            job.polled_at = Instant::now();
            job.result.clone()
        });
        let Some(mut result) = result else {
            return Ok(None);
        };
        let Ok(ended) = timeout(POLL_WAIT, result.wait_for(Option::is_some)).await else {
            return Ok(None);
        };
        self.jobs.lock().remove(&id);
        let aborted = |_| Failure::new(ErrorKind::Unavailable, "the loader's job was aborted");
        Ok(ended.map_err(aborted)?.clone())
    }

    /// Cancels the jobs that no client polls, and all jobs when `stop` is canceled.
    pub(crate) async fn cancel_idle_jobs(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::every(JOB_IDLE_TIMEOUT / 4).until(&stop);
        while ticker.tick().await {
            self.jobs
                .lock()
                .retain(|_, job| job.polled_at.elapsed() < JOB_IDLE_TIMEOUT);
        }
        self.jobs.lock().clear();
    }
}
