//! Doubly linked queues of weighted, pinnable entries, stored in one vector.
//!
//! A pinned entry keeps its position until eviction reaches it. It is then *parked*: unlinked from
//! its queue, so that eviction examines it only once however long it stays pinned. Releasing its
//! last pin appends it to the queue again.

use super::history::ReadHistory;
use super::{KeyFingerprint, Slot, push_with_small_growth};

const NONE: u32 = u32::MAX;

const QUEUE_COUNT: usize = 6;

/// A cached key's node in one of the eviction policy's linked queues.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) weight: u32,
    prev: u32,
    next: u32,
    pub(super) fingerprint: KeyFingerprint,
    pins: u16,
    pub(super) history: ReadHistory,
    /// Whether the key was loaded, was read after its insertion, or was cached before.
    pub(super) reused: bool,
    /// Whether the key was prefetched and not read since, whichever queue it is in now.
    pub(super) prefetched: bool,
    /// How many more times eviction skips the key. Nonzero only if it was loaded and not read since.
    pub(super) second_chances: u8,
    pub(super) queue: u8,
    parked: bool,
}

/// A fixed set of queues. Entries keep their slot when they move between queues.
#[derive(Debug)]
pub(super) struct QueueSet {
    nodes: Vec<Node>,
    free: u32,
    queues: [Queue; QUEUE_COUNT],
    key_count: usize,
    weight: u64,
    pinned: u64,
}

#[derive(Debug, Clone, Copy)]
struct Queue {
    oldest: u32,
    newest: u32,
    weight: u64,
}

impl Default for QueueSet {
    fn default() -> Self {
        let empty = Queue {
            oldest: NONE,
            newest: NONE,
            weight: 0,
        };
        Self {
            nodes: Vec::new(),
            free: NONE,
            queues: [empty; QUEUE_COUNT],
            key_count: 0,
            weight: 0,
            pinned: 0,
        }
    }
}

impl QueueSet {
    pub(super) fn insert(&mut self, fingerprint: KeyFingerprint, weight: u64, queue: u8) -> Slot {
        let node = Node {
            weight: to_u32(weight),
            prev: NONE,
            next: NONE,
            fingerprint,
            pins: 0,
            history: ReadHistory::default(),
            reused: false,
            prefetched: false,
            second_chances: 0,
            queue,
            parked: false,
        };
        let index = self.allocate(node);
        self.key_count += 1;
        self.weight += weight;
        self.link(index);
        Slot(index)
    }

    pub(super) fn node(&mut self, slot: Slot) -> &mut Node {
        &mut self.nodes[slot.index()]
    }

    /// Moves the entry in `slot` to the back of `queue`. If the entry is temporarily unlinked
    /// because it is pinned, it joins `queue` only when it is unpinned.
    pub(super) fn move_to_back(&mut self, slot: Slot, queue: u8) {
        let parked = self.nodes[slot.index()].parked;
        if !parked {
            self.unlink(slot.0);
        }
        self.nodes[slot.index()].queue = queue;
        if !parked {
            self.link(slot.0);
        }
    }

    pub(super) fn set_weight(&mut self, slot: Slot, weight: u64) {
        let node = &mut self.nodes[slot.index()];
        let old_weight = u64::from(std::mem::replace(&mut node.weight, to_u32(weight)));
        self.weight = self.weight - old_weight + weight;
        if node.pins > 0 {
            self.pinned = self.pinned - old_weight + weight;
        }
        if !node.parked {
            let queue = &mut self.queues[usize::from(node.queue)];
            queue.weight = queue.weight - old_weight + weight;
        }
    }

    pub(super) fn remove(&mut self, slot: Slot) -> u64 {
        let node = &self.nodes[slot.index()];
        let weight = u64::from(node.weight);
        let pinned = node.pins > 0;
        if !node.parked {
            self.unlink(slot.0);
        }
        if pinned {
            self.pinned -= weight;
        }
        self.key_count -= 1;
        self.weight -= weight;
        self.nodes[slot.index()].next = self.free;
        self.free = slot.0;
        weight
    }

    /// Returns the oldest unpinned entry of `queue`, or `None` if there is none. Pinned entries
    /// ahead of it are parked: unlinked from the queue until they are unpinned.
    pub(super) fn oldest(&mut self, queue: u8) -> Option<Slot> {
        self.first_unpinned(queue, |ends| ends.oldest)
    }

    /// Returns the newest unpinned entry of `queue`, and parks the pinned entries behind it.
    pub(super) fn newest(&mut self, queue: u8) -> Option<Slot> {
        self.first_unpinned(queue, |ends| ends.newest)
    }

    /// Parks the entries at the `end` of `queue` until it finds one that is not pinned.
    fn first_unpinned(&mut self, queue: u8, end: impl Fn(&Queue) -> u32) -> Option<Slot> {
        loop {
            let index = end(&self.queues[usize::from(queue)]);
            let node = self.nodes.get(index as usize)?;
            if node.pins == 0 {
                return Some(Slot(index));
            }
            self.unlink(index);
            self.nodes[index as usize].parked = true;
        }
    }

    pub(super) fn pin(&mut self, slot: Slot) {
        let node = &mut self.nodes[slot.index()];
        node.pins = node.pins.saturating_add(1);
        if node.pins == 1 {
            self.pinned += u64::from(node.weight);
        }
    }

    pub(super) fn unpin(&mut self, slot: Slot) {
        let node = &mut self.nodes[slot.index()];
        if node.pins == 0 {
            return;
        }
        node.pins -= 1;
        if node.pins > 0 {
            return;
        }
        self.pinned -= u64::from(node.weight);
        if std::mem::take(&mut node.parked) {
            self.link(slot.0);
        }
    }

    /// Returns the number of entries in all queues, including pinned entries that are temporarily
    /// unlinked (parked).
    pub(super) fn key_count(&self) -> usize {
        self.key_count
    }

    pub(super) fn weight(&self) -> u64 {
        self.weight
    }

    pub(super) fn pinned(&self) -> u64 {
        self.pinned
    }

    /// Returns the total weight in bytes of the entries in `queue`, excluding pinned entries that
    /// are temporarily unlinked (parked).
    pub(super) fn weight_of(&self, queue: u8) -> u64 {
        self.queues[usize::from(queue)].weight
    }

    pub(super) fn memory(&self) -> u64 {
        (self.nodes.capacity() * size_of::<Node>()) as u64
    }

    fn allocate(&mut self, node: Node) -> u32 {
        if self.free == NONE {
            push_with_small_growth(&mut self.nodes, node);
            return to_u32(self.nodes.len() as u64 - 1);
        }
        let index = self.free;
        self.free = self.nodes[index as usize].next;
        self.nodes[index as usize] = node;
        index
    }

    fn link(&mut self, index: u32) {
        let node = &mut self.nodes[index as usize];
        let queue = &mut self.queues[usize::from(node.queue)];
        queue.weight += u64::from(node.weight);
        let previous_newest = std::mem::replace(&mut queue.newest, index);
        node.prev = previous_newest;
        node.next = NONE;
        match self.nodes.get_mut(previous_newest as usize) {
            Some(neighbor) => neighbor.next = index,
            None => queue.oldest = index,
        }
    }

    fn unlink(&mut self, index: u32) {
        let node = &self.nodes[index as usize];
        let prev = node.prev;
        let next = node.next;
        let queue = &mut self.queues[usize::from(node.queue)];
        queue.weight -= u64::from(node.weight);
        match self.nodes.get_mut(prev as usize) {
            Some(neighbor) => neighbor.next = next,
            None => queue.oldest = next,
        }
        match self.nodes.get_mut(next as usize) {
            Some(neighbor) => neighbor.prev = prev,
            None => queue.newest = prev,
        }
    }
}

/// Converts a weight or an index to `u32`. The tiers guarantee that it fits: an entry weighs at
/// most one block plus its header (under 2^29 bytes), and there are fewer than 2^32 - 1 entries.
fn to_u32(number: u64) -> u32 {
    u32::try_from(number).expect("block weights and entry counts fit 32 bits")
}
