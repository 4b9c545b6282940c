//! Tests of a disk tier with several directories: block distribution and directory failures.

use std::fs;

use arustio_types::{ByteSize, MountId, SystemClock};

use super::*;
use crate::chunk::CHUNK;
use crate::config::DirectoryConfig;
use crate::store::{BlockStore, BlockWrite};
use crate::testing::conformance;
use crate::testing::{FaultyDisk, MemDisk, SeededRng, config, content_bytes, small_key};
use crate::{MemoryTier, TieredStore};

const LEN: u64 = 2 * CHUNK;

fn settings(root: &Path, capacities: &[(&str, u64)]) -> CheckedDisk {
    let mut config = config(0, 1 << 20).disk.unwrap();
    let directory = |(name, capacity): &(&str, u64)| DirectoryConfig {
        path: root.join(name),
        capacity: ByteSize(*capacity),
    };
    config.settings.directories = capacities.iter().map(directory).collect();
    config
}

async fn open(config: &CheckedDisk) -> Result<Disks, BlockError> {
    let missing_dir = Path::new("/no/such/directory");
    let disks = Disks::open(missing_dir, config.clone(), Arc::new(SystemClock)).await?;
    disks.recovered().await;
    Ok(disks)
}

fn image(index: u64) -> BlockImage {
    let key = small_key(1, index);
    let payload = content_bytes(key.content, key.start(), LEN);
    let write = BlockWrite::whole(key, MountId::new(1), payload);
    BlockImage::from_write(&write).unwrap().unwrap()
}

async fn is_cached(disks: &Disks, index: u64) -> bool {
    let key = small_key(1, index);
    let Some(image) = disks.load(key, 0..LEN).await else {
        return false;
    };
    let parts = image.parts(&(0..LEN)).unwrap();
    assert!(parts.parts.iter().all(|part| part.verify()));
    assert_eq!(
        parts.contiguous().unwrap(),
        content_bytes(key.content, key.start(), LEN)
    );
    true
}

/// Polls until `condition` holds. Panics after 60 seconds.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(60), waiting).await;
    waited.unwrap_or_else(|_| unreachable!("timed out waiting for: {description}"));
}

fn two_dirs(root: &Path) -> CheckedDisk {
    for name in ["a", "b"] {
        fs::create_dir_all(root.join(name)).unwrap();
    }
    settings(root, &[("a", 16 << 20), ("b", 48 << 20)])
}

#[tokio::test]
async fn conforms_in_two_directories() {
    let root = tempfile::tempdir().unwrap();
    conformance::run(|| async {
        let dir = tempfile::tempdir_in(root.path()).unwrap().keep();
        for name in ["a", "b"] {
            fs::create_dir(dir.join(name)).unwrap();
        }
        let disks = open(&settings(&dir, &[("a", 3 << 20), ("b", 4 << 20)])).await;
        let memory = MemoryTier::new(&config(16 << 10, 0).memory);
        Arc::new(TieredStore::new(memory, disks.unwrap())) as Arc<dyn BlockStore>
    })
    .await;
}

#[tokio::test]
async fn blocks_are_spread_by_capacity_and_recovered_after_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let config = two_dirs(root.path());
    let before = open(&config).await.unwrap();
    for index in 0..400 {
        assert_eq!(before.put(image(index)).await, WriteOutcome::Stored);
    }
    let shares: Vec<u64> = before
        .serving()
        .iter()
        .map(|t| t.tier_usage().blocks)
        .collect();
    assert_eq!(
        shares.iter().sum::<u64>(),
        400,
        "each block should be stored once"
    );
    // The placement depends on the temporary path. This allows six standard deviations.
    assert!(
        (48..=152).contains(&shares[0]),
        "the first directory should hold about 25%: {shares:?}"
    );
    before.close().await;
    drop(before);

    let after = open(&config).await.unwrap();
    for index in 0..400 {
        assert!(is_cached(&after, index).await);
    }
    assert_eq!(after.tier_metrics().recovered, 400);
    let removed = after
        .remove_blocks(BlockSelector::Mount(MountId::new(1)))
        .await;
    assert_eq!(removed.blocks, 400);
    after.close().await;
}

#[tokio::test]
async fn a_missing_directory_goes_offline_and_is_reopened_when_it_returns() {
    let root = tempfile::tempdir().unwrap();
    let disks = open(&two_dirs(root.path())).await.unwrap();
    for index in 0..100 {
        disks.put(image(index)).await;
    }
    let in_a: Vec<u64> = (0..100)
        .filter(|index| {
            disks.serving()[0]
                .cached_presence(small_key(1, *index))
                .is_some()
        })
        .collect();
    assert!(!in_a.is_empty() && in_a.len() < 60, "{in_a:?}");
    let a = root.path().join("a");
    let moved = root.path().join("away");
    fs::rename(&a, &moved).unwrap();
    for index in 0..100 {
        assert_eq!(is_cached(&disks, index).await, !in_a.contains(&index));
    }
    wait_until("the directory to go offline", || {
        disks.tier_usage().off == 1
    })
    .await;
    assert!(
        disks.tier_usage().writable,
        "the other directory should still accept writes"
    );
    assert_eq!(disks.tier_usage().capacity, 48 << 20);
    assert!(!a.exists(), "the directory must not be recreated");
    for index in &in_a {
        assert_eq!(disks.put(image(*index)).await, WriteOutcome::Stored);
        assert!(is_cached(&disks, *index).await);
    }
    // The directory's blocks are still valid when it returns.
    for index in &in_a {
        disks
            .remove_blocks(BlockSelector::Block(small_key(1, *index)))
            .await;
    }
    fs::rename(&moved, &a).unwrap();
    wait_until("the directory to be reopened", || {
        disks.tier_usage().off == 0
    })
    .await;
    disks.recovered().await;
    for index in 0..100 {
        assert!(is_cached(&disks, index).await, "block {index}");
    }
    let stored = disks.tier_metrics().stored;
    assert_eq!(
        stored,
        100 + in_a.len() as u64,
        "metrics should survive a directory going offline"
    );
    disks.close().await;
}

#[tokio::test]
async fn a_directory_missing_at_startup_is_opened_once_it_exists() {
    let root = tempfile::tempdir().unwrap();
    let config = two_dirs(root.path());
    fs::remove_dir(root.path().join("a")).unwrap();
    let disks = open(&config).await.unwrap();
    assert_eq!(disks.tier_usage().off, 1);
    for index in 0..20 {
        assert_eq!(disks.put(image(index)).await, WriteOutcome::Stored);
    }
    fs::create_dir(root.path().join("a")).unwrap();
    wait_until("the directory to be opened", || disks.tier_usage().off == 0).await;
    disks.recovered().await;
    assert_eq!(disks.tier_usage().capacity, 64 << 20);
    for index in 0..20 {
        assert!(is_cached(&disks, index).await);
    }
    disks.close().await;
}

#[tokio::test]
async fn open_fails_if_another_process_uses_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let config = two_dirs(root.path());
    let first = open(&config).await.unwrap();
    let error = open(&config).await.unwrap_err();
    assert!(matches!(error, BlockError::Locked { .. }), "{error}");
    first.close().await;
}

/// Wraps `tier` as one cache directory of a multi-directory set. Its path does not exist, so that
/// it cannot be reopened after a failure.
fn member_without_dir(tier: DiskTier, config: &CheckedDisk) -> Member {
    let directory = Directory {
        path: "/no/such/directory".into(),
        config: config.clone(),
        is_default: false,
    };
    Member::new(directory, Some(tier))
}

impl From<DiskTier> for Disks {
    fn from(tier: DiskTier) -> Self {
        let config = tier.files.config.clone();
        let clock = Arc::clone(&tier.files.clock);
        Self::from_members(vec![member_without_dir(tier, &config)], &config, clock)
    }
}

/// Returns a tier of two in-memory disks, and a handle for injecting faults into the first.
fn in_memory() -> (Disks, FaultyDisk) {
    let mut config = config(0, 4 << 20).disk.unwrap();
    config.settings.retry_after = Duration::from_secs(3600);
    let faulty = FaultyDisk::new(Arc::new(MemDisk::new()), SeededRng::new(1));
    let clock: Arc<dyn WallClock> = Arc::new(SystemClock);
    let backends: [Arc<dyn crate::DiskBackend>; 2] =
        [Arc::new(faulty.clone()), Arc::new(MemDisk::new())];
    let members = (0..).zip(backends).map(|(at, backend)| {
        let tier = DiskTier::with_backend(backend, config.clone(), Arc::clone(&clock));
        Member {
            salt: at,
            ..member_without_dir(tier, &config)
        }
    });
    (
        Disks::from_members(members.collect(), &config, clock),
        faulty,
    )
}

#[tokio::test]
async fn a_full_directory_serves_reads_while_writes_go_to_the_others() {
    let (disks, faulty) = in_memory();
    disks.recovered().await;
    for index in 0..20 {
        disks.put(image(index)).await;
    }
    faulty.full(true);
    for index in 20..40 {
        assert_eq!(disks.put(image(index)).await, WriteOutcome::Stored);
    }
    let usage = disks.tier_usage();
    assert_eq!((usage.off, usage.writable, usage.blocks), (1, true, 40));
    for index in 0..40 {
        assert!(is_cached(&disks, index).await);
    }
    disks.close().await;
    assert_eq!(
        disks.put(image(60)).await,
        WriteOutcome::Rejected(WriteRejection::Closed)
    );
}
