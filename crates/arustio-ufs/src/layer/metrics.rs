//! Per-operation counters of the requests sent to a store.
//!
//! Every attempt is counted, so retry amplification is visible. Counters only increase; to compute
//! a rate, take two snapshots.

use std::sync::atomic::{AtomicU64, Ordering};

use arustio_types::client_usage::{StoreUsage, UFS_OPERATIONS};

use crate::error::Result;

/// The kinds of store request that are counted separately, in the order of [`UFS_OPERATIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Fetching one object's metadata (`HEAD`).
    Head,
    /// Reading an object or a byte range of it.
    Read,
    /// Writing a whole object in one request.
    Write,
    /// Starting, completing or aborting a multipart upload.
    Upload,
    /// Sending one part of a multipart upload.
    Part,
    /// Fetching one page of a listing of objects or uploads.
    List,
    /// Deleting an object or a batch of objects.
    Delete,
    /// Copying or renaming an object within the store.
    Copy,
}

impl Operation {
    /// All operations, in declaration order.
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

    /// Returns the operation's name as it appears in metrics.
    pub const fn name(self) -> &'static str {
        UFS_OPERATIONS[self as usize]
    }
}

/// Request, error and byte counters of one store, by operation.
#[derive(Debug, Default)]
pub struct UfsMetrics {
    counters: [Counters; Operation::ALL.len()],
}

#[derive(Debug, Default)]
struct Counters {
    requests: AtomicU64,
    errors: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl UfsMetrics {
    /// Returns a snapshot of the counters for `operation`.
    pub fn usage(&self, operation: Operation) -> StoreUsage {
        let counters = self.counters(operation);
        StoreUsage {
            requests: counters.requests.load(Ordering::Relaxed),
            errors: counters.errors.load(Ordering::Relaxed),
            bytes_in: counters.bytes_in.load(Ordering::Relaxed),
            bytes_out: counters.bytes_out.load(Ordering::Relaxed),
        }
    }

    /// Awaits `request`, counting one request and, if it fails, one error.
    pub(super) async fn count<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.record_request(operation);
        self.record_result(operation, request.await)
    }

    pub(super) fn record_request(&self, operation: Operation) {
        let counters = self.counters(operation);
        counters.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_result<T>(&self, operation: Operation, result: Result<T>) -> Result<T> {
        if result.is_err() {
            self.counters(operation)
                .errors
                .fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    pub(super) fn record_bytes_sent(&self, operation: Operation, bytes: u64) {
        let counters = self.counters(operation);
        counters.bytes_out.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn record_bytes_received(&self, operation: Operation, bytes: u64) {
        let counters = self.counters(operation);
        counters.bytes_in.fetch_add(bytes, Ordering::Relaxed);
    }

    fn counters(&self, operation: Operation) -> &Counters {
        &self.counters[operation as usize]
    }
}
