//! An engine wrapper that counts scanned records and supports cancellation.
//!
//! Verifying or backing up a large state takes minutes on a separate thread. The wrapper lets the
//! caller report progress, and aborts the work at the next record once the caller has gone away.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::engine::{Batch, Durability, EngineError, EngineKind, Family, KvEngine, Scan, Visit};

/// The progress counter and cancellation flag of a scan over the metadata state.
#[derive(Debug, Default)]
pub struct ScanMonitor {
    records_scanned: AtomicU64,
    stopped: AtomicBool,
}

impl ScanMonitor {
    /// Returns the number of records scanned so far. A record that is scanned repeatedly counts
    /// each time.
    pub fn records_scanned(&self) -> u64 {
        self.records_scanned.load(Ordering::Relaxed)
    }

    /// Cancels the scan: the next read through a [`MonitoredEngine`] fails.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Wraps `engine` so that this monitor counts its scanned records and can cancel its reads.
    pub fn wrap<'e>(&'e self, engine: &'e dyn KvEngine) -> MonitoredEngine<'e> {
        MonitoredEngine {
            engine,
            monitor: self,
        }
    }

    fn check_stopped(&self, kind: EngineKind) -> Result<(), EngineError> {
        if self.stopped.load(Ordering::Relaxed) {
            Err(EngineError::Abandoned { kind })
        } else {
            Ok(())
        }
    }
}

/// An engine whose reads a [`ScanMonitor`] counts and can cancel. Created by [`ScanMonitor::wrap`].
#[derive(Debug)]
pub struct MonitoredEngine<'e> {
    engine: &'e dyn KvEngine,
    monitor: &'e ScanMonitor,
}

#[deny(clippy::missing_trait_methods)]
impl KvEngine for MonitoredEngine<'_> {
    fn kind(&self) -> EngineKind {
        self.engine.kind()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.monitor.check_stopped(self.kind())?;
        self.engine.get(family, key)
    }

    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        self.monitor.check_stopped(self.kind())?;
        self.engine.get_many(family, keys)
    }

    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut stopped = Ok(());
        self.engine.scan(family, scan, &mut |key, value| {
            self.monitor.records_scanned.fetch_add(1, Ordering::Relaxed);
            stopped = self.monitor.check_stopped(self.engine.kind());
            match stopped {
                Ok(()) => visit(key, value),
                Err(_) => ControlFlow::Break(()),
            }
        })?;
        stopped
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        self.engine.write(batch, durability)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.engine.make_durable()
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }

    fn checkpoint(&self, into: &Path) -> Result<(), EngineError> {
        self.engine.checkpoint(into)
    }

    fn restore(&self, from: &Path) -> Result<(), EngineError> {
        self.engine.restore(from)
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvEngine>, EngineError> {
        self.engine.open_copy(from)
    }

    fn free_space(&self) -> Result<u64, EngineError> {
        self.engine.free_space()
    }
}
