//! The load generator of the epoch benchmark, which imitates a training data loader. Each epoch
//! reads every file in a tree once, in a newly shuffled order, with several readers that each open
//! one file at a time.

use std::time::Instant;

use anyhow::{Result, ensure};
use arustio_client::{Builder, Client, FileSystem as _, FsPath, ListOptions, OpenOptions};
use clap::Args;
use futures::TryStreamExt as _;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use serde_json::json;
use tokio::task::JoinSet;

/// Arguments of the load generator. It reads all files twice, and times only the second pass.
#[derive(Debug, Args)]
pub(crate) struct EpochReader {
    /// The address of a metadata server on this host
    server: String,
    /// The Arustio directory whose files to read, recursively
    dir: String,
    /// The number of concurrent readers
    #[arg(long)]
    readers: usize,
}

/// The bytes that were read, and how many of them came from the store.
#[derive(Debug, Default)]
struct ReadTotals {
    bytes: u64,
    ufs_bytes: u64,
}

/// Reads two epochs in this process, and prints the second one's throughput as JSON.
pub(crate) async fn run(args: &EpochReader) -> Result<()> {
    let builder = Builder::new().addresses([args.server.as_str()]);
    let fs = builder.connect().await?;
    let dir = FsPath::new(&args.dir)?;
    let listing = fs.list(&dir, ListOptions::new().recursive(true));
    let files = listing.try_filter(|entry| std::future::ready(!entry.is_dir()));
    let mut files: Vec<FsPath> = files.map_ok(|entry| entry.path).try_collect().await?;
    ensure!(!files.is_empty(), "{dir} contains no files to read");

    files.shuffle(&mut SmallRng::seed_from_u64(1));
    epoch(&fs, &files, args.readers).await?;
    files.shuffle(&mut SmallRng::seed_from_u64(2));
    let started = Instant::now();
    let totals = epoch(&fs, &files, args.readers).await?;
    let seconds = started.elapsed().as_secs_f64();
    fs.close().await?;

    let rate = totals.bytes as f64 / seconds;
    let result = json!({"rate": rate, "seconds": seconds, "ufs_bytes": totals.ufs_bytes});
    println!("{result}");
    Ok(())
}

async fn epoch(fs: &Client, files: &[FsPath], readers: usize) -> Result<ReadTotals> {
    // Spawn one task per reader, so that the readers use all cores.
    let mut tasks = JoinSet::new();
    for batch in files.chunks(files.len().div_ceil(readers.max(1))) {
        tasks.spawn(read_all(fs.clone(), batch.to_vec()));
    }
    let mut totals = ReadTotals::default();
    for read in tasks.join_all().await {
        let read = read?;
        totals.bytes += read.bytes;
        totals.ufs_bytes += read.ufs_bytes;
    }
    Ok(totals)
}

async fn read_all(fs: Client, files: Vec<FsPath>) -> Result<ReadTotals> {
    let mut totals = ReadTotals::default();
    for path in &files {
        let reader = fs.open_with(path, OpenOptions::default()).await?;
        let mut chunks = reader.stream(0..u64::MAX);
        while let Some(chunk) = chunks.try_next().await? {
            totals.bytes += chunk.len() as u64;
        }
        totals.ufs_bytes += reader.stats().ufs_bytes;
    }
    Ok(totals)
}
