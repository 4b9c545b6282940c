//! The rows themselves.

mod blocks;
mod bytes;
mod cache;
mod epoch;
mod fail_over;
mod meta;
mod mount;
mod names;
mod start;
mod stop;
mod trees;
mod workloads;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use arustio_testkit::processes::S3Choice;
use clap::Args;

use crate::mounter::Mounter;
use crate::report::Line;
use crate::rest;
use crate::stage::Stage;

/// Rows that can be measured, in the order of the table.
const ROWS: [&str; 21] = [
    "1",
    "2",
    "3",
    "4",
    "5",
    "6",
    "7",
    "8",
    "9",
    "10",
    "11",
    "12",
    "13",
    "14",
    "15",
    "16",
    "stop",
    "memory",
    "trees",
    "mount",
    "workloads",
];

/// How long and how large.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Pace {
    /// Rounds of ours and the limit in turn; below 5 the spread says little
    #[arg(long, default_value_t = 5)]
    pub(crate) rounds: usize,
    /// Seconds of one measurement of rows 8 and 9
    #[arg(long, default_value_t = 2.0)]
    pub(crate) seconds: f64,
    /// Files of row 14 (otherwise 10,000), of trees (3,000), mount (5,000) and workloads (2,000)
    #[arg(long)]
    pub(crate) files: Option<u64>,
    /// Store latency in rows 4, 5, 14, trees, mount and workloads; by default trees is measured with
    /// both 0 and 30, and workloads with 30
    #[arg(long, value_name = "MS")]
    pub(crate) store_delay: Option<u64>,
    /// The store of rows trees and mount; at a distance it is always the built-in one
    #[arg(long, value_enum, default_value = "minio")]
    pub(crate) s3: S3Choice,
    /// MiB of the large file of row mount (otherwise 1,024); half as many are written. In
    /// workloads, MiB of the model (otherwise 512); the other files scale with it
    #[arg(long, value_name = "MIB")]
    pub(crate) size: Option<u64>,
    /// How many times as large rows 10 to 12 are
    #[arg(long, default_value_t = 1)]
    pub(crate) scale: u64,
}

impl Pace {
    /// Milliseconds of one measurement.
    fn millis(self) -> u64 {
        (self.seconds * 1e3) as u64
    }
}

/// Options that shorten the `mount` and `workloads` benchmarks.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Run only these parts. mount: large, small, list, write, create. workloads: model, query,
    /// epoch, records, checkpoint
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "row")]
    only: Vec<String>,
    /// Skip rclone and s3fs in mount and workloads
    #[arg(long)]
    no_peers: bool,
    /// Generate the input of mount and workloads in this directory, and reuse it in later runs
    #[arg(long, value_name = "DIR")]
    input_dir: Option<PathBuf>,
    /// In mount and workloads, pause briefly between runs instead of waiting for an idle machine
    #[arg(long)]
    no_idle_wait: bool,
}

impl Selection {
    /// Fails if `--only` names a part that is not in `known`.
    fn check(&self, known: &[&str]) -> Result<()> {
        let mut names = self.only.iter();
        match names.find(|name| !known.contains(&name.as_str())) {
            Some(name) => bail!("unknown name {name:?} in --only; choose from {known:?}"),
            None => Ok(()),
        }
    }

    fn includes(&self, part: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == part)
    }

    /// Returns the third-party mounts to compare with.
    fn peers(&self) -> Result<Vec<Mounter>> {
        match self.no_peers {
            true => Ok(Vec::new()),
            false => Mounter::others(),
        }
    }

    /// Creates the directory for generated input and returns its absolute path.
    fn input_root(&self, stage: &Stage) -> Result<PathBuf> {
        let root = match &self.input_dir {
            Some(directory) => std::path::absolute(directory)?,
            None => stage.path("input"),
        };
        std::fs::create_dir_all(&root)
            .with_context(|| format!("cannot create {}", root.display()))?;
        Ok(root)
    }

    async fn wait_until_idle(&self) -> Result<()> {
        match self.no_idle_wait {
            true => rest::pause().await,
            false => drop(rest::at_rest().await?),
        }
        Ok(())
    }
}

/// Measures one row or all, prints the lines, and fails when one of them failed.
pub(crate) async fn run(
    bin_dir: Option<PathBuf>,
    row: Option<&str>,
    pace: Pace,
    selection: &Selection,
    json: bool,
) -> Result<()> {
    let bin_dir = bin_dir.context("--bin-dir is missing")?;
    if pace.rounds == 0 || pace.scale == 0 || pace.seconds.is_nan() || pace.seconds < 0.1 {
        bail!("--rounds and --scale must be at least 1, --seconds at least 0.1");
    }
    let rows: Vec<&str> = match row {
        Some(row) if ROWS.contains(&row) => vec![row],
        Some(row) => bail!("row {row:?} is not measured yet; known are {ROWS:?}"),
        None => ROWS.to_vec(),
    };
    let (mut failed, mut lines) = (Vec::new(), Vec::new());
    for row in rows {
        let measured = measure(&bin_dir, row, pace, selection)
            .await
            .unwrap_or_else(|error| {
                eprintln!("{error:#}");
                failed.push(row);
                Vec::new()
            });
        for line in measured {
            if line.failed() {
                failed.push(line.row);
            }
            if json {
                println!("{}", serde_json::to_string(&line)?);
            } else {
                println!("{}", line.text());
            }
            lines.push(serde_json::to_string(&line)? + "\n");
        }
    }
    if !lines.is_empty() {
        keep(&lines.concat())?;
    }
    failed.dedup();
    if !failed.is_empty() {
        bail!("these benchmarks missed a threshold or could not run: {failed:?}");
    }
    Ok(())
}

/// Keeps the lines of this run beside those of earlier ones, for `docs/performance.md`.
fn keep(lines: &str) -> Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("results");
    let since = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let file = folder.join(format!("{}.jsonl", since.as_secs()));
    std::fs::create_dir_all(&folder)?;
    std::fs::write(&file, lines).with_context(|| format!("cannot write {}", file.display()))
}

async fn measure(
    bin_dir: &Path,
    row: &str,
    pace: Pace,
    selection: &Selection,
) -> Result<Vec<Line>> {
    if row == "13" {
        return cache::engine(pace).context("row 13");
    }
    if row == "15" {
        return fail_over::measure(bin_dir).await.context("row 15");
    }
    if row == "stop" {
        return stop::measure(bin_dir, pace).await.context("row stop");
    }
    if row == "2" {
        return local(bin_dir, pace).await.context("row 2");
    }
    if row == "trees" {
        return trees::measure(bin_dir, pace).await.context("row trees");
    }
    if row == "mount" {
        return mount::measure(bin_dir, pace, selection)
            .await
            .context("row mount");
    }
    if row == "workloads" {
        let measured = workloads::measure(bin_dir, pace, selection).await;
        return measured.context("row workloads");
    }
    let settings: &[(&str, &str)] = match row {
        "12" => &names::SMALL_MEMORY,
        "14" => &epoch::ROOM,
        _ => &[],
    };
    let store_delay = match row {
        "4" | "5" | "14" => pace.store_delay.unwrap_or(0),
        _ => 0,
    };
    let mut stage = Stage::start(bin_dir, settings, Duration::from_millis(store_delay)).await?;
    let measured = match row {
        "1" => blocks::remote(&stage, pace).await,
        "3" => blocks::small(&stage, pace).await,
        "5" => blocks::herd(&stage, pace).await,
        "6" => blocks::scattered(&stage, pace).await,
        "4" => bytes::cold_read(&stage, pace.rounds).await,
        "7" => bytes::write(&stage, pace.rounds).await,
        "8" => meta::stat(&stage, pace).await,
        "9" => meta::create(&stage, pace).await,
        "10" => names::rename(&stage, pace).await,
        "11" => names::list(&mut stage, pace).await,
        "12" => names::size(&mut stage, pace).await,
        "14" => epoch::epoch(&stage, pace).await,
        "16" => start::start_up(&stage, pace.rounds).await,
        _ => bytes::memory(&stage).await,
    };
    let stopped = stage.stop().await;
    let mut lines = measured.with_context(|| format!("row {row}"))?;
    stopped?;
    if store_delay > 0 {
        for line in &mut lines {
            line.params["store_delay_ms"] = store_delay.into();
        }
    }
    Ok(lines)
}

/// Row 2 looks at both tiers, each on a stage of its own.
async fn local(bin_dir: &Path, pace: Pace) -> Result<Vec<Line>> {
    let mut lines = Vec::new();
    let tiers: [(&str, &[_]); 2] = [("memory", &[]), ("disk", &blocks::LITTLE_MEMORY)];
    for (tier, settings) in tiers {
        let stage = Stage::start(bin_dir, settings, Duration::ZERO).await?;
        let measured = blocks::local(&stage, tier, pace).await;
        let stopped = stage.stop().await;
        lines.extend(measured?);
        stopped?;
    }
    Ok(lines)
}
