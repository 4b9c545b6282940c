//! The `bench epoch` workload, which imitates a training data loader. Each epoch reads every file
//! in a tree once, in a newly shuffled order, with several readers that each open one file at a
//! time.

use std::time::Instant;

use arustio_client::{Client, FileSystem as _, FsError, ListOptions, OpenOptions};
use arustio_types::{ErrorKind, FsPath};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use serde_json::json;

use super::{BaselineKind, Measurement, micros_since};
use crate::connect::Connection;

/// The parameters of `bench epoch`.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) directory: FsPath,
    pub(super) streams: usize,
    pub(super) epochs: u32,
    /// Whether to read blocks cached on this host through file descriptors that the block node
    /// shares, provided that `local.enabled` is set.
    pub(super) local: bool,
}

/// The byte counts and per-file latencies of one reader.
#[derive(Default)]
struct ReaderTotals {
    bytes: u64,
    cache_bytes: u64,
    ufs_bytes: u64,
    latencies: Vec<u32>,
}

/// Runs `bench epoch` and returns one measurement per epoch (one read of all files, as in ML
/// training). Each has the throughput and the latency per file, from opening it to its last byte.
pub(super) async fn run(connection: &Connection, plan: Plan) -> Result<Vec<Measurement>, FsError> {
    let options = ListOptions::new().recursive(true);
    let listing = connection.fs().list(&plan.directory, options);
    let files = listing.try_filter(|entry| std::future::ready(!entry.is_dir()));
    let mut files: Vec<FsPath> = files.map_ok(|entry| entry.path).try_collect().await?;
    if files.is_empty() {
        let message = "the directory contains no files to read";
        let path = &plan.directory;
        return Err(FsError::on(ErrorKind::InvalidArgument, path, message));
    }
    let local = plan.local && connection.config().local.enabled;
    let fs = connection
        .connect_with(|config| config.local.enabled = local)
        .await?;
    let mut measurements = Vec::new();
    for number in 1..=plan.epochs {
        files.shuffle(&mut SmallRng::seed_from_u64(number.into()));
        measurements.push(epoch(&fs, &plan, &files, number).await?);
    }
    fs.close().await?;
    Ok(measurements)
}

async fn epoch(
    fs: &Client,
    plan: &Plan,
    files: &[FsPath],
    number: u32,
) -> Result<Measurement, FsError> {
    let started = Instant::now();
    let files_per_reader = files.len().div_ceil(plan.streams);
    // Spawn one task per reader, so that the readers use all cores.
    let readers = files.chunks(files_per_reader).map(|batch| {
        let (fs, batch) = (fs.clone(), batch.to_vec());
        tokio::spawn(async move { read_all(&fs, &batch).await })
    });
    let totals = try_join_all(readers).await.map_err(|error| {
        FsError::new(
            ErrorKind::Internal,
            format!("a reader task failed: {error}"),
        )
    })?;
    let elapsed = started.elapsed();
    let totals = totals
        .into_iter()
        .collect::<Result<Vec<ReaderTotals>, _>>()?;
    let sum = |field: fn(&ReaderTotals) -> u64| totals.iter().map(field).sum::<u64>();
    Ok(Measurement {
        workload: "epoch",
        params: json!({
            "path": plan.directory.as_str(),
            "epoch": number,
            "files": files.len(),
            "files_per_second": files.len() as f64 / elapsed.as_secs_f64().max(1e-9),
            "streams": plan.streams,
            "local": plan.local,
            "cache_bytes": sum(|d| d.cache_bytes),
            "ufs_bytes": sum(|d| d.ufs_bytes),
        }),
        amount: sum(|d| d.bytes),
        unit: "B/s",
        elapsed,
        cpu: None,
        latencies: totals.into_iter().flat_map(|d| d.latencies).collect(),
        baseline_kind: Some(BaselineKind::Loopback {
            streams: plan.streams,
        }),
    })
}

async fn read_all(fs: &Client, files: &[FsPath]) -> Result<ReaderTotals, FsError> {
    stream::iter(files)
        .map(Ok)
        .try_fold(ReaderTotals::default(), |mut totals, path| async move {
            let started = Instant::now();
            let reader = fs.open_with(path, OpenOptions::default()).await?;
            let mut chunks = reader.stream(0..u64::MAX);
            while let Some(chunk) = chunks.try_next().await? {
                totals.bytes += chunk.len() as u64;
            }
            let stats = reader.stats();
            totals.cache_bytes += stats.cache_bytes;
            totals.ufs_bytes += stats.ufs_bytes;
            totals.latencies.push(micros_since(started));
            Ok(totals)
        })
        .await
}
