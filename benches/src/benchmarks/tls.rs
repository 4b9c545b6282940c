//! The cost of TLS: cached reads compared with a plain rustls stream, and `stat` compared with the
//! same server over plaintext.
//!
//! A client with an access token uses TLS on loopback too. Without one it uses the local token, over
//! plaintext.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::RunOptions;
use super::blocks::{PATH, WARM_FILE_BYTES, warm_cache};
use super::transfer::number;
use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::report::{ReportLine, median};
use crate::service::Service;
use crate::tls_stream;

/// Measures cached reads and stats over TLS.
pub(crate) async fn measure(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    warm_cache(fixture).await?;
    // An administrator, because the stat workload creates its directories outside any mount.
    let user = fixture
        .measure(&["admin", "user", "add", "bench", "--admin"])
        .await?;
    let token = user["token"]
        .as_str()
        .context("the new user has no token")?;
    let cli = fixture.cli().clone().with_token(token);
    let tls = Service {
        cli: &cli,
        ..fixture.service()
    };
    let mut lines = Vec::new();
    for streams in [1, 4] {
        lines.push(cached_read(fixture, &tls, options, streams).await?);
    }
    for clients in [1, 64] {
        lines.push(stat(&tls, &fixture.service(), options, clients).await?);
    }
    Ok(lines)
}

async fn cached_read(
    fixture: &Fixture,
    tls: &Service<'_>,
    options: RunOptions,
    streams: usize,
) -> Result<ReportLine> {
    let count = streams.to_string();
    let total = ((2 << 30) / streams).to_string();
    let command = [
        "bench",
        "read",
        "--no-local",
        "--streams",
        &count,
        "--total",
        &total,
        PATH,
    ];
    let mut rates = vec![];
    let mut baselines = vec![];
    let mut ratios = vec![];
    let mut costs = vec![];
    for _ in 0..options.rounds {
        let baseline = tls_stream::rate(&fixture.path("baseline.der"), streams).await?;
        let cpu_before = tls.cpu_seconds()?;
        let output = tls.measure(&command).await?;
        let rate = number(&output, "rate")?;
        let bytes = rate * number(&output, "seconds")?;
        // A hedged read may fetch a few blocks from the store.
        let from_store = number(&output["params"], "ufs_bytes")?;
        ensure!(
            from_store < bytes / 100.0,
            "{from_store} bytes were not read from the cache"
        );
        costs.push((tls.cpu_seconds()? - cpu_before) / bytes * f64::from(1 << 30));
        rates.push(rate);
        baselines.push(baseline);
        ratios.push(rate / baseline);
    }
    let params = json!({"size": WARM_FILE_BYTES, "streams": streams});
    let mut line = ReportLine::new(
        Benchmark::Tls,
        "cached read",
        params,
        median(&rates)?,
        "B/s",
    );
    line.cpu_s_per_gib = Some(median(&costs)?);
    let line = line.with_baseline("rustls stream", &baselines, &ratios)?;
    Ok(line.with_threshold(0.6, 0.9))
}

async fn stat(
    tls: &Service<'_>,
    plaintext: &Service<'_>,
    options: RunOptions,
    clients: usize,
) -> Result<ReportLine> {
    let count = clients.to_string();
    let duration = format!("{}ms", options.millis());
    let command = [
        "bench",
        "meta",
        "--op",
        "stat",
        "--clients",
        &count,
        "--duration",
        &duration,
        "--keep",
        "/",
    ];
    let mut rates = vec![];
    let mut baselines = vec![];
    let mut ratios = vec![];
    for _ in 0..options.rounds {
        let baseline = number(&plaintext.measure(&command).await?, "rate")?;
        let rate = number(&tls.measure(&command).await?, "rate")?;
        rates.push(rate);
        baselines.push(baseline);
        ratios.push(rate / baseline);
    }
    let params = json!({ "clients": clients });
    let line = ReportLine::new(Benchmark::Tls, "stat", params, median(&rates)?, "op/s");
    let line = line.with_baseline("plaintext", &baselines, &ratios)?;
    Ok(line.with_threshold(0.85, 0.95))
}
