//! The baseline for same-host reads: `pread` of a file that is in the page cache.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;

use crate::load_generator;

/// Arguments of the `pread` baseline, which loads a file into the page cache and then times reads
/// of it.
#[derive(Debug, Args)]
pub(crate) struct Pread {
    /// The file to read
    file: PathBuf,
    /// The size of each read, in bytes
    #[arg(long)]
    request: usize,
    /// The total number of bytes to read
    #[arg(long)]
    total: u64,
}

/// Runs the `pread` baseline in a child process and returns bytes per second.
pub(crate) async fn rate(file: &Path, request: usize, total: u64) -> Result<f64> {
    let file = file
        .to_str()
        .context("the file path is not UTF-8")?
        .to_owned();
    let request = format!("--request={request}");
    let total = format!("--total={total}");
    let output = load_generator::run_helper(&["pread".into(), file, request, total]).await?;
    output["rate"]
        .as_f64()
        .context("the helper's output has no `rate`")
}

/// Runs the `pread` baseline in this process and prints bytes per second as JSON.
pub(crate) fn run(pread: &Pread) -> Result<()> {
    let file = File::open(&pread.file)?;
    let size = file.metadata()?.len();
    read(&file, size, pread.request, size)?;
    let started = Instant::now();
    let bytes = read(&file, size, pread.request, pread.total)?;
    let rate = bytes as f64 / started.elapsed().as_secs_f64();
    println!("{}", json!({ "rate": rate }));
    Ok(())
}

/// Reads at least `total` bytes, wrapping around at the end of the file, and returns the number of
/// bytes read. Each read allocates a new buffer, because Arustio's client also returns a new buffer
/// for each read.
fn read(file: &File, size: u64, request: usize, total: u64) -> Result<u64> {
    let mut offset = 0;
    let mut bytes = 0;
    while bytes < total {
        let mut buffer = vec![0; request];
        let read = file.read_at(&mut buffer, offset)? as u64;
        bytes += read;
        offset += read;
        if read == 0 || offset >= size {
            offset = 0;
        }
    }
    Ok(bytes)
}
