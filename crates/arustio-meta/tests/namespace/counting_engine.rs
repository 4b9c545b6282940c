//! An engine wrapper that counts the keys read through it.
//!
//! Each key lookup costs one, as does each key that a scan visits and each tombstone that it skips.
//! A disk engine keeps tombstones until compaction, whereas this wrapper keeps them permanently.
//! Counting keys instead of measuring time makes the tests independent of machine speed.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_meta::engine::{
    Batch, Direction, Durability, EngineError, EngineKind, Family, KvEngine, Op, Scan, Visit,
};
use parking_lot::Mutex;

/// A shared counter of keys read.
#[derive(Debug, Default)]
pub(crate) struct ReadCounter(AtomicU64);

impl ReadCounter {
    /// Returns the number of keys read since the last call, and resets the counter.
    pub(crate) fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }

    fn add(&self, cost: usize) {
        self.0.fetch_add(cost as u64, Ordering::Relaxed);
    }
}

/// An engine wrapper that adds the cost of every read to a `ReadCounter`.
#[derive(Debug)]
pub(crate) struct CountingEngine {
    inner: Arc<dyn KvEngine>,
    reads: Arc<ReadCounter>,
    tombstones: Mutex<BTreeSet<(Family, Vec<u8>)>>,
}

impl CountingEngine {
    pub(crate) fn new(inner: Arc<dyn KvEngine>, reads: Arc<ReadCounter>) -> Self {
        Self {
            inner,
            reads,
            tombstones: Mutex::default(),
        }
    }

    /// Returns the number of tombstones in the range that a scan covered. `last` is the key at
    /// which the scan stopped, or `None` if it reached the end of its range.
    fn skipped_tombstones(&self, family: Family, scan: Scan<'_>, last: Option<Vec<u8>>) -> usize {
        let (start, end) = match (scan.direction, last) {
            (Direction::Forward, last) => {
                (scan.start.to_vec(), last.or(scan.end.map(<[u8]>::to_vec)))
            }
            (Direction::Backward, last) => (
                last.unwrap_or(scan.start.to_vec()),
                scan.end.map(<[u8]>::to_vec),
            ),
        };
        let tombstones = self.tombstones.lock();
        let from = tombstones.range((Bound::Included((family, start)), Bound::Unbounded));
        from.take_while(|(key_family, key)| {
            *key_family == family && end.as_ref().is_none_or(|end| key < end)
        })
        .count()
    }
}

impl KvEngine for CountingEngine {
    fn kind(&self) -> EngineKind {
        self.inner.kind()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.reads.add(1);
        self.inner.get(family, key)
    }

    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        self.reads.add(keys.len());
        self.inner.get_many(family, keys)
    }

    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut visited = 0;
        let mut last = None;
        let mut stopped = false;
        self.inner.scan(family, scan, &mut |key, value| {
            visited += 1;
            let flow = visit(key, value);
            stopped = flow.is_break() || visited == scan.limit;
            if stopped {
                last = Some(key.to_vec());
            }
            flow
        })?;
        self.reads
            .add(1 + visited + self.skipped_tombstones(family, scan, last));
        Ok(())
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        let mut tombstones = self.tombstones.lock();
        for op in batch.ops() {
            match op {
                Op::Put { family, key, .. } => tombstones.remove(&(*family, key.clone())),
                Op::Delete { family, key } => tombstones.insert((*family, key.clone())),
                Op::DeleteRange { .. } => false,
            };
        }
        self.inner.write(batch, durability)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.inner.make_durable()
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.inner.flush()
    }

    fn checkpoint(&self, into: &Path) -> Result<(), EngineError> {
        self.inner.checkpoint(into)
    }

    fn restore(&self, from: &Path) -> Result<(), EngineError> {
        self.inner.restore(from)
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvEngine>, EngineError> {
        self.inner.open_copy(from)
    }

    fn free_space(&self) -> Result<u64, EngineError> {
        self.inner.free_space()
    }
}
