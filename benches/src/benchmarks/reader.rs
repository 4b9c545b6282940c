//! The reader benchmark: cold reads through the loader, compared with a writer's own cold reads.
//!
//! Every pass uses a new client, which has no cached orders. A pass fails if the store
//! sends any byte twice, or anything in a second epoch.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{Builder, CacheControl as _, Client, ClientConfig, FsPath, MountControl as _};
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::json;

use super::RunOptions;
use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::report::{ReportLine, median};

/// The default latency of the store, which is that of Amazon S3.
pub(super) const STORE_DELAY_MILLIS: u64 = 30;

const MOUNT: &str = "/data";
const LARGE_FILE: &str = "/data/large";
const SMALL_FILE_BYTES: usize = 10 << 10;
const CONCURRENCY: usize = 64;
const FILES_PER_CALL: usize = 1024;

#[derive(Debug, Clone, Copy)]
enum Workload {
    LargeFile,
    SingleReads,
    ReadMany,
}

/// Measures a reader's cold reads of one large file and of many small files. The baseline is a
/// writer who is not an administrator.
pub(crate) async fn measure(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let files = options.files.unwrap_or(5_000);
    let mebibytes = options.size.unwrap_or(256);
    ensure!(
        files > 0 && mebibytes > 0,
        "--files and --size must be at least 1"
    );
    let admin = Builder::isolated().addresses([fixture.cli().server()]);
    let admin = admin.connect().await?;
    let paths = create_files(&admin, files, mebibytes).await?;
    let reader = add_user(fixture, "reader", &["read"]).await?;
    let writer = add_user(fixture, "writer", &["write"]).await?;
    let small = json!({"files": files, "size": SMALL_FILE_BYTES});
    let workloads = [
        (
            Workload::LargeFile,
            "one large file",
            json!({"size": mebibytes << 20}),
            "B/s",
        ),
        (
            Workload::SingleReads,
            "small files, 64 concurrent reads",
            small.clone(),
            "op/s",
        ),
        (Workload::ReadMany, "small files, read_many", small, "op/s"),
    ];
    let mut lines = Vec::new();
    for (workload, name, params, unit) in workloads {
        let mut rates = vec![];
        let mut baselines = vec![];
        let mut ratios = vec![];
        for round in 0..options.rounds {
            let pass = |token| cold_pass(fixture, &admin, token, workload, &paths);
            // Alternate the order, so that neither user always follows the other.
            let (rate, baseline) = if round % 2 == 0 {
                (pass(&reader).await?, pass(&writer).await?)
            } else {
                let baseline = pass(&writer).await?;
                (pass(&reader).await?, baseline)
            };
            rates.push(rate);
            baselines.push(baseline);
            ratios.push(rate / baseline);
        }
        let line = ReportLine::new(Benchmark::Reader, name, params, median(&rates)?, unit);
        let line = line.with_baseline("a writer", &baselines, &ratios)?;
        lines.push(line.with_threshold(0.85, 0.85));
    }
    admin.close().await?;
    Ok(lines)
}

/// Writes the files, whose metadata never expires, and returns the paths of the small ones.
async fn create_files(fs: &Client, count: u64, mebibytes: u64) -> Result<Vec<String>> {
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Never),
        // Prefetching would replace the misses that this benchmark measures.
        cache_prefetch: Some(false),
        ..PathConf::default()
    };
    fs.set_conf(&FsPath::new(MOUNT)?, conf, Vec::new()).await?;
    let paths: Vec<_> = (0..count)
        .map(|number| format!("{MOUNT}/{number:08}"))
        .collect();
    futures::stream::iter(&paths)
        .map(|path| fs.write(path, vec![7; SMALL_FILE_BYTES]))
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await?;
    let mut large = fs.create(LARGE_FILE).await?;
    let mebibyte = bytes::Bytes::from(vec![7; 1 << 20]);
    for _ in 0..mebibytes {
        large.write(mebibyte.clone()).await?;
    }
    large.commit().await?;
    Ok(paths)
}

/// Creates a user with a grant on the mount, and returns the user's token.
async fn add_user(fixture: &Fixture, name: &str, access: &[&str]) -> Result<String> {
    let added = fixture.cli().run(&["admin", "user", "add", name]).await?;
    let token = added.as_ref().and_then(|added| added["token"].as_str());
    let grant = [&["admin", "grant", name, MOUNT], access].concat();
    fixture.cli().run(&grant).await?;
    Ok(token
        .context("`admin user add` printed no token")?
        .to_owned())
}

/// Empties the cache and runs `workload` twice with a new client. Returns the rate of the first
/// epoch: bytes per second for the large file, and files per second otherwise.
async fn cold_pass(
    fixture: &Fixture,
    admin: &Client,
    token: &str,
    workload: Workload,
    paths: &[String],
) -> Result<f64> {
    admin.free(&FsPath::new(MOUNT)?).await?;
    let builder = Builder::isolated().config(ClientConfig::new().token(token));
    let fs = builder
        .addresses([fixture.cli().server()])
        .connect()
        .await?;
    // Open the mount and the connection to the metadata server.
    fs.open(LARGE_FILE).await?;
    let before = fixture.store_traffic().await?;
    let started = Instant::now();
    let bytes = tokio::spawn(read(fs.clone(), workload, paths.to_vec())).await??;
    let seconds = started.elapsed().as_secs_f64();
    read(fs.clone(), workload, paths.to_vec()).await?;
    fs.close().await?;
    let traffic = fixture.store_traffic().await?.since(before);
    ensure!(
        traffic.bytes_read == bytes as u64,
        "two epochs must read {bytes} bytes from the store: {traffic}"
    );
    Ok(match workload {
        Workload::LargeFile => bytes as f64 / seconds,
        Workload::SingleReads | Workload::ReadMany => paths.len() as f64 / seconds,
    })
}

/// Runs `workload` and returns the number of bytes that it read.
async fn read(fs: Client, workload: Workload, paths: Vec<String>) -> Result<usize> {
    let mut bytes = 0;
    match workload {
        Workload::LargeFile => {
            let mut chunks = fs.open(LARGE_FILE).await?.stream(0..u64::MAX);
            while let Some(chunk) = chunks.try_next().await? {
                bytes += chunk.len();
            }
        }
        Workload::SingleReads => {
            let reads = futures::stream::iter(paths).map(|path| {
                let fs = fs.clone();
                tokio::spawn(async move { fs.read(path).await })
            });
            let mut reads = reads.buffer_unordered(CONCURRENCY);
            while let Some(contents) = reads.try_next().await? {
                bytes += contents?.len();
            }
        }
        Workload::ReadMany => {
            for call in paths.chunks(FILES_PER_CALL) {
                for contents in fs.read_many(call).await {
                    bytes += contents?.len();
                }
            }
        }
    }
    Ok(bytes)
}
