//! Usage counters that clients report. They feed reports and metrics, and never affect behavior.

/// The names of the store operations that are counted separately. All other operations are counted
/// as `other`.
pub const UFS_OPERATIONS: [&str; 9] = [
    "head", "read", "write", "upload", "part", "list", "delete", "copy", "other",
];

/// Counters for the requests that clients sent to stores and the bytes that they read from the
/// cache.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientUsage {
    /// The number of bytes that were read from block nodes.
    pub cache_bytes: u64,
    /// The store counters for each operation, in the order of [`UFS_OPERATIONS`].
    pub ufs: [StoreUsage; UFS_OPERATIONS.len()],
}

/// Request and byte counters for one kind of store operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreUsage {
    /// The number of requests, including retries.
    pub requests: u64,
    /// The number of requests that failed or were rejected.
    pub errors: u64,
    /// The number of bytes received from stores.
    pub bytes_in: u64,
    /// The number of bytes sent to stores.
    pub bytes_out: u64,
}

impl ClientUsage {
    /// Returns the index of `operation` in [`ufs`](Self::ufs). Unknown operations map to `other`.
    pub fn operation_index(operation: &str) -> usize {
        let known = UFS_OPERATIONS.iter().position(|name| *name == operation);
        known.unwrap_or(UFS_OPERATIONS.len() - 1)
    }

    /// Returns `true` if all counters are zero.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the store counters summed over all operations.
    pub fn ufs_total(&self) -> StoreUsage {
        let zero = StoreUsage::default();
        self.ufs.iter().fold(zero, |sum, one| sum.plus(one))
    }

    /// Returns the saturating sum of both sets of counters.
    #[must_use]
    pub fn plus(&self, more: &Self) -> Self {
        self.combined(more, u64::saturating_add)
    }

    /// Returns the increase in each counter since `before`, an earlier snapshot of the same
    /// counters.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        self.combined(before, u64::saturating_sub)
    }

    fn combined(&self, other: &Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            cache_bytes: combine(self.cache_bytes, other.cache_bytes),
            ufs: std::array::from_fn(|at| self.ufs[at].combined(&other.ufs[at], combine)),
        }
    }
}

impl StoreUsage {
    /// Returns the saturating sum of both sets of counters.
    #[must_use]
    pub fn plus(&self, more: &Self) -> Self {
        self.combined(more, u64::saturating_add)
    }

    fn combined(&self, other: &Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: combine(self.requests, other.requests),
            errors: combine(self.errors, other.errors),
            bytes_in: combine(self.bytes_in, other.bytes_in),
            bytes_out: combine(self.bytes_out, other.bytes_out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_plus_delta_equals_the_current_counters() {
        let mut before = ClientUsage {
            cache_bytes: 3,
            ..ClientUsage::default()
        };
        before.ufs[ClientUsage::operation_index("read")].requests = 2;
        let mut now = before.clone();
        now.cache_bytes = 10;
        now.ufs[ClientUsage::operation_index("read")].bytes_in = 7;
        now.ufs[ClientUsage::operation_index("never heard of")].requests = 1;
        let delta = now.since(&before);
        assert_eq!(delta.cache_bytes, 7);
        assert_eq!(delta.ufs_total().requests, 1);
        assert_eq!(before.plus(&delta), now);
        assert!(now.since(&now).is_zero());
        assert_eq!(
            UFS_OPERATIONS[ClientUsage::operation_index("never heard of")],
            "other"
        );
    }
}
