//! Tests of S3-FIFO, using queue snapshots and a simple reference model.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;
use crate::testing::SeededRng;

/// Returns the fingerprint of a test key. Test keys are small integers that serve as their own
/// fingerprints.
fn key(key_id: u32) -> KeyFingerprint {
    KeyFingerprint(key_id)
}

/// An eviction policy together with the mapping from test keys to slots.
#[derive(Debug)]
struct TestCache {
    policy: S3Fifo,
    slots: HashMap<u32, Slot>,
}

impl TestCache {
    fn new() -> Self {
        Self {
            policy: S3Fifo::default(),
            slots: HashMap::new(),
        }
    }

    fn insert(&mut self, key_id: u32, weight: u64) {
        let slot = self.policy.insert(key(key_id), weight);
        self.slots.insert(key_id, slot);
    }

    fn touch(&mut self, key_id: u32) {
        self.policy.touch(self.slots[&key_id]);
    }

    fn promote(&mut self, key_id: u32) {
        self.policy.promote(self.slots[&key_id]);
    }

    fn demote(&mut self, key_id: u32) {
        self.policy.demote(self.slots[&key_id]);
    }

    fn pop(&mut self) -> Option<u32> {
        let (slot, _) = self.policy.pop_victim()?;
        let key_id = *self.slots.iter().find(|(_, s)| **s == slot)?.0;
        self.slots.remove(&key_id);
        Some(key_id)
    }

    /// Simulates a read, which touches the key on a hit and inserts it on a miss. Returns `true` on
    /// a hit.
    fn read(&mut self, key_id: u32, capacity: u64) -> bool {
        if self.slots.contains_key(&key_id) {
            self.touch(key_id);
            return true;
        }
        while self.policy.weight() >= capacity {
            self.pop().expect("nothing is pinned");
        }
        self.insert(key_id, 1);
        false
    }
}

#[test]
fn demoted_keys_are_evicted_first_unless_used_again() {
    let mut cache = TestCache::new();
    for key_id in 1..=5 {
        cache.insert(key_id, 10);
        cache.touch(key_id);
    }
    cache.demote(4);
    cache.demote(3);
    cache.demote(5);
    cache.touch(3);
    assert_eq!([cache.pop(), cache.pop()], [Some(4), Some(5)]);
}

/// Preloads and promotes new keys that fill 25% of the cache. Checks that they all stay cached,
/// although every other key was read often.
#[test]
fn promoted_keys_stay_in_a_cache_full_of_hot_keys() {
    let mut cache = TestCache::new();
    for _ in 0..5 {
        for hot in 0..1000 {
            cache.read(hot, 1000);
        }
    }
    for loaded in 2000..2250 {
        cache.read(loaded, 1000);
        cache.promote(loaded);
    }
    assert!((2000..2250).all(|loaded| cache.slots.contains_key(&loaded)));
}

/// Checks that preloaded keys stay cached when other keys are used during the preload. This happens
/// in practice because clients report their reads to a node with a delay.
#[test]
fn promoted_keys_stay_while_other_keys_are_used() {
    let mut cache = TestCache::new();
    for _ in 0..4 {
        for hot in 0..7 {
            cache.read(hot, 8);
        }
    }
    for loaded in 10..14 {
        cache.read(loaded, 8);
        cache.promote(loaded);
        for hot in 0..7 {
            if cache.slots.contains_key(&hot) {
                cache.touch(hot);
            }
        }
    }
    assert!((10..14).all(|loaded| cache.slots.contains_key(&loaded)));
}

#[test]
fn used_keys_move_to_the_main_queue_and_unused_keys_become_ghosts() {
    let mut cache = TestCache::new();
    for key_id in 1..=4 {
        cache.insert(key_id, 10);
    }
    cache.touch(1);
    cache.touch(3);
    cache.touch(3);
    assert_eq!(cache.policy.dump(), "small 1* 2 3** 4 | main | ghost");
    assert_eq!(cache.pop(), Some(2));
    assert_eq!(cache.policy.dump(), "small 3** 4 | main 1 | ghost 2");
    assert_eq!(cache.pop(), Some(4));
    assert_eq!(cache.policy.dump(), "small | main 1 3 | ghost 2 4");
    // A key that has a ghost goes directly to the main queue.
    cache.insert(2, 10);
    cache.insert(5, 3);
    cache.touch(1);
    assert_eq!(cache.policy.dump(), "small 5 | main 1* 3 2 | ghost 4");
    // The small queue holds less than 10%, so the main queue evicts its first unused key.
    assert_eq!(cache.pop(), Some(3));
    assert_eq!(cache.policy.dump(), "small 5 | main 2 1 | ghost 4");
    assert!(
        cache.policy.was_recently_evicted(key(4)) && !cache.policy.was_recently_evicted(key(3))
    );
}

#[test]
fn use_count_saturates_and_each_pass_decrements_it() {
    let mut cache = TestCache::new();
    cache.insert(1, 10);
    for _ in 0..9 {
        cache.touch(1);
    }
    cache.insert(2, 10);
    assert_eq!(cache.policy.dump(), "small 1*** 2 | main | ghost");
    assert_eq!(cache.pop(), Some(2));
    for _ in 0..9 {
        cache.touch(1);
    }
    assert_eq!(cache.policy.dump(), "small | main 1*** | ghost 2");
    assert_eq!(
        cache.pop(),
        Some(1),
        "the only key should be evicted after three passes"
    );
}

#[test]
fn a_pinned_key_keeps_its_position_until_eviction_reaches_it() {
    let mut cache = TestCache::new();
    for key_id in 1..=3 {
        cache.insert(key_id, 10);
    }
    let first = cache.slots[&1];
    cache.policy.pin(first);
    cache.policy.unpin(first);
    assert_eq!(cache.policy.dump(), "small 1 2 3 | main | ghost");
    cache.policy.pin(first);
    assert_eq!(cache.pop(), Some(2));
    assert_eq!(
        cache.policy.dump(),
        "small 3 | main | ghost 2",
        "the pinned key should be parked"
    );
    cache.policy.unpin(first);
    assert_eq!(cache.policy.dump(), "small 3 1 | main | ghost 2");
}

/// 900 hot keys survive a scan of about ten times as many keys that are each read once.
#[test]
fn a_scan_does_not_evict_hot_keys() {
    let mut cache = TestCache::new();
    for _ in 0..3 {
        for hot in 0..900 {
            cache.read(hot, 1000);
        }
    }
    for cold in 10_000..20_000 {
        cache.read(cold, 1000);
    }
    assert!((0..900).all(|hot| cache.read(hot, 1000)));
}

#[test]
fn ghost_count_follows_key_count_with_bounded_memory() {
    let mut cache = TestCache::new();
    let mut rng = SeededRng::new(7);
    for _ in 0..50_000 {
        cache.read(rng.next() as u32, 5000);
    }
    let bytes_per_key = cache.policy.memory() / 5000;
    assert!(bytes_per_key <= 48, "{bytes_per_key} bytes per key");
    let empty_dump_len = "small | main | ghost".len();
    assert!(
        cache.policy.dump().len() > empty_dump_len + 4000,
        "many ghosts should be retained"
    );
}

#[derive(Debug, Clone)]
enum Op {
    Insert(u32, u64),
    Touch(u32),
    Promote(u32),
    Demote(u32),
    SetWeight(u32, u64),
    Remove(u32),
    Pin(u32),
    Unpin(u32),
    Pop,
}

fn op() -> impl Strategy<Value = Op> {
    let key = 0u32..40;
    prop_oneof![
        6 => (key.clone(), 1u64..300).prop_map(|(k, w)| Op::Insert(k, w)),
        4 => key.clone().prop_map(Op::Touch),
        1 => key.clone().prop_map(Op::Promote),
        2 => key.clone().prop_map(Op::Demote),
        1 => (key.clone(), 1u64..300).prop_map(|(k, w)| Op::SetWeight(k, w)),
        1 => key.clone().prop_map(Op::Remove),
        1 => key.clone().prop_map(Op::Pin),
        1 => key.prop_map(Op::Unpin),
        4 => Just(Op::Pop),
    ]
}

/// A naive S3-FIFO built on vectors, which is easy to compare with the paper.
#[derive(Debug, Default)]
struct ReferenceModel {
    small: Vec<u32>,
    main: Vec<u32>,
    demoted: Vec<u32>,
    parked: Vec<(u32, Queue)>,
    ghosts: Vec<(u32, u32)>,
    evictions: u32,
    entries: HashMap<u32, Entry>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Queue {
    Small,
    Main,
    Demoted,
}

#[derive(Debug, Default, Clone)]
struct Entry {
    weight: u64,
    pins: u32,
    uses: u32,
}

impl ReferenceModel {
    fn ghost(&self, key_id: u32) -> Option<usize> {
        let max_age = self.entries.len().max(64) as u32;
        let is_live =
            |(other, since): &(u32, u32)| *other == key_id && self.evictions - since < max_age;
        self.ghosts.iter().position(is_live)
    }

    fn insert(&mut self, key_id: u32, weight: u64) {
        match self.ghost(key_id) {
            Some(at) => {
                self.ghosts.remove(at);
                self.main.push(key_id);
            }
            None => self.small.push(key_id),
        }
        let entry = Entry {
            weight,
            ..Entry::default()
        };
        self.entries.insert(key_id, entry);
    }

    fn remove(&mut self, key_id: u32) -> Entry {
        self.small.retain(|other| *other != key_id);
        self.main.retain(|other| *other != key_id);
        self.demoted.retain(|other| *other != key_id);
        self.parked.retain(|(other, _)| *other != key_id);
        self.entries
            .remove(&key_id)
            .expect("the key is in the model")
    }

    fn weight_of(&self, queue: &[u32]) -> u64 {
        queue.iter().map(|key_id| self.entries[key_id].weight).sum()
    }

    fn queue(&mut self, queue: Queue) -> &mut Vec<u32> {
        match queue {
            Queue::Small => &mut self.small,
            Queue::Main => &mut self.main,
            Queue::Demoted => &mut self.demoted,
        }
    }

    /// Returns the first unpinned key of `queue`, if any. Pinned keys ahead of it are parked: taken
    /// out of the queue until they are unpinned.
    fn first(&mut self, queue: Queue) -> Option<u32> {
        while let Some(first) = self.queue(queue).first().copied() {
            if self.entries[&first].pins == 0 {
                return Some(first);
            }
            self.queue(queue).remove(0);
            self.parked.push((first, queue));
        }
        None
    }

    /// Moves the key to the back of `queue`. If the key is temporarily out of its queue because it
    /// is pinned, it joins `queue` only when it is unpinned.
    fn move_to_back(&mut self, key_id: u32, queue: Queue) {
        match self.parked.iter_mut().find(|(other, _)| *other == key_id) {
            Some((_, parked)) => *parked = queue,
            None => {
                for queue in [Queue::Small, Queue::Main, Queue::Demoted] {
                    self.queue(queue).retain(|other| *other != key_id);
                }
                self.queue(queue).push(key_id);
            }
        }
    }

    fn touch(&mut self, key_id: u32) {
        let entry = self
            .entries
            .get_mut(&key_id)
            .expect("the key is in the model");
        entry.uses = (entry.uses + 1).min(3);
        let parked = self.parked.contains(&(key_id, Queue::Demoted));
        if parked || self.demoted.contains(&key_id) {
            self.move_to_back(key_id, Queue::Main);
        }
    }

    fn unpin(&mut self, key_id: u32) {
        let entry = self
            .entries
            .get_mut(&key_id)
            .expect("the key is in the model");
        entry.pins -= 1;
        if entry.pins > 0 {
            return;
        }
        if let Some(at) = self.parked.iter().position(|(other, _)| *other == key_id) {
            let (_, queue) = self.parked.remove(at);
            self.queue(queue).push(key_id);
        }
    }

    fn pop(&mut self) -> Option<(u32, u64)> {
        loop {
            let small = self.weight_of(&self.small);
            let all = small + self.weight_of(&self.main);
            let order = if small * 10 < all {
                [Queue::Demoted, Queue::Main, Queue::Small]
            } else {
                [Queue::Demoted, Queue::Small, Queue::Main]
            };
            let found = order
                .into_iter()
                .find_map(|queue| Some((queue, self.first(queue)?)));
            let (queue, key_id) = found?;
            let entry = self
                .entries
                .get_mut(&key_id)
                .expect("the key is in the model");
            if entry.uses > 0 {
                entry.uses = if queue == Queue::Main {
                    entry.uses - 1
                } else {
                    0
                };
                self.move_to_back(key_id, Queue::Main);
                continue;
            }
            let entry = self.remove(key_id);
            if queue == Queue::Small {
                self.evictions += 1;
                self.ghosts.retain(|(other, _)| *other != key_id);
                self.ghosts.push((key_id, self.evictions));
            }
            return Some((key_id, entry.weight));
        }
    }
}

/// Applies `ops` to the policy as a tier would, and checks each step against the reference model.
fn compare_with_model(ops: &[Op]) -> Result<(), TestCaseError> {
    let mut cache = TestCache::new();
    let mut model = ReferenceModel::default();
    for op in ops {
        match *op {
            Op::Pop => {
                let weight = cache.policy.weight();
                let expected = model.pop();
                let popped = cache.pop();
                prop_assert_eq!(popped, expected.map(|(key_id, _)| key_id));
                let freed = weight - cache.policy.weight();
                prop_assert_eq!(freed, expected.map_or(0, |(_, weight)| weight));
            }
            ref op => apply(&mut cache, &mut model, op),
        }
        let all = || model.entries.values();
        prop_assert_eq!(cache.policy.weight(), all().map(|e| e.weight).sum::<u64>());
        let pinned = all().filter(|entry| entry.pins > 0);
        prop_assert_eq!(
            cache.policy.pinned_weight(),
            pinned.map(|entry| entry.weight).sum::<u64>()
        );
    }
    Ok(())
}

fn apply(cache: &mut TestCache, model: &mut ReferenceModel, op: &Op) {
    let (Op::Insert(key_id, _)
    | Op::Touch(key_id)
    | Op::Promote(key_id)
    | Op::Demote(key_id)
    | Op::SetWeight(key_id, _)
    | Op::Remove(key_id)
    | Op::Pin(key_id)
    | Op::Unpin(key_id)) = *op
    else {
        return;
    };
    let Some(slot) = cache.slots.get(&key_id).copied() else {
        if let Op::Insert(_, weight) = *op {
            cache.insert(key_id, weight);
            model.insert(key_id, weight);
        }
        return;
    };
    let entry = model
        .entries
        .get_mut(&key_id)
        .expect("the policy and the model have the same keys");
    match *op {
        Op::Touch(_) => {
            cache.policy.touch(slot);
            model.touch(key_id);
        }
        Op::Promote(_) => {
            cache.policy.promote(slot);
            entry.uses = 3;
            model.move_to_back(key_id, Queue::Main);
        }
        Op::Demote(_) => {
            cache.policy.demote(slot);
            entry.uses = 0;
            model.move_to_back(key_id, Queue::Demoted);
        }
        Op::SetWeight(_, weight) => {
            cache.policy.set_weight(slot, weight);
            entry.weight = weight;
        }
        Op::Pin(_) => {
            cache.policy.pin(slot);
            entry.pins += 1;
        }
        Op::Unpin(_) if entry.pins > 0 => {
            cache.policy.unpin(slot);
            model.unpin(key_id);
        }
        Op::Remove(_) => {
            cache.policy.remove(slot);
            cache.slots.remove(&key_id);
            model.remove(key_id);
        }
        _ => {}
    }
}

proptest! {
    #[test]
    fn s3_fifo_matches_the_reference_model(ops in proptest::collection::vec(op(), 1..300)) {
        compare_with_model(&ops)?;
    }
}
