//! Tests when writes wait for the disk. The clock is paused, so disk writes take no time, but they
//! start only when the test yields.

use std::pin::pin;
use std::task::{Context, Waker};

use super::*;

/// Writes 40 blocks without letting the disk run. Returns whether a write had to wait.
fn burst_waits(store: &TieredStore, content: u64) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    (0..40).any(|index| {
        let write = pin!(put(store, small_key(content, index), 0..LEN));
        write.poll(&mut context).is_pending()
    })
}

#[tokio::test(start_paused = true)]
async fn one_pass_that_is_larger_than_memory_and_faster_than_the_disk_loses_nothing() {
    for part_bytes in [LEN, CHUNK] {
        let (store, _) = slow_store(&MemDisk::new(), 10 * LEN, 4).await;
        let keys = || (0..40).map(|index| small_key(1, index));
        for key in keys() {
            for start in (0..LEN).step_by(part_bytes as usize) {
                put(&store, key, start..start + part_bytes).await;
            }
        }
        // Reads from disk evict the blocks that are still dirty.
        for key in keys() {
            assert_eq!(cached_bytes(&store, key, 0..LEN).await, LEN, "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_a_hung_disk_once_and_not_at_all_while_it_lags() {
    let (store, faulty) = slow_store(&MemDisk::new(), 10 * LEN, 4).await;
    let stall = faulty.stall();
    assert!(burst_waits(&store, 1));
    let time = tokio::time::advance(2 * DISK_STALL_TIMEOUT);
    tokio::join!(biased; put(&store, small_key(2, 0), 0..LEN), time);
    assert!(!burst_waits(&store, 3));
    drop(stall);
    store.wait_for_write_back().await;
    assert!(!burst_waits(&store, 4));
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_a_full_disk_only_if_its_blocks_are_idle() {
    for (idle_secs, waits) in [(0, false), (600, true)] {
        let (store, _) = slow_store(&MemDisk::new(), 10 * LEN, 4).await;
        for index in 0..80 {
            if index == 70 {
                tokio::time::advance(Duration::from_secs(idle_secs)).await;
            }
            put(&store, small_key(1, index), 0..LEN).await;
            store.wait_for_write_back().await;
        }
        assert_eq!(burst_waits(&store, 2), waits);
    }
}
