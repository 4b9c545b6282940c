//! Replays the same access traces against Arustio's eviction policy and foyer's in-memory cache.
//!
//! Blocks are 4 MiB, except that 25% are shorter, like the last block of a file. No data is stored:
//! only the hit ratio and the lookup rate are compared. Arustio's cache is an [`EvictionMap`]
//! behind one lock, as in both cache tiers. foyer uses one shard, so that its policies also see
//! every key.

use std::hint::black_box;
use std::time::Instant;

use anyhow::{Context, Result};
use arustio_block::eviction_map::EvictionMap;
use arustio_types::{BlockKey, BlockSize, ContentId};
use foyer_memory::{
    Cache, CacheBuilder, EvictionConfig, FifoConfig, LfuConfig, LruConfig, S3FifoConfig,
    SieveConfig,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// The exponent of the Zipf distribution of block popularity.
const SKEW: f64 = 0.8;
/// The number of regular requests in a generated trace between two scans (bursts of blocks that are
/// each read once).
const REQUESTS_BETWEEN_SCANS: usize = 20_000;
/// The number of blocks in one scan. They are never requested again.
const BLOCKS_PER_SCAN: usize = 5000;

/// A sequence of block requests.
#[derive(Debug)]
pub(crate) struct Trace {
    pub(crate) blocks: Vec<u32>,
    /// The total size of the working set in bytes, excluding the blocks of scans.
    pub(crate) bytes: u64,
}

/// The result of replaying a trace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Score {
    /// The fraction of requests that were cache hits.
    pub(crate) hits: f64,
    /// Requests per second.
    pub(crate) rate: f64,
}

/// The names of the eviction policies of foyer, the cache library that Arustio is compared with.
/// Each runs with its default configuration.
pub(crate) const FOYER_POLICIES: [&str; 5] = ["s3fifo", "lfu", "lru", "sieve", "fifo"];

impl Trace {
    /// Generates `requests` Zipf-distributed requests over `blocks` blocks. If `scans` is `true`,
    /// inserts periodic scans of new blocks.
    pub(crate) fn zipf(blocks: u32, requests: usize, scans: bool, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut sum = 0.0;
        let weight = |rank: u32| f64::from(rank + 1).powf(-SKEW);
        let cumulative_weights: Vec<f64> = (0..blocks)
            .map(|rank| {
                sum += weight(rank);
                sum
            })
            .collect();
        let mut next_scan_block = blocks;
        let mut requested =
            Vec::with_capacity(requests + requests / REQUESTS_BETWEEN_SCANS * BLOCKS_PER_SCAN);
        for request in 0..requests {
            if scans && request % REQUESTS_BETWEEN_SCANS == REQUESTS_BETWEEN_SCANS - 1 {
                requested.extend((next_scan_block..).take(BLOCKS_PER_SCAN));
                next_scan_block += BLOCKS_PER_SCAN as u32;
            }
            let at = rng.random_range(0.0..sum);
            requested.push(cumulative_weights.partition_point(|step| *step < at) as u32);
        }
        Self {
            blocks: requested,
            bytes: (0..blocks)
                .map(|block| u64::from(block_length(block)))
                .sum(),
        }
    }
}

fn key(block: u32) -> BlockKey {
    BlockKey {
        content: ContentId::new(u128::from(block / 64) << 70 | 7),
        size: BlockSize::DEFAULT,
        index: u64::from(block % 64),
    }
}

/// Returns the size of a block in bytes, derived deterministically from its number.
fn block_length(block: u32) -> u32 {
    let mixed = block.wrapping_mul(0x9e37_79b1) >> 7;
    match mixed % 4 {
        0 => 4096 + mixed % (4 << 20),
        _ => 4 << 20,
    }
}

/// Replays `trace` against Arustio's eviction policy with a cache of `capacity` bytes.
pub(crate) fn replay_arustio(capacity: u64, trace: &Trace) -> Score {
    let map: Mutex<EvictionMap<u32>> = Mutex::new(EvictionMap::default());
    score(trace, |block, key| {
        let mut map = map.lock();
        if let Some(mut entry) = map.entry_mut(key) {
            entry.touch();
            return true;
        }
        let bytes = block_length(block);
        while map.weight() + u64::from(bytes) > capacity && map.pop_victim().is_some() {}
        map.insert(key, bytes, u64::from(bytes));
        false
    })
}

/// Replays `trace` against one of foyer's policies with a cache of `capacity` bytes.
pub(crate) fn replay_foyer(policy: &str, capacity: u64, trace: &Trace) -> Result<Score> {
    let eviction: EvictionConfig = match policy {
        "s3fifo" => S3FifoConfig::default().into(),
        "lfu" => LfuConfig::default().into(),
        "lru" => LruConfig::default().into(),
        "sieve" => SieveConfig.into(),
        _ => FifoConfig::default().into(),
    };
    let capacity = usize::try_from(capacity).context("the cache capacity does not fit in usize")?;
    let cache: Cache<BlockKey, u32> = CacheBuilder::new(capacity)
        .with_shards(1)
        .with_eviction_config(eviction)
        .with_weighter(|_: &BlockKey, bytes: &u32| *bytes as usize)
        .build();
    Ok(score(trace, |block, key| {
        if cache.get(&key).is_some() {
            return true;
        }
        drop(cache.insert(key, block_length(block)));
        false
    }))
}

/// Replays `trace` through `lookup`, which returns `true` on a cache hit. The first 25% of the
/// requests warm the cache: they count toward the rate but not toward the hit ratio.
fn score(trace: &Trace, mut lookup: impl FnMut(u32, BlockKey) -> bool) -> Score {
    let warmup_requests = trace.blocks.len() / 4;
    let mut hits = 0_u64;
    let started = Instant::now();
    for (at, block) in trace.blocks.iter().enumerate() {
        let hit = lookup(*block, key(*block));
        hits += u64::from(black_box(hit) && at >= warmup_requests);
    }
    let seconds = started.elapsed().as_secs_f64();
    Score {
        hits: hits as f64 / (trace.blocks.len() - warmup_requests) as f64,
        rate: trace.blocks.len() as f64 / seconds,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that Arustio's hit ratio matches that of the foyer library's S3-FIFO, and beats LRU
    /// when there are scans. The trace is small, so that the test is fast enough in an unoptimized
    /// build.
    #[test]
    fn hit_ratio_matches_foyer_s3fifo_and_resists_scans_better_than_lru() {
        let mut gains_over_lru = Vec::new();
        for scans in [false, true] {
            let trace = Trace::zipf(4000, 200_000, scans, 1);
            let capacity = trace.bytes / 10;
            let arustio = replay_arustio(capacity, &trace).hits;
            let other = replay_foyer("s3fifo", capacity, &trace).unwrap().hits;
            assert!(
                arustio > 0.97 * other,
                "hit ratio {arustio}, but {other} with foyer's S3-FIFO"
            );
            let lru = replay_foyer("lru", capacity, &trace).unwrap().hits;
            assert!(
                arustio > 1.05 * lru,
                "hit ratio {arustio}, but {lru} with LRU"
            );
            gains_over_lru.push(arustio / lru);
        }
        assert!(gains_over_lru[1] > gains_over_lru[0], "{gains_over_lru:?}");
    }
}
