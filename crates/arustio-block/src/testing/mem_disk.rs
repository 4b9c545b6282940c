//! An in-memory disk that can simulate crashes.
//!
//! It tracks unsynced changes. [`MemDisk::crash`] simulates a power failure: an unsynced
//! file may be intact, reverted, missing, truncated or partly zeroed, and an unsynced removal may
//! be undone.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::SeededRng;
use crate::disk::{DiskBackend, DiskFile, InodeCounts};

/// An in-memory [`DiskBackend`] for tests. Clones share the same files.
#[derive(Debug, Clone, Default)]
pub struct MemDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<String, Bytes>,
    /// For each file with unsynced changes, its contents before those changes. `None` means that
    /// the file did not exist then.
    synced: BTreeMap<String, Option<Bytes>>,
    capacity: Option<u64>,
    inodes: Option<u64>,
}

impl MemDisk {
    /// Creates an empty disk with unlimited capacity.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the disk's capacity in bytes. `None` means unlimited.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Limits the number of files.
    pub fn set_inodes(&self, count: u64) {
        self.state.lock().inodes = Some(count);
    }

    /// Returns the names of all files, sorted.
    pub fn names(&self) -> Vec<String> {
        self.state.lock().files.keys().cloned().collect()
    }

    /// Returns a file's contents, or `None` if it does not exist.
    pub fn bytes(&self, name: &str) -> Option<Bytes> {
        self.state.lock().files.get(name).cloned()
    }

    /// Creates or overwrites a file directly, bypassing the tier that uses the disk.
    pub fn insert_file(&self, name: &str, bytes: impl Into<Bytes>) {
        let mut state = self.state.lock();
        state.files.insert(name.to_owned(), bytes.into());
    }

    /// Removes a file directly, bypassing the tier that uses the disk.
    pub fn delete_file(&self, name: &str) {
        self.state.lock().files.remove(name);
    }

    /// Flips a random bit in a random file. Returns `false` if there are no files or the chosen
    /// file is empty.
    pub fn flip_bit(&self, rng: &mut SeededRng) -> bool {
        let mut state = self.state.lock();
        let files = state.files.len() as u64;
        if files == 0 {
            return false;
        }
        let at = rng.below(files) as usize;
        let Some(bytes) = state.files.values_mut().nth(at) else {
            return false;
        };
        if bytes.is_empty() {
            return false;
        }
        let bit = rng.below(bytes.len() as u64 * 8);
        let mut changed = BytesMut::from(&bytes[..]);
        changed[(bit / 8) as usize] ^= 1 << (bit % 8);
        *bytes = changed.freeze();
        true
    }

    /// Returns an independent copy of the disk, as a new process would find it after the current
    /// one is killed.
    pub fn after_kill(&self) -> MemDisk {
        let state = self.state.lock();
        let copy = MemDisk::new();
        copy.state.lock().files = state.files.clone();
        copy
    }

    /// Returns a copy of the disk as it might be after a power failure, with unsynced changes
    /// randomly lost or damaged.
    pub fn crash(&self, rng: &mut SeededRng) -> MemDisk {
        let state = self.state.lock();
        let mut files = state.files.clone();
        for (name, synced) in &state.synced {
            let current = files.remove(name);
            let surviving = match rng.below(4) {
                0 => current,
                1 => synced.clone(),
                2 => current.map(|bytes| truncate_randomly(&bytes, rng)),
                _ => current.map(|bytes| zero_random_suffix(&bytes, rng)),
            };
            // A synced file is never lost; only its unsynced replacement can be.
            if let Some(bytes) = surviving.or_else(|| synced.clone()) {
                files.insert(name.clone(), bytes);
            }
        }
        let after = MemDisk::new();
        after.state.lock().files = files;
        after
    }
}

fn truncate_randomly(bytes: &Bytes, rng: &mut SeededRng) -> Bytes {
    bytes.slice(..rng.below(bytes.len() as u64 + 1) as usize)
}

fn zero_random_suffix(bytes: &Bytes, rng: &mut SeededRng) -> Bytes {
    let mut zeroed = BytesMut::from(&bytes[..]);
    let from = rng.below(bytes.len() as u64 + 1) as usize;
    zeroed[from..].fill(0);
    zeroed.freeze()
}

impl State {
    fn used(&self) -> u64 {
        self.files.values().map(|bytes| bytes.len() as u64).sum()
    }

    /// Saves the file's current contents, if this is its first unsynced change, so that a simulated
    /// power failure can restore them.
    fn save_durable_version(&mut self, name: &str) {
        if !self.synced.contains_key(name) {
            let previous = self.files.get(name).cloned();
            self.synced.insert(name.to_owned(), previous);
        }
    }
}

impl DiskBackend for MemDisk {
    fn put_atomic(&self, name: &str, parts: &[Bytes]) -> io::Result<()> {
        let bytes = parts.concat();
        let mut state = self.state.lock();
        let lacks_bytes = |capacity| state.used() + bytes.len() as u64 > capacity;
        let lacks_inodes = |inodes| state.files.len() as u64 >= inodes;
        if state.capacity.is_some_and(lacks_bytes) || state.inodes.is_some_and(lacks_inodes) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.save_durable_version(name);
        state.files.insert(name.to_owned(), bytes.into());
        Ok(())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let bytes = self.bytes(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(MemFile(bytes)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.files.contains_key(name) {
            state.save_durable_version(name);
            state.files.remove(name);
        }
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let prefix = format!("{dir}/");
        let state = self.state.lock();
        let names = state.files.keys();
        Ok(names
            .filter_map(|name| name.strip_prefix(&prefix))
            .map(str::to_owned)
            .collect())
    }

    fn inodes(&self) -> io::Result<InodeCounts> {
        let state = self.state.lock();
        let total = state.inodes.unwrap_or(0);
        Ok(InodeCounts {
            total,
            free: total.saturating_sub(state.files.len() as u64),
        })
    }

    fn free_space(&self) -> io::Result<u64> {
        let state = self.state.lock();
        Ok(state
            .capacity
            .map_or(u64::MAX, |capacity| capacity.saturating_sub(state.used())))
    }

    fn check(&self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Debug)]
struct MemFile(Bytes);

impl DiskFile for MemFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let size = self.0.len();
        let start = usize::try_from(offset).unwrap_or(size).min(size);
        Ok(self.0.slice(start..size.min(start.saturating_add(len))))
    }

    fn file(&self) -> Option<Arc<File>> {
        None
    }
}
