//! Fill lease messages, which decide which reader fetches the bytes that a node does not have.
//!
//! After a cache miss, a reader offers to fetch the missing bytes from the store. For each part of
//! its range, the node returns the data, grants a lease, or waits for the reader that already holds
//! the lease (single-flight). The node's response is only advisory: a reader can always fall back
//! to the store.

use std::ops::Range;
use std::time::Duration;

use arustio_types::BlockKey;
use arustio_types::client_usage::BypassReason;

use super::{BlockPart, BlockRead};

/// A request to read a block range and, for the bytes that are not cached, to get fill leases (the
/// right to fetch them from the store while other readers wait).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadOrLeaseRequest {
    /// The block to read.
    pub key: BlockKey,
    /// The byte range, relative to the start of the block. It must start at a chunk boundary (32
    /// KiB) and end at a chunk boundary or at the end of the block.
    pub range: Range<u64>,
    /// The total length of the block in bytes. The last block of a file may be shorter than the
    /// block size.
    pub block_length: u64,
    /// The version number of the list of block nodes that the client used to choose the node for
    /// this request.
    pub epoch: u64,
    /// The maximum time that the node may wait for data that other readers are fetching.
    pub wait: Duration,
    /// Whether the response omits the cached parts, which the caller gets from a node on its host.
    pub omit_data: bool,
}

impl ReadOrLeaseRequest {
    /// Returns this request with [`omit_data`](Self::omit_data) set.
    #[must_use]
    pub fn without_data(&self) -> Self {
        Self {
            omit_data: true,
            ..self.clone()
        }
    }

    /// Returns a request for only the cached parts of the same range.
    pub fn to_read(&self) -> BlockRead {
        BlockRead {
            key: self.key,
            range: self.range.clone(),
            epoch: self.epoch,
            lane: None,
        }
    }
}

/// A fill lease: the obligation to fetch a byte range of a block from the store and send it to the
/// node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockLease {
    /// The id of the lease at the node that granted it.
    pub id: u64,
    /// The leased byte range, relative to the start of the block.
    pub range: Range<u64>,
    /// How long the lease stays valid without new data or a renewal.
    pub ttl: Duration,
}

/// A node's response to a [`ReadOrLeaseRequest`]. If it has no parts, no leases and no bypass
/// reason, the wait for other readers' data timed out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadOrLeaseResponse {
    /// The cached parts of the range, already verified against their checksums.
    pub parts: Vec<BlockPart>,
    /// The ranges that the reader must fetch. They are ascending, disjoint and within the requested
    /// range.
    pub leases: Vec<BlockLease>,
    /// If set, the reader must bypass the node for the rest of the range, for this reason.
    pub bypass: Option<BypassReason>,
}

impl ReadOrLeaseResponse {
    /// Creates a response that tells the reader to read directly from the store, for `reason`. It
    /// has no cached data and no leases.
    pub fn bypass(reason: BypassReason) -> Self {
        Self {
            bypass: Some(reason),
            ..Self::default()
        }
    }

    /// Returns whether all leases are non-empty, ascending, disjoint and within `requested`.
    pub(crate) fn has_valid_leases(&self, requested: &Range<u64>) -> bool {
        let mut previous_end = requested.start;
        self.leases.iter().all(|lease| {
            let is_valid = lease.range.start >= previous_end && lease.range.start < lease.range.end;
            previous_end = lease.range.end;
            is_valid && previous_end <= requested.end
        })
    }
}

/// An update that a reader sends to the node about its fill lease (its right to fetch a missing
/// range from the store).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseAction {
    /// Extends the lease, so that the reader has more time to fetch the range.
    Renew,
    /// Ends the lease, so that another reader can fetch the range.
    Release,
    /// Ends the lease, because this version of the object no longer exists in the store.
    Stale,
    /// Ends the lease, because the data must not be cached.
    Uncacheable,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_outside_the_requested_range_are_invalid() {
        let is_valid = |ranges: &[(u64, u64)]| {
            let lease = |&(start, end): &(u64, u64)| BlockLease {
                id: 1,
                range: start..end,
                ttl: Duration::ZERO,
            };
            let leases = ranges.iter().map(lease).collect();
            let response = ReadOrLeaseResponse {
                leases,
                ..ReadOrLeaseResponse::default()
            };
            response.has_valid_leases(&(10..20))
        };
        assert!(is_valid(&[]) && is_valid(&[(10, 12), (12, 13), (19, 20)]));
        let overlapping = [(12, 14), (13, 15)];
        for invalid in [&[(9, 12)][..], &[(19, 21)], &overlapping, &[(13, 13)]] {
            assert!(!is_valid(invalid), "{invalid:?}");
        }
    }
}
