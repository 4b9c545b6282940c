//! The key/value engine interface: column families of ordered keys, atomic write batches, and
//! synced or buffered writes.
//!
//! This is the only storage interface that the metadata service uses. A server has two engines. The
//! *log engine* holds the Raft log, the hard state and this member's identity, and is synced once
//! per round of the consensus loop. The *state engine* holds all replicated state, with the applied
//! position in the same batch. It is not synced on every write: after a crash it holds a prefix of
//! the writes, and the rest is replayed from the log. A snapshot is a checkpoint of the state
//! engine only.
//!
//! The interface deliberately has no read transactions (the state machine is the only writer), no
//! iterators that outlive a call, and no knowledge of the stored data. Use an [`Overlay`] to build
//! a batch that must read its own writes.

use std::fmt;
use std::ops::ControlFlow;
use std::path::Path;

pub(crate) mod gaps;
pub mod key;
pub mod memory;
pub mod overlay;
pub mod record;
#[cfg(feature = "rocksdb")]
pub mod rocks;

pub use crate::error::EngineError;
pub use crate::family::{EngineKind, Family};
pub use memory::MemEngine;
pub use overlay::Overlay;
#[cfg(feature = "rocksdb")]
pub use rocks::{RocksConfig, RocksEngine, RocksVersion};

/// Whether a write must be on stable storage before the call returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The write is synced and survives a power loss.
    Synced,
    /// The write is not synced. It can survive a crash only if all earlier batches do.
    Buffered,
}

/// The order in which a scan visits keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Ascending key order.
    Forward,
    /// Descending key order.
    Backward,
}

/// A range scan over at most `limit` keys, from `start` (inclusive) to `end` (exclusive).
#[derive(Debug, Clone, Copy)]
pub struct Scan<'a> {
    /// The inclusive lower bound. Empty means the start of the column family.
    pub start: &'a [u8],
    /// The exclusive upper bound. `None` means the end of the column family.
    pub end: Option<&'a [u8]>,
    /// Maximum number of keys to visit.
    pub limit: usize,
    /// Whether to scan ascending from `start` or descending from `end`.
    pub direction: Direction,
}

impl<'a> Scan<'a> {
    /// Creates an unlimited ascending scan from `start` (inclusive) to `end` (exclusive).
    pub const fn range(start: &'a [u8], end: Option<&'a [u8]>) -> Self {
        Self {
            start,
            end,
            limit: usize::MAX,
            direction: Direction::Forward,
        }
    }

    /// Creates an ascending scan of a whole column family.
    pub const fn all() -> Self {
        Self::range(&[], None)
    }

    /// Limits the scan to at most `limit` keys.
    pub const fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Makes the scan visit keys in descending order.
    pub const fn backward(self) -> Self {
        Self {
            direction: Direction::Backward,
            ..self
        }
    }

    /// Returns whether `key` is within the scan's range.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start && self.end.is_none_or(|end| key < end)
    }

    /// Returns whether the scan cannot visit any key, because its range is empty or its limit is 0.
    pub fn is_empty(&self) -> bool {
        self.limit == 0 || self.end.is_some_and(|end| end <= self.start)
    }
}

/// Returns the smallest key greater than all keys that start with `prefix`, or `None` if there is
/// no such key.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

/// One operation in a write [`Batch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Sets the value of a key.
    Put {
        /// The column family to write to.
        family: Family,
        /// The key to set.
        key: Vec<u8>,
        /// The new value.
        value: Vec<u8>,
    },
    /// Deletes a key. It is not an error if the key does not exist.
    Delete {
        /// The column family to delete from.
        family: Family,
        /// The key to delete.
        key: Vec<u8>,
    },
    /// Deletes all keys from `start` (inclusive) to `end` (exclusive).
    DeleteRange {
        /// The column family to delete from.
        family: Family,
        /// The inclusive lower bound of the range.
        start: Vec<u8>,
        /// The exclusive upper bound of the range.
        end: Vec<u8>,
    },
}

impl Op {
    /// Returns the column family that this operation modifies.
    pub const fn family(&self) -> Family {
        match self {
            Op::Put { family, .. } | Op::Delete { family, .. } | Op::DeleteRange { family, .. } => {
                *family
            }
        }
    }
}

/// A write batch: operations that are applied atomically, in the order they were added.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    ops: Vec<Op>,
}

impl Batch {
    /// Creates an empty batch.
    pub const fn new() -> Self {
        Self { ops: Vec::new() }
    }

    /// Adds an operation that sets `key` to `value`.
    pub fn put(&mut self, family: Family, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.ops.push(Op::Put {
            family,
            key: key.into(),
            value: value.into(),
        });
    }

    /// Adds an operation that deletes `key`. It is not an error if the key does not exist.
    pub fn delete(&mut self, family: Family, key: impl Into<Vec<u8>>) {
        self.ops.push(Op::Delete {
            family,
            key: key.into(),
        });
    }

    /// Adds an operation that sets `key` to `value`, or deletes it if `value` is `None`.
    pub fn set(&mut self, family: Family, key: Vec<u8>, value: Option<Vec<u8>>) {
        match value {
            Some(value) => self.put(family, key, value),
            None => self.delete(family, key),
        }
    }

    /// Adds an operation that deletes all keys from `start` (inclusive) to `end` (exclusive).
    pub fn delete_range(
        &mut self,
        family: Family,
        start: impl Into<Vec<u8>>,
        end: impl Into<Vec<u8>>,
    ) {
        self.ops.push(Op::DeleteRange {
            family,
            start: start.into(),
            end: end.into(),
        });
    }

    /// Returns the batch's operations in the order they were added.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// A scan callback that receives each key and value. Returning `ControlFlow::Break` stops the scan.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// An ordered, crash-safe key/value engine with column families.
///
/// # Contract
/// - **Callers**: one writer at a time (the consensus thread), and readers on any thread. Calls may
///   block on disk I/O, and none needs an async runtime. A read that may wait for the disk does
///   not delay the other tasks of a multi-threaded runtime.
/// - **Atomicity**: a batch becomes visible, and survives a crash, either completely or not at all.
///   Within a batch, later operations override earlier ones.
/// - **Order**: batches become visible in the order of their `write` calls, and after a crash the
///   engine holds a prefix of them. [`Durability::Synced`] makes the batch and all earlier ones
///   durable.
/// - **Isolation**: each `get`, `get_many` and `scan` reads from one consistent view. Separate
///   calls may see different views.
/// - **Errors**: after an error from `make_durable`, or from `write` with [`Durability::Synced`],
///   it is unknown which writes are durable. The caller must stop using the engine and exit the
///   process, and must never retry, because a failed sync may have dropped the dirty pages. Every
///   other call can be retried. Accessing a column family that the engine does not have fails with
///   [`EngineError::NoSuchFamily`].
pub trait KvEngine: Send + Sync + fmt::Debug {
    /// Returns whether this engine stores the Raft log or the replicated state, which determines
    /// its column families.
    fn kind(&self) -> EngineKind;

    /// Returns the value of `key`, or `None` if it does not exist.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// Returns the values of `keys`, which must be in ascending order. This is cheaper than calling
    /// `get` for each key, because nearby keys share the lookup.
    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError>;

    /// Calls `visit` for each key/value pair in the range, in the scan's order and from one
    /// consistent view.
    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError>;

    /// Applies a batch atomically.
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError>;

    /// Syncs all writes so far, so that they survive a crash.
    fn make_durable(&self) -> Result<(), EngineError>;

    /// Flushes the memtables to disk, so that a subsequent checkpoint is fast. Blocks until done,
    /// and does not change the visible data.
    fn flush(&self) -> Result<(), EngineError>;

    /// Writes and syncs a consistent copy of the whole engine to the directory `into`, which must
    /// not exist yet. Later writes do not affect the copy.
    fn checkpoint(&self, into: &Path) -> Result<(), EngineError>;

    /// Replaces the engine's contents with a checkpoint created by the same implementation. The
    /// checkpoint stays in place, and the result is durable on return. A crash during the call
    /// leaves either the old or the new contents. The engine must not be used concurrently.
    fn restore(&self, from: &Path) -> Result<(), EngineError>;

    /// Opens a checkpoint created by the same implementation read-only, while this engine keeps
    /// running. The checkpoint must stay in place until the returned engine is dropped. Memory use
    /// is bounded regardless of the checkpoint's size.
    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvEngine>, EngineError>;

    /// Returns the bytes available on the engine's disk, or `u64::MAX` if there is no limit.
    fn free_space(&self) -> Result<u64, EngineError>;
}

/// Convenience methods built on [`KvEngine`].
///
/// # Contract
/// The contract of [`KvEngine`] applies. This trait has a blanket implementation and is never
/// implemented manually.
pub trait KvEngineExt: KvEngine {
    /// Returns all key/value pairs in the range. The caller should bound the result with
    /// `scan.limit`.
    fn scan_to_vec(&self, family: Family, scan: Scan<'_>) -> Result<Vec<Pair>, EngineError> {
        let mut pairs = Vec::new();
        self.scan(family, scan, &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })?;
        Ok(pairs)
    }

    /// Scans like [`KvEngine::scan`] with a fallible visitor. The visitor's first error stops the
    /// scan and is returned.
    fn try_scan<E: From<EngineError>>(
        &self,
        family: Family,
        scan: Scan<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, E>,
    ) -> Result<(), E> {
        let mut result = Ok(());
        self.scan(family, scan, &mut |key, value| {
            visit(key, value).unwrap_or_else(|error| {
                result = Err(error);
                ControlFlow::Break(())
            })
        })?;
        result
    }
}

impl<E: KvEngine + ?Sized> KvEngineExt for E {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_is_the_first_key_after_the_prefix() {
        assert_eq!(prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(prefix_end(&[1, 0xff]), Some(vec![2]));
        assert_eq!(prefix_end(&[0xff, 0xff]), None);
        assert_eq!(prefix_end(b""), None);
    }
}
