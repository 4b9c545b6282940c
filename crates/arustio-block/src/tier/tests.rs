//! Tests of the tiered store: movement between the tiers, and a property test with bit flips and
//! restarts.

mod admission;
mod backpressure;
mod clocks;

use std::time::Duration;

use arustio_types::{MountId, SystemClock};
use proptest::prelude::*;

use super::*;
use crate::DiskTier;
use crate::chunk::CHUNK;
use crate::config::CheckedBlockConfig;
use crate::testing::conformance;
use crate::testing::{
    FaultyDisk, MemDisk, SeededRng, config, content_bytes, heap_config, small_key,
};

const LEN: u64 = 2 * CHUNK;

async fn store(disk: impl crate::DiskBackend + 'static, memory: u64) -> TieredStore {
    store_of(disk, config(memory, 4 << 20)).await
}

async fn store_of(
    disk: impl crate::DiskBackend + 'static,
    config: CheckedBlockConfig,
) -> TieredStore {
    let clock = Arc::new(SystemClock);
    let memory = MemoryTier::new(&config.memory);
    let disk = DiskTier::with_backend(Arc::new(disk), config.disk.unwrap(), clock);
    disk.recovered().await;
    TieredStore::new(memory, disk.into())
}

fn write(key: BlockKey, range: Range<u64>) -> BlockWrite {
    let payload = content_bytes(
        key.content,
        key.start() + range.start,
        range.end - range.start,
    );
    BlockWrite {
        offset: range.start,
        block_len: LEN,
        ..BlockWrite::whole(key, MountId::new(1), payload)
    }
}

async fn put(store: &TieredStore, key: BlockKey, range: Range<u64>) -> WriteOutcome {
    store.write(write(key, range)).await.unwrap()
}

async fn cached_bytes(store: &TieredStore, key: BlockKey, range: Range<u64>) -> u64 {
    let parts = store.read(key, range).await.unwrap();
    for part in &parts.parts {
        let start = key.start() + part.range.start;
        let expected = content_bytes(key.content, start, part.bytes.len() as u64);
        assert_eq!(part.bytes, expected);
        assert!(part.verify());
    }
    parts.len()
}

#[tokio::test]
async fn conforms() {
    conformance::run(|| async {
        Arc::new(store(MemDisk::new(), 1 << 20).await) as Arc<dyn BlockStore>
    })
    .await;
    conformance::run(|| async {
        let config = heap_config(1 << 20, 4 << 20);
        Arc::new(store_of(MemDisk::new(), config).await) as Arc<dyn BlockStore>
    })
    .await;
    conformance::run(|| async {
        Arc::new(store(MemDisk::new(), 16 << 10).await) as Arc<dyn BlockStore>
    })
    .await;
}

#[tokio::test]
async fn blocks_written_in_parts_are_stored_with_zero_memory_capacity() {
    let disk = MemDisk::new();
    let store = store(disk.clone(), 0).await;
    for chunk in [0, 1] {
        let range = chunk * CHUNK..(chunk + 1) * CHUNK;
        let stored = put(&store, small_key(1, 0), range).await;
        assert_eq!(stored, WriteOutcome::Stored);
    }
    assert_eq!(cached_bytes(&store, small_key(1, 0), 0..LEN).await, LEN);
    assert_eq!(disk.names().len(), 1);
}

#[tokio::test]
async fn complete_blocks_are_written_to_disk_and_read_back_into_memory() {
    let disk = MemDisk::new();
    let before = store(disk.clone(), 1 << 20).await;
    put(&before, small_key(1, 0), 0..CHUNK).await;
    before.wait_for_write_back().await;
    assert!(disk.names().is_empty(), "a partial block stays in memory");
    put(&before, small_key(1, 0), CHUNK..LEN).await;
    before.wait_for_write_back().await;
    assert_eq!(disk.names().len(), 1);

    let after = store(disk.after_kill(), 1 << 20).await;
    assert!(after.try_read_memory(small_key(1, 0), 0..LEN).is_none());
    assert_eq!(cached_bytes(&after, small_key(1, 0), 0..LEN).await, LEN);
    assert!(after.try_read_memory(small_key(1, 0), 0..LEN).is_some());
    let [memory, disk] = after.metrics()[..] else {
        unreachable!("the store has two tiers");
    };
    assert_eq!((memory.hits, memory.misses, disk.hits), (1, 1, 1));
}

#[tokio::test]
async fn only_small_disk_hits_are_promoted_to_memory() {
    let length = 2 * MAX_PROMOTED_BYTES;
    let key = BlockKey {
        size: arustio_types::BlockSize::from_log2(20).unwrap(),
        ..small_key(1, 0)
    };
    let disk = MemDisk::new();
    let before = store(disk.clone(), 0).await;
    let block = BlockWrite {
        block_len: length,
        ..write(key, 0..length)
    };
    before.write(block).await.unwrap();
    let after = store(disk.after_kill(), 4 << 20).await;
    for (end, is_promoted) in [(length, false), (CHUNK, true)] {
        assert_eq!(cached_bytes(&after, key, 0..end).await, end);
        assert_eq!(after.try_read_memory(key, 0..CHUNK).is_some(), is_promoted);
    }
}

#[tokio::test]
async fn evicted_partial_blocks_are_written_to_disk_and_merged() {
    let disk = MemDisk::new();
    let store = store(disk.clone(), 110 << 10).await;
    put(&store, small_key(1, 0), 0..CHUNK).await;
    for index in 1..4 {
        put(&store, small_key(1, index), 0..LEN).await;
        store.wait_for_write_back().await;
    }
    put(&store, small_key(1, 0), CHUNK..LEN).await;
    assert_eq!(
        cached_bytes(&store, small_key(1, 0), 0..LEN).await,
        LEN,
        "the block should be read half from memory and half from disk"
    );
    for index in 4..8 {
        put(&store, small_key(1, index), 0..LEN).await;
        store.wait_for_write_back().await;
    }
    let presence = store.contains(small_key(1, 0)).await.unwrap().unwrap();
    assert!(presence.is_complete());
    assert_eq!(disk.names().len(), 8);
}

#[tokio::test]
async fn close_flushes_dirty_blocks() {
    let disk = MemDisk::new();
    let before = store(disk.clone(), 1 << 20).await;
    put(&before, small_key(1, 0), 0..CHUNK).await;
    put(&before, small_key(1, 1), 0..LEN).await;
    before.close().await;
    let after = store(disk.after_kill(), 1 << 20).await;
    assert_eq!(cached_bytes(&after, small_key(1, 0), 0..LEN).await, CHUNK);
    assert_eq!(cached_bytes(&after, small_key(1, 1), 0..LEN).await, LEN);
}

#[tokio::test]
async fn a_slow_disk_does_not_block_writes_and_removed_blocks_stay_removed() {
    let disk = MemDisk::new();
    let faulty = FaultyDisk::new(Arc::new(disk.clone()), SeededRng::new(3));
    let store = store(faulty.clone(), 1 << 20).await;
    let stall = faulty.stall();
    for index in 0..4 {
        let outcome = put(&store, small_key(1, index), 0..LEN).await;
        assert_eq!(outcome, WriteOutcome::Stored);
        assert!(store.try_read_memory(small_key(1, index), 0..LEN).is_some());
    }
    while faulty.waiting() == 0 {
        tokio::task::yield_now().await;
    }
    let removing = store.remove(BlockSelector::Mount(MountId::new(1)));
    let removing = timeout(Duration::from_millis(1), removing);
    assert!(
        removing.await.is_err(),
        "the removal should wait for the stalled disk"
    );
    drop(stall);
    store.wait_for_write_back().await;
    assert!(disk.names().is_empty(), "{:?}", disk.names());
    assert_eq!(cached_bytes(&store, small_key(1, 0), 0..LEN).await, 0);
}

#[tokio::test]
async fn a_block_removed_during_its_spill_is_not_cached_afterward() {
    for seed in 0..crate::testing::test_size(10, 50) {
        let disk = MemDisk::new();
        let faulty = FaultyDisk::new(Arc::new(disk.clone()), SeededRng::new(seed));
        let store = store(faulty.clone(), 1 << 20).await;
        let stall = faulty.stall();
        for index in 0..4 {
            put(&store, small_key(1, index), 0..LEN).await;
        }
        while faulty.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        let removing = store.remove(BlockSelector::Mount(MountId::new(1)));
        let resume_disk = async {
            tokio::task::yield_now().await;
            drop(stall);
        };
        let (removed, ()) = tokio::join!(removing, resume_disk);
        removed.unwrap();
        for index in 0..4 {
            assert_eq!(
                cached_bytes(&store, small_key(1, index), 0..LEN).await,
                0,
                "seed {seed}"
            );
        }
    }
}

/// Returns a block store that allows at most `blocks` blocks in flight from memory to disk, and a
/// handle for stalling its disk.
async fn slow_store(disk: &MemDisk, memory: u64, blocks: u64) -> (TieredStore, FaultyDisk) {
    let faulty = FaultyDisk::new(Arc::new(disk.clone()), SeededRng::new(3));
    let mut config = config(memory, 4 << 20);
    if let Some(disk) = &mut config.disk {
        disk.settings.write_behind = arustio_types::ByteSize(blocks * LEN);
    }
    (store_of(faulty.clone(), config).await, faulty)
}

#[tokio::test]
async fn blocks_over_the_spill_limit_wait_in_memory() {
    let disk = MemDisk::new();
    let (store, faulty) = slow_store(&disk, 4 << 20, 6).await;
    let stall = faulty.stall();
    for index in 0..10 {
        put(&store, small_key(1, index), 0..LEN).await;
    }
    assert_eq!(store.metrics()[1].not_admitted, 0);
    drop(stall);
    store.wait_for_write_back().await;
    assert_eq!(disk.names().len(), 10);
}

#[tokio::test]
async fn a_queued_block_is_admitted_after_a_spill_of_a_different_size() {
    let disk = MemDisk::new();
    let (store, faulty) = slow_store(&disk, 4 << 20, 2).await;
    let stall = faulty.stall();
    let small = small_key(2, 0);
    let payload = content_bytes(small.content, small.start(), CHUNK);
    let small = BlockWrite::whole(small, MountId::new(1), payload);
    store.write(small).await.unwrap();
    put(&store, small_key(1, 0), 0..LEN).await;
    let resume_disk = async {
        while faulty.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        drop(stall);
    };
    tokio::join!(store.wait_for_write_back(), resume_disk);
    assert_eq!(store.metrics()[1].not_admitted, 0);
    assert_eq!(disk.names().len(), 2);
}

#[tokio::test]
async fn half_of_the_spill_limit_is_reserved_for_reused_blocks() {
    let disk = MemDisk::new();
    // Ten blocks fit in memory, and eight within the spill limit.
    let (store, faulty) = slow_store(&disk, 10 * (LEN + 3000), 8).await;
    let stall = faulty.stall();
    store.inner.spills.lock().stalled = true;
    for index in 0..10 {
        put(&store, small_key(1, index), 0..LEN).await;
    }
    for index in [5, 8] {
        assert_eq!(cached_bytes(&store, small_key(1, index), 0..LEN).await, LEN);
    }
    // New blocks evict the old ones. Blocks 4, 6, 7 and 9 were never read, so they are dropped.
    for index in 20..40 {
        put(&store, small_key(1, index), 0..LEN).await;
        for read in [5, 8] {
            store.try_read_memory(small_key(1, read), 0..LEN);
        }
    }
    // Blocks 4 and 6 are reinserted soon after their eviction, so they count as reused.
    for index in [4, 6] {
        put(&store, small_key(1, index), 0..LEN).await;
    }
    let mut still_cached = Vec::new();
    for index in 20..40 {
        let presence = store.contains(small_key(1, index)).await.unwrap();
        still_cached.extend(presence.map(|_| index));
    }
    assert!(still_cached.len() < 10, "{still_cached:?}");
    drop(stall);
    store.wait_for_write_back().await;
    let on_disk = |index| {
        disk.names()
            .contains(&crate::disk::file_name(small_key(1, index)))
    };
    assert!(
        (0..4).all(on_disk),
        "the first four blocks fit within the spill limit"
    );
    assert!(on_disk(4) && on_disk(6), "{:?}", disk.names());
    let late = (20..40).filter(|index| on_disk(*index));
    assert!(
        late.eq(still_cached),
        "the blocks still in memory should reach the disk"
    );
}

#[tokio::test(start_paused = true)]
async fn small_files_that_are_evicted_while_write_back_is_busy_reach_the_disk() {
    const SMALL_LEN: u64 = 2000;
    let disk = MemDisk::new();
    let (store, faulty) = slow_store(&disk, 10 * (LEN + 3000), 8).await;
    let stall = faulty.stall();
    store.inner.spills.lock().stalled = true;
    for index in 0..8 {
        put(&store, small_key(1, index), 0..LEN).await;
    }
    let files = Vec::from_iter((10..30).map(|content| small_key(content, 0)));
    for key in &files {
        let small = BlockWrite {
            block_len: SMALL_LEN,
            ..write(*key, 0..SMALL_LEN)
        };
        assert_eq!(store.write(small).await.unwrap(), WriteOutcome::Stored);
    }
    for index in 20..40 {
        put(&store, small_key(1, index), 0..LEN).await;
    }
    drop(stall);
    store.wait_for_write_back().await;
    for key in files {
        assert!(
            disk.names().contains(&crate::disk::file_name(key)),
            "{key:?}"
        );
    }
}

/// Writes a block in `parts` equal parts, marked as expected to be read (the `Wanted` hint), as the
/// preload command `fs load` does.
async fn load(store: &TieredStore, key: BlockKey, parts: u64) {
    for part in 0..parts {
        let wanted = BlockWrite {
            wanted: true,
            ..write(key, part * LEN / parts..(part + 1) * LEN / parts)
        };
        assert_eq!(store.write(wanted).await.unwrap(), WriteOutcome::Stored);
        store.hint(key, EvictionHint::Wanted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_load_that_is_larger_than_memory_and_faster_than_the_disk_loses_nothing() {
    for parts in [1, 2] {
        let (store, _) = slow_store(&MemDisk::new(), 10 * LEN, 4).await;
        let keys = || (0..40).map(|index| small_key(1, index));
        for key in keys() {
            load(&store, key, parts).await;
        }
        for key in keys() {
            let presence = store.contains(key).await.unwrap();
            assert!(
                presence.is_some_and(|it| it.is_complete()),
                "{key}, {parts}"
            );
        }
    }
}

/// Interleaves the writes of several blocks, which makes the memory tier evict blocks that are
/// still incomplete.
#[tokio::test(start_paused = true)]
async fn concurrent_loads_lose_nothing_however_small_memory_is() {
    for memory_blocks in [1, 2, 3, 5, 8] {
        for write_behind_blocks in [1, 16] {
            let memory = memory_blocks * LEN;
            let (store, _) = slow_store(&MemDisk::new(), memory, write_behind_blocks).await;
            let store = Arc::new(store);
            let keys = || (0..24).map(|index| small_key(1, index));
            for part in [0..CHUNK, CHUNK..LEN] {
                let mut writes = tokio::task::JoinSet::new();
                for key in keys() {
                    let store = Arc::clone(&store);
                    let wanted = BlockWrite {
                        wanted: true,
                        ..write(key, part.clone())
                    };
                    writes.spawn(async move { store.write(wanted).await });
                }
                for outcome in writes.join_all().await {
                    assert_eq!(outcome.unwrap(), WriteOutcome::Stored);
                }
            }
            let case = format!("memory {memory_blocks}, write-behind {write_behind_blocks}");
            for key in keys() {
                let presence = store.contains(key).await.unwrap();
                assert_eq!(presence.map(|it| it.present), Some(LEN), "{key}, {case}");
            }
            for key in keys() {
                assert_eq!(
                    cached_bytes(&store, key, 0..LEN).await,
                    LEN,
                    "{key}, {case}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn ordinary_writes_do_not_displace_loaded_blocks_before_they_are_on_disk() {
    let (store, _) = slow_store(&MemDisk::new(), 10 * LEN, 1).await;
    for index in 0..8 {
        load(&store, small_key(1, index), 1).await;
    }
    for index in 0..30 {
        put(&store, small_key(2, index), 0..LEN).await;
        // Reading moves the block to the main queue, where it competes with the loaded ones.
        for _ in 0..4 {
            store.try_read_memory(small_key(2, index), 0..LEN);
        }
    }
    for index in 0..8 {
        assert_eq!(cached_bytes(&store, small_key(1, index), 0..LEN).await, LEN);
    }
}

#[tokio::test(start_paused = true)]
async fn a_load_continues_on_a_stalled_disk_and_in_flight_spills_are_readable() {
    let (store, faulty) = slow_store(&MemDisk::new(), 10 * LEN, 4).await;
    let _stall = faulty.stall();
    for index in 0..40 {
        // A paused clock does not auto-advance while a blocking disk thread is running.
        let time = tokio::time::advance(2 * DISK_STALL_TIMEOUT);
        tokio::join!(biased; load(&store, small_key(1, index), 1), time);
    }
    let first = small_key(1, 0);
    assert!(store.try_read_memory(first, 0..LEN).is_none());
    assert!(store.contains(first).await.unwrap().is_some());
    assert_eq!(cached_bytes(&store, first, 0..LEN).await, LEN);
}

#[tokio::test]
async fn the_disk_index_counts_against_the_memory_tier() {
    let store = store(MemDisk::new(), 1 << 20).await;
    for index in 0..20 {
        put(&store, small_key(1, index), 0..LEN).await;
        store.wait_for_write_back().await;
    }
    store
        .remove(BlockSelector::Mount(MountId::new(1)))
        .await
        .unwrap();
    let [memory, _] = store.usage()[..] else {
        unreachable!("the store has two tiers");
    };
    assert!(memory.used > 0 && memory.used <= store.inner.disk.index_memory());
}

#[derive(Debug, Clone)]
enum Op {
    Write(u64, u64, u64),
    Read(u64, u64, u64),
    Remove(u64),
    WaitForWriteBack,
    Flip,
    Restart,
}

fn op() -> impl Strategy<Value = Op> {
    let index = 0u64..12;
    prop_oneof![
        8 => (index.clone(), 0..=LEN, 0..=LEN).prop_map(|(i, a, b)| Op::Write(i, a, b)),
        8 => (index.clone(), 0..=LEN, 0..=LEN).prop_map(|(i, a, b)| Op::Read(i, a, b)),
        1 => index.prop_map(Op::Remove),
        2 => Just(Op::WaitForWriteBack),
        2 => Just(Op::Flip),
        1 => Just(Op::Restart),
    ]
}

async fn run_with_faults(seed: u64, ops: Vec<Op>) {
    let mut seed = SeededRng::new(seed);
    let mut disk = MemDisk::new();
    let mut tiers = store(disk.clone(), 300 << 10).await;
    for op in ops {
        match op {
            Op::Write(index, a, b) => {
                put(&tiers, small_key(1, index), a.min(b)..a.max(b)).await;
            }
            Op::Read(index, a, b) => {
                cached_bytes(&tiers, small_key(1, index), a.min(b)..a.max(b)).await;
            }
            Op::Remove(index) => {
                tiers.wait_for_write_back().await;
                let key = small_key(1, index);
                tiers.remove(BlockSelector::Block(key)).await.unwrap();
                assert_eq!(cached_bytes(&tiers, key, 0..LEN).await, 0);
            }
            Op::WaitForWriteBack => tiers.wait_for_write_back().await,
            Op::Flip => {
                disk.flip_bit(&mut seed);
            }
            Op::Restart => {
                tiers.close().await;
                disk = disk.crash(&mut seed);
                tiers = store(disk.clone(), 300 << 10).await;
            }
        }
        for usage in tiers.usage() {
            assert!(usage.used <= usage.capacity, "{usage:?}");
        }
    }
    tiers.close().await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(16, 64)))]

    #[test]
    fn reads_may_miss_but_never_return_wrong_bytes(seed in any::<u64>(), ops in proptest::collection::vec(op(), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(run_with_faults(seed, ops));
    }
}
