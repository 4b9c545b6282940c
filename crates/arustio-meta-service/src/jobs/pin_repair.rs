//! Keeps pinned data cached on its owners, while this server is the leader.
//!
//! The job checks each pin periodically and after a change of the block nodes, and has the loaders
//! fetch what is missing. No data passes through this server. Three rules bound the traffic: a node
//! that is briefly down keeps its blocks, a pin that no longer fits is not repaired, and a pin that
//! keeps losing data is repaired with exponential backoff.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{Client, ClientConfig, FileSystem as _, Freshness, FsError, ListOptions};
use arustio_meta::MetadataStore as _;
use arustio_proto::admin::v1::IncompletePin;
use arustio_service::tasks::Ticker;
use arustio_types::cluster::ClusterView;
use arustio_types::meta::FileStatus;
use arustio_types::meta::pin::Pin;
use arustio_types::pinned::PinnedContents;
use arustio_types::{Backoff, BlockKey, ByteSize, ErrorKind, LogIndex, NodeId};
use futures::TryStreamExt as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::block_nodes::cache_policy::{pin_capacity, protected_capacity, weights_of};
use crate::deferred::Deferred;
use crate::node::{MetadataNode, is_leader};
use crate::own_client::OwnClient;
use crate::rpc::node::registered_view;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node that is down keeps its blocks, and the minimum time between two checks of a pin,
/// as a multiple of `metadata.nodes.expiry`. By default, repair starts 40 s after a crash.
const EXPIRY_FACTOR: u32 = 3;
/// The time between checks as a multiple of their duration, which limits their share of a core.
const CHECK_INTERVAL_FACTOR: u32 = 10;
/// The maximum delay after a repair that transferred data.
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(3600);
/// The maximum delay after a repair that transferred nothing, as during an outage of the store.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);
/// The number of files that are checked with one request to each node.
const MAX_BATCH_FILES: usize = 4096;

/// Repairs pins until `stop` is canceled.
pub(crate) async fn run(
    deferred: Arc<Deferred<MetadataNode>>,
    own_client: OwnClient,
    stop: CancellationToken,
) {
    let Some(node) = stop.run_until_cancelled(deferred.wait()).await else {
        return;
    };
    let interval = node.liveness.expiry().saturating_mul(EXPIRY_FACTOR);
    let mut job = PinRepair {
        node,
        own_client,
        interval,
        client: None,
        weights: BTreeMap::new(),
        schedules: HashMap::new(),
    };
    let (sender, mut inputs) = watch::channel(Inputs::default());
    let rounds = async {
        let mut ticker = Ticker::every(POLL_INTERVAL);
        while ticker.tick().await {
            let current = inputs.borrow_and_update().clone();
            // A round can take hours, and the next one continues where it was canceled.
            tokio::select! {
                () = Box::pin(job.round(&current)) => {}
                _ = inputs.changed() => {}
            }
        }
    };
    tokio::select! {
        () = rounds => {}
        () = watch_inputs(node, interval, sender) => {}
        () = stop.cancelled() => {}
    }
    job.close_client().await;
}

/// What a round of repairs depends on. It is empty on a follower.
#[derive(Debug, Clone, Default, PartialEq)]
struct Inputs {
    /// The live nodes, and those that went down recently.
    view: ClusterView,
    /// The pins, oldest first.
    pins: Vec<Pin>,
}

async fn watch_inputs(node: &MetadataNode, grace: Duration, sender: watch::Sender<Inputs>) {
    let mut recent = RecentNodes::default();
    let mut ticker = Ticker::every(POLL_INTERVAL).starting_now();
    while ticker.tick().await {
        let mut inputs = Inputs::default();
        if let Ok(registered) = registered_view(&node.store).await
            && is_leader(node)
        {
            let live = node
                .liveness
                .live_view(node.store.status().term, registered.clone());
            inputs.view = recent.update(registered, &live, grace, Instant::now());
            (inputs.pins, _) = node.cache_policy.pins();
        }
        if *sender.borrow() != inputs {
            sender.send_replace(inputs);
        }
    }
}

/// When each block node was last live.
#[derive(Debug, Default)]
struct RecentNodes(HashMap<NodeId, Instant>);

impl RecentNodes {
    /// Returns the `registered` nodes that were live within `grace` before `now`.
    fn update(
        &mut self,
        registered: ClusterView,
        live: &ClusterView,
        grace: Duration,
        now: Instant,
    ) -> ClusterView {
        self.0.retain(|_, live_at| now - *live_at < grace);
        self.0.extend(live.nodes.iter().map(|node| (node.id, now)));
        let mut nodes = registered.nodes;
        nodes.retain(|node| self.0.contains_key(&node.id));
        ClusterView { epoch: 0, nodes }
    }
}

/// When a pin is checked next.
#[derive(Debug, Clone, Copy)]
struct Schedule {
    due: Instant,
    /// The number of consecutive checks that found data missing.
    losses: u32,
}

/// The result of checking and repairing one pin.
#[derive(Debug, Default)]
struct CheckResult {
    missing_bytes: u64,
    restored_bytes: u64,
    /// The first error that prevented a check or a repair.
    error: Option<FsError>,
}

impl Schedule {
    /// Returns the schedule that follows a check, which took `elapsed` and ended at `now`.
    fn after(
        self,
        result: &CheckResult,
        elapsed: Duration,
        interval: Duration,
        now: Instant,
    ) -> Self {
        let (delay, losses) = if result.missing_bytes == 0 {
            (elapsed * CHECK_INTERVAL_FACTOR, 0)
        } else {
            let max = if result.restored_bytes > 0 {
                MAX_RELOAD_DELAY
            } else {
                MAX_RETRY_DELAY
            };
            let backoff = Backoff {
                initial: interval,
                max,
            };
            (backoff.delay(self.losses), self.losses.saturating_add(1))
        };
        Self {
            due: now + delay.max(interval),
            losses,
        }
    }
}

struct PinRepair<'a> {
    node: &'a MetadataNode,
    own_client: OwnClient,
    interval: Duration,
    /// Connected only while there are pins.
    client: Option<Client>,
    /// The weights of the nodes in the previous round.
    weights: BTreeMap<u64, u32>,
    /// The schedule of each pin, by its log index.
    schedules: HashMap<LogIndex, Schedule>,
}

impl PinRepair<'_> {
    /// Checks and repairs the pins that are due. Cancel safe.
    async fn round(&mut self, inputs: &Inputs) {
        self.update_schedules(inputs);
        if inputs.pins.is_empty() {
            self.close_client().await;
        } else {
            let heartbeats = self
                .node
                .liveness
                .last_heartbeats(self.node.store.status().term);
            // A new leader has no capacity for a node that has been down since its election.
            let capacity = pin_capacity(&inputs.view, |id| Some(&heartbeats.get(&id)?.tiers[..]));
            let Some(mut free_bytes) = capacity.map(protected_capacity) else {
                return;
            };
            // A drain needs these findings before the repairs end.
            let mut fitting = Vec::new();
            for pin in &inputs.pins {
                if let Some(rest) = free_bytes.checked_sub(pin.bytes) {
                    free_bytes = rest;
                    fitting.push(pin);
                } else {
                    self.report_no_space(pin, free_bytes);
                }
            }
            for pin in fitting {
                self.repair_if_due(pin, &inputs.view).await;
            }
        }
        // The previous owners may have the only copies of an incomplete pin.
        if self.node.cache_policy.incomplete_pins().is_empty() {
            self.node.cache_policy.set_repaired(&inputs.view);
        }
    }

    /// Schedules new pins, and makes all pins due if the owners of blocks have changed.
    fn update_schedules(&mut self, inputs: &Inputs) {
        let now = Instant::now();
        let previous_weights = std::mem::replace(&mut self.weights, weights_of(&inputs.view));
        // In its first round, the job cannot know which of several nodes had the blocks before.
        let is_first_node = previous_weights.is_empty() && self.weights.len() == 1;
        let has_new_owners = !is_first_node && previous_weights != self.weights;
        let previous = std::mem::take(&mut self.schedules);
        for pin in &inputs.pins {
            let mut schedule = previous.get(&pin.changed_at).copied().unwrap_or(Schedule {
                due: now + self.interval,
                losses: 0,
            });
            if has_new_owners {
                schedule.due = now;
                schedule.losses = 0;
            }
            self.schedules.insert(pin.changed_at, schedule);
        }
    }

    async fn repair_if_due(&mut self, pin: &Pin, view: &ClusterView) {
        let started = Instant::now();
        let schedule = self.schedules.get(&pin.changed_at).copied();
        let Some(schedule) = schedule.filter(|schedule| schedule.due <= started) else {
            return;
        };
        let mut result = CheckResult::default();
        if let Err(error) = self.repair(pin, view, schedule, &mut result).await
            // A pin outlasts the deletion of its path.
            && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
        {
            result.error = Some(error);
        }
        if result.restored_bytes > 0 {
            tracing::info!(path = %pin.path, bytes = result.restored_bytes, "loaded missing blocks of a pin");
        }
        let missing = ByteSize(result.missing_bytes - result.restored_bytes).human();
        let reason = result
            .error
            .as_ref()
            .map(|error| match result.missing_bytes {
                0 => format!("it cannot be checked: {}", error.message()),
                _ => format!("{missing} cannot be loaded: {}", error.message()),
            });
        self.report(pin, reason);
        let next = schedule.after(&result, started.elapsed(), self.interval, Instant::now());
        self.schedules.insert(pin.changed_at, next);
    }

    async fn repair(
        &mut self,
        pin: &Pin,
        view: &ClusterView,
        schedule: Schedule,
        result: &mut CheckResult,
    ) -> Result<(), FsError> {
        let client = self.client().await?;
        let repair = client.start_repair(view.clone()).await?;
        let (_, contents) = self.node.cache_policy.pins();
        let options = ListOptions::new()
            .recursive(true)
            .freshness(Freshness::StaleOk)
            .skip_mounts(true);
        let mut batches = client.list(&pin.path, options).try_chunks(MAX_BATCH_FILES);
        while let Some(mut files) = batches.try_next().await.map_err(|error| error.1)? {
            files.retain(|file| is_protected(file, &contents));
            let lost = repair.find_lost(files).await;
            result.error = result
                .error
                .take()
                .or(self.check_reachable(&lost.unreachable).await.err());
            if lost.bytes() == 0 {
                continue;
            }
            if result.missing_bytes == 0 && schedule.losses == 0 {
                self.report(pin, Some("the missing blocks are being loaded".to_owned()));
            }
            result.missing_bytes += lost.bytes();
            let (restored_bytes, error) = repair.restore(lost).await;
            result.restored_bytes += restored_bytes;
            result.error = result.error.take().or(error);
        }
        Ok(())
    }

    /// Fails if one of the `unreachable` nodes is live. Health already reports the others as down.
    async fn check_reachable(&self, unreachable: &BTreeSet<NodeId>) -> Result<(), FsError> {
        let Ok((_, live)) = self.node.live_view().await else {
            return Ok(());
        };
        let Some(node) = live
            .nodes
            .iter()
            .find(|node| unreachable.contains(&node.id))
        else {
            return Ok(());
        };
        let address = node.data.frames.as_ref().unwrap_or(&node.address);
        let message = format!(
            "the leader cannot reach block node {} at {address}",
            node.id
        );
        Err(FsError::new(ErrorKind::Unavailable, message))
    }

    fn report(&self, pin: &Pin, reason: Option<String>) {
        let finding = reason.map(|reason| IncompletePin {
            path: pin.path.to_string(),
            exceeds_capacity: false,
            reason,
        });
        self.node.cache_policy.set_incomplete(pin, finding);
    }

    fn report_no_space(&self, pin: &Pin, free_bytes: u64) {
        let finding = IncompletePin {
            path: pin.path.to_string(),
            exceeds_capacity: true,
            reason: format!(
                "it needs {}, and {} is left for it",
                ByteSize(pin.bytes).human(),
                ByteSize(free_bytes).human()
            ),
        };
        self.node.cache_policy.set_incomplete(pin, Some(finding));
    }

    async fn client(&mut self) -> Result<Client, FsError> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let connect = self
            .own_client
            .connect(ClientConfig::new(), &self.node.allowed_stores);
        Ok(self.client.insert(connect.await?).clone())
    }

    async fn close_client(&mut self) {
        if let Some(client) = self.client.take()
            && let Err(error) = client.close().await
        {
            tracing::debug!("failed to close the client that repairs pins: {error}");
        }
    }
}

/// Returns whether `file` is within the reservation of its pin.
fn is_protected(file: &FileStatus, contents: &PinnedContents) -> bool {
    let first_block = |content| BlockKey {
        content,
        size: file.block_size,
        index: 0,
    };
    file.content_id()
        .is_some_and(|content| contents.contains(first_block(content)))
}

#[cfg(test)]
mod tests {
    use arustio_types::cluster::{DataEndpoints, NodeInfo};

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(30);

    fn view(ids: &[u64]) -> ClusterView {
        let node = |id: &u64| NodeInfo {
            id: NodeId::new(*id),
            address: String::new(),
            weight: 100,
            draining: false,
            data: DataEndpoints::default(),
        };
        ClusterView {
            epoch: 0,
            nodes: ids.iter().map(node).collect(),
        }
    }

    #[test]
    fn a_flapping_node_keeps_its_blocks_and_does_not_delay_the_repair_of_a_lost_one() {
        let mut recent = RecentNodes::default();
        let start = Instant::now();
        let all = view(&[1, 2, 3]);
        recent.update(all.clone(), &all, INTERVAL, start);
        for seconds in 1..300 {
            let live = view(if seconds % 20 == 0 { &[1, 2] } else { &[1] });
            let now = start + Duration::from_secs(seconds);
            let expected = view(if seconds < 30 { &[1, 2, 3] } else { &[1, 2] });
            assert_eq!(recent.update(all.clone(), &live, INTERVAL, now), expected);
        }
    }

    #[test]
    fn a_pin_that_keeps_losing_data_is_reloaded_about_once_an_hour() {
        let start = Instant::now();
        let mut schedule = Schedule {
            due: start,
            losses: 0,
        };
        let reloaded = CheckResult {
            missing_bytes: 1,
            restored_bytes: 1,
            error: None,
        };
        for _ in 0..31 {
            schedule = schedule.after(&reloaded, Duration::ZERO, INTERVAL, schedule.due);
        }
        assert!(schedule.due - start > 24 * MAX_RELOAD_DELAY);
        let complete = schedule.after(&CheckResult::default(), Duration::ZERO, INTERVAL, start);
        assert_eq!((complete.due, complete.losses), (start + INTERVAL, 0));
    }
}
