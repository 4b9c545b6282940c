//! The disk baseline for durable writes: fixed-size appends to one file, each followed by
//! `fdatasync`.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;

use crate::load_generator;

/// Arguments of the synced-append baseline.
#[derive(Debug, Args)]
pub(crate) struct Append {
    /// The file to create; it must not exist
    file: PathBuf,
    /// The size of each append, in bytes
    #[arg(long)]
    bytes: usize,
    /// How long to run, in seconds
    #[arg(long)]
    seconds: f64,
}

/// Runs the synced-append baseline in a child process and returns appends per second.
pub(crate) async fn rate(file: &Path, bytes: usize, seconds: f64) -> Result<f64> {
    let name = file.to_str().context("the file path is not UTF-8")?;
    let arguments = [
        "append".to_owned(),
        name.to_owned(),
        format!("--bytes={bytes}"),
        format!("--seconds={seconds}"),
    ];
    let output = load_generator::run_helper(&arguments).await?;
    output["rate"]
        .as_f64()
        .context("the helper's output has no `rate`")
}

/// Appends to the file for the configured time and prints appends per second as JSON.
pub(crate) fn run(append: &Append) -> Result<()> {
    let mut file = File::create_new(&append.file)?;
    let batch = vec![7; append.bytes];
    let duration = Duration::from_secs_f64(append.seconds);
    let started = Instant::now();
    let mut appends = 0u64;
    while started.elapsed() < duration {
        file.write_all(&batch)?;
        file.sync_data()?;
        appends += 1;
    }
    let rate = appends as f64 / started.elapsed().as_secs_f64();
    std::fs::remove_file(&append.file)?;
    println!("{}", json!({ "rate": rate }));
    Ok(())
}
