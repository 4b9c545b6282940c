//! Reports the files that this client opens, from which the leader determines bulk use.
//!
//! An open that has to check the store is reported immediately, which is cheap next to that check. The
//! opens of files in bulk use only have to keep them there, so a random sample of them suffices.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_types::meta::FileStatus;
use arustio_types::meta::bulk::{FileClass, MAX_REPORTED_OPENS};
use arustio_types::{FsPath, MountId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time that one sample covers. The leader's demand window grows by 0.6 s with each range of a
/// data set, so a single client reports about 15 files of each range within it.
const SAMPLE_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of files that wait to be reported. Further ones are dropped.
const MAX_QUEUED_FILES: usize = 4 * MAX_REPORTED_OPENS;

type OpenedFile = (MountId, FsPath);

/// Sends the reports, one at a time.
#[derive(Debug)]
pub(crate) struct OpenReporter {
    metadata: Arc<dyn MetadataClient>,
    tasks: ClientTasks,
    entropy: Arc<Entropy>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    queue: Vec<OpenedFile>,
    is_sending: bool,
    /// A uniform sample of the `sampled_opens` in bulk use since `sample_started`.
    sample: Vec<OpenedFile>,
    sampled_opens: u64,
    sample_started: Instant,
}

impl OpenReporter {
    pub(super) fn new(
        metadata: Arc<dyn MetadataClient>,
        tasks: ClientTasks,
        entropy: Arc<Entropy>,
    ) -> Arc<Self> {
        let state = Mutex::new(State {
            queue: Vec::new(),
            is_sending: false,
            sample: Vec::new(),
            sampled_opens: 0,
            sample_started: Instant::now(),
        });
        Arc::new(Self {
            metadata,
            tasks,
            entropy,
            state,
        })
    }

    /// Records that an application has opened `file`, which is the result of a lookup.
    pub(crate) fn record(self: &Arc<Self>, file: &FileStatus) {
        let (Some(mount), Some(freshness), Some(name)) =
            (file.mount, file.freshness, file.path.name())
        else {
            return;
        };
        if file.is_dir() || freshness.extended_interval.is_none() || FileClass::of(name).is_none() {
            return;
        }
        let opened = || (mount, file.path.clone());
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if freshness.bulk.includes(name) {
            state.sampled_opens += 1;
            if state.sample.len() < MAX_REPORTED_OPENS {
                state.sample.push(opened());
            } else {
                let slot = self.entropy.bits() as u64 % state.sampled_opens;
                if let Some(replaced) = state.sample.get_mut(slot as usize) {
                    *replaced = opened();
                }
            }
            if state.sample_started.elapsed() >= SAMPLE_PERIOD {
                state.queue.append(&mut state.sample);
                state.sampled_opens = 0;
                state.sample_started = Instant::now();
            }
        } else {
            state.queue.push(opened());
        }
        state.queue.truncate(MAX_QUEUED_FILES);
        if !state.queue.is_empty() && !std::mem::replace(&mut state.is_sending, true) {
            drop(guard);
            self.tasks.background(Arc::clone(self).send_queue());
        }
    }

    async fn send_queue(self: Arc<Self>) {
        loop {
            let files: Vec<_> = {
                let mut state = self.state.lock();
                let count = state.queue.len().min(MAX_REPORTED_OPENS);
                if count == 0 {
                    state.is_sending = false;
                    return;
                }
                state.queue.drain(..count).collect()
            };
            if let Err(error) = self.metadata.report_opens(files).await {
                // That only causes more checks of the store.
                tracing::debug!(%error, "failed to report opened files");
            }
        }
    }
}
