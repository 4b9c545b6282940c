//! Direct access to the state engine of a stopped server, to measure the baseline for listings and
//! the disk usage per file.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use arustio_meta::engine::record::{DentryRecord, Record};
use arustio_meta::engine::{
    EngineKind, Family, KvEngine, RocksConfig, RocksEngine, Scan, key, prefix_end,
};
use arustio_types::InodeId;
use clap::Subcommand;
use serde_json::json;

use crate::load_generator;

/// An operation on the key-value database (state engine) of a stopped metadata server.
#[derive(Debug, Subcommand)]
pub(crate) enum Engine {
    /// Read every entry of a directory and the inode records that they refer to
    Scan {
        /// The engine's data directory
        data_dir: PathBuf,
        /// The inode ID of the directory to scan
        directory: u64,
    },
    /// Compact all data in the engine
    Compact {
        /// The engine's data directory
        data_dir: PathBuf,
    },
}

/// Scans a directory in a child process and returns entries per second.
pub(crate) async fn scan_rate(data_dir: &Path, directory: InodeId) -> Result<f64> {
    let data_dir = data_dir
        .to_str()
        .context("the directory path is not UTF-8")?
        .to_owned();
    let directory = directory.get().to_string();
    let output =
        load_generator::run_helper(&["engine".into(), "scan".into(), data_dir, directory]).await?;
    output["rate"]
        .as_f64()
        .context("the helper's output has no `rate`")
}

/// Compacts the engine in a child process.
pub(crate) async fn compact(data_dir: &Path) -> Result<()> {
    let data_dir = data_dir
        .to_str()
        .context("the directory path is not UTF-8")?
        .to_owned();
    let output = load_generator::run_helper(&["engine".into(), "compact".into(), data_dir]).await?;
    output["compacted"]
        .as_bool()
        .context("the helper's output has no `compacted`")
        .map(drop)
}

/// Runs the operation in this process and prints its result as JSON.
pub(crate) fn run(engine: &Engine) -> Result<()> {
    match engine {
        Engine::Scan {
            data_dir,
            directory,
        } => {
            let engine = open(data_dir)?;
            // The first pass finds the range of inode IDs and warms the cache, because the server's
            // cache is warm too.
            let range = scan_inode_range(&engine, *directory)?;
            let (first, last) = range.inodes;
            count_inodes(&engine, first, last)?;
            let started = Instant::now();
            let entries = count(&engine, Family::Dentries, *directory..*directory + 1)?;
            count_inodes(&engine, first, last)?;
            let rate = entries as f64 / started.elapsed().as_secs_f64();
            println!("{}", json!({"entries": entries, "rate": rate}));
        }
        Engine::Compact { data_dir } => {
            open(data_dir)?.compact()?;
            println!("{}", json!({"compacted": true}));
        }
    }
    Ok(())
}

fn open(data_dir: &Path) -> Result<RocksEngine> {
    let config = RocksConfig::default_for(EngineKind::State);
    Ok(RocksEngine::open(EngineKind::State, data_dir, config)?)
}

/// The lowest and highest inode IDs that a directory's entries refer to.
#[derive(Debug)]
struct InodeRange {
    inodes: (u64, u64),
}

fn scan_inode_range(engine: &dyn KvEngine, directory: u64) -> Result<InodeRange> {
    let prefix = key::dentries_of(InodeId::new(directory));
    let end = prefix_end(&prefix);
    let mut inodes = (u64::MAX, 0);
    let mut failed = None;
    let scan = Scan::range(&prefix, end.as_deref());
    engine.scan(
        Family::Dentries,
        scan,
        &mut |_, value| match DentryRecord::decode(value) {
            Ok(entry) => {
                let child = entry.child.get();
                inodes = (inodes.0.min(child), inodes.1.max(child));
                ControlFlow::Continue(())
            }
            Err(error) => {
                failed = Some(error);
                ControlFlow::Break(())
            }
        },
    )?;
    match failed {
        Some(error) => Err(error.into()),
        None => Ok(InodeRange { inodes }),
    }
}

/// Reads and counts the inode records in `first..=last`. The entries that are imported from a store
/// listing get consecutive IDs, so one range scan covers a directory.
fn count_inodes(engine: &dyn KvEngine, first: u64, last: u64) -> Result<u64> {
    count(engine, Family::Inodes, first..last.saturating_add(1))
}

fn count(engine: &dyn KvEngine, family: Family, ids: std::ops::Range<u64>) -> Result<u64> {
    let start = ids.start.to_be_bytes();
    let end = ids.end.to_be_bytes();
    let mut pairs = 0;
    let scan = Scan::range(&start, Some(&end));
    engine.scan(family, scan, &mut |key, value| {
        std::hint::black_box((key, value));
        pairs += 1;
        ControlFlow::Continue(())
    })?;
    Ok(pairs)
}

/// Returns the total size of all files under `dir`, in bytes.
pub(crate) fn disk_bytes(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() {
            disk_bytes(&entry.path())?
        } else {
            metadata.len()
        };
    }
    Ok(bytes)
}

/// Copies a directory recursively.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.metadata()?.is_dir() {
            copy(&entry.path(), &target)?
        } else {
            fs::copy(entry.path(), &target).map(drop)?
        }
    }
    Ok(())
}
