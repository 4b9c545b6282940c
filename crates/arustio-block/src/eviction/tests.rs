//! Tests of the eviction policy: its rules, and a property test of its accounting.

mod traces;

use std::collections::HashMap;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::testing::SeededRng;

/// Returns the fingerprint of a test key.
fn key(key_id: u32) -> KeyFingerprint {
    KeyFingerprint(SeededRng::new(key_id.into()).next() as u32)
}

/// An eviction policy together with the mapping from test keys to slots.
#[derive(Debug)]
struct TestCache {
    policy: EvictionPolicy,
    slots: HashMap<u32, Slot>,
    keys: HashMap<Slot, u32>,
}

impl TestCache {
    fn new() -> Self {
        Self {
            policy: EvictionPolicy::default(),
            slots: HashMap::new(),
            keys: HashMap::new(),
        }
    }

    fn insert(&mut self, key_id: u32, weight: u64) {
        let slot = self.policy.insert(key(key_id), weight);
        self.slots.insert(key_id, slot);
        self.keys.insert(slot, key_id);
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
        let key_id = self.keys[&slot];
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
fn a_key_is_admitted_at_its_third_miss_since_the_victim_was_read() {
    let mut cache = TestCache::new();
    for hot in (0..100).chain(0..100) {
        cache.read(hot, 100);
    }
    let mut scan = 1000..;
    let survived = [(); 3].map(|()| {
        for key_id in [500; 8].into_iter().chain(scan.by_ref().take(20)) {
            cache.read(key_id, 100);
        }
        cache.slots.contains_key(&500)
    });
    assert_eq!(survived, [false, false, true]);
}

#[test]
fn a_pinned_key_keeps_its_position_until_eviction_reaches_it() {
    let mut cache = TestCache::new();
    for key_id in 1..=4 {
        cache.insert(key_id, 10);
    }
    cache.policy.pin(cache.slots[&1]);
    cache.policy.unpin(cache.slots[&1]);
    cache.policy.pin(cache.slots[&2]);
    assert_eq!([cache.pop(), cache.pop()], [Some(1), Some(3)]);
    cache.policy.unpin(cache.slots[&2]);
    assert_eq!([cache.pop(), cache.pop()], [Some(4), Some(2)]);
}

#[test]
fn local_copies_get_a_small_share_of_a_full_cache_unless_its_data_is_abandoned() {
    for (hours, expected_copies) in [(23, 5), (24, 50)] {
        let mut cache = TestCache::new();
        for owned in 0..100 {
            cache.read(owned, 100);
        }
        cache.policy.set_time(Duration::from_secs(hours * 3600));
        for copy in 100..150 {
            cache.read(copy, 100);
            cache.policy.mark_local_copy(cache.slots[&copy]);
            cache.touch(copy);
        }
        let copies = cache.slots.keys().filter(|key_id| **key_id >= 100);
        assert_eq!(copies.count(), expected_copies);
    }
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
    assert!(bytes_per_key <= 75, "{bytes_per_key} bytes per key");
    let mut rng = SeededRng::new(7);
    let ghosts = (0..50_000).filter(|_| cache.policy.was_recently_evicted(key(rng.next() as u32)));
    assert!(ghosts.count() > 9000);
}

#[derive(Debug, Clone, Copy)]
enum Op {
    Touch,
    Promote,
    Demote,
    MarkLocalCopy,
    MarkPrefetched,
    SetProtected(bool),
    SetWeight(u64),
    SetTime(u32),
    Remove,
    TogglePin,
    Pop,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => Just(Op::Touch),
        1 => Just(Op::Promote),
        1 => Just(Op::Demote),
        1 => Just(Op::MarkLocalCopy),
        1 => Just(Op::MarkPrefetched),
        1 => any::<bool>().prop_map(Op::SetProtected),
        2 => (1u64..300).prop_map(Op::SetWeight),
        1 => any::<u32>().prop_map(Op::SetTime),
        1 => Just(Op::Remove),
        2 => Just(Op::TogglePin),
        8 => Just(Op::Pop),
    ]
}

#[derive(Debug, Default)]
struct ModelEntry {
    weight: u64,
    pinned: bool,
    protected: bool,
}

/// Applies `op` to the policy and the model, after inserting the key if it is missing.
fn apply(cache: &mut TestCache, model: &mut HashMap<u32, ModelEntry>, key_id: u32, op: Op) {
    let entry = model.entry(key_id).or_default();
    if entry.weight == 0 {
        entry.weight = 10;
        cache.insert(key_id, entry.weight);
    }
    let slot = cache.slots[&key_id];
    let policy = &mut cache.policy;
    match op {
        Op::Touch => {
            policy.touch(slot);
        }
        Op::Promote => policy.promote(slot),
        Op::Demote => policy.demote(slot),
        Op::MarkLocalCopy => policy.mark_local_copy(slot),
        Op::MarkPrefetched => policy.mark_prefetched(slot),
        Op::SetTime(seconds) => policy.set_time(Duration::from_secs(seconds.into())),
        Op::SetProtected(protected) => {
            policy.set_protected(slot, protected);
            entry.protected = protected;
        }
        Op::SetWeight(weight) => {
            policy.set_weight(slot, weight);
            entry.weight = weight;
        }
        Op::TogglePin => {
            entry.pinned = !entry.pinned;
            if entry.pinned {
                policy.pin(slot);
            } else {
                policy.unpin(slot);
            }
        }
        Op::Remove => {
            policy.remove(slot);
            model.remove(&key_id);
        }
        Op::Pop => {
            let is_evictable = |entry: &ModelEntry| !entry.pinned && !entry.protected;
            match cache.pop() {
                Some(victim) => assert!(is_evictable(&model.remove(&victim).unwrap())),
                None => assert!(!model.values().any(is_evictable)),
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(64, 256)))]

    #[test]
    fn weights_are_exact_and_only_pinned_or_protected_keys_cannot_be_evicted(
        ops in proptest::collection::vec((0u32..16, op()), 1..300),
    ) {
        let mut cache = TestCache::new();
        cache.policy.set_max_protected(u64::MAX);
        let mut model = HashMap::new();
        for (key_id, op) in ops {
            apply(&mut cache, &mut model, key_id, op);
            let total: u64 = model.values().map(|entry| entry.weight).sum();
            prop_assert_eq!(cache.policy.weight(), total);
            let pinned = model.values().filter(|entry| entry.pinned);
            let pinned: u64 = pinned.map(|entry| entry.weight).sum();
            prop_assert_eq!(cache.policy.pinned_weight(), pinned);
        }
    }
}
