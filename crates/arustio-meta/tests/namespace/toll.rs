//! An engine that counts what reading from it costs.
//!
//! A key that is looked up costs one, and so does each that a scan visits or passes because
//! it was deleted: an engine on a disk keeps those until it has compacted them, and this one
//! for ever. Counts instead of times, so that no machine is too slow for a test.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_meta::engine::{
    Batch, Direction, Durability, EngineError, EngineKind, Family, KvEngine, Op, Scan, Visit,
};
use parking_lot::Mutex;

/// Adds up what is paid.
#[derive(Debug, Default)]
pub(crate) struct Purse(AtomicU64);

impl Purse {
    /// What was paid since the last call.
    pub(crate) fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }

    fn pay(&self, cost: usize) {
        self.0.fetch_add(cost as u64, Ordering::Relaxed);
    }
}

/// An engine whose readers pay.
#[derive(Debug)]
pub(crate) struct Toll {
    inner: Arc<dyn KvEngine>,
    purse: Arc<Purse>,
    deleted: Mutex<BTreeSet<(Family, Vec<u8>)>>,
}

impl Toll {
    pub(crate) fn new(inner: Arc<dyn KvEngine>, purse: Arc<Purse>) -> Self {
        Self {
            inner,
            purse,
            deleted: Mutex::default(),
        }
    }

    /// Deleted keys from the first to the last that a scan has seen.
    fn passed(&self, family: Family, scan: Scan<'_>, last: Option<Vec<u8>>) -> usize {
        let (start, end) = match (scan.direction, last) {
            (Direction::Forward, last) => {
                (scan.start.to_vec(), last.or(scan.end.map(<[u8]>::to_vec)))
            }
            (Direction::Backward, last) => (
                last.unwrap_or(scan.start.to_vec()),
                scan.end.map(<[u8]>::to_vec),
            ),
        };
        let deleted = self.deleted.lock();
        let from = deleted.range((Bound::Included((family, start)), Bound::Unbounded));
        from.take_while(|(own, key)| *own == family && end.as_ref().is_none_or(|end| key < end))
            .count()
    }
}

impl KvEngine for Toll {
    fn kind(&self) -> EngineKind {
        self.inner.kind()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.purse.pay(1);
        self.inner.get(family, key)
    }

    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        self.purse.pay(keys.len());
        self.inner.get_many(family, keys)
    }

    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let (mut visited, mut last, mut ended) = (0, None, false);
        self.inner.scan(family, scan, &mut |key, value| {
            visited += 1;
            let flow = visit(key, value);
            ended = flow.is_break() || visited == scan.limit;
            if ended {
                last = Some(key.to_vec());
            }
            flow
        })?;
        self.purse
            .pay(1 + visited + self.passed(family, scan, last));
        Ok(())
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<u64, EngineError> {
        let mut deleted = self.deleted.lock();
        for op in batch.ops() {
            match op {
                Op::Put { family, key, .. } => deleted.remove(&(*family, key.clone())),
                Op::Delete { family, key } => deleted.insert((*family, key.clone())),
                Op::DeleteRange { .. } => false,
            };
        }
        self.inner.write(batch, durability)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.inner.make_durable()
    }

    fn durable_index(&self) -> u64 {
        self.inner.durable_index()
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

    fn approximate_size(&self, family: Family) -> Result<u64, EngineError> {
        self.inner.approximate_size(family)
    }
}
