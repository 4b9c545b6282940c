//! An in-memory key/value engine built on ordered maps, with simulated crashes.
//!
//! It is the fake used by all tests of code above the engine interface, and the only engine in
//! builds without RocksDB. [`MemEngine::crashing`] tracks unsynced batches, so that a test can
//! discard any suffix of them, as a power loss would.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RecursiveRwLock};

use super::{
    Batch, Direction, Durability, EngineError, EngineKind, Family, KvEngine, Op, Scan, Visit,
};

/// A simulated disk that stores checkpoints in memory, keyed by path.
#[derive(Debug, Default)]
pub struct MemFiles(Mutex<BTreeMap<PathBuf, Vec<u8>>>);

#[cfg(any(test, feature = "testing"))]
impl MemFiles {
    /// Copies the checkpoint at `from` to `to`, as a snapshot transfer would. Returns `false` if
    /// there is none at `from`.
    pub fn copy(&self, from: &Path, to: &Path) -> bool {
        let mut files = self.0.lock();
        let copy = files.get(from).cloned();
        let copied = copy.map(|bytes| files.insert(to.to_owned(), bytes));
        copied.is_some()
    }

    /// Deletes all checkpoints under `dir`.
    pub fn clear(&self, dir: &Path) {
        self.0.lock().retain(|path, _| !path.starts_with(dir));
    }
}

type Maps = BTreeMap<Family, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Name of the only file in a checkpoint directory.
const CHECKPOINT_FILE: &str = "memory.checkpoint";
/// Magic bytes at the start of a checkpoint file, including the format version.
const MAGIC: &[u8; 8] = b"ARUMEM\x00\x01";

/// An in-memory [`KvEngine`] with one ordered map per column family.
#[derive(Debug)]
pub struct MemEngine {
    kind: EngineKind,
    /// The engine's contents. Readers take the lock recursively, because a scan's visitor may read
    /// other keys.
    inner: RecursiveRwLock<Inner>,
    /// The simulated disk for checkpoints. If `None`, they are written to real files.
    files: Option<Arc<MemFiles>>,
    /// The free disk space that the engine reports, in bytes.
    free_space: AtomicU64,
}

#[derive(Debug, Clone)]
struct Inner {
    maps: Maps,
    /// The durable contents and the unsynced batches. `None` if crashes are not simulated.
    crash: Option<CrashState>,
}

#[derive(Debug, Clone)]
struct CrashState {
    durable: Maps,
    unsynced: Vec<Batch>,
}

impl MemEngine {
    /// Creates an empty engine without crash simulation.
    pub fn new(kind: EngineKind) -> Self {
        Self::with(kind, empty(kind), false)
    }

    /// Creates an empty engine that tracks unsynced batches, so that `after_crash` can drop them.
    pub fn crashing(kind: EngineKind) -> Self {
        Self::with(kind, empty(kind), true)
    }

    fn with(kind: EngineKind, maps: Maps, crashes: bool) -> Self {
        let crash = crashes.then(|| CrashState {
            durable: maps.clone(),
            unsynced: Vec::new(),
        });
        let inner = Inner { maps, crash };
        Self {
            kind,
            inner: RecursiveRwLock::new(inner),
            files: None,
            free_space: AtomicU64::new(u64::MAX),
        }
    }

    /// Sets the free disk space that the engine reports. Writes succeed regardless of this value.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_free_space(&self, bytes: u64) {
        self.free_space.store(bytes, Ordering::Relaxed);
    }

    /// Makes the engine store its checkpoints in `files` instead of on disk.
    #[cfg(any(test, feature = "testing"))]
    pub fn with_files(self, files: Arc<MemFiles>) -> Self {
        Self {
            files: Some(files),
            ..self
        }
    }

    /// Returns the number of batches written since the last sync, or 0 without crash simulation.
    pub fn unsynced(&self) -> usize {
        let inner = self.inner.read();
        inner.crash.as_ref().map_or(0, |crash| crash.unsynced.len())
    }

    /// Returns a new engine with the contents that would survive a power loss now, if the first
    /// `kept` unsynced batches had reached the disk. Without crash simulation, everything survives.
    pub fn after_crash(&self, kept: usize) -> MemEngine {
        let inner = self.inner.read();
        let maps = match &inner.crash {
            None => inner.maps.clone(),
            Some(crash) => {
                let mut maps = crash.durable.clone();
                let survived = crash.unsynced.iter().take(kept);
                survived.for_each(|batch| apply(&mut maps, batch));
                maps
            }
        };
        Self {
            files: self.files.clone(),
            ..Self::with(self.kind, maps, inner.crash.is_some())
        }
    }

    /// Returns a checksum of the engine's contents, for comparing runs of deterministic tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn fingerprint(&self) -> u32 {
        crc32c::crc32c(&encode(&self.inner.read().maps))
    }

    fn check(&self, family: Family) -> Result<(), EngineError> {
        if self.kind.families().contains(&family) {
            return Ok(());
        }
        Err(EngineError::NoSuchFamily {
            kind: self.kind,
            family,
        })
    }

    fn read_copy(&self, from: &Path) -> Result<Maps, EngineError> {
        let path = from.join(CHECKPOINT_FILE);
        let bytes = match &self.files {
            Some(files) => {
                let bytes = files.0.lock().get(from).cloned();
                bytes.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
            }
            None => fs::read(&path),
        };
        let bytes = bytes.map_err(|source| EngineError::Io {
            action: "read a checkpoint",
            path: path.clone(),
            source,
        })?;
        decode(self.kind, &bytes).map_err(|detail| self.corruption_error(&path, detail))
    }

    fn corruption_error(&self, path: &Path, detail: &str) -> EngineError {
        EngineError::Corrupt {
            kind: self.kind,
            path: path.to_owned(),
            detail: detail.to_owned(),
        }
    }
}

impl Inner {
    fn sync(&mut self) {
        if let Some(crash) = &mut self.crash {
            for batch in crash.unsynced.drain(..) {
                apply(&mut crash.durable, &batch);
            }
        }
    }
}

impl KvEngine for MemEngine {
    fn kind(&self) -> EngineKind {
        self.kind
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.check(family)?;
        let inner = self.inner.read();
        Ok(inner
            .maps
            .get(&family)
            .and_then(|map| map.get(key))
            .cloned())
    }

    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        self.check(family)?;
        let inner = self.inner.read();
        let map = inner.maps.get(&family);
        let value = |key| map.and_then(|map| map.get(key)).cloned();
        Ok(keys.iter().map(value).collect())
    }

    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        self.check(family)?;
        let inner = self.inner.read();
        let Some(map) = inner.maps.get(&family).filter(|_| !scan.is_empty()) else {
            return Ok(());
        };
        let upper = scan.end.map_or(Bound::Unbounded, Bound::Excluded);
        let mut pairs = map.range::<[u8], _>((Bound::Included(scan.start), upper));
        for _ in 0..scan.limit {
            let next = match scan.direction {
                Direction::Forward => pairs.next(),
                Direction::Backward => pairs.next_back(),
            };
            let Some((key, value)) = next else { break };
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        for op in batch.ops() {
            self.check(op.family())?;
        }
        let mut inner = self.inner.write();
        apply(&mut inner.maps, &batch);
        if let Some(crash) = &mut inner.crash {
            crash.unsynced.push(batch);
        }
        if durability == Durability::Synced {
            inner.sync();
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.inner.write().sync();
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn checkpoint(&self, into: &Path) -> Result<(), EngineError> {
        let bytes = encode(&self.inner.read().maps);
        if let Some(files) = &self.files {
            files.0.lock().insert(into.to_owned(), bytes);
            return Ok(());
        }
        let failed = |action| {
            let path = into.to_owned();
            move |source| EngineError::Io {
                action,
                path,
                source,
            }
        };
        fs::create_dir(into).map_err(failed("create the checkpoint directory"))?;
        let mut file = fs::File::create_new(into.join(CHECKPOINT_FILE))
            .map_err(failed("create a checkpoint"))?;
        file.write_all(&bytes)
            .and_then(|()| file.sync_all())
            .map_err(failed("write a checkpoint"))
    }

    fn restore(&self, from: &Path) -> Result<(), EngineError> {
        let maps = self.read_copy(from)?;
        let mut inner = self.inner.write();
        inner.maps = maps.clone();
        if let Some(crash) = &mut inner.crash {
            crash.durable = maps;
            crash.unsynced.clear();
        }
        Ok(())
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvEngine>, EngineError> {
        let maps = self.read_copy(from)?;
        Ok(Box::new(Self::with(self.kind, maps, false)))
    }

    fn free_space(&self) -> Result<u64, EngineError> {
        Ok(self.free_space.load(Ordering::Relaxed))
    }
}

fn empty(kind: EngineKind) -> Maps {
    let families = kind.families().iter();
    families.map(|family| (*family, BTreeMap::new())).collect()
}

fn apply(maps: &mut Maps, batch: &Batch) {
    for op in batch.ops() {
        let map = maps.entry(op.family()).or_default();
        match op {
            Op::Put { key, value, .. } => {
                map.insert(key.clone(), value.clone());
            }
            Op::Delete { key, .. } => {
                map.remove(key);
            }
            Op::DeleteRange { start, end, .. } => {
                if start < end {
                    let bounds = (Bound::Included(start), Bound::Excluded(end));
                    let keys: Vec<_> = map
                        .range::<Vec<u8>, _>(bounds)
                        .map(|(key, _)| key.clone())
                        .collect();
                    for key in keys {
                        map.remove(&key);
                    }
                }
            }
        }
    }
}

/// Encodes a checkpoint: the magic bytes, then the length-prefixed column family name, key and
/// value of each pair, then a CRC-32C of all preceding bytes.
fn encode(maps: &Maps) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    for (family, map) in maps {
        for (key, value) in map {
            for part in [family.name().as_bytes(), key, value] {
                out.extend_from_slice(&(part.len() as u64).to_be_bytes());
                out.extend_from_slice(part);
            }
        }
    }
    let checksum = crc32c::crc32c(&out);
    out.extend_from_slice(&checksum.to_be_bytes());
    out
}

fn decode(kind: EngineKind, bytes: &[u8]) -> Result<Maps, &'static str> {
    let (body, checksum) = bytes
        .split_last_chunk::<4>()
        .ok_or("the checkpoint is too short")?;
    if crc32c::crc32c(body) != u32::from_be_bytes(*checksum) {
        return Err("checkpoint checksum mismatch");
    }
    let mut rest = body
        .strip_prefix(MAGIC)
        .ok_or("the file is not a checkpoint of the in-memory engine")?;
    let mut maps = empty(kind);
    while !rest.is_empty() {
        let name = part(&mut rest)?;
        let key = part(&mut rest)?;
        let value = part(&mut rest)?;
        let family = std::str::from_utf8(name).ok().and_then(Family::from_name);
        let map = family.and_then(|family| maps.get_mut(&family));
        let map = map.ok_or("the checkpoint has a column family that this engine lacks")?;
        map.insert(key.to_vec(), value.to_vec());
    }
    Ok(maps)
}

fn part<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], &'static str> {
    let (length, tail) = rest
        .split_first_chunk::<8>()
        .ok_or("the checkpoint is truncated")?;
    let length =
        usize::try_from(u64::from_be_bytes(*length)).map_err(|_| "the checkpoint is truncated")?;
    let (part, tail) = tail
        .split_at_checked(length)
        .ok_or("the checkpoint is truncated")?;
    *rest = tail;
    Ok(part)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::KvEngineExt as _;
    use crate::testing::engine_conformance::{EngineFactory, run};

    struct Memory;

    impl EngineFactory for Memory {
        type Engine = MemEngine;

        fn fresh(&self, kind: EngineKind, _dir: &Path) -> MemEngine {
            MemEngine::crashing(kind)
        }

        fn reopen(&self, engine: MemEngine, _dir: &Path) -> Option<MemEngine> {
            let kept = engine.unsynced();
            Some(engine.after_crash(kept))
        }
    }

    #[test]
    fn passes_the_engine_conformance_suite() {
        let scratch = tempfile::tempdir().unwrap();
        run(&Memory, scratch.path());
    }

    #[test]
    fn crash_keeps_a_prefix_that_includes_all_synced_batches() {
        let engine = MemEngine::crashing(EngineKind::State);
        for number in 0..6u8 {
            let mut batch = Batch::new();
            batch.put(Family::Inodes, [number], "");
            let synced = number == 2;
            let durability = if synced {
                Durability::Synced
            } else {
                Durability::Buffered
            };
            engine.write(batch, durability).unwrap();
        }
        assert_eq!(engine.unsynced(), 3);
        for kept in 0..=3 {
            let crashed = engine.after_crash(kept);
            let pairs = crashed.scan_to_vec(Family::Inodes, Scan::all()).unwrap();
            assert_eq!(pairs.len(), 3 + kept);
        }
    }

    #[test]
    fn corrupt_checkpoint_is_rejected() {
        let scratch = tempfile::tempdir().unwrap();
        let engine = MemEngine::new(EngineKind::State);
        let copy = scratch.path().join("copy");
        engine.checkpoint(&copy).unwrap();
        let mut bytes = fs::read(copy.join(CHECKPOINT_FILE)).unwrap();
        bytes[3] ^= 1;
        fs::write(copy.join(CHECKPOINT_FILE), bytes).unwrap();
        let error = engine.restore(&copy).unwrap_err();
        assert!(matches!(error, EngineError::Corrupt { .. }));
    }
}
