//! The epoch benchmark: the second pass over many small files, read as a training job reads them.

use anyhow::{Context, Result, ensure};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::json;

use super::RunOptions;
use super::transfer::Series;
use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::load_generator::run_helper;
use crate::report::ReportLine;
use crate::tree;

/// Server settings that let all files fit in the cache's memory tier, because the baseline also
/// reads them from memory (the page cache). The capacity allows for the fact that a node shares at
/// most half of its memory with clients.
pub(crate) const CACHE_SETTINGS: [(&str, &str); 2] = [
    ("ARUSTIO_BLOCK__MEMORY__CAPACITY", "3GiB"),
    ("ARUSTIO_BLOCK__DISK__CAPACITY", "4GiB"),
];
const FILE_BYTES: usize = 100 << 10;
const READERS: usize = 8;

/// Measures 8 readers that read cached 100 KiB files in random order on the block node's host. The
/// baseline reads the same files from a local directory.
pub(crate) async fn measure(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let dir = fixture.path("tree");
    let files = options.files.unwrap_or(10_000);
    tree::generate(
        &dir,
        files,
        FILE_BYTES..=FILE_BYTES,
        &mut SmallRng::seed_from_u64(14),
    )?;
    let local = dir.to_str().context("the directory path is not UTF-8")?;
    let copy = [
        "fs",
        "copy-from-local",
        "-r",
        "--threads",
        "64",
        local,
        "/data",
    ];
    fixture.cli().run(&copy).await?;
    let load = ["fs", "load", "--wait", "/data/tree"];
    fixture.cli().run(&load).await?;
    let command = [
        "epoch-reader".to_owned(),
        fixture.cli().server().to_owned(),
        "/data/tree".to_owned(),
        format!("--readers={READERS}"),
    ];
    let mut ours = Series::default();
    let mut baselines = vec![];
    let mut ratios = vec![];
    for _ in 0..options.rounds {
        let baseline = tree::rate(&dir, READERS).await?;
        let rate = ours.record(fixture, run_helper(&command)).await?;
        baselines.push(baseline);
        ratios.push(rate / baseline);
    }
    let last = run_helper(&command).await?;
    let from_store = last["ufs_bytes"].as_u64();
    ensure!(from_store == Some(0), "some files were not cached: {last}");
    let params = json!({"files": files, "size": FILE_BYTES, "readers": READERS});
    let line = ours.line(Benchmark::Epoch, "second epoch", params)?;
    let line = line.with_baseline("the files in a local directory", &baselines, &ratios)?;
    Ok(vec![line.with_threshold(0.1, 0.5)])
}
