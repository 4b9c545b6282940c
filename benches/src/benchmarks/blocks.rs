//! Block cache benchmarks: warm reads over sockets and through shared descriptors, small random
//! reads, concurrent cold reads of one file, and the read amplification of cold random reads.

use anyhow::Result;
use futures::future::try_join_all;
use serde_json::json;

use super::RunOptions;
use super::transfer::{Series, number};
use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::pread;
use crate::report::{ReportLine, median};

/// The size of the file for warm reads, in bytes. It fits in the memory tier.
const WARM_FILE_BYTES: u64 = 256 << 20;
/// The amount of data that one measurement of same-host reads transfers.
const BYTES_PER_MEASUREMENT: &str = "2GiB";
const PATH: &str = "/data/warm";

/// Server settings for measuring the cache's disk tier. The memory tier holds only 1/8 of the test
/// file, just enough to buffer blocks until they are written to disk.
pub(crate) const DISK_TIER_SETTINGS: [(&str, &str); 1] =
    [("ARUSTIO_BLOCK__MEMORY__CAPACITY", "32MiB")];

/// Creates the test file and reads it repeatedly until it is fully cached, because one read may
/// leave some blocks uncached.
async fn warm_cache(fixture: &Fixture) -> Result<()> {
    fixture
        .plain("put", &["warm", &WARM_FILE_BYTES.to_string()])
        .await?;
    let read = ["bench", "read", "--no-local", PATH];
    for _ in 0..20 {
        let output = fixture.measure(&read).await?;
        if output["params"]["ufs_bytes"].as_u64() == Some(0) {
            return Ok(());
        }
    }
    anyhow::bail!("{PATH} is still not fully cached after repeated reads")
}

/// Measures warm sequential reads over sockets.
pub(crate) async fn socket_read(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    warm_cache(fixture).await?;
    let mut lines = Vec::new();
    for streams in [1, 4] {
        let total = format!("{}", (2_u64 << 30) / streams as u64);
        let stream_count = streams.to_string();
        let command = [
            "bench",
            "read",
            "--no-local",
            "--streams",
            stream_count.as_str(),
            "--total",
            total.as_str(),
            PATH,
        ];
        let mut ours = Series::default();
        for _ in 0..options.rounds {
            ours.measure(fixture, &command).await?;
        }
        let params = json!({"size": WARM_FILE_BYTES, "streams": streams, "transport": "framed"});
        lines.push(ours.line(Benchmark::CachedRead, "cached read", params)?);
    }
    Ok(lines)
}

/// Measures same-host reads through shared descriptors, with `pread` from the page cache as the
/// baseline.
pub(crate) async fn same_host_read(
    fixture: &Fixture,
    tier: &str,
    options: RunOptions,
) -> Result<Vec<ReportLine>> {
    warm_cache(fixture).await?;
    let file = fixture.path("page-cache");
    std::fs::write(&file, vec![7; usize::try_from(WARM_FILE_BYTES)?])?;
    let command = [
        "bench",
        "read",
        "--local",
        "--read-at",
        "--total",
        BYTES_PER_MEASUREMENT,
        PATH,
    ];
    let mut ours = Series::default();
    let mut baselines = vec![];
    let mut ratios = vec![];
    for _ in 0..options.rounds {
        let baseline = pread::rate(&file, 1 << 20, 2 << 30).await?;
        let rate = ours.measure(fixture, &command).await?;
        baselines.push(baseline);
        ratios.push(rate / baseline);
    }
    let params = json!({"size": WARM_FILE_BYTES, "request": 1 << 20, "tier": tier});
    let line = ours.line(Benchmark::LocalRead, "local read", params)?;
    let line = line.with_baseline("pread of the page cache", &baselines, &ratios)?;
    Ok(vec![line.with_threshold(0.8, 0.97)])
}

/// Measures random 4 KiB reads over sockets: the latency with 1 request in flight, and the
/// throughput with 32.
pub(crate) async fn small_random_read(
    fixture: &Fixture,
    options: RunOptions,
) -> Result<Vec<ReportLine>> {
    warm_cache(fixture).await?;
    let command = |streams, total| {
        [
            "bench",
            "read",
            "--no-local",
            "--random",
            "--request",
            "4KiB",
            "--streams",
            streams,
            "--total",
            total,
            PATH,
        ]
    };
    let mut latencies = vec![];
    let mut rates = vec![];
    for _ in 0..options.rounds {
        let single = fixture.measure(&command("1", "64MiB")).await?;
        latencies.push(number(&single, "p50_us")?);
        let concurrent = fixture.measure(&command("32", "512MiB")).await?;
        rates.push(number(&concurrent, "rate")? / f64::from(4 << 10));
    }
    let line = |in_flight: u32, value, unit| {
        let params = json!({"request": 4096, "in_flight": in_flight});
        ReportLine::new(Benchmark::RandomRead, "random 4 KiB", params, value, unit)
    };
    Ok(vec![
        line(1, median(&latencies)?, "us"),
        line(32, median(&rates)?, "op/s"),
    ])
}

/// Measures the bytes fetched from the store when 8 clients read the same cold file concurrently.
pub(crate) async fn concurrent_cold_read(
    fixture: &Fixture,
    options: RunOptions,
) -> Result<Vec<ReportLine>> {
    const READERS: usize = 8;
    let size: u64 = 1 << 30;
    let mut store_bytes = vec![];
    let mut ratios = vec![];
    let mut rates = vec![];
    for round in 0..options.rounds {
        let key = format!("herd-{round}");
        let path = format!("/data/{key}");
        fixture.plain("put", &[&key, &size.to_string()]).await?;
        // Load the metadata first, so that all readers start with the data.
        fixture.cli().run(&["fs", "stat", &path]).await?;
        let before = fixture.store_bytes().await?;
        let read = ["bench", "read", "--no-local", path.as_str()];
        let readers = (0..READERS).map(|_| fixture.measure(&read));
        let output = try_join_all(readers).await?;
        let bytes = fixture.store_bytes().await? - before;
        let slowest = output.iter().filter_map(|one| one["rate"].as_f64());
        rates.push(slowest.fold(f64::INFINITY, f64::min));
        store_bytes.push(bytes);
        ratios.push(size as f64 / bytes);
        fixture.cli().run(&["fs", "rm", &path]).await?;
    }
    let params = json!({
        "size": size,
        "readers": READERS,
        "slowest_reader": median(&rates)?,
    });
    let line = ReportLine::new(
        Benchmark::ConcurrentColdRead,
        "bytes fetched",
        params,
        median(&store_bytes)?,
        "B",
    );
    let line = line.with_baseline("file size", &[size as f64], &ratios)?;
    Ok(vec![line.with_threshold(0.99, 1.0)])
}

/// Measures the bytes fetched from the store by cold random 64 KiB reads that cover 1% of a file.
pub(crate) async fn cold_random_read(
    fixture: &Fixture,
    options: RunOptions,
) -> Result<Vec<ReportLine>> {
    let size: u64 = 1 << 30;
    let requested_bytes = size / 100;
    let mut store_bytes = vec![];
    let mut ratios = vec![];
    for round in 0..options.rounds {
        let key = format!("scattered-{round}");
        let path = format!("/data/{key}");
        fixture.plain("put", &[&key, &size.to_string()]).await?;
        let total = requested_bytes.to_string();
        let command = [
            "bench",
            "read",
            "--random",
            "--request",
            "64KiB",
            "--total",
            &total,
            &path,
        ];
        fixture.cli().run(&["fs", "stat", &path]).await?;
        let before = fixture.store_bytes().await?;
        let output = fixture.measure(&command).await?;
        let bytes = fixture.store_bytes().await? - before;
        let bytes_read = number(&output, "rate")? * number(&output, "seconds")?;
        store_bytes.push(bytes);
        ratios.push(bytes_read / bytes);
        fixture.cli().run(&["fs", "rm", &path]).await?;
    }
    let params = json!({"size": size, "request": 64 << 10, "requested_bytes": requested_bytes});
    let line = ReportLine::new(
        Benchmark::ColdRandomRead,
        "bytes fetched",
        params,
        median(&store_bytes)?,
        "B",
    );
    let line = line.with_baseline("bytes requested", &[requested_bytes as f64], &ratios)?;
    Ok(vec![line.with_threshold(0.24, 0.25)])
}
