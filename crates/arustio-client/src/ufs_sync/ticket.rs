//! The turn to look at something, given back whatever happens to who has it.
//!
//! A look may be dropped at any point: a listing of which only the first names were
//! wanted, a call with a timeout. Others wait for its turn, so it is given back then, too,
//! as one that brought nothing. As long as it is held, the service is told so: the turn of a
//! client that is killed or cut off passes on within seconds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_types::LogIndex;
use arustio_types::meta::sync::{SyncCompletion, SyncRequest, SyncTarget};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::metadata::MetadataClient;
use crate::tasks::ClientTasks;

/// What a turn is given back with.
#[derive(Debug)]
pub(crate) struct Ticket {
    /// Read before the store is asked.
    pub(crate) seen: LogIndex,
    /// When the turn was asked for.
    pub(crate) began: Instant,
    /// `None`: nobody waits for it.
    pub(super) held: Option<SyncTicketGuard>,
}

/// How often the service is told that a turn is still needed.
const KEEP_EVERY: Duration = Duration::from_secs(1);

/// A turn that others wait for.
#[derive(Debug)]
pub(super) struct SyncTicketGuard {
    metadata: Arc<dyn MetadataClient>,
    tasks: ClientTasks,
    target: SyncTarget,
    number: u64,
    paused: PausedFlag,
    _keep: AbortOnDropHandle<()>,
}

/// The flag of [`Ticket::yield_while`], shared with the task that renews the lock.
type PausedFlag = Arc<OnceLock<Arc<AtomicBool>>>;

impl Ticket {
    /// Lets another client take over the sync lock while `paused` is set. The flag is sampled with
    /// each renewal, so short pauses rarely count, and a takeover only costs a second listing.
    pub(crate) fn yield_while(&self, paused: &Arc<AtomicBool>) {
        if let Some(held) = &self.held {
            held.paused.get_or_init(|| Arc::clone(paused));
        }
    }

    /// Returns the request that renews the sync lock after a pause, or `None` if no lock is held.
    pub(crate) fn renewal(&self) -> Option<SyncRequest> {
        self.held.as_ref().map(|held| SyncRequest {
            target: held.target.clone(),
            max_age: Some(Duration::ZERO),
            keep: Some(held.number),
            paused: false,
        })
    }

    /// Gives the turn back; `complete` says that the look was, and is merged.
    pub(crate) async fn give_back(self, complete: bool) {
        let below = Vec::new();
        self.give_back_after(SyncCompletion { complete, below })
            .await;
    }

    /// Gives the turn back, and says what was looked at.
    pub(crate) async fn give_back_after(mut self, looked: SyncCompletion) {
        if let Some(held) = &self.held {
            held.give_back(looked).await;
        }
        self.held = None;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // Where no runtime is left the turn expires by itself.
        if let Some(held) = self.held.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            let tasks = held.tasks.clone();
            tasks.lingering(async move { held.give_back(SyncCompletion::default()).await });
        }
    }
}

impl SyncTicketGuard {
    pub(super) fn new(
        metadata: Arc<dyn MetadataClient>,
        tasks: ClientTasks,
        target: SyncTarget,
        number: u64,
    ) -> Self {
        let paused = PausedFlag::default();
        let keep = keep(
            Arc::clone(&metadata),
            target.clone(),
            number,
            Arc::clone(&paused),
        );
        Self {
            metadata,
            tasks,
            target,
            number,
            paused,
            _keep: AbortOnDropHandle::new(tokio::spawn(keep)),
        }
    }

    async fn give_back(&self, looked: SyncCompletion) {
        let target = self.target.clone();
        if let Err(error) = self.metadata.end_sync(target, self.number, looked).await {
            tracing::debug!(%error, "a turn to look could not be given back");
        }
    }
}

/// Tells the service again and again that a turn is still needed.
async fn keep(
    metadata: Arc<dyn MetadataClient>,
    target: SyncTarget,
    number: u64,
    paused: PausedFlag,
) {
    loop {
        tokio::time::sleep(KEEP_EVERY).await;
        let request = SyncRequest {
            target: target.clone(),
            max_age: Some(Duration::ZERO),
            keep: Some(number),
            paused: paused
                .get()
                .is_some_and(|flag| flag.load(Ordering::Relaxed)),
        };
        if let Err(error) = metadata.begin_sync(request).await {
            tracing::debug!(%error, "a turn to look could not be kept");
        }
    }
}
