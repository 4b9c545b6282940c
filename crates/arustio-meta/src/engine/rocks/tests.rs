//! Tests specific to the RocksDB engine: directories, locking, corruption and formats.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::perf::{PerfContext, PerfMetric};

use super::*;
use crate::engine::KvEngineExt as _;
use crate::testing::engine_conformance::{EngineFactory, run};

struct Rocks;

fn open(kind: EngineKind, path: &Path) -> Result<RocksEngine, EngineError> {
    RocksEngine::open(kind, path, RocksConfig::default_for(kind))
}

impl EngineFactory for Rocks {
    type Engine = RocksEngine;

    fn fresh(&self, kind: EngineKind, dir: &Path) -> RocksEngine {
        open(kind, dir).unwrap()
    }

    fn reopen(&self, engine: RocksEngine, dir: &Path) -> Option<RocksEngine> {
        let kind = engine.kind();
        drop(engine);
        Some(open(kind, dir).unwrap())
    }
}

fn create_with_one_key(path: &Path) {
    let engine = open(EngineKind::State, path).unwrap();
    let mut batch = Batch::new();
    batch.put(Family::Inodes, "a", "1");
    engine.write(batch, Durability::Synced).unwrap();
}

#[test]
fn passes_the_engine_conformance_suite() {
    let scratch = tempfile::tempdir().unwrap();
    run(&Rocks, scratch.path());
}

#[test]
fn directory_in_use_is_rejected() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = open(EngineKind::Log, scratch.path()).unwrap();
    let error = open(EngineKind::Log, scratch.path()).unwrap_err();
    assert!(matches!(error, EngineError::Locked { .. }), "{error}");
    drop(engine);
    open(EngineKind::Log, scratch.path()).unwrap();
}

#[test]
fn directory_of_another_kind_or_format_is_rejected() {
    let scratch = tempfile::tempdir().unwrap();
    create_with_one_key(scratch.path());
    let error = open(EngineKind::Log, scratch.path()).unwrap_err();
    assert!(matches!(error, EngineError::NotAnEngine { .. }), "{error}");
    let engine_file = scratch.path().join("ENGINE");
    fs::write(&engine_file, "arustio-engine state format 7\n").unwrap();
    let error = open(EngineKind::State, scratch.path()).unwrap_err();
    assert!(
        matches!(error, EngineError::UnsupportedFormat { found: 7, .. }),
        "{error}"
    );
    fs::write(&engine_file, [0xff, 0]).unwrap();
    let error = open(EngineKind::State, scratch.path()).unwrap_err();
    assert!(matches!(error, EngineError::NotAnEngine { .. }), "{error}");
}

#[test]
fn corrupt_manifest_is_reported_as_corruption() {
    let scratch = tempfile::tempdir().unwrap();
    create_with_one_key(scratch.path());
    let db = scratch.path().join("db");
    for entry in fs::read_dir(&db).unwrap() {
        let path = entry.unwrap().path();
        if path.to_string_lossy().contains("MANIFEST") {
            fs::write(&path, b"not a manifest").unwrap();
        }
    }
    let error = open(EngineKind::State, scratch.path()).unwrap_err();
    assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
}

/// Returns a copy of an engine directory as if the process had been killed after three synced
/// writes, with `corrupt` applied to the bytes of its WAL.
fn crashed_copy(
    kind: EngineKind,
    family: Family,
    corrupt: impl FnOnce(&mut Vec<u8>),
) -> tempfile::TempDir {
    let scratch = tempfile::tempdir().unwrap();
    let running = scratch.path().join("living");
    let copy = scratch.path().join("db");
    let engine = open(kind, &running).unwrap();
    for name in ["a", "b", "c"] {
        let mut batch = Batch::new();
        batch.put(family, name, vec![7; 100]);
        engine.write(batch, Durability::Synced).unwrap();
    }
    fs::copy(running.join("ENGINE"), scratch.path().join("ENGINE")).unwrap();
    fs::create_dir(&copy).unwrap();
    for entry in fs::read_dir(running.join("db")).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
    }
    let is_wal = |path: &PathBuf| path.extension().is_some_and(|end| end == "log");
    let paths = fs::read_dir(&copy).unwrap();
    let wal = paths.map(|entry| entry.unwrap().path()).find(is_wal);
    let wal = wal.unwrap();
    let mut bytes = fs::read(&wal).unwrap();
    corrupt(&mut bytes);
    fs::write(&wal, bytes).unwrap();
    scratch
}

fn flip(bytes: &mut [u8], at: usize) {
    bytes[at] ^= 0x5a;
}

#[test]
fn log_engine_rejects_a_corrupt_wal_and_drops_only_a_torn_write() {
    let log = EngineKind::Log;
    let family = Family::Log;
    for at_end in [false, true] {
        let corrupt = |bytes: &mut Vec<u8>| {
            let at = if at_end { bytes.len() - 20 } else { 30 };
            flip(bytes, at);
        };
        let scratch = crashed_copy(log, family, corrupt);
        let error = open(log, scratch.path()).unwrap_err();
        assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains("raft remove"), "{error}");
    }
    let scratch = crashed_copy(log, family, |bytes| bytes.truncate(bytes.len() - 20));
    let engine = open(log, scratch.path()).unwrap();
    assert!(engine.get(family, b"b").unwrap().is_some());
    assert_eq!(engine.get(family, b"c").unwrap(), None);
}

#[test]
fn state_engine_recovers_up_to_the_first_corrupt_wal_record() {
    let state = EngineKind::State;
    let family = Family::Inodes;
    let scratch = crashed_copy(state, family, |bytes| {
        let at = bytes.len() / 2;
        flip(bytes, at);
    });
    let engine = open(state, scratch.path()).unwrap();
    assert!(engine.get(family, b"a").unwrap().is_some());
    assert_eq!(engine.get(family, b"c").unwrap(), None);
}

#[test]
fn interrupted_restore_leaves_the_old_or_the_new_contents() {
    for (moved_away, staged, expected) in
        [(true, true, "2"), (true, false, "1"), (false, true, "1")]
    {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("e");
        let other = scratch.path().join("other");
        create_with_one_key(&path);
        {
            let engine = open(EngineKind::State, &other).unwrap();
            let mut batch = Batch::new();
            batch.put(Family::Inodes, "a", "2");
            engine.write(batch, Durability::Synced).unwrap();
            engine.checkpoint(&scratch.path().join("copy")).unwrap();
        }
        let dir = EngineDir {
            kind: EngineKind::State,
            path: &path,
        };
        if staged {
            dir.stage(&scratch.path().join("copy")).unwrap();
        }
        if moved_away {
            fs::rename(path.join("db"), path.join("db.old")).unwrap();
        }
        let engine = open(EngineKind::State, &path).unwrap();
        let value = engine.get(Family::Inodes, b"a").unwrap().unwrap();
        assert_eq!(value, expected.as_bytes());
        assert!(!path.join("db.old").exists() && !path.join("db.new").exists());
    }
}

#[test]
fn missing_database_is_not_replaced_with_an_empty_one() {
    let scratch = tempfile::tempdir().unwrap();
    create_with_one_key(scratch.path());
    fs::remove_dir_all(scratch.path().join("db")).unwrap();
    let error = open(EngineKind::State, scratch.path()).unwrap_err();
    assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
}

#[test]
fn compaction_keeps_live_keys_and_reclaims_deleted_ones() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = open(EngineKind::State, scratch.path()).unwrap();
    let numbers = 0..20_000u32;
    for number in numbers.clone() {
        let mut batch = Batch::new();
        batch.put(Family::Inodes, number.to_be_bytes(), [7; 64]);
        engine.write(batch, Durability::Buffered).unwrap();
    }
    engine.flush().unwrap();
    let db = engine.db().unwrap();
    let inodes = engine.family(&db, Family::Inodes).unwrap();
    let live_bytes = || {
        let size = db.property_int_value_cf(inodes, rocksdb::properties::LIVE_SST_FILES_SIZE);
        size.unwrap().unwrap()
    };
    let full = live_bytes();
    let mut batch = Batch::new();
    for number in numbers.skip(10) {
        batch.delete(Family::Inodes, number.to_be_bytes());
    }
    engine.write(batch, Durability::Buffered).unwrap();
    engine.compact().unwrap();
    let left = live_bytes();
    assert!(left < full / 10, "{left} of {full}");
    assert_eq!(
        engine.get(Family::Inodes, &9u32.to_be_bytes()).unwrap(),
        Some(vec![7; 64])
    );
    assert_eq!(
        engine.get(Family::Inodes, &10u32.to_be_bytes()).unwrap(),
        None
    );
}

/// Returns the key/value pairs that every fixture in `testdata/engines` contains.
fn sample() -> impl Iterator<Item = (Family, String, String)> {
    let families = [Family::Log, Family::Meta].into_iter();
    families.flat_map(|family| {
        let pair = move |n| {
            let value = format!("value {n:02} of {}", family.name()).repeat(4);
            (family, format!("key {n:02}"), value)
        };
        (0..100).map(pair)
    })
}

/// Copies the fixture `name` into `scratch` and returns its path. Opening a database modifies it,
/// so tests must use a copy.
fn copy_fixture(name: &str, scratch: &Path) -> PathBuf {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/engines");
    let to = scratch.join(name);
    fs::create_dir_all(to.join("db")).unwrap();
    for part in ["", "db"] {
        for entry in fs::read_dir(from.join(name).join(part)).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_file() {
                fs::copy(entry.path(), to.join(part).join(entry.file_name())).unwrap();
            }
        }
    }
    to
}

fn assert_holds_sample(engine: &RocksEngine) {
    for (family, key, value) in sample() {
        let found = engine.get(family, key.as_bytes()).unwrap();
        assert_eq!(found, Some(value.into_bytes()), "{family} {key}");
    }
}

/// Returns the major and minor version of the linked RocksDB, read from the `OPTIONS` file that it
/// wrote in `dir`.
fn linked_rocksdb_version(dir: &Path) -> (u32, u32) {
    let options = fs::read_dir(dir.join("db"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let options = options.filter(|path| path.to_string_lossy().contains("OPTIONS-"));
    let newest = fs::read_to_string(options.max().unwrap()).unwrap();
    let version = newest.split("rocksdb_version=").nth(1).unwrap();
    let mut numbers = version
        .split(['.', '\n'])
        .map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}

/// Opens the database fixtures that different RocksDB versions wrote. With `UPDATE_GOLDEN=1`, also
/// records a fixture for the linked version.
#[test]
fn directories_written_by_any_rocksdb_version_are_readable() {
    let scratch = tempfile::tempdir().unwrap();
    let own = scratch.path().join("own");
    let engine = open(EngineKind::Log, &own).unwrap();
    let mut batch = Batch::new();
    for (family, key, value) in sample() {
        batch.put(family, key, value);
    }
    engine.write(batch, Durability::Synced).unwrap();
    engine.compact().unwrap();
    assert_holds_sample(&engine);
    drop(engine);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        record_fixture(&own);
    }
    for name in ["rocksdb-7.8", "rocksdb-9.8"] {
        let engine = open(EngineKind::Log, &copy_fixture(name, scratch.path())).unwrap();
        assert_holds_sample(&engine);
    }
}

fn record_fixture(dir: &Path) {
    let (major, minor) = linked_rocksdb_version(dir);
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/engines");
    let to = samples.join(format!("rocksdb-{major}.{minor}"));
    fs::create_dir_all(to.join("db")).unwrap();
    fs::copy(dir.join("ENGINE"), to.join("ENGINE")).unwrap();
    for entry in fs::read_dir(dir.join("db")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap();
        if !name.to_string_lossy().starts_with("LO") {
            fs::copy(&path, to.join("db").join(name)).unwrap();
        }
    }
}

/// Returns the bytes that RocksDB reads from SST files on this thread during `work`.
fn bytes_read(work: impl FnOnce()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    work();
    counters.metric(PerfMetric::BlockReadByte)
}

/// Writes one SST file with these keys, each with itself as its value.
fn write_table(engine: &RocksEngine, family: Family, keys: impl IntoIterator<Item = u32>) {
    let mut batch = Batch::new();
    for key in keys {
        batch.put(family, key.to_be_bytes(), key.to_be_bytes());
    }
    engine.write(batch, Durability::Buffered).unwrap();
    engine.flush().unwrap();
}

#[test]
fn lookups_read_a_few_blocks_when_the_filter_of_a_file_exceeds_the_cache() {
    // The filter of this many keys has 250 KB.
    const KEYS: u32 = 200_000;
    let scratch = tempfile::tempdir().unwrap();
    let config = RocksConfig {
        block_cache: ByteSize::kib(64),
        ..RocksConfig::default()
    };
    let engine = RocksEngine::open(EngineKind::State, scratch.path(), config).unwrap();
    write_table(&engine, Family::Dentries, (0..KEYS).map(|key| key * 2));
    engine.compact().unwrap();
    let lookup = |key: u32| {
        let value = engine.get(Family::Dentries, &key.to_be_bytes()).unwrap();
        assert_eq!(value.is_some(), key.is_multiple_of(2));
    };
    let scattered = (0..2 * KEYS).step_by(9_973);
    let largest = scattered
        .map(|key| bytes_read(|| lookup(key)))
        .max()
        .unwrap();
    assert!((1..24 << 10).contains(&largest), "{largest} bytes");
    // A sync checks adjacent names, which share their blocks.
    let adjacent = bytes_read(|| (KEYS..KEYS + 1_000).for_each(lookup));
    assert!(adjacent < 64 << 10, "{adjacent} bytes");

    let db = engine.db().unwrap();
    let family = engine.family(&db, Family::Dentries).unwrap();
    let property = rocksdb::properties::ESTIMATE_TABLE_READERS_MEM;
    let outside_cache = db.property_int_value_cf(family, property).unwrap().unwrap();
    assert!(outside_cache < 16 << 10, "{outside_cache} bytes");
}

/// Runs `read` on the only worker thread of a runtime. Returns whether the runtime started another
/// thread to take over that worker's tasks.
fn releases_the_worker(engine: &Arc<RocksEngine>, read: fn(&RocksEngine)) -> bool {
    let threads = Arc::new(AtomicU64::new(0));
    let started = Arc::clone(&threads);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .on_thread_start(move || _ = started.fetch_add(1, Ordering::SeqCst))
        .build()
        .unwrap();
    let engine = Arc::clone(engine);
    let task = runtime.spawn(async move { read(&engine) });
    runtime.block_on(task).unwrap();
    drop(runtime);
    threads.load(Ordering::SeqCst) > 1
}

fn assert_has_key(engine: &RocksEngine, family: Family, key: u32) {
    let key = key.to_be_bytes();
    assert_eq!(engine.get(family, &key).unwrap().unwrap(), key);
}

#[test]
fn only_cached_lookups_run_on_a_worker_thread_of_the_runtime() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = Arc::new(open(EngineKind::State, scratch.path()).unwrap());
    write_table(&engine, Family::Inodes, [1, 3]);
    let lookup = |engine: &RocksEngine| {
        assert_has_key(engine, Family::Inodes, 1);
        assert_eq!(engine.get(Family::Inodes, &[0, 0, 0, 2]).unwrap(), None);
    };
    assert!(releases_the_worker(&engine, lookup));
    assert!(!releases_the_worker(&engine, lookup));
    assert!(releases_the_worker(&engine, |engine| {
        engine.scan_to_vec(Family::Inodes, Scan::all()).unwrap();
    }));
    assert!(releases_the_worker(&engine, |engine| {
        engine.get_many(Family::Inodes, &[vec![1]]).unwrap();
    }));
}

#[test]
fn lookups_on_a_runtime_find_keys_in_closed_files_and_evicted_partitions() {
    let scratch = tempfile::tempdir().unwrap();
    let config = RocksConfig {
        block_cache: ByteSize(0),
        max_open_files: 20,
        ..RocksConfig::default()
    };
    let engine = RocksEngine::open(EngineKind::State, scratch.path(), config).unwrap();
    for family in EngineKind::State.families() {
        write_table(&engine, *family, [1]);
        write_table(&engine, *family, [2]);
    }
    assert!(releases_the_worker(&Arc::new(engine), |engine| {
        for family in EngineKind::State.families() {
            for key in [1, 1, 2, 2] {
                assert_has_key(engine, *family, key);
            }
        }
    }));
}

#[test]
fn a_scan_does_not_step_over_the_tombstones_after_its_last_key() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = open(EngineKind::State, scratch.path()).unwrap();
    let mut batch = Batch::new();
    batch.put(Family::Dentries, "a", "1");
    batch.delete(Family::Dentries, "b");
    engine.write(batch, Durability::Buffered).unwrap();
    let skipped = |limit| {
        let mut counters = PerfContext::default();
        counters.reset();
        // A scan disables the counters when it starts.
        let mut visit = |_: &[u8], _: &[u8]| {
            set_perf_stats(PerfStatsLevel::EnableCount);
            ControlFlow::Continue(())
        };
        let scan = Scan::range(b"", None).limit(limit);
        engine.scan(Family::Dentries, scan, &mut visit).unwrap();
        counters.metric(PerfMetric::InternalDeleteSkippedCount)
    };
    assert_eq!([skipped(1), skipped(2)], [0, 1]);
}
