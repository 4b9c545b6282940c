//! A fault-injecting wrapper around any [`DiskBackend`].
//!
//! Fault probabilities are percentages, drawn from a seeded RNG. A slow disk is simulated by
//! blocking instead of sleeping: a test stalls the disk, checks the behavior, and resumes it.

use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::{Condvar, Mutex};

use super::SeededRng;
use crate::disk::{DiskBackend, DiskFile, InodeCounts};

/// A disk wrapper that injects faults. Clones share their fault settings.
#[derive(Debug, Clone)]
pub struct FaultyDisk {
    inner: Arc<dyn DiskBackend>,
    faults: Arc<Faults>,
}

#[derive(Debug)]
struct Faults {
    plan: Mutex<FaultPlan>,
    resumed: Condvar,
}

#[derive(Debug)]
struct FaultPlan {
    rng: SeededRng,
    short_reads: u8,
    bit_flips: u8,
    read_errors: u8,
    write_errors: u8,
    full: bool,
    stalls: u32,
    waiting: u32,
}

impl FaultyDisk {
    /// Wraps `inner`. No faults are injected until they are enabled.
    pub fn new(inner: Arc<dyn DiskBackend>, rng: SeededRng) -> Self {
        let plan = FaultPlan {
            rng,
            short_reads: 0,
            bit_flips: 0,
            read_errors: 0,
            write_errors: 0,
            full: false,
            stalls: 0,
            waiting: 0,
        };
        Self {
            inner,
            faults: Arc::new(Faults {
                plan: Mutex::new(plan),
                resumed: Condvar::new(),
            }),
        }
    }

    /// Makes `percent` percent of reads return truncated data.
    pub fn short_reads(&self, percent: u8) {
        self.faults.plan.lock().short_reads = percent;
    }

    /// Makes `percent` percent of reads return data with one flipped bit.
    pub fn bit_flips(&self, percent: u8) {
        self.faults.plan.lock().bit_flips = percent;
    }

    /// Makes `percent` percent of reads, opens and listings fail.
    pub fn read_errors(&self, percent: u8) {
        self.faults.plan.lock().read_errors = percent;
    }

    /// Makes `percent` percent of writes and removals fail.
    pub fn write_errors(&self, percent: u8) {
        self.faults.plan.lock().write_errors = percent;
    }

    /// Sets whether every write fails with `StorageFull`.
    pub fn full(&self, full: bool) {
        self.faults.plan.lock().full = full;
    }

    /// Blocks all file operations until the returned guard is dropped.
    #[must_use = "the disk resumes when this is dropped"]
    pub fn stall(&self) -> Stall {
        self.faults.plan.lock().stalls += 1;
        Stall(Arc::clone(&self.faults))
    }

    /// Returns the number of operations that are currently blocked by a stall.
    pub fn waiting(&self) -> u32 {
        self.faults.plan.lock().waiting
    }
}

/// A guard that blocks the operations of a [`FaultyDisk`] until it is dropped.
#[derive(Debug)]
pub struct Stall(Arc<Faults>);

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.plan.lock().stalls -= 1;
        self.0.resumed.notify_all();
    }
}

impl Faults {
    fn wait_while_stalled(&self) {
        let mut plan = self.plan.lock();
        plan.waiting += 1;
        while plan.stalls > 0 {
            self.resumed.wait(&mut plan);
        }
        plan.waiting -= 1;
    }

    fn before_change(&self, grows: bool) -> io::Result<()> {
        self.wait_while_stalled();
        let mut plan = self.plan.lock();
        if grows && plan.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let percent = plan.write_errors;
        if plan.rng.gen_bool_percent(percent) {
            return Err(io::Error::other("injected write error"));
        }
        Ok(())
    }

    fn before_read(&self) -> io::Result<()> {
        self.wait_while_stalled();
        let mut plan = self.plan.lock();
        let percent = plan.read_errors;
        if plan.rng.gen_bool_percent(percent) {
            return Err(io::Error::other("injected read error"));
        }
        Ok(())
    }

    fn corrupt(&self, bytes: Bytes) -> Bytes {
        let mut plan = self.plan.lock();
        let short = plan.short_reads;
        let flip = plan.bit_flips;
        if bytes.is_empty() {
            return bytes;
        }
        if plan.rng.gen_bool_percent(short) {
            let len = plan.rng.below(bytes.len() as u64);
            return bytes.slice(..len as usize);
        }
        if !plan.rng.gen_bool_percent(flip) {
            return bytes;
        }
        let bit = plan.rng.below(bytes.len() as u64 * 8);
        let mut corrupted = BytesMut::from(&bytes[..]);
        corrupted[(bit / 8) as usize] ^= 1 << (bit % 8);
        corrupted.freeze()
    }
}

impl DiskBackend for FaultyDisk {
    fn put_atomic(&self, name: &str, parts: &[Bytes]) -> io::Result<()> {
        self.faults.before_change(true)?;
        self.inner.put_atomic(name, parts)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.faults.before_read()?;
        Ok(Box::new(FaultyFile {
            inner: self.inner.open(name)?,
            faults: Arc::clone(&self.faults),
        }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.faults.before_change(false)?;
        self.inner.remove(name)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.faults.before_read()?;
        self.inner.list(dir)
    }

    fn inodes(&self) -> io::Result<InodeCounts> {
        self.inner.inodes()
    }

    fn free_space(&self) -> io::Result<u64> {
        self.inner.free_space()
    }

    fn check(&self) -> io::Result<()> {
        self.inner.check()
    }
}

#[derive(Debug)]
struct FaultyFile {
    inner: Box<dyn DiskFile>,
    faults: Arc<Faults>,
}

impl DiskFile for FaultyFile {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.faults.before_read()?;
        Ok(self.faults.corrupt(self.inner.read_at(offset, len)?))
    }

    /// Returns `None`, because faults cannot be injected into reads from a raw descriptor.
    fn file(&self) -> Option<Arc<File>> {
        None
    }
}
