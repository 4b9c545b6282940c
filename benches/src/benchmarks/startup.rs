//! The startup benchmark.

use std::time::Instant;

use anyhow::Result;
use serde_json::json;

use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::report::{ReportLine, median};

/// Measures the time from starting a new server to its first response, and the total time of
/// `arustio fs ls`.
pub(crate) async fn measure(fixture: &Fixture, rounds: usize) -> Result<Vec<ReportLine>> {
    let mut ready = vec![];
    let mut served = vec![];
    let mut listed = vec![];
    for round in 0..rounds {
        let (line, response) = fixture.cold_start(round).await?;
        ready.push(line.as_secs_f64());
        served.push(response.as_secs_f64());
        let started = Instant::now();
        fixture.cli().output(&["fs", "ls", "/"]).await?;
        listed.push(started.elapsed().as_secs_f64());
    }
    let ratios_to_budget = |baseline: f64, times: &[f64]| -> Vec<f64> {
        times.iter().map(|time| baseline / time).collect()
    };
    let params = json!({"ready_s": median(&ready)?});
    Ok(vec![
        ReportLine::new(
            Benchmark::Startup,
            "start-up",
            params,
            median(&served)?,
            "s",
        )
        .with_baseline("allowed 1 s", &[1.0], &ratios_to_budget(1.0, &served))?
        .with_threshold(1.0, 5.0),
        ReportLine::new(Benchmark::Startup, "ls", json!({}), median(&listed)?, "s")
            .with_baseline("allowed 50 ms", &[0.05], &ratios_to_budget(0.05, &listed))?
            .with_threshold(1.0, 5.0),
    ])
}
