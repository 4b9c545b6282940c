//! The durable key/value engine, backed by RocksDB. No other module uses RocksDB directly.
//!
//! A [`Family`] is a column family and a [`Batch`] is a write batch. The write-ahead log (WAL) is
//! always enabled and shared by all column families, so after a crash they recover to the same
//! prefix of the writes. The *state* engine is tuned for point reads and ordered scans with a
//! bounded cache. The *log* engine is tuned for appends, few reads and range deletes.
//!
//! # Directory layout
//!
//! ```text
//! LOCK      locked while the engine is open
//! ENGINE    the engine's kind and format version; written last when the directory is created
//! db/       the RocksDB database
//! db.new/   a checkpoint being staged for a restore; complete once db/ has been moved away
//! db.old/   the database that a restore is replacing
//! ```
//!
//! Recovery replays the WAL up to the first incomplete record, because a power loss can leave
//! garbage after the last sync. The loss of *synced* data is detected by comparing the two engines:
//! the applied position against the Raft log.

mod version;

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arustio_types::ByteSize;
use parking_lot::{Mutex, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::perf::{PerfStatsLevel, set_perf_stats};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily,
    ColumnFamilyDescriptor, CompactOptions, DB, DBCompressionType, DBRecoveryMode, LogLevel,
    Options, ReadOptions, ReadTier, WriteBatch, WriteOptions,
};
use serde::{Deserialize, Serialize};

pub use self::version::RocksVersion;
use super::{
    Batch, Direction, Durability, EngineError, EngineKind, Family, KvEngine, Op, Scan, Visit,
};
use crate::blocking;

/// Format version of the engine directory, its column families and their tuning.
const FORMAT: u32 = 1;
/// The format version in which SST files are written. RocksDB 6.6 and later can read version 5,
/// whereas version 6 would require RocksDB 8.6.
const TABLE_FORMAT: i32 = 5;
/// The target size of the level below level 0, which is about the size of level 0 itself. Every
/// flushed file has both old directories and new files, so each compaction of level 0 rewrites that
/// whole level. At RocksDB's default of 256 MiB, it would hold tens of millions of compressed keys.
const BASE_LEVEL_BYTES: u64 = 64 << 20;
/// The first word of the `ENGINE` file, which identifies an engine directory.
const ENGINE_FILE_MAGIC: &str = "arustio-engine";

/// Settings of a RocksDB engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RocksConfig {
    /// Size of the block cache, which holds data blocks, indexes and filters read from disk.
    pub block_cache: ByteSize,
    /// Memory limit for memtables (writes not yet flushed to SST files), across all column
    /// families.
    pub write_buffer: ByteSize,
    /// Maximum total size of the write-ahead log. This bounds how much a restart has to replay.
    pub max_wal: ByteSize,
    /// Maximum number of SST files kept open.
    pub max_open_files: u32,
}

impl RocksConfig {
    /// Returns the default settings for an engine of the given kind.
    pub const fn default_for(kind: EngineKind) -> Self {
        match kind {
            EngineKind::State => Self {
                block_cache: ByteSize::mib(256),
                write_buffer: ByteSize::mib(64),
                max_wal: ByteSize::mib(256),
                max_open_files: 512,
            },
            EngineKind::Log => Self {
                block_cache: ByteSize::mib(8),
                write_buffer: ByteSize::mib(32),
                max_wal: ByteSize::mib(128),
                max_open_files: 64,
            },
        }
    }
}

/// Settings for opening a checkpoint that is scanned once from start to end.
const CHECKPOINT_CONFIG: RocksConfig = RocksConfig {
    block_cache: ByteSize::mib(16),
    write_buffer: ByteSize::mib(8),
    max_wal: ByteSize::mib(8),
    max_open_files: 64,
};

impl Default for RocksConfig {
    fn default() -> Self {
        Self::default_for(EngineKind::State)
    }
}

/// A [`KvEngine`] backed by a RocksDB database in a directory.
#[derive(derive_more::Debug)]
#[debug("RocksEngine {{ kind: {kind:?}, path: {path:?}, .. }}")]
pub struct RocksEngine {
    kind: EngineKind,
    path: PathBuf,
    config: RocksConfig,
    /// The open database, or `None` after a restore failed partway.
    db: RwLock<Option<Arc<DB>>>,
    /// Serializes flushes, checkpoints and restores.
    exclusive: Mutex<()>,
    /// Serializes syncs, and makes a restore wait for a running sync. Lock it after `exclusive`.
    syncing: Mutex<()>,
    /// The lock file that keeps other processes out of the directory. `None` for a read-only
    /// checkpoint, which no other process knows about.
    lock: Option<File>,
}

impl RocksEngine {
    /// Opens the engine in the directory `path`, creating it if it does not exist.
    ///
    /// # Errors
    /// Fails if another process has the directory locked, if it holds a different kind of engine or
    /// another format, if the database is corrupt, if the linked RocksDB is older than 9.5, or on
    /// an I/O error.
    pub fn open(kind: EngineKind, path: &Path, config: RocksConfig) -> Result<Self, EngineError> {
        let dir = EngineDir { kind, path };
        dir.create()?;
        let lock = dir.lock()?;
        RocksVersion::check_linked(path)?;
        let initialized = dir.check_engine_file()?;
        dir.finish_restore()?;
        let db = open_db(kind, path, &config, !initialized)?;
        if !initialized {
            dir.write_engine_file()?;
        }
        Ok(Self::with(kind, path, config, db, Some(lock)))
    }

    fn with(
        kind: EngineKind,
        path: &Path,
        config: RocksConfig,
        db: DB,
        lock: Option<File>,
    ) -> Self {
        Self {
            kind,
            path: path.to_owned(),
            config,
            db: RwLock::new(Some(Arc::new(db))),
            exclusive: Mutex::default(),
            syncing: Mutex::default(),
            lock,
        }
    }

    /// Runs a full compaction of every column family, which drops overwritten values and
    /// tombstones. Blocks until done. Meant for tools and benchmarks, never for a server that is
    /// handling requests.
    pub fn compact(&self) -> Result<(), EngineError> {
        self.flush()?;
        let db = self.db()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        for family in self.kind.families() {
            let handle = self.family(&db, *family)?;
            db.compact_range_cf_opt(handle, None::<&[u8]>, None::<&[u8]>, &options);
        }
        Ok(())
    }

    fn db(&self) -> Result<Arc<DB>, EngineError> {
        let db = self.db.read();
        db.clone().ok_or_else(|| EngineError::Closed {
            kind: self.kind,
            path: self.path.clone(),
        })
    }

    fn family<'d>(&self, db: &'d DB, family: Family) -> Result<&'d ColumnFamily, EngineError> {
        let handle = db.cf_handle(family.name());
        handle.ok_or(EngineError::NoSuchFamily {
            kind: self.kind,
            family,
        })
    }

    fn failed(&self, action: &'static str, error: &rocksdb::Error) -> EngineError {
        convert_error(self.kind, &self.path, action, error)
    }

    /// Replaces the closed database with the checkpoint that a restore has copied to `db.new`, and
    /// opens the result. If opening fails, puts the previous database back.
    fn swap(&self) -> Result<DB, EngineError> {
        let dir = self.dir();
        let db = dir.join("db");
        let new = dir.join("db.new");
        let old = dir.join("db.old");
        rename(&db, &old)?;
        rename(&new, &db)?;
        sync_dir(&self.path)?;
        match self.reopen() {
            Ok(opened) => {
                remove(&old)?;
                Ok(opened)
            }
            Err(error) => {
                remove(&db)?;
                rename(&old, &db)?;
                sync_dir(&self.path)?;
                Err(error)
            }
        }
    }

    fn reopen(&self) -> Result<DB, EngineError> {
        open_db(self.kind, &self.path, &self.config, false)
    }

    fn dir(&self) -> EngineDir<'_> {
        EngineDir {
            kind: self.kind,
            path: &self.path,
        }
    }
}

impl KvEngine for RocksEngine {
    fn kind(&self) -> EngineKind {
        self.kind
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let db = self.db()?;
        let handle = self.family(&db, family)?;
        if blocking::is_on_runtime() {
            let mut from_memory = ReadOptions::default();
            from_memory.set_read_tier(ReadTier::BlockCache);
            match db.get_pinned_cf_opt(handle, key, &from_memory) {
                Ok(None) => return Ok(None),
                Ok(Some(value)) if !value.is_empty() => return Ok(Some(value.to_vec())),
                // A cache miss is an error, or in some versions an empty value if the SST file is
                // not open.
                Ok(Some(_)) | Err(_) => {}
            }
        }
        let value = blocking::run(|| db.get_pinned_cf(handle, key))
            .map_err(|error| self.failed("read", &error))?;
        Ok(value.map(|bytes| bytes.to_vec()))
    }

    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        let db = self.db()?;
        let handle = self.family(&db, family)?;
        let values = blocking::run(|| db.batched_multi_get_cf(handle, keys, true));
        let values = values.into_iter().map(|value| {
            let value = value.map_err(|error| self.failed("read", &error))?;
            Ok(value.map(|bytes| bytes.to_vec()))
        });
        values.collect()
    }

    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let db = self.db()?;
        let handle = self.family(&db, family)?;
        if scan.is_empty() {
            return Ok(());
        }
        // RocksDB updates per-thread counters for every key by default, and nothing reads them.
        set_perf_stats(PerfStatsLevel::Disable);
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(scan.start);
        if let Some(end) = scan.end {
            options.set_iterate_upper_bound(end);
        }
        blocking::run(|| {
            let mut pairs = db.raw_iterator_cf_opt(handle, options);
            match scan.direction {
                Direction::Forward => pairs.seek(scan.start),
                Direction::Backward => pairs.seek_to_last(),
            }
            for count in 1..=scan.limit {
                let Some((key, value)) = pairs.item() else {
                    break;
                };
                // Advancing past the last key would step over all tombstones that follow it.
                if visit(key, value).is_break() || count == scan.limit {
                    return Ok(());
                }
                match scan.direction {
                    Direction::Forward => pairs.next(),
                    Direction::Backward => pairs.prev(),
                }
            }
            pairs.status().map_err(|error| self.failed("scan", &error))
        })
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        let db = self.db()?;
        let mut native = WriteBatch::default();
        for op in batch.ops() {
            let handle = self.family(&db, op.family())?;
            match op {
                Op::Put { key, value, .. } => native.put_cf(handle, key, value),
                Op::Delete { key, .. } => native.delete_cf(handle, key),
                Op::DeleteRange { start, end, .. } if start < end => {
                    native.delete_range_cf(handle, start, end);
                }
                Op::DeleteRange { .. } => {}
            }
        }
        let mut options = WriteOptions::default();
        options.set_sync(durability == Durability::Synced);
        db.write_opt(native, &options)
            .map_err(|error| self.failed("write", &error))
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        let _guard = self.syncing.lock();
        self.db()?
            .flush_wal(true)
            .map_err(|error| self.failed("sync", &error))
    }

    fn flush(&self) -> Result<(), EngineError> {
        // A restore needs exclusive access to the database, so make it wait for this flush.
        let _guard = self.exclusive.lock();
        let db = self.db()?;
        for family in self.kind.families() {
            db.flush_cf(self.family(&db, *family)?)
                .map_err(|error| self.failed("flush", &error))?;
        }
        Ok(())
    }

    fn checkpoint(&self, into: &Path) -> Result<(), EngineError> {
        let _guard = self.exclusive.lock();
        let db = self.db()?;
        let failed = |error| self.failed("create a checkpoint", &error);
        let checkpoint = Checkpoint::new(db.as_ref()).map_err(failed)?;
        checkpoint.create_checkpoint(into).map_err(failed)
    }

    fn restore(&self, from: &Path) -> Result<(), EngineError> {
        let _guard = self.exclusive.lock();
        let rejected = |detail: &str| EngineError::Backend {
            kind: self.kind,
            path: self.path.clone(),
            action: "restore",
            detail: detail.to_owned(),
        };
        if self.lock.is_none() {
            return Err(rejected("the engine is a read-only checkpoint"));
        }
        self.dir().stage(from)?;
        let _sync_guard = self.syncing.lock();
        let mut slot = self.db.write();
        if let Some(db) = slot.take() {
            match Arc::try_unwrap(db) {
                Ok(db) => drop(db),
                Err(db) => {
                    *slot = Some(db);
                    return Err(rejected("the database is still in use"));
                }
            }
        }
        let (opened, result) = match self.swap() {
            Ok(db) => (Some(db), Ok(())),
            Err(error) => {
                let recovered = self.dir().finish_restore();
                (recovered.and_then(|()| self.reopen()).ok(), Err(error))
            }
        };
        *slot = opened.map(Arc::new);
        result
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvEngine>, EngineError> {
        let options = db_options(self.kind, &CHECKPOINT_CONFIG);
        let families = descriptors(self.kind, &CHECKPOINT_CONFIG);
        let db = DB::open_cf_descriptors_read_only(&options, from, families, false)
            .map_err(|error| convert_error(self.kind, from, "open", &error))?;
        Ok(Box::new(Self::with(
            self.kind,
            from,
            CHECKPOINT_CONFIG,
            db,
            None,
        )))
    }

    fn free_space(&self) -> Result<u64, EngineError> {
        let failed = |error: rustix::io::Errno| {
            io_error("get the free disk space", &self.path)(error.into())
        };
        let disk = rustix::fs::statvfs(&self.path).map_err(failed)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

/// Opens `db/` with all column families of `kind`. A missing database is created only if `create`
/// is set, so a lost one is never silently replaced with an empty one.
fn open_db(
    kind: EngineKind,
    path: &Path,
    config: &RocksConfig,
    create: bool,
) -> Result<DB, EngineError> {
    let db_path = path.join("db");
    let mut options = db_options(kind, config);
    options.create_if_missing(create);
    let failed = |error: &rocksdb::Error| convert_error(kind, path, "open", error);
    if db_path.join("CURRENT").exists() {
        let existing = DB::list_cf(&options, &db_path).map_err(|error| failed(&error))?;
        let foreign = existing.iter().find(|name| {
            let family = Family::from_name(name);
            *name != "default" && family.is_none_or(|family| !kind.families().contains(&family))
        });
        if let Some(foreign) = foreign {
            return Err(EngineError::NotAnEngine {
                expected: kind,
                path: path.to_owned(),
                found: format!(
                    "it has the column family {foreign}, which this release does not support"
                ),
            });
        }
    }
    DB::open_cf_descriptors(&options, &db_path, descriptors(kind, config))
        .map_err(|error| failed(&error))
}

fn descriptors(kind: EngineKind, config: &RocksConfig) -> Vec<ColumnFamilyDescriptor> {
    let cache = Cache::new_lru_cache(bytes(config.block_cache));
    let families = kind.families().iter().map(|family| {
        let options = family_options(*family, config, &cache);
        ColumnFamilyDescriptor::new(family.name(), options)
    });
    families.collect()
}

fn db_options(kind: EngineKind, config: &RocksConfig) -> Options {
    let mut options = Options::default();
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    options.set_wal_recovery_mode(match kind {
        // Complete records may have been acknowledged to other members. Only a last write torn by a
        // crash may be dropped; corruption before the end of the WAL is an error.
        EngineKind::Log => DBRecoveryMode::TolerateCorruptedTailRecords,
        // Lost writes are applied again from the Raft log.
        EngineKind::State => DBRecoveryMode::PointInTime,
    });
    options.set_max_total_wal_size(config.max_wal.get());
    options.set_db_write_buffer_size(bytes(config.write_buffer));
    options.set_max_open_files(i32::try_from(config.max_open_files).unwrap_or(i32::MAX));
    // By default the limit is divided among 64 shards, so two files can keep evicting each other
    // long before it is reached.
    options.set_table_cache_num_shard_bits(0);
    // One flush and two compactions. A large sync fills two column families, and RocksDB throttles
    // all writes if one of them waits too long for the other's compaction.
    options.set_max_background_jobs(3);
    // Write dirty data back incrementally, so that a sync has little left to do. SST files and the
    // WAL have separate settings.
    options.set_bytes_per_sync(1 << 20);
    options.set_wal_bytes_per_sync(1 << 20);
    options.set_stats_dump_period_sec(0);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(4 << 20);
    // There is only one writer thread, so support for concurrent writes is pure overhead.
    options.set_enable_pipelined_write(false);
    options.set_allow_concurrent_memtable_write(false);
    if kind == EngineKind::State {
        options.set_skip_stats_update_on_db_open(true);
    }
    options
}

fn family_options(family: Family, config: &RocksConfig, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_format_version(TABLE_FORMAT);
    // Split indexes and filters into partitions of 4 KiB. A whole one can exceed a shard of the
    // block cache, and would then be read again for every lookup.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    // Partitions are always in the block cache. This keeps only their top-level index, about 1% of
    // their size, with the open file, where it cannot be evicted.
    table.set_cache_index_and_filter_blocks(false);
    if family != Family::Log {
        table.set_bloom_filter(10.0, false);
        table.set_partition_filters(true);
        table.set_block_size(8 << 10);
    }
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(bytes(config.write_buffer));
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
    // Compress only the bottommost level, which holds 90% of the data. In higher levels, and in the
    // Raft log, whose entries are deleted before they reach the bottom, compression would cost more
    // than it saves.
    options.set_compression_type(DBCompressionType::None);
    if family != Family::Log {
        options.set_bottommost_compression_type(DBCompressionType::Zstd);
        // Use a memtable Bloom filter, because commands mostly look up keys that do not exist yet:
        // to check that a name is free, or to find the records that they replace.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.02);
    }
    options
}

fn bytes(size: ByteSize) -> usize {
    usize::try_from(size.get()).unwrap_or(usize::MAX)
}

fn convert_error(
    kind: EngineKind,
    path: &Path,
    action: &'static str,
    error: &rocksdb::Error,
) -> EngineError {
    use rocksdb::ErrorKind as Native;
    let detail = error.to_string();
    // The messages of `LockFile` in RocksDB's `env/fs_posix.cc`.
    let is_contention = ["While lock file", "lock hold by"]
        .iter()
        .any(|it| detail.contains(it));
    let path = path.to_owned();
    match error.kind() {
        Native::Corruption => EngineError::Corrupt { kind, path, detail },
        Native::IOError if detail.contains("No space left") => EngineError::NoSpace { kind, path },
        Native::IOError if is_contention => EngineError::Locked { kind, path },
        Native::InvalidArgument | Native::NotFound if action == "open" => {
            EngineError::Corrupt { kind, path, detail }
        }
        Native::NotFound
        | Native::NotSupported
        | Native::InvalidArgument
        | Native::IOError
        | Native::MergeInProgress
        | Native::Incomplete
        | Native::ShutdownInProgress
        | Native::TimedOut
        | Native::Aborted
        | Native::Busy
        | Native::Expired
        | Native::TryAgain
        | Native::CompactionTooLarge
        | Native::ColumnFamilyDropped
        | Native::Unknown => EngineError::Backend {
            kind,
            path,
            action,
            detail,
        },
    }
}

/// The engine directory, which contains the database, the lock file and the `ENGINE` file.
#[derive(Debug, Clone, Copy)]
struct EngineDir<'a> {
    kind: EngineKind,
    path: &'a Path,
}

impl EngineDir<'_> {
    fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn create(&self) -> Result<(), EngineError> {
        if self.path.is_dir() {
            return Ok(());
        }
        let created = fs::create_dir_all(self.path);
        created.map_err(io_error("create the directory", self.path))?;
        self.path.parent().map_or(Ok(()), sync_dir)
    }

    fn lock(&self) -> Result<File, EngineError> {
        let path = self.join("LOCK");
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(io_error("open the lock file", &path))?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => Err(EngineError::Locked {
                kind: self.kind,
                path: self.path.to_owned(),
            }),
            Err(TryLockError::Error(source)) => Err(io_error("acquire the lock", &path)(source)),
        }
    }

    /// Returns `true` if the `ENGINE` file exists and `false` if it does not. Fails if it is
    /// malformed, or specifies another kind of engine or another format.
    fn check_engine_file(&self) -> Result<bool, EngineError> {
        let path = self.join("ENGINE");
        let text = match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(io_error("read the ENGINE file", &path)(error)),
        };
        let fields: Vec<&str> = text.split_whitespace().collect();
        let wrong_engine = |found: String| EngineError::NotAnEngine {
            expected: self.kind,
            path: self.path.to_owned(),
            found,
        };
        let [ENGINE_FILE_MAGIC, kind, "format", format] = fields.as_slice() else {
            return Err(wrong_engine("its ENGINE file is malformed".to_owned()));
        };
        if *kind != self.kind.name() {
            return Err(wrong_engine(format!("it is a {kind} engine")));
        }
        let format: u32 = format.parse().map_err(|_| {
            wrong_engine("the format version in its ENGINE file is not a number".to_owned())
        })?;
        if format != FORMAT {
            return Err(EngineError::UnsupportedFormat {
                kind: self.kind,
                path: self.path.to_owned(),
                found: format,
                supported: FORMAT,
            });
        }
        Ok(true)
    }

    fn write_engine_file(&self) -> Result<(), EngineError> {
        let staging = self.join("ENGINE.new");
        let path = self.join("ENGINE");
        let text = format!("{ENGINE_FILE_MAGIC} {} format {FORMAT}\n", self.kind.name());
        fs::write(&staging, text)
            .and_then(|()| File::open(&staging)?.sync_all())
            .map_err(io_error("write the ENGINE file", &staging))?;
        rename(&staging, &path)?;
        sync_dir(self.path)
    }

    /// Completes or rolls back a restore that was interrupted by a crash, and removes its
    /// leftovers.
    fn finish_restore(&self) -> Result<(), EngineError> {
        let db = self.join("db");
        let new = self.join("db.new");
        let old = self.join("db.old");
        if !db.exists() && old.exists() {
            // `db.new` was complete before the old database was moved away.
            rename(if new.exists() { &new } else { &old }, &db)?;
            sync_dir(self.path)?;
        }
        remove(&new)?;
        remove(&old)
    }

    /// Copies the checkpoint at `from` to `db.new` and syncs it, ready to be swapped in.
    fn stage(&self, from: &Path) -> Result<(), EngineError> {
        let new = self.join("db.new");
        let failed = |action| io_error(action, from);
        if !from.join("CURRENT").exists() {
            return Err(EngineError::NotAnEngine {
                expected: self.kind,
                path: from.to_owned(),
                found: "it is not a checkpoint".to_owned(),
            });
        }
        remove(&new)?;
        fs::create_dir(&new).map_err(io_error("create the directory", &new))?;
        for entry in fs::read_dir(from).map_err(failed("list a checkpoint"))? {
            let entry = entry.map_err(failed("list a checkpoint"))?;
            let source = entry.path();
            let target = new.join(entry.file_name());
            // SST files are immutable, so a hard link is enough.
            let table = source.extension().is_some_and(|ext| ext == "sst");
            if table && fs::hard_link(&source, &target).is_ok() {
                continue;
            }
            fs::copy(&source, &target)
                .and_then(|_| File::open(&target)?.sync_all())
                .map_err(io_error("copy a checkpoint", &target))?;
        }
        sync_dir(&new)?;
        sync_dir(self.path)
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), EngineError> {
    fs::rename(from, to).map_err(io_error("rename", from))
}

fn remove(path: &Path) -> Result<(), EngineError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove", path)(error))
        }
        _ => Ok(()),
    }
}

fn sync_dir(path: &Path) -> Result<(), EngineError> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(io_error("sync the directory", path))
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> EngineError + use<> {
    let path = path.to_owned();
    move |source| EngineError::Io {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests;
