//! Large-transfer benchmarks: cold reads, writes, and the client's peak memory.

use std::num::NonZeroU64;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use arustio_testkit::processes::StoreLink;
use serde_json::{Value, json};

use crate::catalog::Benchmark;
use crate::cpu::{self, CpuMeter, CpuTimes};
use crate::fixture::Fixture;
use crate::report::{ReportLine, median, median_cpu};

const GIB: &str = "1073741824";
/// The link to a store in another region.
const SLOW_LINK: StoreLink = StoreLink {
    delay: Duration::from_millis(100),
    bytes_per_second: NonZeroU64::new(10_000_000),
};
/// The throughput that one transfer must reach over that link, in bytes per second.
const SLOW_LINK_TARGET: f64 = 150e6;

pub(super) fn number(value: &Value, key: &str) -> Result<f64> {
    value[key]
        .as_f64()
        .with_context(|| format!("no {key} in {value}"))
}

/// Measures the throughput of 1 GiB writes. Writes to the store only (`THROUGH`) are compared with
/// a plain multipart upload. Writes to both the store and the cache (`CACHE_THROUGH`) are reported
/// without a comparison.
pub(crate) async fn write(fixture: &Fixture, rounds: usize) -> Result<Vec<ReportLine>> {
    let mut through = Series::default();
    let mut cached = Series::default();
    let mut baselines = vec![];
    let mut ratios = vec![];
    for _ in 0..rounds {
        let ours = bench_write(&mut through, fixture, "THROUGH").await?;
        let plain = fixture.plain("put", &["plain-put", GIB]).await?;
        baselines.push(plain);
        ratios.push(ours / plain);
        bench_write(&mut cached, fixture, "CACHE_THROUGH").await?;
    }
    let params = |write_type: &str| json!({"size": GIB, "write_type": write_type});
    Ok(vec![
        through
            .line(Benchmark::Write, "write", params("THROUGH"))?
            .with_baseline("direct multipart upload", &baselines, &ratios)?
            .with_threshold(0.9, 1.0),
        cached.line(Benchmark::Write, "write", params("CACHE_THROUGH"))?,
    ])
}

/// The throughput of each round, and its cost in CPU seconds per GiB.
#[derive(Debug, Default)]
pub(super) struct Series {
    rates: Vec<f64>,
    costs: Vec<CpuTimes>,
}

impl Series {
    /// Runs an `arustio bench` command, records its throughput and CPU cost, and returns bytes per
    /// second.
    pub(super) async fn measure(&mut self, fixture: &Fixture, command: &[&str]) -> Result<f64> {
        let meter = CpuMeter::start(fixture.service().processes)?;
        let output = fixture.measure(command).await?;
        let rate = number(&output, "rate")?;
        let gibs = rate * number(&output, "seconds")? / f64::from(1 << 30);
        self.costs.push(cpu::per(&meter.seconds()?, gibs));
        self.rates.push(rate);
        Ok(rate)
    }

    pub(super) fn line(
        &self,
        benchmark: Benchmark,
        workload: &'static str,
        params: Value,
    ) -> Result<ReportLine> {
        let mut line = ReportLine::new(benchmark, workload, params, median(&self.rates)?, "B/s");
        line.cpu.insert("s_per_gib", median_cpu(&self.costs)?);
        Ok(line)
    }
}

async fn bench_write(series: &mut Series, fixture: &Fixture, write_type: &str) -> Result<f64> {
    let command = [
        "bench",
        "write",
        "--size",
        "1GiB",
        "--write-type",
        write_type,
        "/data",
    ];
    series.measure(fixture, &command).await
}

/// Measures cold sequential reads of 1 GiB, with and without cache fill, against plain S3 reads.
/// Then measures warm reads.
pub(crate) async fn cold_read(fixture: &Fixture, rounds: usize) -> Result<Vec<ReportLine>> {
    let mut baselines = vec![];
    let mut no_fill = Series::default();
    let mut fill = Series::default();
    let mut warm = Series::default();
    let mut no_fill_ratios = vec![];
    let mut fill_ratios = vec![];
    for round in 0..rounds {
        // A new object has a new content id, so each round starts cold.
        let key = format!("cold-{round}");
        let path = format!("/data/{key}");
        fixture.plain("put", &[&key, GIB]).await?;
        let plain = fixture.plain("get", &[&key]).await?;
        let read = ["bench", "read", &path];
        let uncached = ["bench", "read", "--no-cache", &path];
        let no_fill_rate = no_fill.measure(fixture, &uncached).await?;
        let fill_rate = fill.measure(fixture, &read).await?;
        // A second pass caches the blocks that the first pass could not fill in time.
        fixture.measure(&read).await?;
        warm.measure(fixture, &read).await?;
        baselines.push(plain);
        no_fill_ratios.push(no_fill_rate / plain);
        fill_ratios.push(fill_rate / plain);
        // Empty the cache, so that the next round starts like the first.
        fixture.cli().run(&["fs", "free", &path]).await?;
        fixture.cli().run(&["fs", "rm", &path]).await?;
    }
    let cold = |fill: bool| json!({"size": GIB, "fill": fill, "readers": 1});
    let warm_params = json!({"size": GIB, "transport": "automatic", "readers": 1});
    Ok(vec![
        no_fill
            .line(Benchmark::ColdRead, "cold read", cold(false))?
            .with_baseline("direct GET", &baselines, &no_fill_ratios)?
            .with_threshold(0.9, 1.0),
        fill.line(Benchmark::ColdRead, "cold read", cold(true))?
            .with_baseline("direct GET", &baselines, &fill_ratios)?
            .with_threshold(0.7, 0.9),
        warm.line(Benchmark::ColdRead, "cached read", warm_params)?,
    ])
}

/// Measures a write and a cold read of 1 GiB over [`SLOW_LINK`]. The read has the `buffer_memory` of a
/// mount on a host with 16 GiB. The control is a plain client with 8 connections.
pub(crate) async fn slow_connections(bin_dir: &Path, rounds: usize) -> Result<Vec<ReportLine>> {
    let fixture = Fixture::with_link(bin_dir, &[], SLOW_LINK).await?;
    let measured = measure_slow_link(&fixture, rounds).await;
    let stopped = fixture.stop().await;
    measured.and_then(|lines| stopped.map(|()| lines))
}

async fn measure_slow_link(fixture: &Fixture, rounds: usize) -> Result<Vec<ReportLine>> {
    let plain_put = fixture.plain("put", &["cold", GIB]).await?;
    let plain_get = fixture.plain("get", &["cold"]).await?;
    let settings = tempfile::NamedTempFile::new()?;
    std::fs::write(&settings, "buffer_memory = \"2GiB\"")?;
    let config = format!("--config={}", settings.path().display());
    let workloads: [(_, &[&str], _); 2] = [
        (
            "cold read",
            &["bench", "read", &config, "/data/cold"],
            plain_get,
        ),
        (
            "write",
            &["bench", "write", "--size", "1GiB", "/data"],
            plain_put,
        ),
    ];
    let mut lines = Vec::new();
    for (workload, command, plain) in workloads {
        let mut series = Series::default();
        let mut ratios = Vec::new();
        let mut traffic = None;
        for _ in 0..rounds {
            fixture.cli().run(&["fs", "free", "/data/cold"]).await?;
            let before = fixture.store_traffic().await?;
            ratios.push(series.measure(fixture, command).await? / SLOW_LINK_TARGET);
            traffic = Some(fixture.store_traffic().await?.since(before));
        }
        let params = json!({"size": GIB, "plain_client": format!("{:.0} MB/s", plain / 1e6)});
        let mut line = series.line(Benchmark::SlowConnections, workload, params)?;
        line.store = traffic;
        let line = line.with_baseline("target", &[SLOW_LINK_TARGET], &ratios)?;
        lines.push(line.with_threshold(1.0, 1.2));
    }
    Ok(lines)
}

/// Measures the client's peak memory while copying 4 GiB, and the time to the first line of a
/// listing of 100,000 keys.
pub(crate) async fn memory(fixture: &Fixture) -> Result<Vec<ReportLine>> {
    let source = fixture.path("4g.bin");
    std::fs::File::create(&source)?.set_len(4 << 30)?;
    let from = source.to_str().context("the file path is not UTF-8")?;
    let target = fixture.path("back.bin");
    let back = target.to_str().context("the file path is not UTF-8")?;
    // `watch` needs at least one line of output. With `--json`, a copy prints one object.
    let up = fixture
        .watch(&["--json", "fs", "copy-from-local", from, "/data/4g.bin"])
        .await?;
    let down = fixture
        .watch(&["--json", "fs", "copy-to-local", "/data/4g.bin", back])
        .await?;
    std::fs::remove_file(&target)?;
    fixture.plain("fill", &["many", "100000", "100"]).await?;
    let listed = fixture.watch(&["fs", "ls", "-R", "/data/many"]).await?;
    let mut lines = Vec::new();
    for (workload, watched, mib) in [
        ("upload, peak memory", &up, 384),
        ("download, peak memory", &down, 256),
    ] {
        let params = json!({"size": 4u64 << 30, "seconds": watched.total.as_secs_f64()});
        let allowed = f64::from(mib << 20);
        let peak = watched.peak_rss as f64;
        let line = ReportLine::new(Benchmark::Memory, workload, params, peak, "B");
        let line = line.with_baseline("budget", &[allowed], &[allowed / peak])?;
        lines.push(line.with_threshold(1.0, 2.0));
    }
    let params = json!({
        "lines": listed.lines,
        "seconds": listed.total.as_secs_f64(),
        "peak_rss": listed.peak_rss,
    });
    let first = listed.first_line.as_secs_f64();
    lines.push(
        ReportLine::new(Benchmark::Memory, "ls -R, first line", params, first, "s")
            .with_baseline("budget", &[1.0], &[1.0 / first])?
            .with_threshold(1.0, 5.0),
    );
    Ok(lines)
}
