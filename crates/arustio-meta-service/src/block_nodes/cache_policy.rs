//! Distributes pins and quotas to block nodes in heartbeat responses.
//!
//! This is soft state of the leader, which `pin_resolver` derives from the replicated state. A
//! policy is valid only in the term in which it was derived.
//!
//! Lock order: `state`, then `quotas`, then `audited_mounts` or the state machine.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use arustio_proto::admin::v1::IncompletePin;
use arustio_proto::node::v1::{CachePolicy, PinProgress, TierUsage};
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::meta::pin::{Pin, PinStatus};
use arustio_types::pinned::PinnedContents;
use arustio_types::{BlockSize, ByteSize, LogIndex, MountId, NodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The share of the cache that pins may take. Nodes protect up to 90%, which leaves a margin for
/// uneven placement and for the blocks of a failed node.
const MAX_PINNED_PERCENT: u128 = 75;
/// The share of its capacity that a node protects.
const MAX_PROTECTED_PERCENT: u128 = 90;
/// The share of the free and idle space that a prefetched data set may take. The rest is a margin
/// for uneven placement.
const MAX_PREFETCHED_PERCENT: u128 = 90;
/// On disk, each block has a header of one page, and is padded to whole pages.
const PAGE_BYTES: u64 = 4096;
/// The approximate size of a block's entry in the memory tier.
const MEMORY_ENTRY_BYTES: u64 = 600;
/// The number of content IDs per heartbeat response: 1 MiB, well within the gRPC message limit.
const MAX_IDS_PER_PAGE: usize = 1 << 16;

/// The pins that the block nodes must enforce.
#[derive(Debug, Default)]
pub(crate) struct ResolvedPolicy {
    pub(crate) contents: PinnedContents,
    /// Each pin, with the bytes under its path that do not fit in its reservation.
    pub(crate) pins: Vec<(Pin, u64)>,
}

/// The leader's current policy, and how far each block node has applied it.
#[derive(Debug, Default)]
pub(crate) struct PolicyPublisher {
    state: Mutex<State>,
    /// Each mount's quota. It is separate from `state`, so that a change does not wait for a walk
    /// of the pinned trees.
    quotas: Mutex<Vec<(MountId, ByteSize)>>,
    /// The mounts whose reads block nodes record in their audit logs.
    pub(crate) audited_mounts: Mutex<Vec<MountId>>,
    /// Notified when a pin or a quota has changed.
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The Raft term in which the policy was derived, or 0 if there is no policy.
    term: u64,
    policy: ResolvedPolicy,
    /// A hash of the pinned contents, so that a new leader does not send the same list again.
    version: u64,
    /// A counter that, unlike `version`, orders the lists.
    generation: u64,
    /// The first generation that includes each pin, by the log index of the pin.
    pin_generations: HashMap<LogIndex, u64>,
    /// The latest generation that each node has applied.
    node_generations: HashMap<NodeId, u64>,
    /// The version of the quotas that each node enforces. A node has no entry from when it is sent
    /// other quotas until it acknowledges them.
    node_quota_versions: HashMap<NodeId, u64>,
    /// The weights of the nodes for which the pins were last repaired.
    repaired_weights: BTreeMap<u64, u32>,
    /// The findings of the repair job, by the log index of the pin.
    incomplete_pins: HashMap<LogIndex, IncompletePin>,
}

impl PolicyPublisher {
    /// Replaces the policy with one that was derived in `term`.
    pub(crate) fn publish(&self, term: u64, policy: ResolvedPolicy) {
        let version = version_of(policy.contents.as_slice());
        let mut state = self.state.lock();
        if state.term != term {
            *state = State {
                term,
                ..State::default()
            };
        }
        state.generation += u64::from(state.version != version);
        let first_generation = |(pin, _): &(Pin, u64)| {
            let known = state.pin_generations.get(&pin.changed_at);
            (pin.changed_at, known.copied().unwrap_or(state.generation))
        };
        state.pin_generations = policy.pins.iter().map(first_generation).collect();
        let State {
            incomplete_pins,
            pin_generations,
            ..
        } = &mut *state;
        incomplete_pins.retain(|pin, _| pin_generations.contains_key(pin));
        (state.version, state.policy) = (version, policy);
    }

    /// Replaces the quotas with the result of `read`. Calls are serialized, so that an older result
    /// never replaces a newer one.
    pub(crate) fn update_quotas<E>(
        &self,
        read: impl FnOnce() -> Result<Vec<(MountId, ByteSize)>, E>,
    ) -> Result<(), E> {
        let mut quotas = self.quotas.lock();
        *quotas = read()?;
        Ok(())
    }

    /// Drops the policy, because this server is not the leader.
    pub(crate) fn clear(&self) {
        *self.state.lock() = State::default();
    }

    /// Records a node's `progress`, and returns its part of the heartbeat response. Returns `None`
    /// if no policy has been derived in `term` yet. `view` has the live nodes.
    pub(crate) fn respond(
        &self,
        term: u64,
        node: NodeId,
        progress: PinProgress,
        view: &ClusterView,
    ) -> Option<CachePolicy> {
        let node = view.nodes.iter().find(|live| live.id == node)?;
        let mut state = self.state.lock();
        if state.term != term {
            return None;
        }
        if progress.applied_version == state.version {
            let generation = state.generation;
            state.node_generations.insert(node.id, generation);
        }
        let quotas = self.quotas.lock();
        let quota_version = version_of(quotas.as_slice());
        if progress.quota_version == quota_version {
            state.node_quota_versions.insert(node.id, quota_version);
        } else {
            state.node_quota_versions.remove(&node.id);
        }
        let contents = state.policy.contents.as_slice();
        let is_continued = progress.received_version == state.version;
        let offset = if is_continued {
            progress.received_count
        } else {
            0
        };
        let rest = contents
            .get(usize::try_from(offset).ok()?..)
            .unwrap_or_default();
        let ids = rest.iter().take(MAX_IDS_PER_PAGE);
        // A draining node keeps the share that it had, so that it can still serve its blocks.
        let own_extra = if node.draining { node.weight } else { 0 };
        let total_weight = (total_weight(view) + u128::from(own_extra)).max(1);
        let share = |(mount, quota): &(MountId, ByteSize)| {
            let share = u128::from(quota.get()) * u128::from(node.weight) / total_weight;
            (mount.get(), share as u64)
        };
        let mut weights = BTreeMap::new();
        let mut repaired_weights = BTreeMap::new();
        if !quotas.is_empty() || !contents.is_empty() {
            weights = weights_of(view);
            if weights != state.repaired_weights {
                repaired_weights.clone_from(&state.repaired_weights);
            }
        }
        Some(CachePolicy {
            node: node.id.get(),
            weights,
            repaired_weights,
            quota_version,
            audited_mounts: self
                .audited_mounts
                .lock()
                .iter()
                .map(|id| id.get())
                .collect(),
            quotas: quotas.iter().map(share).collect(),
            version: state.version,
            count: contents.len() as u64,
            offset,
            page: ids.flat_map(|id| id.get().to_be_bytes()).collect(),
        })
    }

    /// Returns the pins, oldest first, and the contents that they protect.
    pub(crate) fn pins(&self) -> (Vec<Pin>, PinnedContents) {
        let state = self.state.lock();
        let mut pins: Vec<Pin> = state
            .policy
            .pins
            .iter()
            .map(|(pin, _)| pin.clone())
            .collect();
        pins.sort_by_key(|pin| pin.changed_at);
        (pins, state.policy.contents.clone())
    }

    /// Records that the pins have been repaired for `view`, so that nodes release their old copies.
    pub(crate) fn set_repaired(&self, view: &ClusterView) {
        self.state.lock().repaired_weights = weights_of(view);
    }

    /// Records why `pin` is incomplete, or with `None` that it is complete.
    pub(crate) fn set_incomplete(&self, pin: &Pin, finding: Option<IncompletePin>) {
        let findings = &mut self.state.lock().incomplete_pins;
        match finding {
            Some(finding) => findings.insert(pin.changed_at, finding),
            None => findings.remove(&pin.changed_at),
        };
    }

    /// Returns the current pins that the repair job has found to be incomplete.
    pub(crate) fn incomplete_pins(&self) -> Vec<IncompletePin> {
        let state = self.state.lock();
        let pins = state.policy.pins.iter();
        pins.filter_map(|(pin, _)| state.incomplete_pins.get(&pin.changed_at).cloned())
            .collect()
    }

    /// Returns whether `node` has acknowledged the current quotas in `term`.
    pub(crate) fn has_current_quotas(&self, term: u64, node: NodeId) -> bool {
        let state = self.state.lock();
        let current = version_of(self.quotas.lock().as_slice());
        state.term == term && state.node_quota_versions.get(&node) == Some(&current)
    }

    /// Fills in what each pin protects, and whether all nodes in `view` have applied it.
    pub(crate) fn add_status(&self, term: u64, pins: &mut [PinStatus], view: &ClusterView) {
        let state = self.state.lock();
        if state.term != term {
            return;
        }
        let applied = view
            .nodes
            .iter()
            .map(|node| state.node_generations.get(&node.id));
        let applied_by_all = applied.min().unwrap_or(Some(&state.generation));
        for status in pins {
            let first = state.pin_generations.get(&status.pin.changed_at);
            status.active = first.is_some() && first <= applied_by_all;
            let resolved = state.policy.pins.iter().find(|(pin, _)| *pin == status.pin);
            status.unprotected_bytes = resolved.map_or(0, |(_, bytes)| *bytes);
        }
    }
}

/// Returns the bytes that all pins together may take, or `None` if `tiers_of` does not know a node.
pub(crate) fn pin_capacity<'a>(
    view: &ClusterView,
    tiers_of: impl Fn(NodeId) -> Option<&'a [TierUsage]>,
) -> Option<u64> {
    let slowest = |tiers: &[TierUsage]| tiers.last().map_or(0, |tier| tier.capacity);
    usable_bytes(view, tiers_of, slowest, MAX_PINNED_PERCENT)
}

/// The size of some files, and the space that they take in each tier. A file of 1 KiB takes eight
/// times its size on disk.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Footprint {
    pub(crate) file_bytes: u64,
    memory_bytes: u64,
    disk_bytes: u64,
}

impl Footprint {
    /// Adds a file of `size` bytes.
    pub(crate) fn add_file(&mut self, size: u64, block_size: BlockSize) {
        let blocks = size.div_ceil(block_size.bytes());
        let in_memory = size.saturating_add(blocks * MEMORY_ENTRY_BYTES);
        let on_disk = (size.div_ceil(PAGE_BYTES) + blocks).saturating_mul(PAGE_BYTES);
        self.file_bytes = self.file_bytes.saturating_add(size);
        self.memory_bytes = self.memory_bytes.saturating_add(in_memory);
        self.disk_bytes = self.disk_bytes.saturating_add(on_disk);
    }

    /// Returns the total size of similar files that fit in the free and idle space of `tier`.
    fn file_bytes_in(&self, tier: &TierUsage) -> u64 {
        let space = match tier.name.as_str() {
            "memory" => self.memory_bytes,
            _ => self.disk_bytes,
        };
        let bytes = u128::from(tier.spare) * u128::from(self.file_bytes) / u128::from(space.max(1));
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }
}

/// Returns the size of the largest data set to prefetch, for files like those of `footprint`, or
/// `None` if `tiers_of` does not know a node. The misses of a larger one would evict its prefetched
/// blocks before they are read.
pub(crate) fn prefetch_capacity<'a>(
    view: &ClusterView,
    tiers_of: impl Fn(NodeId) -> Option<&'a [TierUsage]>,
    footprint: &Footprint,
) -> Option<u64> {
    let in_largest = |tiers: &[TierUsage]| {
        let largest = tiers.iter().max_by_key(|tier| tier.capacity);
        largest.map_or(0, |tier| footprint.file_bytes_in(tier))
    };
    usable_bytes(view, tiers_of, in_largest, MAX_PREFETCHED_PERCENT)
}

/// Returns `percent` of the bytes that fit in the `space` of the nodes.
///
/// Blocks are placed by weight, so the node with the least space per weight sets the limit.
fn usable_bytes<'a>(
    view: &ClusterView,
    tiers_of: impl Fn(NodeId) -> Option<&'a [TierUsage]>,
    space: impl Fn(&[TierUsage]) -> u64,
    percent: u128,
) -> Option<u64> {
    let total_weight = total_weight(view);
    let mut limits = Vec::new();
    for node in owners(view) {
        let capacity = space(tiers_of(node.id)?);
        limits.push(u128::from(capacity) * total_weight / u128::from(node.weight));
    }
    let cache = limits.into_iter().min().unwrap_or(0);
    Some(u64::try_from(cache * percent / 100).unwrap_or(u64::MAX))
}

/// Returns the bytes that nodes with this result of [`pin_capacity`] can protect.
pub(crate) fn protected_capacity(pin_capacity: u64) -> u64 {
    let bytes = u128::from(pin_capacity) * MAX_PROTECTED_PERCENT / MAX_PINNED_PERCENT;
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Returns the weight of each node that receives new blocks, by node ID.
pub(crate) fn weights_of(view: &ClusterView) -> BTreeMap<u64, u32> {
    owners(view)
        .map(|node| (node.id.get(), node.weight))
        .collect()
}

/// Returns the nodes that receive new blocks.
fn owners(view: &ClusterView) -> impl Iterator<Item = &NodeInfo> {
    view.nodes
        .iter()
        .filter(|node| node.weight > 0 && !node.draining)
}

fn total_weight(view: &ClusterView) -> u128 {
    owners(view).map(|node| u128::from(node.weight)).sum()
}

fn version_of<T: Hash>(items: &[T]) -> u64 {
    if items.is_empty() {
        return 0;
    }
    let mut hasher = DefaultHasher::new();
    items.hash(&mut hasher);
    hasher.finish().max(1)
}

#[cfg(test)]
mod tests {
    use arustio_types::cluster::DataEndpoints;
    use arustio_types::{ContentId, FsPath};

    use super::*;

    /// Returns a view of the nodes 1 and 2, with the weights 100 and 300.
    fn view() -> ClusterView {
        let node = |(id, weight)| NodeInfo {
            id: NodeId::new(id),
            address: String::new(),
            weight,
            draining: false,
            data: DataEndpoints::default(),
        };
        ClusterView {
            epoch: 1,
            nodes: [(1, 100), (2, 300)].map(node).into(),
        }
    }

    #[test]
    fn the_node_that_fills_first_limits_the_pins() {
        let tiers = [10, 1200].map(|capacity| TierUsage {
            capacity,
            ..TierUsage::default()
        });
        assert_eq!(pin_capacity(&view(), |_| Some(&tiers[..])), Some(1200));
        assert_eq!(pin_capacity(&view(), |_| None), None);
        assert_eq!(pin_capacity(&ClusterView::default(), |_| None), Some(0));
    }

    #[test]
    fn a_prefetch_must_fit_in_the_largest_tier_with_its_overhead_and_a_margin() {
        let capacity = |disk_capacity, file_bytes| {
            let tier = |(name, capacity): (&str, u64)| TierUsage {
                name: name.to_owned(),
                capacity,
                spare: capacity / 4,
                ..TierUsage::default()
            };
            let tiers = [("memory", 12_000), ("disk", disk_capacity)].map(tier);
            let mut footprint = Footprint::default();
            footprint.add_file(file_bytes, BlockSize::DEFAULT);
            prefetch_capacity(&view(), |_| Some(&tiers[..]), &footprint).unwrap()
        };
        assert_eq!(capacity(24_000, 1 << 30), 7_192);
        assert_eq!(capacity(24_000, 1024), 900);
        assert_eq!(capacity(6_000, 600), 1_800);
        assert_eq!(capacity(24_000, 0), 0);
    }

    #[test]
    fn a_quota_is_current_only_after_the_node_has_acknowledged_it_in_this_term() {
        let publisher = PolicyPublisher::default();
        let node = NodeId::new(1);
        let set_quota = |bytes| {
            let quotas = vec![(MountId::new(1), ByteSize(bytes))];
            publisher.update_quotas(|| Ok::<_, ()>(quotas)).unwrap();
        };
        let heartbeat = |quota_version| {
            let progress = PinProgress {
                quota_version,
                ..PinProgress::default()
            };
            let policy = publisher.respond(3, node, progress, &view());
            policy.map(|policy| policy.quota_version)
        };
        set_quota(1000);
        // A new leader sends no policy before it has walked the pinned trees.
        assert_eq!(heartbeat(0), None);
        assert!(!publisher.has_current_quotas(3, node));
        publisher.publish(3, ResolvedPolicy::default());
        let version = heartbeat(0).unwrap();
        assert!(!publisher.has_current_quotas(3, node));
        heartbeat(version);
        assert!(publisher.has_current_quotas(3, node));
        assert!(!publisher.has_current_quotas(4, node));

        set_quota(2000);
        assert!(!publisher.has_current_quotas(3, node));
        heartbeat(version);
        // The node has received the second quota, so its earlier acknowledgment no longer counts.
        set_quota(1000);
        assert!(!publisher.has_current_quotas(3, node));
    }

    #[test]
    fn a_pin_is_active_when_every_node_has_applied_all_pages() {
        let pin = Pin {
            path: FsPath::root(),
            mount: MountId::new(1),
            files: 1,
            bytes: 1,
            expires: None,
            changed_at: LogIndex::new(1),
        };
        let ids = (0..=MAX_IDS_PER_PAGE as u128).map(ContentId::new);
        let publisher = PolicyPublisher::default();
        let policy = ResolvedPolicy {
            contents: PinnedContents::new(ids.collect()),
            pins: vec![(pin.clone(), 0)],
        };
        publisher.publish(3, policy);
        let quotas = vec![(pin.mount, ByteSize(1000))];
        publisher.update_quotas(|| Ok::<_, ()>(quotas)).unwrap();
        let respond =
            |term, node, progress| publisher.respond(term, NodeId::new(node), progress, &view());
        let mut progress = PinProgress::default();
        assert_eq!(respond(4, 1, progress), None);
        let first = respond(3, 1, progress).unwrap();
        assert_eq!(
            (first.quotas[&1], first.page.len()),
            (250, 16 * MAX_IDS_PER_PAGE)
        );
        assert_eq!((first.node, first.weights[&2]), (1, 300));
        progress.received_version = first.version;
        progress.received_count = MAX_IDS_PER_PAGE as u64;
        assert_eq!(respond(3, 1, progress).unwrap().page.len(), 16);

        progress.applied_version = first.version;
        let mut pins = [PinStatus {
            pin,
            active: false,
            unprotected_bytes: 0,
        }];
        for (node, is_active) in [(1, false), (2, true)] {
            respond(3, node, progress);
            publisher.add_status(3, &mut pins, &view());
            assert_eq!(pins[0].active, is_active);
        }
    }
}
