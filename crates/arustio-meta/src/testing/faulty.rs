//! An engine wrapper that fails a chosen write, either before or after the write takes effect.
//!
//! All engines of a server share one [`FaultPlan`]. Writes are therefore numbered across engines,
//! and a crash test can inject a failure at every write boundary.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::engine::{Batch, Durability, EngineError, EngineKind, Family, KvEngine, Scan, Visit};

/// Whether an injected failure happens before or after the write takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFault {
    /// The write fails without reaching the engine.
    Before,
    /// The write takes effect, but the caller receives an error.
    After,
}

/// Specifies which write of a [`FaultyEngine`] fails. Syncs and restores count as writes.
#[derive(Debug, Default)]
pub struct FaultPlan {
    plan: Mutex<Plan>,
}

#[derive(Debug, Default)]
struct Plan {
    writes: u64,
    fail: Option<(u64, WriteFault)>,
}

impl FaultPlan {
    /// Makes write number `write` (counting from 1) and all later writes fail.
    pub fn fail_at(&self, write: u64, fault: WriteFault) {
        self.plan.lock().fail = Some((write, fault));
    }

    /// Returns `true` if a failure has been injected.
    pub fn has_triggered(&self) -> bool {
        let plan = self.plan.lock();
        plan.fail
            .is_some_and(|(first_failing, _)| plan.writes >= first_failing)
    }

    /// Returns the number of writes attempted so far, including failed ones.
    pub fn writes(&self) -> u64 {
        self.plan.lock().writes
    }

    fn next_write_fault(&self) -> Option<WriteFault> {
        let mut plan = self.plan.lock();
        plan.writes += 1;
        let (first_failing, fault) = plan.fail?;
        match plan.writes {
            write if write == first_failing => Some(fault),
            write if write > first_failing => Some(WriteFault::Before),
            _ => None,
        }
    }
}

/// An engine wrapper whose writes fail according to a [`FaultPlan`].
#[derive(Debug)]
pub struct FaultyEngine<E> {
    inner: Arc<E>,
    faults: Arc<FaultPlan>,
}

impl<E: KvEngine> FaultyEngine<E> {
    /// Wraps `inner`. Several engines may share the same fault plan.
    pub fn new(inner: Arc<E>, faults: Arc<FaultPlan>) -> Self {
        Self { inner, faults }
    }

    fn with_faults<T>(
        &self,
        call: impl FnOnce(&E) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        match self.faults.next_write_fault() {
            None => call(&self.inner),
            Some(WriteFault::Before) => Err(injected_error()),
            Some(WriteFault::After) => call(&self.inner).and_then(|_| Err(injected_error())),
        }
    }
}

fn injected_error() -> EngineError {
    EngineError::Io {
        action: "write",
        path: PathBuf::from("faulty engine"),
        source: io::Error::other("injected fault"),
    }
}

#[deny(clippy::missing_trait_methods)]
impl<E: KvEngine> KvEngine for FaultyEngine<E> {
    fn kind(&self) -> EngineKind {
        self.inner.kind()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.inner.get(family, key)
    }

    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        self.inner.get_many(family, keys)
    }

    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        self.inner.scan(family, scan, visit)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        self.with_faults(|engine| engine.write(batch, durability))
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.with_faults(E::make_durable)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.inner.flush()
    }

    fn checkpoint(&self, into: &Path) -> Result<(), EngineError> {
        self.inner.checkpoint(into)
    }

    fn restore(&self, from: &Path) -> Result<(), EngineError> {
        self.with_faults(|engine| engine.restore(from))
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvEngine>, EngineError> {
        self.inner.open_copy(from)
    }

    fn free_space(&self) -> Result<u64, EngineError> {
        self.inner.free_space()
    }
}
