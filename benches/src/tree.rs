//! The baseline for the epoch benchmark: reads a local directory with a warm page cache. As in
//! [`epoch_reader`], several readers read each file once, in full and in random order.

pub(crate) mod epoch_reader;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngCore, SeedableRng};
use serde_json::json;

use crate::load_generator;

/// Arguments of the baseline that simulates a training epoch on the local disk. It reads all files
/// of a directory twice, and times only the second pass.
#[derive(Debug, Args)]
pub(crate) struct Tree {
    /// The directory that contains the files
    dir: PathBuf,
    /// The number of concurrent readers
    #[arg(long)]
    readers: usize,
}

/// Returns the name of the generated file with index `number`.
pub(crate) fn file_name(number: u64) -> String {
    format!("file-{number:06}")
}

/// Creates `files` files in `dir`, with random contents and sizes drawn from `sizes`.
pub(crate) fn generate(
    dir: &Path,
    files: u64,
    sizes: RangeInclusive<usize>,
    rng: &mut SmallRng,
) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let mut content = Vec::new();
    for number in 0..files {
        content.resize(rng.random_range(sizes.clone()), 0);
        rng.fill_bytes(&mut content);
        std::fs::write(dir.join(file_name(number)), &content)?;
    }
    Ok(())
}

/// Measures, in a child process, how fast `readers` concurrent readers read all files of the local
/// directory `dir`. Returns bytes per second.
pub(crate) async fn rate(dir: &Path, readers: usize) -> Result<f64> {
    let dir = dir
        .to_str()
        .context("the directory path is not UTF-8")?
        .to_owned();
    let output =
        load_generator::run_helper(&["tree".into(), dir, format!("--readers={readers}")]).await?;
    output["rate"]
        .as_f64()
        .context("the helper's output has no `rate`")
}

/// Measures, in this process, how fast all files of a local directory are read, and prints bytes
/// per second as JSON.
pub(crate) fn run(tree: &Tree) -> Result<()> {
    let entries = std::fs::read_dir(&tree.dir)?;
    let mut files = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<PathBuf>>>()?;
    files.sort();
    epoch(&mut files, tree.readers, 1)?;
    let started = Instant::now();
    let bytes = epoch(&mut files, tree.readers, 2)?;
    let rate = bytes as f64 / started.elapsed().as_secs_f64();
    println!("{}", json!({ "rate": rate }));
    Ok(())
}

/// Reads every file once, in a random order determined by `seed`, and returns the total bytes read.
pub(crate) fn epoch(files: &mut [PathBuf], readers: usize, seed: u64) -> Result<u64> {
    files.shuffle(&mut SmallRng::seed_from_u64(seed));
    let files_per_reader = files.len().div_ceil(readers.max(1)).max(1);
    thread::scope(|scope| {
        let readers: Vec<_> = files
            .chunks(files_per_reader)
            .map(|chunk| scope.spawn(|| read_all(chunk)))
            .collect();
        let mut bytes = 0;
        for reader in readers {
            bytes += reader.join().map_err(|_| anyhow!("a reader panicked"))??;
        }
        Ok(bytes)
    })
}

fn read_all(files: &[PathBuf]) -> Result<u64> {
    let mut bytes = 0;
    for file in files {
        bytes += std::fs::read(file)?.len() as u64;
    }
    Ok(bytes)
}
