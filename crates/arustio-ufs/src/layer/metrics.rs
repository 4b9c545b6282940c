//! Counts what is really asked of a store, by operation.
//!
//! Counted below the retries, so that amplification shows. Counters only rise; whoever
//! wants a rate takes two snapshots.

use std::sync::atomic::{AtomicU64, Ordering};

use arustio_types::client_usage::{StoreUsage, UFS_OPERATIONS};

use crate::error::Result;

/// What is counted apart, in the order of [`UFS_OPERATIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Looking at one object.
    Head,
    /// Reading an object or a range.
    Read,
    /// Writing a whole object.
    Write,
    /// Beginning, completing or aborting an upload.
    Upload,
    /// Sending a part.
    Part,
    /// A page of a listing of objects or uploads.
    List,
    /// Deleting an object.
    Delete,
    /// Copying or renaming inside the store.
    Copy,
}

impl Operation {
    /// Every operation, in the order of its declaration.
    pub const ALL: [Self; 8] = [
        Self::Head,
        Self::Read,
        Self::Write,
        Self::Upload,
        Self::Part,
        Self::List,
        Self::Delete,
        Self::Copy,
    ];

    /// The name that it is reported under.
    pub const fn name(self) -> &'static str {
        UFS_OPERATIONS[self as usize]
    }
}

/// The counters of one store.
#[derive(Debug, Default)]
pub struct UfsMetrics {
    cells: [Cell; Operation::ALL.len()],
}

#[derive(Debug, Default)]
struct Cell {
    requests: AtomicU64,
    errors: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl UfsMetrics {
    /// What was counted of one operation so far.
    pub fn of(&self, operation: Operation) -> StoreUsage {
        let cell = self.cell(operation);
        StoreUsage {
            requests: cell.requests.load(Ordering::Relaxed),
            errors: cell.errors.load(Ordering::Relaxed),
            bytes_in: cell.bytes_in.load(Ordering::Relaxed),
            bytes_out: cell.bytes_out.load(Ordering::Relaxed),
        }
    }

    /// Counts a request and whether it fails.
    pub(super) async fn count<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.begin(operation);
        self.end(operation, request.await)
    }

    pub(super) fn begin(&self, operation: Operation) {
        let cell = self.cell(operation);
        cell.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn end<T>(&self, operation: Operation, result: Result<T>) -> Result<T> {
        if result.is_err() {
            self.cell(operation).errors.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    pub(super) fn sent(&self, operation: Operation, bytes: u64) {
        let cell = self.cell(operation);
        cell.bytes_out.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn received(&self, operation: Operation, bytes: u64) {
        let cell = self.cell(operation);
        cell.bytes_in.fetch_add(bytes, Ordering::Relaxed);
    }

    fn cell(&self, operation: Operation) -> &Cell {
        &self.cells[operation as usize]
    }
}
