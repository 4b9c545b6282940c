//! Pagination of block listings across tiers.

use arustio_types::BlockKey;

use crate::store::BlockSummary;

/// Returns one page of a listing of cached blocks: up to `limit` blocks from `all` with keys
/// greater than `after`, in key order. If `all` has a block twice, keeps the entry with more cached
/// bytes.
pub(crate) fn page(
    mut all: Vec<BlockSummary>,
    after: Option<BlockKey>,
    limit: usize,
) -> Vec<BlockSummary> {
    all.retain(|summary| after.is_none_or(|after| summary.key > after));
    all.sort_by(|a, b| (a.key, b.presence.present).cmp(&(b.key, a.presence.present)));
    all.dedup_by_key(|summary| summary.key);
    all.truncate(limit);
    all
}
