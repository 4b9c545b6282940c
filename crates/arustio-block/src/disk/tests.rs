//! Tests of the disk tier: conformance, restarts, corruption, I/O faults, crashes, and a property
//! test that combines them.

mod store;

use std::collections::HashMap;
use std::time::Duration;

use arustio_types::{ManualClock, MountId, SystemClock};
use proptest::prelude::*;

use super::*;
use crate::chunk::CHUNK;
use crate::store::{BlockStore, BlockWrite};
use crate::testing::conformance;
use crate::testing::{FaultyDisk, MemDisk, SeededRng, config, content_bytes, small_key};

const LEN: u64 = 2 * CHUNK;

async fn tier(backend: impl DiskBackend + 'static, capacity: u64) -> DiskTier {
    let tier = start(backend, capacity);
    tier.recovered().await;
    tier
}

fn start(backend: impl DiskBackend + 'static, capacity: u64) -> DiskTier {
    let config = config(0, capacity).disk.unwrap();
    DiskTier::with_backend(Arc::new(backend), config, Arc::new(SystemClock))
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

async fn put(tier: &DiskTier, key: BlockKey) -> WriteOutcome {
    tier.write(write(key, 0..LEN)).await.unwrap()
}

async fn is_cached(tier: &DiskTier, key: BlockKey) -> bool {
    let parts = tier.read(key, 0..LEN).await.unwrap();
    for part in &parts.parts {
        assert!(part.verify());
        let expected = content_bytes(
            key.content,
            key.start() + part.range.start,
            part.bytes.len() as u64,
        );
        assert_eq!(part.bytes, expected);
    }
    parts.covers(&(0..LEN))
}

fn metrics(tier: &DiskTier) -> TierMetrics {
    tier.metrics()[0]
}

#[tokio::test]
async fn conforms_in_memory() {
    conformance::run(|| async {
        Arc::new(tier(MemDisk::new(), 4 << 20).await) as Arc<dyn BlockStore>
    })
    .await;
}

#[tokio::test]
async fn conforms_in_a_directory() {
    let root = tempfile::tempdir().unwrap();
    conformance::run(|| async {
        let dir = tempfile::tempdir_in(root.path()).unwrap().keep();
        let config = config(0, 4 << 20).disk.unwrap();
        let tier = DiskTier::open(&dir, config, Arc::new(SystemClock))
            .await
            .unwrap();
        tier.recovered().await;
        Arc::new(tier) as Arc<dyn BlockStore>
    })
    .await;
}

#[tokio::test]
async fn blocks_survive_a_restart_with_their_mount() {
    let disk = MemDisk::new();
    let before = tier(disk.clone(), 4 << 20).await;
    put(&before, small_key(1, 0)).await;
    put(&before, small_key(1, 1)).await;
    let part = write(small_key(1, 2), CHUNK..LEN);
    before.write(part).await.unwrap();
    let used = before.usage();
    before.close().await;

    let after = tier(disk, 4 << 20).await;
    assert_eq!(after.usage(), used);
    assert_eq!(metrics(&after).recovered, 3);
    assert!(is_cached(&after, small_key(1, 0)).await);
    let summaries = after.scan(None, 9).await.unwrap();
    assert_eq!(summaries[2].presence.present, CHUNK);
    let removed = after
        .remove(BlockSelector::Mount(MountId::new(1)))
        .await
        .unwrap();
    assert_eq!(removed.blocks, 3);
    assert_eq!(after.usage()[0].used, 0);
}

#[tokio::test]
async fn a_second_open_fails_until_the_first_tier_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let config = config(0, 4 << 20).disk.unwrap();
        DiskTier::open(dir.path(), config, Arc::new(SystemClock))
    };
    let first = open().await.unwrap();
    let error = open().await.unwrap_err();
    assert!(matches!(error, BlockError::Locked { .. }), "{error}");
    first.close().await;
    drop(first);
    open().await.unwrap();
}

#[tokio::test]
async fn reads_and_writes_are_served_during_the_startup_scan() {
    let disk = MemDisk::new();
    let before = tier(disk.clone(), 4 << 20).await;
    put(&before, small_key(1, 0)).await;
    before
        .write(write(small_key(1, 2), 0..CHUNK))
        .await
        .unwrap();
    before.close().await;

    // The startup scan uses one read thread and leaves the others for reads. Here it is blocked on
    // a directory listing.
    let slow = BlockingListDisk::new(disk, "00");
    let after = start(slow.clone(), 4 << 20);
    assert!(is_cached(&after, small_key(1, 0)).await);
    assert!(after.contains(small_key(1, 0)).await.unwrap().is_some());
    assert_eq!(after.contains(small_key(1, 1)).await.unwrap(), None);
    put(&after, small_key(1, 1)).await;
    after
        .write(write(small_key(1, 2), CHUNK..LEN))
        .await
        .unwrap();
    let during = after.usage()[0];
    slow.unblock();
    after.recovered().await;
    assert!(during.writable && during.scanning);
    assert!(!after.usage()[0].scanning);
    assert_eq!(after.usage()[0].used, 3 * (LEN + format::PAGE_SIZE));
    for index in 0..3 {
        assert!(
            is_cached(&after, small_key(1, index)).await,
            "block {index}"
        );
    }
}

/// Writes a one-byte file for each content, and returns how many were stored.
async fn put_small_files(tier: &DiskTier, contents: Range<u64>) -> usize {
    let mut stored = 0;
    for content in contents {
        let write = BlockWrite::whole(small_key(content, 0), MountId::new(1), vec![7].into());
        stored += usize::from(tier.write(write).await.unwrap() == WriteOutcome::Stored);
    }
    stored
}

#[tokio::test]
async fn writes_during_the_startup_scan_evict_only_if_the_disk_is_full() {
    const FILE_COST: u64 = 2 * format::PAGE_SIZE;
    let original = MemDisk::new();
    let before = tier(original.clone(), 2400 * FILE_COST).await;
    put_small_files(&before, 0..2400).await;
    for (capacity_files, expected_files) in [(2400, 2300..2550), (4000, 3000..3001)] {
        let disk = original.after_kill();
        let slow = BlockingListDisk::new(disk.clone(), "80");
        let after = start(slow.clone(), capacity_files * FILE_COST);
        slow.blocked.notified().await;
        let stored = put_small_files(&after, 5000..5600).await;
        let files_during_scan = disk.names().len();
        slow.unblock();
        after.recovered().await;
        assert_eq!(stored, 600);
        assert!(
            expected_files.contains(&files_during_scan),
            "{files_during_scan}"
        );
        assert!(disk.names().len() as u64 <= capacity_files);
        assert_eq!(after.usage()[0].used, disk.names().len() as u64 * FILE_COST);
    }
}

#[tokio::test]
async fn blocks_are_evicted_when_inodes_run_out() {
    let disk = MemDisk::new();
    disk.set_inodes(100);
    let tier = tier(disk.clone(), 1 << 30).await;
    assert_eq!(put_small_files(&tier, 100..400).await, 300);
    assert_eq!(disk.inodes().unwrap().free, 4);
    // Another application takes the remaining inodes.
    for index in 0..4 {
        disk.insert_file(&format!("elsewhere/{index}"), "");
    }
    for index in 0..10 {
        put(&tier, small_key(1, index)).await;
    }
    for index in 0..10 {
        assert!(is_cached(&tier, small_key(1, index)).await);
    }
    assert_eq!(metrics(&tier).io_errors, 0);
}

/// A disk that blocks the listing of one directory until the test unblocks it.
#[derive(Debug, Clone)]
struct BlockingListDisk {
    inner: MemDisk,
    dir: &'static str,
    blocked: Arc<tokio::sync::Notify>,
    gate: Arc<(Mutex<bool>, parking_lot::Condvar)>,
}

impl BlockingListDisk {
    fn new(inner: MemDisk, dir: &'static str) -> Self {
        Self {
            inner,
            dir,
            blocked: Arc::default(),
            gate: Arc::default(),
        }
    }

    fn unblock(&self) {
        *self.gate.0.lock() = true;
        self.gate.1.notify_all();
    }
}

impl DiskBackend for BlockingListDisk {
    fn put_atomic(&self, name: &str, parts: &[bytes::Bytes]) -> std::io::Result<()> {
        self.inner.put_atomic(name, parts)
    }

    fn open(&self, name: &str) -> std::io::Result<Box<dyn DiskFile>> {
        self.inner.open(name)
    }

    fn remove(&self, name: &str) -> std::io::Result<()> {
        self.inner.remove(name)
    }

    fn list(&self, dir: &str) -> std::io::Result<Vec<String>> {
        let mut open = self.gate.0.lock();
        while dir == self.dir && !*open {
            self.blocked.notify_one();
            self.gate.1.wait(&mut open);
        }
        self.inner.list(dir)
    }

    fn inodes(&self) -> std::io::Result<InodeCounts> {
        self.inner.inodes()
    }

    fn free_space(&self) -> std::io::Result<u64> {
        self.inner.free_space()
    }

    fn check(&self) -> std::io::Result<()> {
        self.inner.check()
    }
}

#[tokio::test]
async fn damaged_foreign_and_newer_files_are_dropped_and_counted() {
    let disk = MemDisk::new();
    let before = tier(disk.clone(), 4 << 20).await;
    for index in 0..5 {
        put(&before, small_key(1, index)).await;
    }
    before.close().await;
    let name = |index| file_name(small_key(1, index));
    let change = |index: u64, change: fn(&mut Vec<u8>)| {
        let mut bytes = disk.bytes(&name(index)).unwrap().to_vec();
        change(&mut bytes);
        disk.insert_file(&name(index), bytes);
    };
    change(0, |bytes| bytes[8] = 9);
    change(1, |bytes| bytes[0] = b'X');
    change(2, |bytes| bytes.truncate(5000));
    change(3, |bytes| bytes[60_000] ^= 1);
    disk.insert_file(&name(9), disk.bytes(&name(4)).unwrap());
    disk.insert_file("00/holiday.jpg", "not ours");

    let after = tier(disk.clone(), 4 << 20).await;
    for index in [0, 1, 2, 9] {
        assert!(!is_cached(&after, small_key(1, index)).await);
        assert!(
            disk.bytes(&name(index)).is_none(),
            "the file should be removed"
        );
    }
    assert_eq!(metrics(&after).foreign, 3);
    assert_eq!(metrics(&after).corruptions, 2);
    // Corruption in the body is detected only when the block is read.
    assert!(after.contains(small_key(1, 3)).await.unwrap().is_some());
    assert!(!is_cached(&after, small_key(1, 3)).await);
    assert_eq!(after.contains(small_key(1, 3)).await.unwrap(), None);
    assert_eq!(metrics(&after).corruptions, 3);
    assert!(is_cached(&after, small_key(1, 4)).await);
    assert!(
        disk.bytes("00/holiday.jpg").is_some(),
        "a foreign file should be left in place"
    );
    assert_eq!(disk.names().len(), 2);
}

#[tokio::test]
async fn a_shared_block_is_verified_first_and_is_not_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let config = || config(0, 200 << 10).disk.unwrap();
    let open = || DiskTier::open(dir.path(), config(), Arc::new(SystemClock));
    let before = open().await.unwrap();
    before.recovered().await;
    put(&before, small_key(1, 0)).await;
    put(&before, small_key(1, 1)).await;
    before.close().await;
    drop(before);
    let path = dir.path().join(file_name(small_key(1, 1)));
    let mut bytes = std::fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let tier = open().await.unwrap();
    tier.recovered().await;
    let damaged = tier.share(small_key(1, 1), 0..10).await.unwrap();
    assert!(
        damaged.is_none(),
        "no part of a corrupt block may be shared"
    );
    let held = tier.share(small_key(1, 0), 0..LEN).await.unwrap().unwrap();
    assert!(matches!(held, SharedRange::File(_)));
    for index in 2..8 {
        put(&tier, small_key(1, index)).await;
    }
    assert!(
        is_cached(&tier, small_key(1, 0)).await,
        "a shared block must not be evicted"
    );
    tier.remove(BlockSelector::Block(small_key(1, 0)))
        .await
        .unwrap();
    assert!(
        tier.usage()[0].used > 2 * LEN,
        "its space should still count as used"
    );
    drop(held);
    assert!(tier.usage()[0].used < 2 * LEN);
}

#[tokio::test]
async fn writes_to_a_full_or_failing_disk_are_suspended() {
    let disk = MemDisk::new();
    let faulty = FaultyDisk::new(Arc::new(disk), SeededRng::new(1));
    let clock = Arc::new(ManualClock::default());
    let mut config = config(0, 4 << 20).disk.unwrap();
    config.settings.retry_after = Duration::from_secs(30);
    let tier = DiskTier::with_backend(Arc::new(faulty.clone()), config, Arc::clone(&clock) as _);
    tier.recovered().await;
    put(&tier, small_key(1, 0)).await;
    faulty.full(true);
    let writes_off = WriteOutcome::Rejected(WriteRejection::WritesOff);
    assert_eq!(put(&tier, small_key(1, 1)).await, writes_off);
    assert!(!tier.usage()[0].writable);
    faulty.full(false);
    assert_eq!(
        put(&tier, small_key(1, 1)).await,
        writes_off,
        "writes should still be suspended"
    );
    assert!(
        is_cached(&tier, small_key(1, 0)).await,
        "reads should continue"
    );
    clock.advance(Duration::from_secs(31));
    assert_eq!(put(&tier, small_key(1, 1)).await, WriteOutcome::Stored);
    assert!(tier.usage()[0].writable);
    faulty.write_errors(100);
    assert_eq!(put(&tier, small_key(1, 2)).await, writes_off);
    assert_eq!(metrics(&tier).io_errors, 2);
    assert_eq!(
        tier.usage()[0].used,
        2 * (LEN + format::PAGE_SIZE),
        "failed writes must not leak space"
    );
}

#[tokio::test]
async fn the_cache_keeps_min_free_space_on_the_disk() {
    let disk = MemDisk::new();
    disk.set_capacity(Some(1 << 20));
    let mut config = config(0, 4 << 20).disk.unwrap();
    config.settings.min_free = arustio_types::ByteSize::kib(256);
    let tier = DiskTier::with_backend(Arc::new(disk.clone()), config, Arc::new(SystemClock));
    tier.recovered().await;
    for index in 0..40 {
        put(&tier, small_key(1, index)).await;
        assert!(disk.free_space().unwrap() >= 256 << 10);
    }
    assert!(
        is_cached(&tier, small_key(1, 39)).await,
        "the cache should keep working in the remaining space"
    );
    disk.insert_file("elsewhere", vec![0; 900 << 10]);
    let rejected = put(&tier, small_key(1, 50)).await;
    assert_eq!(rejected, WriteOutcome::Rejected(WriteRejection::WritesOff));
}

#[tokio::test]
async fn a_restart_with_a_smaller_capacity_evicts_the_excess() {
    let disk = MemDisk::new();
    let before = tier(disk.clone(), 4 << 20).await;
    for index in 0..20 {
        put(&before, small_key(1, index)).await;
    }
    before.close().await;
    let after = tier(disk, 500 << 10).await;
    assert!(after.usage()[0].used <= 500 << 10);
    assert!(after.usage()[0].blocks > 5);
    assert!(metrics(&after).evictions > 5);
}

/// Opens a tier that scrubs at `bandwidth` bytes per second.
async fn tier_with_scrub(backend: impl DiskBackend + 'static, bandwidth: u64) -> DiskTier {
    let mut config = config(0, 4 << 20).disk.unwrap();
    config.settings.scrub_bandwidth = arustio_types::ByteSize(bandwidth);
    let tier = DiskTier::with_backend(Arc::new(backend), config, Arc::new(SystemClock));
    tier.recovered().await;
    tier
}

#[tokio::test(start_paused = true)]
async fn scrub_detects_corruption_at_the_configured_rate() {
    let disk = MemDisk::new();
    let before = tier(disk.clone(), 4 << 20).await;
    for index in 0..8 {
        put(&before, small_key(1, index)).await;
    }
    let partial = write(small_key(1, 8), CHUNK..LEN);
    before.write(partial).await.unwrap();
    before.close().await;
    // One segment per second.
    let tier = tier_with_scrub(disk.clone(), 8 * CHUNK).await;
    // Corrupt the body of one block and the header of another.
    for (index, at) in [(2, 60_000), (5, 20)] {
        let name = file_name(small_key(1, index));
        let mut bytes = disk.bytes(&name).unwrap().to_vec();
        bytes[at] ^= 1;
        disk.insert_file(&name, bytes);
    }
    tokio::time::sleep(Duration::from_millis(3500)).await;
    let early = metrics(&tier);
    assert!(early.scrubbed_blocks <= 4, "{early:?}");
    tokio::time::sleep(Duration::from_secs(60)).await;
    let late = metrics(&tier);
    assert_eq!(late.corruptions, 2);
    assert_eq!(late.scrubbed_blocks, 7);
    assert_eq!(late.scrubbed_bytes, 6 * LEN + CHUNK);
    assert_eq!(
        (late.hits, late.misses),
        (0, 0),
        "scrubbing should not count as a read"
    );
    assert_eq!(disk.names().len(), 7);
    // The next pass starts a day after this one started.
    tokio::time::sleep(Duration::from_secs(24 * 60 * 60)).await;
    assert_eq!(metrics(&tier).scrubbed_blocks, 14);
    tier.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_does_not_wait_for_the_scrub() {
    let disk = MemDisk::new();
    let faulty = FaultyDisk::new(Arc::new(disk.clone()), SeededRng::new(3));
    let before = tier(disk.clone(), 4 << 20).await;
    for index in 0..3 {
        put(&before, small_key(1, index)).await;
    }
    before.close().await;
    // At this rate, one segment takes an hour.
    let tier = tier_with_scrub(faulty, 8 * CHUNK / 3600).await;
    assert!(is_cached(&tier, small_key(1, 1)).await);
    assert!(metrics(&tier).scrubbed_blocks <= 1);
    tier.close().await;
}

#[derive(Debug, Clone)]
enum Op {
    Write(u64, u64, u64),
    Read(u64, u64, u64),
    Remove(u64),
    Flip,
    Kill,
    Crash,
    Faults(bool),
}

fn op() -> impl Strategy<Value = Op> {
    let index = 0u64..12;
    prop_oneof![
        8 => (index.clone(), 0..=LEN, 0..=LEN).prop_map(|(i, a, b)| Op::Write(i, a, b)),
        8 => (index.clone(), 0..=LEN, 0..=LEN).prop_map(|(i, a, b)| Op::Read(i, a, b)),
        1 => index.prop_map(Op::Remove),
        2 => Just(Op::Flip),
        1 => Just(Op::Kill),
        1 => Just(Op::Crash),
        1 => any::<bool>().prop_map(Op::Faults),
    ]
}

/// Runs `ops` on a small disk with injected faults and crashes, and checks that reads may miss but
/// never return wrong bytes.
async fn run_with_faults(seed: u64, ops: Vec<Op>) {
    let mut seed = SeededRng::new(seed);
    let mut disk = MemDisk::new();
    let mut faulty = FaultyDisk::new(Arc::new(disk.clone()), seed.clone());
    let mut store = tier(faulty.clone(), 400 << 10).await;
    let mut written: HashMap<u64, u64> = HashMap::new();
    for op in ops {
        match op {
            Op::Write(index, a, b) => {
                let range = a.min(b)..a.max(b);
                let write = write(small_key(1, index), range);
                if store.write(write).await.unwrap() == WriteOutcome::Stored {
                    *written.entry(index).or_default() += 1;
                }
            }
            Op::Read(index, a, b) => {
                let key = small_key(1, index);
                let range = a.min(b)..a.max(b);
                let parts = store.read(key, range).await.unwrap();
                for part in parts.parts {
                    assert!(
                        written.contains_key(&index),
                        "read a block that was never written"
                    );
                    let start = key.start() + part.range.start;
                    let expected = content_bytes(key.content, start, part.bytes.len() as u64);
                    assert_eq!(part.bytes, expected);
                    assert!(part.verify());
                }
            }
            Op::Remove(index) => {
                let selector = BlockSelector::Block(small_key(1, index));
                store.remove(selector).await.unwrap();
            }
            Op::Flip => {
                disk.flip_bit(&mut seed);
            }
            Op::Kill | Op::Crash => {
                disk = if matches!(op, Op::Kill) {
                    disk.after_kill()
                } else {
                    disk.crash(&mut seed)
                };
                faulty = FaultyDisk::new(Arc::new(disk.clone()), seed.clone());
                store.close().await;
                store = tier(faulty.clone(), 400 << 10).await;
            }
            Op::Faults(on) => {
                let percent = if on { 10 } else { 0 };
                faulty.short_reads(percent);
                faulty.bit_flips(percent);
                faulty.read_errors(percent);
                faulty.write_errors(percent);
            }
        }
        let usage = store.usage()[0];
        assert!(usage.used <= usage.capacity, "{usage:?}");
    }
    store.close().await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(16, 96)))]

    #[test]
    fn no_fault_returns_a_wrong_byte(seed in any::<u64>(), ops in proptest::collection::vec(op(), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(run_with_faults(seed, ops));
    }
}
