//! Tests which blocks a full node retains: with a disk, with memory only, and under a quota.

use super::*;
use crate::QuotaStore;

const FILE_LEN: u64 = 4096;
const CAPACITY_FILES: u64 = 100;

/// A store with capacity for about [`CAPACITY_FILES`] files.
struct TestNode {
    name: &'static str,
    store: Arc<dyn BlockStore>,
    tiers: Option<Arc<TieredStore>>,
}

async fn nodes() -> [TestNode; 3] {
    let memory = |bytes| Arc::new(MemoryTier::new(&heap_config(bytes, 0).memory));
    let config = heap_config(80 << 10, CAPACITY_FILES * 2 * FILE_LEN);
    let tiers = Arc::new(store_of(MemDisk::new(), config).await);
    let quota = QuotaStore::new(memory(1 << 30), PinnedContents::default());
    quota.set_quotas(&[(file(0).mount, CAPACITY_FILES * FILE_LEN)].into());
    [
        TestNode {
            name: "disk",
            store: Arc::clone(&tiers) as _,
            tiers: Some(tiers),
        },
        TestNode {
            name: "memory",
            store: memory(CAPACITY_FILES * (FILE_LEN + 520)),
            tiers: None,
        },
        TestNode {
            name: "quota",
            store: Arc::new(quota),
            tiers: None,
        },
    ]
}

fn file(id: u64) -> BlockWrite {
    let key = small_key(id, 0);
    BlockWrite::whole(key, key.content.mount(), vec![0; FILE_LEN as usize].into())
}

impl TestNode {
    /// Prefetches each file, and returns how many the node has accepted.
    async fn prefetch(&self, ids: Range<u64>) -> u64 {
        let mut stored = 0;
        for id in ids {
            let write = BlockWrite {
                prefetched: true,
                ..file(id)
            };
            let has_space = self.store.has_spare_space(write.key, FILE_LEN);
            let outcome = self.store.write(write).await.unwrap();
            assert_eq!(outcome == WriteOutcome::Stored, has_space, "{}", self.name);
            stored += u64::from(has_space);
        }
        stored
    }

    /// Reads each file and writes it on a miss. Returns the number of hits.
    async fn epoch(&self, files: impl Iterator<Item = BlockWrite>) -> u64 {
        let mut hits = 0;
        for file in files {
            if self
                .store
                .read(file.key, 0..FILE_LEN)
                .await
                .unwrap()
                .is_empty()
            {
                self.store.write(file).await.unwrap();
            } else {
                hits += 1;
            }
            if let Some(tiers) = &self.tiers {
                tiers.wait_for_write_back().await;
            }
        }
        hits
    }
}

#[tokio::test(start_paused = true)]
async fn epochs_over_twice_the_capacity_hit_until_a_new_data_set_takes_over() {
    for node in nodes().await {
        let mut rng = SeededRng::new(1);
        for (ids, is_shuffled) in [(0..200, false), (200..400, true), (400..490, false)] {
            let mut files = Vec::from_iter(ids.map(file));
            let mut hits = Vec::new();
            for _ in 0..5 {
                if is_shuffled {
                    files.sort_by_cached_key(|_| rng.next());
                }
                hits.push(node.epoch(files.iter().cloned()).await);
            }
            assert!(hits[3].min(hits[4]) >= 80, "{}: {hits:?}", node.name);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_data_set_is_cached_immediately_if_it_is_loaded_or_the_old_one_is_idle() {
    for (wanted, idle_secs, is_cached) in [(true, 0, true), (false, 600, true), (false, 0, false)] {
        for node in nodes().await {
            for _ in 0..3 {
                node.epoch((0..125).map(file)).await;
            }
            tokio::time::advance(Duration::from_secs(idle_secs)).await;
            node.epoch((200..280).map(|id| BlockWrite { wanted, ..file(id) }))
                .await;
            let hits = node.epoch((200..280).map(file)).await;
            assert_eq!(hits == 80, is_cached, "{}: {hits} hits", node.name);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn local_copies_are_evicted_first_even_if_they_are_read_more_often() {
    let copy = |id| BlockWrite {
        local_copy: true,
        ..file(id)
    };
    for node in nodes().await {
        node.epoch((0..50).map(file)).await;
        node.epoch((100..140).map(copy)).await;
        assert_eq!(node.epoch((100..140).map(copy)).await, 40, "{}", node.name);
        node.epoch((200..400).map(copy)).await;
        node.epoch((50..90).map(file)).await;
        assert_eq!(node.epoch((0..90).map(file)).await, 90, "{}", node.name);
    }
}

#[tokio::test(start_paused = true)]
async fn most_of_the_second_epoch_hits_if_the_data_slightly_exceeds_the_capacity() {
    for node in nodes().await {
        node.epoch((0..125).map(file)).await;
        let hits = node.epoch((0..125).map(file)).await;
        assert!(hits >= 80, "{}: {hits} hits", node.name);
    }
}

#[tokio::test(start_paused = true)]
async fn a_prefetch_takes_only_free_and_idle_space() {
    for node in nodes().await {
        node.epoch((0..30).map(file)).await;
        tokio::time::advance(Duration::from_secs(600)).await;
        node.epoch((100..150).map(file)).await;
        let usage = node.store.usage().pop().unwrap();
        assert_eq!(usage.idle, usage.used * 30 / 80, "{}", node.name);
        let stored = node.prefetch(1000..1200).await;
        assert!((48..=50).contains(&stored), "{}: {stored}", node.name);
        assert_eq!(node.epoch((100..150).map(file)).await, 50, "{}", node.name);
    }
}

#[tokio::test(start_paused = true)]
async fn a_prefetch_uses_the_memory_if_that_is_larger_than_the_disk() {
    let config = heap_config(CAPACITY_FILES * (FILE_LEN + 520), 20 * FILE_LEN);
    let tiers = Arc::new(store_of(MemDisk::new(), config).await);
    let node = TestNode {
        name: "small disk",
        store: Arc::clone(&tiers) as _,
        tiers: Some(tiers),
    };
    node.epoch((0..20).map(file)).await;
    let stored = node.prefetch(20..200).await;
    assert!((70..=80).contains(&stored), "{stored}");
    assert_eq!(node.epoch((0..20 + stored).map(file)).await, 20 + stored);
}

#[tokio::test(start_paused = true)]
async fn a_block_that_was_prefetched_into_memory_reaches_the_disk_only_after_a_use() {
    for is_evicted in [false, true] {
        let disk = MemDisk::new();
        let config = heap_config(CAPACITY_FILES * FILE_LEN, 20 * FILE_LEN);
        let store = store_of(disk.clone(), config.clone()).await;
        let keys = [0, 1, 2, 3].map(|id| file(id).key);
        for id in 0..4 {
            let write = BlockWrite {
                prefetched: true,
                ..file(id)
            };
            assert_eq!(store.write(write).await.unwrap(), WriteOutcome::Stored);
        }
        let pinned = PinnedContents::id_of(keys[0].content, keys[0].size);
        store.protect(&PinnedContents::new(vec![pinned]));
        store.hint(keys[1], EvictionHint::Wanted);
        store.read(keys[2], 0..FILE_LEN).await.unwrap();
        if is_evicted {
            let inner = &store.inner;
            let spill = |victim| inner.spill(victim, SpillCause::Eviction);
            inner
                .memory
                .set_external_usage(CAPACITY_FILES * FILE_LEN, &spill);
            store.wait_for_write_back().await;
        }
        store.close().await;
        let store = store_of(disk, config).await;
        for (key, expected) in keys.into_iter().zip([true, true, true, false]) {
            let is_cached = store.contains(key).await.unwrap().is_some();
            assert_eq!(is_cached, expected, "{key}, evicted: {is_evicted}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn prefetched_blocks_yield_to_readers_and_are_counted_at_their_first_read() {
    for node in nodes().await {
        node.epoch((0..20).map(file)).await;
        assert_eq!(node.prefetch(20..90).await, 70, "{}", node.name);
        node.epoch((80..140).map(file)).await;
        assert_eq!(node.prefetch(200..210).await, 0, "{}", node.name);
        let hits = node.epoch((0..20).chain(80..140).map(file)).await;
        assert_eq!(hits, 80, "{}", node.name);
        let metrics = node.store.metrics().pop().unwrap();
        assert_eq!(metrics.prefetched_bytes, 70 * FILE_LEN);
        assert_eq!(metrics.prefetched_read_bytes, 10 * FILE_LEN);
    }
}
