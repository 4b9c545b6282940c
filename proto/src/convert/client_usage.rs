//! Protobuf conversions for client usage reports.

use arustio_types::client_usage::{ClientUsage, StoreUsage, UFS_OPERATIONS};

use super::ConvertError;
use crate::meta::v1 as wire;

/// Maximum number of per-operation counters that are read from one client usage report; any further
/// ones are ignored. The limit leaves space for store operations that newer clients might add.
const MAX_OPERATIONS: usize = 64;

impl From<&ClientUsage> for wire::ClientUsage {
    fn from(usage: &ClientUsage) -> Self {
        let by_operation = UFS_OPERATIONS.iter().zip(&usage.ufs);
        let nonzero = by_operation.filter(|(_, counters)| **counters != StoreUsage::default());
        Self {
            cache_bytes: usage.cache_bytes,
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

impl TryFrom<wire::ClientUsage> for ClientUsage {
    type Error = ConvertError;
    fn try_from(usage: wire::ClientUsage) -> Result<Self, ConvertError> {
        let mut total = Self {
            cache_bytes: usage.cache_bytes,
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
        Ok(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_round_trips_and_unknown_operations_count_as_other() {
        let mut usage = ClientUsage {
            cache_bytes: 5,
            ..ClientUsage::default()
        };
        usage.ufs[ClientUsage::operation_index("read")].bytes_in = 3;
        usage.ufs[ClientUsage::operation_index("list")].requests = 1;
        let mut sent = wire::ClientUsage::from(&usage);
        assert_eq!(sent.ufs.len(), 2);
        assert_eq!(ClientUsage::try_from(sent.clone()).unwrap(), usage);
        for operation in ["truncate", "append"] {
            sent.ufs.push(wire::UfsUsage {
                operation: operation.to_owned(),
                requests: 2,
                ..wire::UfsUsage::default()
            });
        }
        let decoded = ClientUsage::try_from(sent).unwrap();
        assert_eq!(
            decoded.ufs[ClientUsage::operation_index("other")].requests,
            4
        );
    }
}
