//! Decides when random reads are dense enough to fetch larger ranges. It does no I/O.
//!
//! Cache misses are counted per region, so that a hot part of a huge file is detected too. A query
//! of a columnar file also misses often, but moves forward and usually reads large ranges as well.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// The size and alignment of a fetch in a dense region. At 90 MB/s and 30 ms of latency, it takes
/// about as long as two small requests.
pub(super) const SPAN_BYTES: u64 = 4 << 20;
const REGION_BYTES: u64 = SPAN_BYTES * u16::BITS as u64;
/// The number of misses that make a region dense. By default they have fetched 9% of it, with more
/// requests than all of it would take.
const DENSE_MISSES: u32 = 24;
/// The number of small misses that one large read cancels.
const MISSES_PER_LARGE_READ: u32 = 4;
/// Limits the memory of a handle to about 100 KiB, which covers 64 GiB of a file.
const MAX_REGIONS: usize = 1024;
/// The time after which a fetched span is expected to be cached.
const FILL_DURATION: Duration = Duration::from_secs(10);

/// The cache misses of one handle's small random reads.
#[derive(Debug, Default)]
pub(super) struct MissDensity {
    regions: BTreeMap<u64, Region>,
    /// Whether the cache has lost a span. More of them would then only evict each other.
    is_thrashing: bool,
}

#[derive(Debug, Default)]
struct Region {
    misses: u32,
    /// The misses that were more than a span before the previous one: 44% of random ones.
    backward_misses: u32,
    last_offset: u64,
    /// A bit for each span that was fetched.
    fetched_spans: u16,
    last_fetch: Option<Instant>,
}

impl MissDensity {
    /// Records a miss at `offset`. Returns the span to fetch with it, which may extend beyond the
    /// file, or `None` if the read should fetch only its own range.
    pub(super) fn record_miss(&mut self, offset: u64, now: Instant) -> Option<Range<u64>> {
        let index = offset / REGION_BYTES;
        if self.regions.len() == MAX_REGIONS && !self.regions.contains_key(&index) {
            self.regions.clear();
        }
        let region = self.regions.entry(index).or_default();
        let bit = 1 << (offset % REGION_BYTES / SPAN_BYTES);
        if region.fetched_spans & bit != 0 {
            self.is_thrashing |= region.last_fetch.is_some_and(|at| now - at > FILL_DURATION);
            return None;
        }
        let is_backward = region.last_offset.saturating_sub(offset) > SPAN_BYTES;
        region.misses = region.misses.saturating_add(1);
        region.backward_misses = region.backward_misses.saturating_add(is_backward.into());
        region.last_offset = offset;
        let is_dense = region.misses > DENSE_MISSES && region.backward_misses >= region.misses / 4;
        if !is_dense || self.is_thrashing {
            return None;
        }
        region.fetched_spans |= bit;
        region.last_fetch = Some(now);
        let start = offset / SPAN_BYTES * SPAN_BYTES;
        Some(start..start.saturating_add(SPAN_BYTES))
    }

    /// Records a large read at `offset`, which shows that the caller chooses its own ranges.
    pub(super) fn record_large_read(&mut self, offset: u64) {
        if let Some(region) = self.regions.get_mut(&(offset / REGION_BYTES)) {
            region.misses = region.misses.saturating_sub(MISSES_PER_LARGE_READ);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns `count` offsets that are scattered over `bytes`.
    fn scattered(count: u32, bytes: u64) -> impl Iterator<Item = u64> {
        (0..count).map(move |n| ((f64::from(n) * 0.381_966).fract() * bytes as f64) as u64)
    }

    fn count_spans(density: &mut MissDensity, offsets: impl Iterator<Item = u64>) -> usize {
        let now = Instant::now();
        offsets
            .filter_map(|offset| density.record_miss(offset, now))
            .count()
    }

    #[test]
    fn only_dense_random_misses_fetch_spans_and_each_only_once() {
        for (misses, mib, spans) in [(2000, 256, 64), (164, 1024, 0), (100_000, 1 << 20, 0)] {
            let mut density = MissDensity::default();
            let offsets = scattered(misses, mib * MIB);
            assert_eq!(count_spans(&mut density, offsets), spans);
            assert!(density.regions.len() <= MAX_REGIONS);
        }
    }

    #[test]
    fn a_columnar_query_fetches_no_spans() {
        let narrow_column = (0..256).map(|row_group| (row_group ^ 3) * MIB);
        assert_eq!(count_spans(&mut MissDensity::default(), narrow_column), 0);
        let mut density = MissDensity::default();
        for row_group in scattered(200, 256 * MIB) {
            let small_chunks = (0..3).map(|column| row_group + column * MIB / 4);
            assert_eq!(count_spans(&mut density, small_chunks), 0);
            density.record_large_read(row_group);
        }
    }

    #[test]
    fn no_more_spans_are_fetched_once_the_cache_has_lost_one() {
        let mut density = MissDensity::default();
        assert_eq!(count_spans(&mut density, scattered(200, 64 * MIB)), 16);
        density.record_miss(0, Instant::now() + 2 * FILL_DURATION);
        assert_eq!(count_spans(&mut density, scattered(2000, 256 * MIB)), 0);
    }
}
