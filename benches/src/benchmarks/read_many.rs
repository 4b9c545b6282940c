//! The read-many benchmark: cached small files over TCP, read in batches and one at a time.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{Builder, Client, ClientConfig, FsPath, MountControl as _};
use futures::{StreamExt as _, TryStreamExt as _};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use serde_json::json;
use tokio::task::JoinSet;

use super::RunOptions;
use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::report::{ReportLine, median};

const DIR: &str = "/data/small";
const FILE_BYTES: usize = 10 << 10;
/// The number of concurrent single reads in the baseline.
const READERS: usize = 16;
const FILES_PER_CALL: usize = 1024;
const CONCURRENT_WRITES: usize = 64;

/// Measures one caller of `read_many` that reads cached 10 KiB files in random order. The baseline
/// is 16 tasks that call `read` on the same client.
pub(crate) async fn measure(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let files = options.files.unwrap_or(10_000);
    ensure!(files > 0, "--files must be at least 1");
    let mut config = ClientConfig::default();
    config.local.enabled = false;
    // A hedged read would go to the store.
    config.read.hedge = false;
    let builder = Builder::isolated().config(config);
    let fs = builder
        .addresses([fixture.cli().server()])
        .connect()
        .await?;
    let paths = create_files(&fs, files).await?;
    fixture.cli().run(&["fs", "load", "--wait", DIR]).await?;
    // Open the connections.
    single_reads(&fs, &paths).await?;
    batched_reads(&fs, &paths).await?;

    let before = fixture.store_traffic().await?;
    let mut rates = vec![];
    let mut baselines = vec![];
    let mut ratios = vec![];
    for _ in 0..options.rounds {
        let baseline = rate(options, files, || single_reads(&fs, &paths)).await?;
        let rate = rate(options, files, || batched_reads(&fs, &paths)).await?;
        rates.push(rate);
        baselines.push(baseline);
        ratios.push(rate / baseline);
    }
    let traffic = fixture.store_traffic().await?.since(before);
    ensure!(
        traffic.bytes_read == 0,
        "some files were not cached: {traffic}"
    );
    fs.close().await?;
    let params = json!({"files": files, "size": FILE_BYTES, "files_per_call": FILES_PER_CALL});
    let line = ReportLine::new(
        Benchmark::ReadMany,
        "cached small files",
        params,
        median(&rates)?,
        "op/s",
    );
    let line = line.with_baseline("16 concurrent single reads", &baselines, &ratios)?;
    Ok(vec![line.with_threshold(3.0, 3.0)])
}

/// Writes `count` files whose metadata never expires, and returns their paths in random order.
async fn create_files(fs: &Client, count: u64) -> Result<Arc<[String]>> {
    fs.create_dir_all(DIR).await?;
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Never),
        ..PathConf::default()
    };
    fs.set_conf(&FsPath::new(DIR)?, conf, Vec::new()).await?;
    let mut paths: Vec<_> = (0..count)
        .map(|number| format!("{DIR}/{number:08}"))
        .collect();
    futures::stream::iter(&paths)
        .map(|path| fs.write(path, vec![7; FILE_BYTES]))
        .buffer_unordered(CONCURRENT_WRITES)
        .try_collect::<()>()
        .await?;
    paths.shuffle(&mut SmallRng::seed_from_u64(41));
    Ok(paths.into())
}

/// Repeats `pass`, which reads `files` files, for `--seconds`, and returns the files per second.
async fn rate<F>(options: RunOptions, files: u64, pass: impl Fn() -> F) -> Result<f64>
where
    F: Future<Output = Result<()>>,
{
    let started = Instant::now();
    let mut files_read = 0;
    while started.elapsed().as_secs_f64() < options.seconds {
        pass().await?;
        files_read += files;
    }
    Ok(files_read as f64 / started.elapsed().as_secs_f64())
}

async fn single_reads(fs: &Client, paths: &Arc<[String]>) -> Result<()> {
    let mut readers = JoinSet::new();
    for reader in 0..READERS {
        let fs = fs.clone();
        let paths = Arc::clone(paths);
        readers.spawn(async move {
            for path in paths.iter().skip(reader).step_by(READERS) {
                ensure!(
                    fs.read(path).await?.len() == FILE_BYTES,
                    "{path} is truncated"
                );
            }
            Ok(())
        });
    }
    readers.join_all().await.into_iter().collect()
}

async fn batched_reads(fs: &Client, paths: &Arc<[String]>) -> Result<()> {
    let fs = fs.clone();
    let paths = Arc::clone(paths);
    // Like the baseline, this runs on the runtime's worker threads.
    let reader = tokio::spawn(async move {
        for call in paths.chunks(FILES_PER_CALL) {
            for (path, contents) in call.iter().zip(fs.read_many(call).await) {
                ensure!(contents?.len() == FILE_BYTES, "{path} is truncated");
            }
        }
        Ok(())
    });
    reader.await?
}
