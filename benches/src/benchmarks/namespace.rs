//! Namespace scale benchmarks: renaming and listing large directories.
//!
//! `--scale` multiplies the number of files. The thresholds for one million files also apply to ten
//! million.

use anyhow::{Context, Result};
use arustio_types::FsPath;
use serde_json::json;

use crate::benchmarks::RunOptions;
use crate::catalog::Benchmark;
use crate::engine;
use crate::fixture::Fixture;
use crate::report::{ReportLine, median};

/// The number of files in the listing benchmark, before it is multiplied by the `--scale` option.
const FILES: u64 = 1_000_000;
/// The number of entries in the large directory of the rename benchmark, before it is multiplied by
/// the `--scale` option.
const LARGE_DIR_ENTRIES: u64 = 100_000;
/// The number of renames in one measurement.
const RENAMES: &str = "200";

/// Compares the rename latency of a large directory with that of a directory with 10 entries.
pub(crate) async fn rename(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let large_entries = LARGE_DIR_ENTRIES * options.scale;
    let mut small = vec![];
    let mut large = vec![];
    let mut ratios = vec![];
    for _ in 0..options.rounds {
        let small_micros = median_rename_micros(fixture, 10).await?;
        let large_micros = median_rename_micros(fixture, large_entries).await?;
        small.push(small_micros);
        large.push(large_micros);
        ratios.push(small_micros / large_micros);
    }
    let params =
        json!({"entries": large_entries, "renames": RENAMES, "location": "outside any mount"});
    let mut line = ReportLine::new(Benchmark::Rename, "rename", params, median(&large)?, "us");
    line.p50_us = Some(median(&large)?);
    Ok(vec![
        line.with_baseline("a directory with 10 entries", &small, &ratios)?
            .with_threshold(0.77, 1.0),
    ])
}

/// Returns the median latency of renaming a directory with `entries` entries, in microseconds.
async fn median_rename_micros(fixture: &Fixture, entries: u64) -> Result<f64> {
    let entries = entries.to_string();
    let command = [
        "bench",
        "meta",
        "--op",
        "rename",
        "--clients",
        "1",
        "--files",
        &entries,
        "--count",
        RENAMES,
        "--duration",
        "10m",
        "--keep",
        "/",
    ];
    let output = fixture.measure(&command).await?;
    output["p50_us"]
        .as_f64()
        .context("the output has no `p50_us`")
}

/// Measures the listing of one large directory: throughput, time to the first page, and client
/// memory.
pub(crate) async fn list(fixture: &mut Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let files = FILES * options.scale;
    let dir = "/data/large";
    create_unsynced_dir(fixture, dir).await?;
    let path = FsPath::new(dir)?;
    let loader = fixture.loader().await?;
    loader.add_files(&path, 0..files).await?;
    let inode = loader.stat(&path).await?.inode;
    fixture.stop_server().await?;
    let copy = fixture.path("state-copy");
    engine::copy(&fixture.state_dir(), &copy)?;
    fixture.start_server(&[]).await?;
    let mut ours = vec![];
    let mut scans = vec![];
    let mut ratios = vec![];
    let mut first = vec![];
    let mut peak = vec![];
    for _ in 0..options.rounds {
        let listed = fixture.watch(&["fs", "ls", dir]).await?;
        anyhow::ensure!(
            listed.lines == files,
            "listed {} of {files} entries",
            listed.lines
        );
        let rate = files as f64 / listed.total.as_secs_f64();
        let scan = engine::scan_rate(&copy, inode).await?;
        ours.push(rate);
        scans.push(scan);
        ratios.push(rate / scan);
        first.push(listed.first_line.as_secs_f64());
        peak.push(listed.peak_rss as f64);
    }
    let params = json!({"entries": files, "command": "fs ls"});
    let report_line = |workload, value, unit| {
        ReportLine::new(Benchmark::List, workload, params.clone(), value, unit)
    };
    let page = 0.1;
    let memory = f64::from(64 << 20);
    Ok(vec![
        report_line("list", median(&ours)?, "entries/s")
            .with_baseline("RocksDB scan of the same keys", &scans, &ratios)?
            .with_threshold(0.25, 0.5),
        report_line("list, first page", median(&first)?, "s")
            .with_baseline("budget", &[page], &ratios_to_budget(page, &first))?
            .with_threshold(1.0, 1.0),
        report_line("list, client memory", median(&peak)?, "B")
            .with_baseline("budget", &[memory], &ratios_to_budget(memory, &peak))?
            .with_threshold(1.0, 1.0),
    ])
}

/// Creates the directory `dir` under the mount, and configures it so that its metadata is never
/// refreshed from the object store.
async fn create_unsynced_dir(fixture: &Fixture, dir: &str) -> Result<()> {
    let commands: [&[&str]; 2] = [
        &["fs", "mkdir", dir],
        &["fs", "set-conf", dir, "sync.interval=never"],
    ];
    for command in commands {
        fixture.cli().run(command).await?;
    }
    Ok(())
}

fn ratios_to_budget(baseline: f64, values: &[f64]) -> Vec<f64> {
    values.iter().map(|value| baseline / value).collect()
}
