//! Hedged reads: if a node is slow, a backup request is sent and the first result is used.
//!
//! This follows Dean and Barroso, "The Tail at Scale" (2013). If a node has not responded within
//! the p99 of its recent latencies, a second request goes to another replica. A budget
//! prevents this from adding load when everything is slow: at any time, hedges are at most 2% of
//! all requests since the client started. The losing request is dropped, which cancels it.
//!
//! Each node's latency is tracked in a histogram with logarithmic buckets (280 bytes per node). The
//! counts are halved periodically so that old samples decay. A canceled request is recorded with
//! the time that it was waited for.

use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::NodeId;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The credits that each read earns toward hedging, which sends a backup request when a read is
/// slow. A backup request costs 100 credits, so at most 2% of reads are hedged.
const CREDITS_PER_REQUEST: u32 = 2;
/// The cost in credits of one backup (hedged) request for a slow read. Regular reads earn these
/// credits, which limits how often backup requests are sent.
const CREDITS_PER_HEDGE: u32 = 100;
/// The maximum credits in the hedging budget, which allows a burst of 10 backup requests for slow
/// reads.
const MAX_CREDITS: u32 = 10 * CREDITS_PER_HEDGE;

/// The minimum time to wait for a slow read before sending a backup (hedged) request. An earlier
/// backup request would cost more than it can save.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(10);
/// The maximum time to wait for a slow read before sending a backup (hedged) request, regardless of
/// the node's usual latency.
const MAX_HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The number of latency samples needed before a node's p99 is used.
const MIN_SAMPLES: u32 = 32;
/// When a histogram holds this many samples, all its counts are halved.
const DECAY_THRESHOLD: u32 = 2048;
/// The maximum number of nodes with a latency histogram.
const MAX_TRACKED_NODES: NonZeroUsize = NonZeroUsize::new(10_000).unwrap();

/// The number of histogram buckets: four per power of two, from 64 microseconds to 4 seconds.
const BUCKETS: usize = 4 * 16;
const FIRST_BIT: u32 = 6;

/// The results of a primary request and of its backup request, if one was sent.
#[derive(Debug)]
pub(crate) struct HedgedResult<T, E> {
    /// The result of the primary request, or `None` if it was canceled because the backup finished
    /// first.
    pub(crate) primary: Option<Result<T, E>>,
    /// The result of the backup request. If present, it takes precedence over `primary`.
    pub(crate) backup: Option<T>,
}

/// Cumulative hedged read counters for all readers of a client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HedgeStats {
    /// The number of read requests that could be hedged, because their blocks have replicas.
    pub requests: u64,
    /// The number of backup requests, which is at most 2% of `requests`.
    pub hedges: u64,
    /// The number of backup requests whose result was used.
    pub won: u64,
}

/// The per-node latency histograms and the hedge budget. The lock is held briefly and never across
/// an await.
#[derive(Debug)]
pub(crate) struct Hedges {
    enabled: bool,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    nodes: LruCache<NodeId, Histogram>,
    credits: u32,
    stats: HedgeStats,
}

impl Hedges {
    /// Creates the hedging state. If `enabled` is `false`, no backup requests are sent.
    pub(crate) fn new(enabled: bool) -> Self {
        Self {
            enabled,
            inner: Mutex::new(Inner {
                nodes: LruCache::sparse(MAX_TRACKED_NODES),
                credits: 0,
                stats: HedgeStats::default(),
            }),
        }
    }

    /// Returns the cumulative request and hedge counters.
    pub(crate) fn stats(&self) -> HedgeStats {
        self.inner.lock().stats
    }

    /// Awaits `primary`, a request to `node`. If it is slow, also starts the request `backup` and
    /// races the two.
    ///
    /// `backup` is called at most once, and only if the hedging budget allows. If the backup has
    /// started and `primary` fails or its result does not satisfy `is_sufficient`, this waits for
    /// the backup. Dropping the future drops both requests.
    pub(crate) async fn race<T, E, B>(
        &self,
        node: NodeId,
        primary: impl Future<Output = Result<T, E>>,
        is_sufficient: impl Fn(&T) -> bool,
        backup: impl FnOnce() -> B,
    ) -> HedgedResult<T, E>
    where
        B: Future<Output = Option<T>>,
    {
        let started = Instant::now();
        let delay = self.start_request(node);
        let mut primary = std::pin::pin!(primary);
        let result = tokio::select! {
            biased;
            result = &mut primary => Some(result),
            () = tokio::time::sleep(delay) => None,
        };
        if result.is_some() || !self.try_spend_credits() {
            let result = match result {
                Some(result) => result,
                None => primary.await,
            };
            self.record_latency(node, started);
            return HedgedResult {
                primary: Some(result),
                backup: None,
            };
        }
        let mut backup = std::pin::pin!(backup());
        let (primary, backup) = tokio::select! {
            biased;
            result = &mut primary => {
                let backup = match &result {
                    Ok(result) if is_sufficient(result) => None,
                    Ok(_) | Err(_) => backup.await,
                };
                (Some(result), backup)
            }
            value = &mut backup => match value {
                Some(value) => (None, Some(value)),
                None => (Some(primary.await), None),
            },
        };
        self.record_latency(node, started);
        if backup.is_some() {
            self.inner.lock().stats.won += 1;
        }
        HedgedResult { primary, backup }
    }

    /// Counts a read request and adds credits for it to the budget that limits backup requests.
    /// Returns how long to wait for `node` before sending a backup request.
    fn start_request(&self, node: NodeId) -> Duration {
        let mut inner = self.inner.lock();
        inner.stats.requests += 1;
        inner.credits = (inner.credits + CREDITS_PER_REQUEST).min(MAX_CREDITS);
        let p99 = inner.nodes.get(&node).and_then(Histogram::p99);
        p99.unwrap_or(MAX_HEDGE_DELAY)
            .clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY)
    }

    fn try_spend_credits(&self) -> bool {
        let mut inner = self.inner.lock();
        if !self.enabled || inner.credits < CREDITS_PER_HEDGE {
            return false;
        }
        inner.credits -= CREDITS_PER_HEDGE;
        inner.stats.hedges += 1;
        true
    }

    fn record_latency(&self, node: NodeId, started: Instant) {
        let latency = started.elapsed();
        let mut inner = self.inner.lock();
        inner
            .nodes
            .get_or_insert_mut(node, Histogram::default)
            .add(latency);
    }
}

/// A latency histogram with four buckets per power of two.
#[derive(Debug)]
struct Histogram {
    counts: [u16; BUCKETS],
    total: u32,
    seen: u32,
}

impl Default for Histogram {
    fn default() -> Self {
        Self {
            counts: [0; BUCKETS],
            total: 0,
            seen: 0,
        }
    }
}

impl Histogram {
    fn add(&mut self, latency: Duration) {
        self.counts[bucket(latency)] += 1;
        self.total += 1;
        self.seen = self.seen.saturating_add(1);
        if self.total >= DECAY_THRESHOLD {
            for count in &mut self.counts {
                *count /= 2;
            }
            self.total = self.counts.iter().map(|count| u32::from(*count)).sum();
        }
    }

    /// Returns the upper bound of the bucket that contains the 99th percentile, or `None` if there
    /// are too few samples.
    fn p99(&self) -> Option<Duration> {
        if self.seen < MIN_SAMPLES {
            return None;
        }
        let tail_size = self.total / 100;
        let mut tail_count = 0;
        for (index, count) in self.counts.iter().enumerate().rev() {
            tail_count += u32::from(*count);
            if tail_count > tail_size {
                return Some(bucket_upper_bound(index));
            }
        }
        None
    }
}

fn bucket(latency: Duration) -> usize {
    let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
    let Some(bit) = micros.checked_ilog2().filter(|bit| *bit >= FIRST_BIT) else {
        return 0;
    };
    // The two bits below the most significant bit select the bucket within the power of two.
    let quarter = (micros >> (bit - 2)) & 3;
    let index = 4 * (bit - FIRST_BIT) as usize + quarter as usize;
    index.min(BUCKETS - 1)
}

/// Returns the exclusive upper bound of the latencies in `bucket`.
fn bucket_upper_bound(bucket: usize) -> Duration {
    let octave = bucket / 4;
    let quarter = bucket % 4;
    let base = 1u64 << (FIRST_BIT as usize + octave);
    Duration::from_micros(base + base / 4 * (quarter as u64 + 1))
}

#[cfg(test)]
mod tests;
