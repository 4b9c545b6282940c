//! The cache eviction benchmark: hit ratio and lookup rate, compared with foyer's in-memory cache.

use anyhow::Result;
use serde_json::json;

use super::RunOptions;
use crate::cache::{self, FOYER_POLICIES, Trace};
use crate::catalog::Benchmark;
use crate::report::{ReportLine, median};

/// The number of blocks in the working set (up to 400 GiB).
const BLOCKS: u32 = 100_000;
/// The number of requests in one measurement.
const REQUESTS: usize = 1_000_000;

/// Compares eviction policies by replaying generated block requests, with and without one-time
/// scans, against caches that hold 10% and 1% of the working set.
pub(crate) fn measure(options: RunOptions) -> Result<Vec<ReportLine>> {
    let mut lines = Vec::new();
    for (name, scans) in [("zipf 0.8", false), ("zipf with scans", true)] {
        for capacity_divisor in [10, 100] {
            lines.extend(measure_trace(
                name,
                scans,
                capacity_divisor,
                options.rounds,
            )?);
        }
    }
    Ok(lines)
}

fn measure_trace(
    name: &'static str,
    scans: bool,
    capacity_divisor: u64,
    rounds: usize,
) -> Result<Vec<ReportLine>> {
    let mut hits = vec![];
    let mut rates = vec![];
    let mut foyer: [(Vec<f64>, Vec<f64>); FOYER_POLICIES.len()] = Default::default();
    for seed in 0..rounds as u64 {
        let trace = Trace::zipf(BLOCKS, REQUESTS, scans, seed);
        let capacity = trace.bytes / capacity_divisor;
        for (policy, (hits, rates)) in FOYER_POLICIES.iter().zip(&mut foyer) {
            let score = cache::replay_foyer(policy, capacity, &trace)?;
            hits.push(score.hits);
            rates.push(score.rate);
        }
        let score = cache::replay_arustio(capacity, &trace);
        hits.push(score.hits);
        rates.push(score.rate);
    }
    let by_policy = FOYER_POLICIES.iter().zip(&foyer);
    let medians = by_policy.map(|(policy, (hits, rates))| {
        Ok(json!({"name": format!("foyer {policy}"), "hits": median(hits)?, "rate": median(rates)?}))
    });
    let peers = medians.collect::<Result<Vec<_>>>()?;
    let mut best = 0;
    for at in 1..FOYER_POLICIES.len() {
        if median(&foyer[at].0)? > median(&foyer[best].0)? {
            best = at;
        }
    }
    let baseline = format!("foyer {}", FOYER_POLICIES[best]);
    let (their_hits, their_rates) = &foyer[best];
    let ratios = |ours: &[f64], theirs: &[f64]| -> Vec<f64> {
        ours.iter()
            .zip(theirs)
            .map(|(ours, theirs)| ours / theirs)
            .collect()
    };
    let params = json!({"trace": name, "cache": format!("1/{capacity_divisor}"), "blocks": BLOCKS});
    let mut hit_ratio = ReportLine::new(
        Benchmark::Eviction,
        "hit ratio",
        params.clone(),
        median(&hits)?,
        "of 1",
    )
    .with_baseline(&baseline, their_hits, &ratios(&hits, their_hits))?
    .with_threshold(0.99, 1.02);
    hit_ratio.peers = peers;
    let rate = ReportLine::new(
        Benchmark::Eviction,
        "lookup rate",
        params,
        median(&rates)?,
        "op/s",
    )
    .with_baseline(&baseline, their_rates, &ratios(&rates, their_rates))?;
    Ok(vec![hit_ratio, rate])
}
