//! Tests of hedged reads. They run on a paused clock, so they do not depend on the machine's speed.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::sleep;

use super::*;

const NODE: NodeId = NodeId::new(1);
const ZERO: Duration = Duration::ZERO;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

async fn after(wait: Duration, value: u32) -> Result<u32, &'static str> {
    sleep(wait).await;
    Ok(value)
}

async fn unexpected_backup() -> Option<u32> {
    panic!("no backup request was expected")
}

/// Returns hedging state that has recorded `reads` requests to `NODE`, each with latency `wait`.
async fn warmed_up(wait: Duration, reads: u32) -> Hedges {
    let hedges = Hedges::new(true);
    for _ in 0..reads {
        let raced = hedges.race(NODE, after(wait, 1), |_| true, unexpected_backup);
        assert_eq!(raced.await.backup, None);
    }
    hedges
}

#[tokio::test(start_paused = true)]
async fn backup_wins_when_the_node_exceeds_its_p99_latency() {
    let hedges = warmed_up(ms(20), 100).await;
    let started = Instant::now();
    let backup = || async { after(ms(5), 7).await.ok() };
    let raced = hedges.race(NODE, after(ms(900), 1), |_| true, backup).await;
    assert!(raced.primary.is_none());
    assert_eq!(raced.backup, Some(7));
    let latency = started.elapsed();
    assert!(latency >= ms(25) && latency < ms(31), "{latency:?}");
    assert_eq!(hedges.stats().won, 1);
}

#[tokio::test(start_paused = true)]
async fn backup_is_dropped_when_the_primary_finishes_first() {
    struct DropCounter(Arc<AtomicU32>);
    impl Drop for DropCounter {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
    let hedges = warmed_up(ms(20), 100).await;
    let dropped = Arc::new(AtomicU32::new(0));
    let counter = DropCounter(Arc::clone(&dropped));
    let backup = || async move {
        let _counter = counter;
        pending::<Option<u32>>().await
    };
    let raced = hedges.race(NODE, after(ms(40), 1), |_| true, backup).await;
    assert_eq!((raced.primary, raced.backup), (Some(Ok(1)), None));
    assert_eq!(hedges.stats().hedges, 1);
    assert_eq!(dropped.load(Ordering::Relaxed), 1);
    assert_eq!(hedges.stats().won, 0);
}

#[tokio::test(start_paused = true)]
async fn backup_keeps_running_when_the_primary_misses_or_fails() {
    for late in [Ok(0), Err("gone")] {
        let hedges = warmed_up(ms(20), 100).await;
        let primary = async {
            sleep(ms(40)).await;
            late
        };
        let backup = || async { after(ms(60), 7).await.ok() };
        let raced = hedges.race(NODE, primary, |got| *got > 0, backup).await;
        assert_eq!((raced.primary, raced.backup), (Some(late), Some(7)));
    }
    // If the backup finds nothing, the primary's result is used.
    let hedges = warmed_up(ms(20), 100).await;
    let backup = || async {
        sleep(ms(5)).await;
        None
    };
    let raced = hedges.race(NODE, after(ms(200), 3), |_| true, backup).await;
    assert_eq!((raced.primary, raced.backup), (Some(Ok(3)), None));
}

#[tokio::test(start_paused = true)]
async fn at_most_2_percent_of_requests_are_hedged() {
    let mut rng = StdRng::seed_from_u64(20);
    let hedges = Hedges::new(true);
    for _ in 0..5_000 {
        let node = NodeId::new(rng.random_range(1..4));
        // 25% of the requests are extremely slow.
        let wait = match rng.random_range(0..4) {
            0 => ms(3_000),
            _ => ms(rng.random_range(1..30)),
        };
        let backup = || async { after(ms(1), 7).await.ok() };
        hedges.race(node, after(wait, 1), |_| true, backup).await;
        let stats = hedges.stats();
        assert!(stats.hedges * 50 <= stats.requests, "{stats:?}");
    }
    let stats = hedges.stats();
    assert_eq!(stats.requests, 5_000);
    assert!(
        stats.hedges > 90,
        "the hedge budget should be nearly used up: {stats:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn hedge_delay_tracks_node_latency_within_its_bounds() {
    let unknown = Hedges::new(true);
    assert_eq!(unknown.start_request(NODE), MAX_HEDGE_DELAY);
    assert_eq!(
        warmed_up(ms(0), 100).await.start_request(NODE),
        MIN_HEDGE_DELAY
    );
    let hedges = warmed_up(ms(100), 100).await;
    let delay = hedges.start_request(NODE);
    assert!(delay > ms(100) && delay <= ms(125), "{delay:?}");
    assert_eq!(
        hedges.start_request(NodeId::new(2)),
        MAX_HEDGE_DELAY,
        "latency is tracked per node"
    );
    // The node becomes fast, and the old samples decay.
    for _ in 0..20_000 {
        hedges.record_latency(NODE, Instant::now() - ms(12));
    }
    assert!(hedges.start_request(NODE) < ms(15));
    // The node becomes slow.
    for _ in 0..2_000 {
        hedges.record_latency(NODE, Instant::now() - ms(5_000));
    }
    assert_eq!(hedges.start_request(NODE), MAX_HEDGE_DELAY);
}

#[tokio::test(start_paused = true)]
async fn no_hedge_when_disabled() {
    let hedges = Hedges::new(false);
    for millis in [1; 100].into_iter().chain([90]) {
        let raced = hedges.race(NODE, after(ms(millis), 1), |_| true, unexpected_backup);
        assert_eq!(raced.await.primary, Some(Ok(1)));
    }
}

#[test]
fn latencies_fall_within_the_bounds_of_their_bucket() {
    let mut rng = StdRng::seed_from_u64(3);
    for _ in 0..10_000 {
        let micros = rng.random_range(64..4_000_000);
        let latency = Duration::from_micros(micros);
        let index = bucket(latency);
        assert!(
            latency < bucket_upper_bound(index),
            "{latency:?} in {index}"
        );
        assert!(
            index == 0 || latency >= bucket_upper_bound(index - 1),
            "{latency:?} in {index}"
        );
    }
    assert_eq!(bucket(Duration::MAX), BUCKETS - 1);
    assert_eq!(bucket(ZERO), 0);
}
