//! Derives the pinned content IDs from the pins and the namespace, while this server is the leader.
//!
//! The job walks each pinned tree again after the state has changed, so a pin follows files that
//! are replaced, added or deleted. It reads one page at a time, and never contacts a store.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::error::StateMachineError;
use arustio_meta::namespace::Namespace;
use arustio_meta::state_machine::StateMachine as _;
use arustio_meta::store::RaftRole;
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_service::tasks::{Tick, Ticker};
use arustio_types::meta::pin::{MAX_PINNED_FILES, Pin};
use arustio_types::meta::query::MAX_LIST_ENTRIES;
use arustio_types::meta::{Consistency, FileStatus, Query, QueryResponse};
use arustio_types::pinned::PinnedContents;
use arustio_types::{ContentId, LogIndex, SystemClock, Timestamp, WallClock as _};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::block_nodes::cache_policy::{PolicyPublisher, ResolvedPolicy};
use crate::deferred::Deferred;
use crate::node::MetadataNode;

/// The minimum time between walks, unless a pin or a quota has changed.
const MIN_WALK_INTERVAL: Duration = Duration::from_millis(500);
/// The time between walks as a multiple of their duration, which limits their share of a core.
const WALK_INTERVAL_FACTOR: u32 = 20;

/// Keeps the leader's cache policy up to date until `stop` is canceled.
pub(crate) async fn run(deferred: Arc<Deferred<MetadataNode>>, stop: CancellationToken) {
    let Some(node) = stop.run_until_cancelled(deferred.wait()).await else {
        return;
    };
    let mut resolved_at = None;
    let mut next_expiry = None::<Timestamp>;
    let mut ticker = Ticker::every(MIN_WALK_INTERVAL).starting_now().until(&stop);
    while let Some(tick) = ticker.tick_or(node.cache_policy.changed.notified()).await {
        let status = node.store.status();
        let position = Some((status.term, status.applied));
        let has_expired = next_expiry.is_some_and(|expiry| expiry <= SystemClock.now());
        if status.role != RaftRole::Leader {
            node.cache_policy.clear();
            resolved_at = None;
        } else if resolved_at != position || has_expired || tick == Tick::Event {
            resolved_at = None;
            let resolved = resolve(&node.store, &node.cache_policy, &stop);
            match stop.run_until_cancelled(resolved).await {
                Some(Ok((policy, elapsed))) => {
                    resolved_at = position;
                    next_expiry = policy.pins.iter().filter_map(|(pin, _)| pin.expires).min();
                    ticker.set_delay(MIN_WALK_INTERVAL.max(elapsed * WALK_INTERVAL_FACTOR));
                    node.cache_policy.publish(status.term, policy);
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "failed to resolve the pins; will retry")
                }
                None => {}
            }
        }
    }
}

/// Updates the quotas and the audited mounts of `publisher`. Returns the current pins, and how long
/// the walk of their trees took.
async fn resolve(
    store: &Arc<Consensus<Namespace>>,
    publisher: &PolicyPublisher,
    stop: &CancellationToken,
) -> Result<(ResolvedPolicy, Duration), Box<dyn Error + Send + Sync>> {
    // A new leader's state may lack committed pins until a linearizable read has succeeded.
    let response = store
        .query(Query::Pins, Consistency::Linearizable.into())
        .await?;
    let QueryResponse::Pins(statuses) = response else {
        return Err(format!("unexpected response {response:?}").into());
    };
    publisher.update_quotas(|| store.with_state(Namespace::cache_quotas))?;
    *publisher.audited_mounts.lock() = store.with_state(Namespace::audited_mounts)?;
    let store = Arc::clone(store);
    let stop_walk = stop.clone();
    let now = SystemClock.now();
    let walk = move || {
        let started = Instant::now();
        let mut contents = Vec::new();
        let mut pins = Vec::new();
        for pin in statuses.into_iter().map(|status| status.pin) {
            if !pin.is_expired(now) {
                let files = PinnedFiles::collect(&store, &pin, &stop_walk)?;
                let unprotected_bytes = files.select(&pin, &mut contents);
                pins.push((pin, unprotected_bytes));
            }
        }
        let policy = ResolvedPolicy {
            contents: PinnedContents::new(contents),
            pins,
        };
        Ok::<_, StateMachineError>((policy, started.elapsed()))
    };
    let resolved = tokio::task::spawn_blocking(walk).await??;
    if stop.is_cancelled() {
        return Err("the server is stopping".into());
    }
    Ok(resolved)
}

/// The non-empty files under one pin.
#[derive(Debug, Default)]
struct PinnedFiles {
    /// The log index of each file's last change, its ID in [`PinnedContents`] and its size in bytes.
    files: Vec<(LogIndex, ContentId, u64)>,
    total_bytes: u64,
}

impl PinnedFiles {
    /// Walks the tree of `pin`. The result is incomplete if `stop` is canceled.
    fn collect(
        store: &Consensus<Namespace>,
        pin: &Pin,
        stop: &CancellationToken,
    ) -> Result<Self, StateMachineError> {
        let query = |query| store.with_state(|state| state.query(query));
        let mut found = Self::default();
        let stat = Query::Stat {
            path: pin.path.clone(),
            guards: Vec::new(),
            headers: false,
        };
        if let QueryResponse::Status(status) = query(stat)? {
            found.add(pin, &status);
        }
        // Subdirectories are visited before their parent's next page, which bounds this stack.
        let mut pages = vec![(pin.path.clone(), None)];
        while let Some((path, after)) = pages.pop().filter(|_| !stop.is_cancelled()) {
            let list = Query::List {
                path,
                after,
                limit: MAX_LIST_ENTRIES,
                guards: Vec::new(),
            };
            let QueryResponse::Page(page) = query(list)? else {
                continue;
            };
            pages.extend(page.next.map(|next| (page.dir.path, Some(next))));
            for status in page.entries {
                if !status.is_dir() {
                    found.add(pin, &status);
                } else if status.mount == Some(pin.mount) {
                    pages.push((status.path, None));
                }
            }
        }
        Ok(found)
    }

    fn add(&mut self, pin: &Pin, file: &FileStatus) {
        let is_cacheable = file.size > 0 && file.mount == Some(pin.mount);
        let Some(content) = file.content_id().filter(|_| is_cacheable) else {
            return;
        };
        self.total_bytes = self.total_bytes.saturating_add(file.size);
        let id = PinnedContents::id_of(content, file.block_size);
        self.files.push((file.changed_at, id, file.size));
        // Bounds the memory for a tree that has grown far beyond its reservation.
        if self.files.len() as u64 >= 2 * MAX_PINNED_FILES {
            self.files.sort_unstable();
            self.files.truncate(MAX_PINNED_FILES as usize);
        }
    }

    /// Appends the files that fit in the reservation of `pin` to `contents`, and returns the size
    /// of the others in bytes. Older files come first, so that new ones never displace them.
    fn select(mut self, pin: &Pin, contents: &mut Vec<ContentId>) -> u64 {
        self.files.sort_unstable();
        let mut files = 0;
        let mut bytes = 0;
        for (_, content, size) in self.files {
            if files < pin.files && size <= pin.bytes - bytes {
                (files, bytes) = (files + 1, bytes + size);
                contents.push(content);
            }
        }
        self.total_bytes - bytes
    }
}
