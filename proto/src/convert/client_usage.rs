//! Protobuf conversions for client usage reports.

use arustio_types::client_usage::{ClientUsage, StoreUsage, UFS_OPERATIONS};

use crate::meta::v1 as wire;

/// Maximum number of per-operation counters that are read from one client usage report; any further
/// ones are ignored. The limit leaves space for store operations that newer clients might add.
const MAX_OPERATIONS: usize = 64;

impl From<&ClientUsage> for wire::ClientUsage {
    fn from(usage: &ClientUsage) -> Self {
        let by_operation = UFS_OPERATIONS.iter().zip(&usage.ufs);
        let nonzero = by_operation.filter(|(_, counters)| **counters != StoreUsage::default());
        Self {
            local_bytes: usage.local_bytes,
            cache_bytes: usage.cache_bytes,
            store_bytes: usage.store_bytes,
            hit_requests: usage.hit_requests,
            miss_requests: usage.miss_requests,
            bypasses: without_trailing_zeros(&usage.bypasses),
            dropped_fills: without_trailing_zeros(&usage.dropped_fills),
            ufs_latency: without_trailing_zeros(&usage.ufs_latency),
            ufs_latency_micros: usage.ufs_latency_micros,
            ufs: nonzero
                .map(|(operation, counters)| wire::UfsUsage {
                    operation: (*operation).to_owned(),
                    requests: counters.requests,
                    errors: counters.errors,
                    bytes_in: counters.bytes_in,
                    bytes_out: counters.bytes_out,
                })
                .collect(),
        }
    }
}

impl From<wire::ClientUsage> for ClientUsage {
    fn from(usage: wire::ClientUsage) -> Self {
        let mut total = Self {
            local_bytes: usage.local_bytes,
            cache_bytes: usage.cache_bytes,
            store_bytes: usage.store_bytes,
            hit_requests: usage.hit_requests,
            miss_requests: usage.miss_requests,
            bypasses: zero_padded(&usage.bypasses),
            dropped_fills: zero_padded(&usage.dropped_fills),
            ufs_latency: zero_padded(&usage.ufs_latency),
            ufs_latency_micros: usage.ufs_latency_micros,
            ..Self::default()
        };
        for counters in usage.ufs.into_iter().take(MAX_OPERATIONS) {
            let index = Self::operation_index(&counters.operation);
            total.ufs[index] = total.ufs[index].plus(&StoreUsage {
                requests: counters.requests,
                errors: counters.errors,
                bytes_in: counters.bytes_in,
                bytes_out: counters.bytes_out,
            });
        }
        total
    }
}

fn without_trailing_zeros(counts: &[u64]) -> Vec<u64> {
    let last = counts.iter().rposition(|count| *count > 0);
    counts[..last.map_or(0, |last| last + 1)].to_vec()
}

fn zero_padded<const N: usize>(counts: &[u64]) -> [u64; N] {
    std::array::from_fn(|index| counts.get(index).copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_round_trips_and_unknown_operations_count_as_other() {
        let mut usage = ClientUsage {
            local_bytes: 4,
            cache_bytes: 5,
            store_bytes: 6,
            hit_requests: 7,
            miss_requests: 10,
            ufs_latency_micros: 8,
            ..ClientUsage::default()
        };
        usage.ufs_latency[2] = 9;
        usage.bypasses[3] = 11;
        usage.dropped_fills[1] = 12;
        usage.ufs[ClientUsage::operation_index("read")].bytes_in = 3;
        usage.ufs[ClientUsage::operation_index("list")].requests = 1;
        let mut sent = wire::ClientUsage::from(&usage);
        assert_eq!(sent.ufs.len(), 2);
        assert_eq!(ClientUsage::from(sent.clone()), usage);
        for operation in ["truncate", "append"] {
            sent.ufs.push(wire::UfsUsage {
                operation: operation.to_owned(),
                requests: 2,
                ..wire::UfsUsage::default()
            });
        }
        let decoded = ClientUsage::from(sent);
        assert_eq!(
            decoded.ufs[ClientUsage::operation_index("other")].requests,
            4
        );
    }
}
