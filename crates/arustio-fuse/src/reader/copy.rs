//! Copies a file into the read cache while an application reads it from start to end.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::budget::{Budget, Reservation};
use crate::read_cache::{FileKey, Fill, ReadCache};

/// Buffers are written to disk in batches of this size. A reader that stops earlier uses no disk space.
const BATCH_BYTES: u64 = 2 << 20;
/// Copying a file into the read cache stops if a read starts more than this many bytes past the
/// copied part, because the file is then not being read sequentially.
const MAX_GAP: u64 = 4 << 20;

/// A copy of a file into the local read cache, built from the data of sequential reads.
#[derive(Debug)]
pub(super) struct CacheCopy {
    id: FileKey,
    size: u64,
    fill: Option<Arc<Fill>>,
    /// Buffers that arrived ahead of `end`, by offset.
    early: BTreeMap<u64, Bytes>,
    /// Consecutive buffers from `start` to `end` that are not written yet.
    batch: Vec<Bytes>,
    start: u64,
    end: u64,
    memory: Reservation,
}

impl CacheCopy {
    pub(super) fn new(id: FileKey, size: u64, memory: &Arc<Budget>) -> Self {
        Self {
            id,
            size,
            fill: None,
            early: BTreeMap::new(),
            batch: Vec::new(),
            start: 0,
            end: 0,
            memory: memory.empty(),
        }
    }

    /// Adds the data of a read at `offset` to the copy, without waiting for the disk. Returns
    /// `None` if the copy is finished or abandoned. It is abandoned, for example, if the data that
    /// waits for the disk exceeds the `memory` budget.
    pub(super) fn add(
        mut self,
        mut offset: u64,
        buffers: &[Bytes],
        cache: &Arc<ReadCache>,
        memory: &Arc<Budget>,
    ) -> Option<Self> {
        if offset > self.end + MAX_GAP {
            return None;
        }
        for buffer in buffers {
            self.early.insert(offset, buffer.clone());
            offset += buffer.len() as u64;
        }
        while let Some(first) = self.early.first_entry().filter(|e| *e.key() <= self.end) {
            let (offset, buffer) = first.remove_entry();
            let new = buffer.slice(buffer.len().min((self.end - offset) as usize)..);
            self.end += new.len() as u64;
            self.batch.push(new);
        }
        let early: usize = self.early.values().map(Bytes::len).sum();
        let buffered = self.end - self.start;
        let growth = (buffered + early as u64).saturating_sub(self.memory.bytes());
        if !self.memory.try_grow(growth) {
            return None;
        }
        if buffered < BATCH_BYTES && self.end < self.size {
            return Some(self);
        }
        let fill = match self.fill.take() {
            Some(fill) => fill.is_active().then_some(fill)?,
            None => Arc::new(cache.start_fill(self.id, self.size)?),
        };
        self.fill = Some(Arc::clone(&fill));
        let start = self.start;
        let batch = std::mem::take(&mut self.batch);
        let reserved = std::mem::replace(&mut self.memory, memory.empty());
        tokio::task::spawn_blocking(move || {
            if let Err(error) = fill.write(start, &batch) {
                tracing::debug!(%error, "cannot add a file to the read cache");
            }
            drop(reserved);
        });
        self.start = self.end;
        (self.end < self.size).then_some(self)
    }
}
