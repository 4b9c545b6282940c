//! The conformance suite for implementations of [`BlockStore`].
//!
//! [`run`] and [`run_without_space`] panic with a description of the rule that is violated.

use std::future::Future;
use std::ops::Range;
use std::sync::Arc;

use arustio_types::{BlockKey, BlockSelector, Checksum, EvictionHint, MountId};
use bytes::Bytes;

use super::{content_bytes, small_key};
use crate::chunk::{CHUNK, checksum};
use crate::store::{BlockStore, BlockWrite, Parts, SharedRange, WriteOutcome, WriteRejection};

/// Length in bytes of the blocks that the suite writes: two chunks, the smallest block size.
const LEN: u64 = 2 * CHUNK;
const MOUNT: MountId = MountId::new(5);

/// Runs the full conformance suite. `new_store` must return an empty block store that has a
/// capacity of 4 MiB and is ready for writes.
pub async fn run<F, StoreFuture>(new_store: F)
where
    F: Fn() -> StoreFuture,
    StoreFuture: Future<Output = Arc<dyn BlockStore>>,
{
    run_without_space(&new_store).await;
    returns_written_bytes(&*new_store().await).await;
    stores_partial_blocks(&*new_store().await).await;
    rejects_conflicting_writes(&*new_store().await).await;
    removes_selected_blocks(&*new_store().await).await;
    scans_in_order(&*new_store().await).await;
    accepts_concurrent_writes(new_store().await).await;
    stays_within_its_capacity(&*new_store().await).await;
    follows_eviction_hints(&*new_store().await).await;
    pins_shared_blocks(&*new_store().await).await;
}

/// Runs the checks that also apply to a block store with zero capacity.
pub async fn run_without_space<F, StoreFuture>(new_store: F)
where
    F: Fn() -> StoreFuture,
    StoreFuture: Future<Output = Arc<dyn BlockStore>>,
{
    rejects_invalid_writes(&*new_store().await).await;
    misses_unwritten_blocks(&*new_store().await).await;
    closes(&*new_store().await).await;
}

fn key(index: u64) -> BlockKey {
    small_key(1, index)
}

fn bytes(key: BlockKey, range: Range<u64>) -> Bytes {
    content_bytes(
        key.content,
        key.start() + range.start,
        range.end - range.start,
    )
}

fn write(key: BlockKey, range: Range<u64>) -> BlockWrite {
    let payload = bytes(key, range.clone());
    BlockWrite {
        key,
        offset: range.start,
        checksum: checksum(&payload),
        payload,
        block_len: LEN,
        mount: MOUNT,
        sealed: None,
        wanted: false,
        local_copy: false,
        for_reader: false,
        prefetched: false,
    }
}

async fn put(store: &dyn BlockStore, write: BlockWrite) -> WriteOutcome {
    store.write(write).await.expect("the write is valid")
}

async fn store_block(store: &dyn BlockStore, key: BlockKey) {
    let outcome = put(store, write(key, 0..LEN)).await;
    assert_eq!(
        outcome,
        WriteOutcome::Stored,
        "a block that fits should be stored"
    );
}

async fn read(store: &dyn BlockStore, key: BlockKey, range: Range<u64>) -> Parts {
    let parts = store.read(key, range).await.expect("reads do not fail");
    for part in &parts.parts {
        assert!(part.verify(), "a part should match its checksum");
        assert_eq!(
            part.bytes,
            bytes(key, part.range.clone()),
            "a read should return the written bytes"
        );
    }
    parts
}

async fn rejects_invalid_writes(store: &dyn BlockStore) {
    let too_long = BlockWrite {
        block_len: key(0).size.bytes() + 1,
        ..write(key(0), 0..LEN)
    };
    assert!(
        store.write(too_long).await.is_err(),
        "a block longer than the block size should be an error"
    );
    let outside = BlockWrite {
        offset: u64::MAX - 3,
        ..write(key(0), 0..LEN)
    };
    assert!(
        store.write(outside).await.is_err(),
        "a write outside the block should be an error"
    );
    let corrupt = BlockWrite {
        checksum: Checksum(checksum(&bytes(key(0), 0..LEN)).0 ^ 1),
        ..write(key(0), 0..LEN)
    };
    let rejected = WriteOutcome::Rejected(WriteRejection::ChecksumMismatch);
    assert_eq!(
        put(store, corrupt).await,
        rejected,
        "a payload with a wrong checksum should be rejected"
    );
    let unaligned = put(store, write(key(0), 1..CHUNK)).await;
    assert_eq!(
        unaligned,
        WriteOutcome::Rejected(WriteRejection::Unaligned),
        "a write without a whole chunk should be rejected"
    );
    assert!(
        read(store, key(0), 0..LEN).await.is_empty(),
        "invalid writes should store nothing"
    );
}

async fn misses_unwritten_blocks(store: &dyn BlockStore) {
    assert!(read(store, key(0), 0..LEN).await.is_empty());
    assert!(store.try_read_memory(key(0), 0..LEN).is_none());
    let shared = store.share(key(0), 0..LEN).await;
    assert!(shared.expect("sharing does not fail").is_none());
    assert_eq!(
        store
            .contains(key(0))
            .await
            .expect("`contains` does not fail"),
        None
    );
}

async fn returns_written_bytes(store: &dyn BlockStore) {
    store_block(store, key(0)).await;
    for range in [
        0..LEN,
        0..1,
        5..CHUNK + 7,
        CHUNK..LEN,
        LEN - 1..LEN,
        100..LEN + 50,
    ] {
        let requested = range.start..range.end.min(LEN);
        let parts = read(store, key(0), range.clone()).await;
        assert_eq!(parts.block_len, Some(LEN));
        assert!(parts.covers(&range), "all of {range:?} should be cached");
        let got = parts.contiguous().expect("the parts are contiguous");
        assert_eq!(got, bytes(key(0), requested), "{range:?}");
    }
    assert!(read(store, key(0), 7..7).await.is_empty());
    assert!(read(store, key(0), LEN..LEN + 9).await.is_empty());
    let presence = store
        .contains(key(0))
        .await
        .expect("`contains` does not fail");
    assert!(presence.expect("the block is cached").is_complete());
    let shared = store.share(key(0), 3..LEN - 3).await;
    check_shared(
        shared
            .expect("sharing does not fail")
            .expect("the block is cached"),
    );
    let outside = store.share(key(0), 3..LEN + 3).await;
    drop(outside.expect("sharing past the end of the block does not fail"));
}

fn check_shared(shared: SharedRange) {
    use std::os::unix::fs::FileExt;
    let expected = bytes(key(0), 3..LEN - 3);
    match shared {
        SharedRange::Memory(parts) => assert_eq!(parts.contiguous(), Some(expected)),
        SharedRange::File(file) => {
            let mut got = vec![0; expected.len()];
            file.file
                .read_exact_at(&mut got, file.offset)
                .expect("the shared file is readable");
            assert_eq!(got, expected);
        }
    }
}

async fn stores_partial_blocks(store: &dyn BlockStore) {
    // Write the second chunk and part of the first. The partial chunk is discarded.
    let outcome = put(store, write(key(0), 10..LEN)).await;
    assert_eq!(outcome, WriteOutcome::Stored);
    let parts = read(store, key(0), 0..LEN).await;
    assert_eq!(parts.missing(&(0..LEN)).first(), Some(&(0..CHUNK)));
    assert_eq!(parts.len(), CHUNK);
    assert!(store.try_read_memory(key(0), 0..LEN).is_none());
    let shared = store.share(key(0), 0..LEN).await;
    assert!(
        shared.expect("sharing does not fail").is_none(),
        "a partly cached range should not be shared"
    );
    let presence = store
        .contains(key(0))
        .await
        .expect("`contains` does not fail");
    assert_eq!(presence.map(|p| p.present), Some(CHUNK));
    assert_eq!(
        put(store, write(key(0), 0..CHUNK)).await,
        WriteOutcome::Stored
    );
    assert!(read(store, key(0), 0..LEN).await.covers(&(0..LEN)));
}

async fn rejects_conflicting_writes(store: &dyn BlockStore) {
    store_block(store, key(0)).await;
    let again = put(store, write(key(0), 0..LEN)).await;
    assert_eq!(again, WriteOutcome::AlreadyPresent);
    let other = bytes(key(1), 0..LEN);
    let conflicting = BlockWrite {
        checksum: checksum(&other),
        payload: other,
        ..write(key(0), 0..LEN)
    };
    let rejected = WriteOutcome::Rejected(WriteRejection::Disagrees);
    assert_eq!(
        put(store, conflicting).await,
        rejected,
        "different bytes for the same key should be rejected"
    );
    let shorter = BlockWrite {
        block_len: CHUNK,
        ..write(key(0), 0..CHUNK)
    };
    assert_eq!(
        put(store, shorter).await,
        rejected,
        "a different length for the same key should be rejected"
    );
    assert!(read(store, key(0), 0..LEN).await.covers(&(0..LEN)));
}

async fn removes_selected_blocks(store: &dyn BlockStore) {
    let other_content = small_key(2, 0);
    let is_cached = |key| async move { !read(store, key, 0..LEN).await.is_empty() };
    for key in [key(0), key(1), key(2), other_content] {
        store_block(store, key).await;
    }
    let other_mount = BlockWrite {
        mount: MountId::new(6),
        ..write(small_key(3, 0), 0..LEN)
    };
    put(store, other_mount).await;
    let remove = |selector| async move {
        let removed = store.remove(selector).await;
        removed.expect("removing does not fail").blocks
    };
    assert!(remove(BlockSelector::Block(key(0))).await > 0);
    assert!(!is_cached(key(0)).await && is_cached(key(1)).await);
    assert_eq!(remove(BlockSelector::Block(key(0))).await, 0);
    assert!(remove(BlockSelector::Content(key(1).content)).await > 0);
    assert!(!is_cached(key(1)).await && !is_cached(key(2)).await && is_cached(other_content).await);
    assert!(remove(BlockSelector::Mount(MOUNT)).await > 0);
    assert!(!is_cached(other_content).await && is_cached(small_key(3, 0)).await);
}

async fn scans_in_order(store: &dyn BlockStore) {
    for index in [3, 1, 2] {
        store_block(store, key(index)).await;
    }
    let page = |after, limit| async move {
        let page = store.scan(after, limit).await;
        let summaries = page.expect("scanning does not fail");
        assert!(summaries.iter().all(|s| s.mount == MOUNT));
        summaries.iter().map(|s| s.key).collect::<Vec<_>>()
    };
    assert_eq!(page(None, 2).await, [key(1), key(2)]);
    assert_eq!(page(Some(key(2)), 9).await, [key(3)]);
    assert!(page(Some(key(3)), 9).await.is_empty());
}

async fn accepts_concurrent_writes(store: Arc<dyn BlockStore>) {
    let ranges = [0..LEN, 0..CHUNK, CHUNK..LEN, 0..LEN];
    let writers = ranges.map(|range| {
        let store = Arc::clone(&store);
        tokio::spawn(async move { put(&*store, write(key(0), range)).await })
    });
    for writer in writers {
        let outcome = writer.await.expect("the writer does not panic");
        assert!(!matches!(outcome, WriteOutcome::Rejected(_)), "{outcome:?}");
    }
    assert!(read(&*store, key(0), 0..LEN).await.covers(&(0..LEN)));
}

async fn stays_within_its_capacity(store: &dyn BlockStore) {
    let mut last = 0;
    for index in 0..400 {
        put(store, write(key(index), 0..LEN)).await;
        for usage in store.usage() {
            assert!(usage.used <= usage.capacity, "{usage:?}");
        }
        last = index;
    }
    assert!(read(store, key(last), 0..LEN).await.covers(&(0..LEN)));
}

/// Checks that blocks hinted as unwanted, such as those of a deleted file, are evicted before the
/// others.
async fn follows_eviction_hints(store: &dyn BlockStore) {
    for index in 0..8 {
        store_block(store, key(index)).await;
        assert!(!read(store, key(index), 0..LEN).await.is_empty());
    }
    store.hint(key(999), EvictionHint::Unwanted);
    for index in 4..8 {
        store.hint(key(index), EvictionHint::Unwanted);
        let presence = store.contains(key(index)).await;
        assert!(
            presence.expect("`contains` does not fail").is_some(),
            "an unwanted block should stay until its space is needed"
        );
    }
    let mut index = 100;
    while count(store, 4..8).await > 0 {
        assert!(index < 400, "unwanted blocks were never evicted");
        assert_eq!(
            count(store, 0..4).await,
            4,
            "unwanted blocks should be evicted first"
        );
        put(store, write(key(index), 0..LEN)).await;
        index += 1;
    }
}

/// Returns how many of the blocks at `indexes` are cached, without counting as a use of them.
async fn count(store: &dyn BlockStore, indexes: Range<u64>) -> usize {
    let mut count = 0;
    for index in indexes {
        let presence = store.contains(key(index)).await;
        count += usize::from(presence.expect("`contains` does not fail").is_some());
    }
    count
}

async fn pins_shared_blocks(store: &dyn BlockStore) {
    store_block(store, key(0)).await;
    let share = |range| async {
        let shared = store.share(key(0), range).await;
        shared.expect("sharing does not fail")
    };
    let first = share(3..LEN - 3).await.expect("the block is cached");
    let second = share(0..LEN).await.expect("the block is cached");
    if let SharedRange::File(file) = &second {
        let expected_checksum = checksum(&bytes(key(0), 0..LEN));
        assert_eq!(
            file.checksum,
            Some(expected_checksum),
            "the checksum should be that of the written bytes"
        );
        let truncated = file.file.set_len(0);
        assert!(truncated.is_err(), "a shared file should be read-only");
    }
    drop(second);
    for index in 1..400 {
        put(store, write(key(index), 0..LEN)).await;
        for usage in store.usage() {
            assert!(usage.used <= usage.capacity, "{usage:?}");
        }
    }
    if let SharedRange::File(_) = &first {
        assert!(read(store, key(0), 0..LEN).await.covers(&(0..LEN)));
        let again = share(3..LEN - 3).await;
        check_shared(again.expect("a shared block is not evicted"));
    }
    let removed = store.remove(BlockSelector::Block(key(0))).await;
    removed.expect("removing does not fail");
    check_shared(first);
    let pinned: u64 = store.usage().iter().map(|usage| usage.pinned).sum();
    assert_eq!(pinned, 0, "released blocks should not stay pinned");
}

async fn closes(store: &dyn BlockStore) {
    put(store, write(key(0), 0..LEN)).await;
    store.close().await;
    store.close().await;
    let outcome = put(store, write(key(1), 0..LEN)).await;
    assert!(
        matches!(outcome, WriteOutcome::Rejected(_)),
        "a closed store should reject writes"
    );
    assert!(
        read(store, key(0), 0..LEN).await.is_empty(),
        "reads from a closed store should miss"
    );
}
