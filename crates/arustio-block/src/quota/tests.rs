//! Tests of quotas and protected blocks, with and without a disk tier.

mod slow_tier;

use std::time::Duration;

use arustio_types::cluster::{ClusterView, DataEndpoints, NodeInfo};
use arustio_types::{BlockSize, ContentId, NodeId, SystemClock, placement};
use tokio::time::timeout;

use self::slow_tier::SlowTier;
use super::*;
use crate::testing::{MemDisk, config, conformance, content_bytes};
use crate::{DiskTier, MemoryTier, TieredStore};

const BLOCK: u64 = 64 << 10;
const CAPACITY_BLOCKS: u64 = 40;
const SECOND: Duration = Duration::from_secs(1);
const LIMITED: MountId = MountId::new(1);
const OTHER: MountId = MountId::new(2);

async fn tiered(disk: MemDisk, blocks: u64, pinned: PinnedContents) -> QuotaStore {
    let config = config(4 * BLOCK, blocks * BLOCK);
    let settings = config.disk.unwrap().with_pinned(pinned.clone());
    let disk = DiskTier::with_backend(Arc::new(disk), settings, Arc::new(SystemClock));
    disk.recovered().await;
    let tiers = TieredStore::new(MemoryTier::new(&config.memory), disk.into());
    QuotaStore::new(Arc::new(tiers), pinned)
}

fn memory_only() -> QuotaStore {
    let memory = MemoryTier::new(&config(CAPACITY_BLOCKS * BLOCK, 0).memory);
    QuotaStore::new(Arc::new(memory), PinnedContents::default())
}

async fn both_kinds() -> [QuotaStore; 2] {
    let tiered = tiered(MemDisk::new(), CAPACITY_BLOCKS, PinnedContents::default());
    [memory_only(), tiered.await]
}

fn content(mount: MountId, number: u128) -> ContentId {
    ContentId::new(number).in_mount(mount)
}

fn pins(contents: &[ContentId]) -> PinnedContents {
    let id = |content: &ContentId| PinnedContents::id_of(*content, BlockSize::MIN);
    PinnedContents::new(contents.iter().map(id).collect())
}

/// Writes a block as a load does, so that a slow disk does not drop it.
async fn write(store: &QuotaStore, content: ContentId, index: u64) -> WriteOutcome {
    let key = BlockKey {
        content,
        size: BlockSize::MIN,
        index,
    };
    let mut write = BlockWrite::whole(key, content.mount(), content_bytes(content, 0, BLOCK));
    write.wanted = true;
    let outcome = store.write(write).await.unwrap();
    store.hint(key, EvictionHint::Wanted);
    outcome
}

async fn load(store: &QuotaStore, content: ContentId, blocks: u64) {
    for index in 0..blocks {
        assert_eq!(write(store, content, index).await, WriteOutcome::Stored);
    }
}

async fn cached_blocks(store: &QuotaStore, content: ContentId) -> u64 {
    let mut count = 0;
    for index in 0..3 * CAPACITY_BLOCKS {
        let key = BlockKey {
            content,
            size: BlockSize::MIN,
            index,
        };
        count += u64::from(store.contains(key).await.unwrap().is_some());
    }
    count
}

async fn set_quota(store: &QuotaStore, blocks: u64) {
    assert!(store.set_quotas(&BTreeMap::from([(LIMITED, blocks * BLOCK)])));
    store.enforce().await;
}

#[tokio::test]
async fn conforms() {
    conformance::run(|| async {
        let store = memory_only();
        store.set_quotas(
            &(0..4)
                .map(|mount| (MountId::new(mount), u64::MAX))
                .collect(),
        );
        Arc::new(store) as Arc<dyn BlockStore>
    })
    .await;
}

#[tokio::test]
async fn protected_blocks_survive_a_scan_until_they_are_released() {
    let before = content(OTHER, 1);
    let after = content(OTHER, 2);
    for store in both_kinds().await {
        load(&store, before, 8).await;
        store.protect(&pins(&[after, before]));
        load(&store, after, 8).await;
        let key = BlockKey {
            content: after,
            size: BlockSize::MIN,
            index: 7,
        };
        store.hint(key, EvictionHint::Unwanted);
        load(&store, content(OTHER, 3), 3 * CAPACITY_BLOCKS).await;
        assert_eq!(cached_blocks(&store, before).await, 8);
        assert_eq!(cached_blocks(&store, after).await, 8);

        store.protect(&pins(&[after]));
        load(&store, content(OTHER, 4), 3 * CAPACITY_BLOCKS).await;
        assert!(cached_blocks(&store, before).await < 8);
        assert_eq!(cached_blocks(&store, after).await, 8);
    }
}

#[tokio::test]
async fn the_startup_scan_of_a_smaller_disk_keeps_protected_blocks() {
    let disk = MemDisk::new();
    let pinned = pins(&[content(OTHER, 1)]);
    let store = tiered(disk.clone(), CAPACITY_BLOCKS, pinned.clone()).await;
    load(&store, content(OTHER, 1), 8).await;
    load(&store, content(OTHER, 2), 24).await;
    store.close().await;
    let store = tiered(disk.after_kill(), 12, pinned).await;
    assert_eq!(cached_blocks(&store, content(OTHER, 1)).await, 8);
}

#[tokio::test]
async fn protected_blocks_never_fill_a_node() {
    let pinned = content(OTHER, 1);
    let other = content(OTHER, 2);
    let store = memory_only();
    store.protect(&pins(&[pinned]));
    load(&store, pinned, 2 * CAPACITY_BLOCKS).await;
    load(&store, other, 10).await;
    assert!(cached_blocks(&store, other).await >= 2);
    let usage = store.usage()[0];
    let percent = 100 * usage.protected / usage.capacity;
    assert!((85..=90).contains(&percent), "{usage:?}");
}

#[tokio::test]
async fn protected_blocks_beyond_the_limit_do_not_displace_earlier_ones() {
    let earlier = content(OTHER, 1);
    let replicas = content(LIMITED, 1);
    let store = memory_only();
    store.protect(&pins(&[earlier, replicas]));
    load(&store, earlier, 8).await;
    load(&store, replicas, 2 * CAPACITY_BLOCKS).await;
    assert_eq!(cached_blocks(&store, earlier).await, 8);
}

#[tokio::test]
async fn a_mount_at_its_quota_evicts_only_its_own_unprotected_blocks() {
    let pinned = content(LIMITED, 1);
    let scanned = content(LIMITED, 2);
    let other = content(OTHER, 1);
    for store in both_kinds().await {
        store.protect(&pins(&[pinned]));
        load(&store, other, 10).await;
        load(&store, pinned, 4).await;
        set_quota(&store, 20).await;
        load(&store, scanned, 3 * CAPACITY_BLOCKS).await;
        assert_eq!(cached_blocks(&store, other).await, 10);
        assert_eq!(cached_blocks(&store, pinned).await, 4);
        assert_eq!(cached_blocks(&store, scanned).await, 16);
        assert_eq!(
            store.metrics().last().unwrap().evictions,
            3 * CAPACITY_BLOCKS - 16
        );

        set_quota(&store, 4).await;
        assert_eq!(cached_blocks(&store, pinned).await, 4);
        assert_eq!(cached_blocks(&store, scanned).await, 0);
        let rejected = WriteOutcome::Rejected(WriteRejection::NoSpace);
        assert_eq!(write(&store, scanned, 0).await, rejected);
    }
}

#[tokio::test]
async fn a_quota_evicts_replicas_of_pinned_blocks_but_not_their_primary_copies() {
    let pinned = content(LIMITED, 1);
    let node = NodeId::new(1);
    let weights = BTreeMap::from([(node, 100), (NodeId::new(2), 200)]);
    let node_info = |(&id, &weight): (&NodeId, &u32)| NodeInfo {
        id,
        address: String::new(),
        weight,
        draining: false,
        data: DataEndpoints::default(),
    };
    let view = ClusterView {
        epoch: 1,
        nodes: weights.iter().map(node_info).collect(),
    };
    let key = |index| BlockKey {
        content: pinned,
        size: BlockSize::MIN,
        index,
    };
    let is_primary = |key: &BlockKey| placement::owner(&view, key).unwrap().id == node;
    let primaries: Vec<BlockKey> = (0..24).map(key).filter(is_primary).collect();
    let quota = primaries.len() as u64 + 1;
    assert!((2..24).contains(&quota));
    for store in both_kinds().await {
        store.protect(&pins(&[pinned]));
        set_quota(&store, quota).await;
        for index in 0..24 {
            write(&store, pinned, index).await;
        }
        store.set_placement(NodePlacement {
            node,
            weights: weights.clone(),
        });
        store.enforce().await;
        assert_eq!(cached_blocks(&store, pinned).await, quota);

        for index in 0..24 {
            write(&store, pinned, index).await;
        }
        assert_eq!(cached_blocks(&store, pinned).await, quota);
        for primary in &primaries {
            assert!(store.contains(*primary).await.unwrap().is_some());
        }
    }
}

#[tokio::test]
async fn a_pin_does_not_protect_copies_with_another_block_size() {
    let pinned = content(LIMITED, 1);
    for store in both_kinds().await {
        store.protect(&pins(&[pinned]));
        set_quota(&store, 1).await;
        load(&store, pinned, 1).await;
        let key = BlockKey {
            content: pinned,
            size: BlockSize::DEFAULT,
            index: 0,
        };
        let copy = BlockWrite::whole(key, LIMITED, content_bytes(pinned, 0, BLOCK));
        let rejected = WriteOutcome::Rejected(WriteRejection::NoSpace);
        assert_eq!(store.write(copy).await.unwrap(), rejected);
        assert_eq!(store.quota_usage()[0].used, BLOCK);
    }
}

#[tokio::test]
async fn blocks_that_were_evicted_or_removed_stop_counting() {
    let store = memory_only();
    set_quota(&store, 20).await;
    load(&store, content(LIMITED, 1), 5).await;
    load(&store, content(LIMITED, 2), 5).await;
    store
        .remove(BlockSelector::Content(content(LIMITED, 1)))
        .await
        .unwrap();
    assert_eq!(store.quota_usage()[0].used, 5 * BLOCK);
    load(&store, content(OTHER, 1), 3 * CAPACITY_BLOCKS).await;
    store.enforce().await;
    assert_eq!(store.quota_usage()[0].used, 0);
}

#[tokio::test]
async fn a_read_does_not_wait_for_the_lock_of_the_ledgers() {
    let store = memory_only();
    set_quota(&store, 20).await;
    load(&store, content(LIMITED, 1), 1).await;
    let key = BlockKey {
        content: content(LIMITED, 1),
        size: BlockSize::MIN,
        index: 0,
    };
    let _ledgers = store.state.lock();
    assert!(store.try_read_memory(key, 0..BLOCK).is_some());
}

/// Returns a store whose quota has room for one block.
async fn slow_store(removal_delay: Duration, lookup_delay: Duration) -> QuotaStore {
    let tier = SlowTier {
        memory: MemoryTier::new(&config(CAPACITY_BLOCKS * BLOCK, 0).memory),
        removal_delay,
        lookup_delay,
    };
    let store = QuotaStore::new(Arc::new(tier), PinnedContents::default());
    set_quota(&store, 1).await;
    store
}

/// Asserts that one block is cached and counted, after exactly `evictions` evictions.
async fn assert_full(store: &QuotaStore, evictions: u64) {
    assert_eq!(cached_blocks(store, content(LIMITED, 1)).await, 1);
    assert_eq!(store.quota_usage()[0].used, BLOCK);
    assert_eq!(store.evictions.get(), evictions);
    assert!(store.evicting.borrow().is_empty());
}

#[tokio::test(start_paused = true)]
async fn enforcing_does_not_count_a_block_that_is_being_evicted() {
    let file = content(LIMITED, 1);
    let store = slow_store(SECOND, Duration::ZERO).await;
    write(&store, file, 0).await;
    tokio::join!(write(&store, file, 1), store.enforce());
    assert_full(&store, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_count_its_block_after_another_has_evicted_it() {
    let file = content(LIMITED, 1);
    // The removal ends after the first write's lookup, and then during it.
    for (removal_delay, lookup_delay) in [(2 * SECOND, SECOND), (SECOND, 2 * SECOND)] {
        let store = slow_store(removal_delay, lookup_delay).await;
        tokio::join!(write(&store, file, 0), write(&store, file, 1));
        assert_full(&store, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_write_does_not_block_writes_of_the_block_that_it_evicts() {
    let file = content(LIMITED, 1);
    for is_dropped in [false, true] {
        let store = slow_store(2 * SECOND, Duration::ZERO).await;
        write(&store, file, 0).await;
        let mut abandoned = Box::pin(write(&store, file, 1));
        assert!(timeout(SECOND, &mut abandoned).await.is_err());
        if is_dropped {
            drop(abandoned);
        }
        timeout(60 * SECOND, write(&store, file, 0)).await.unwrap();
        assert_full(&store, 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_wait_for_the_other_blocks_of_an_eviction() {
    let file = content(LIMITED, 1);
    let store = slow_store(2 * SECOND, Duration::ZERO).await;
    set_quota(&store, 20).await;
    load(&store, file, 20).await;
    // The first removal ends after 2 s, and the last one after 38 s.
    assert!(timeout(3 * SECOND, set_quota(&store, 1)).await.is_err());
    let cached = store.scan(None, usize::MAX).await.unwrap();
    let is_removed = |index: &u64| cached.iter().all(|block| block.key.index != *index);
    let removed = (0..20).find(is_removed).unwrap();
    timeout(3 * SECOND, write(&store, file, removed))
        .await
        .unwrap();
}
