//! Selects and runs benchmarks, and prints their results.

mod blocks;
mod commands;
mod failover;
mod flood;
mod meta;
mod metadata_size;
mod mount;
mod namespace;
mod reader;
mod training;
mod transfer;
mod trees;
mod workloads;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use arustio_testkit::processes::S3Choice;
use arustio_testkit::s3::DataSetLayout;
use clap::Args;

use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::idle;
use crate::mounter::Mounter;
use crate::report::ReportLine;

/// Server settings with which all files of the reader benchmark fit in the memory tier. A node
/// shares at most half of its memory with clients.
const LARGE_CACHE_SETTINGS: [(&str, &str); 2] = [
    ("ARUSTIO_BLOCK__MEMORY__CAPACITY", "3GiB"),
    ("ARUSTIO_BLOCK__DISK__CAPACITY", "4GiB"),
];

/// Options for the duration and size of the benchmarks.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct RunOptions {
    /// The number of rounds, each of which measures Arustio and the baseline; the spread is
    /// unreliable below 5
    #[arg(long, default_value_t = 5)]
    pub(crate) rounds: usize,
    /// The duration of each measurement in the stat and create benchmarks, in seconds.
    /// A flood lasts 30 times as long
    #[arg(long, default_value_t = 2.0)]
    pub(crate) seconds: f64,
    /// The number of files in the trees (default 3,000), mount (5,000), reader (5,000), workloads
    /// (2,000), commands (50), metadata-size (1,000,000), training (1,280,000), data-path (at most
    /// 100) and accelerators benchmarks
    #[arg(long)]
    pub(crate) files: Option<u64>,
    /// The latency to add to each response of the object store, in milliseconds. Applies to the
    /// cold-read, concurrent-cold-read, reader, trees, mount, workloads, commands, metadata-size,
    /// training, accelerators and data-path benchmarks. By default, trees runs with both 0 and
    /// 30 ms, and reader, workloads, commands, training, accelerators and data-path with 30 ms
    #[arg(long, value_name = "MS")]
    pub(crate) store_delay: Option<u64>,
    /// The S3 server that the trees and mount benchmarks use. If a store delay is set, they always
    /// use the built-in server
    #[arg(long, value_enum, default_value = "minio")]
    pub(crate) s3: S3Choice,
    /// The data size in MiB. For the mount benchmark, this is the large file to read (default
    /// 1,024), and the file to write is half as large. For the workloads benchmark, this is the
    /// model (default 512), and the other files scale with it. For the trees benchmark,
    /// this is the large file (default 1,024). For the data-path benchmark, this is the data of one
    /// run (default 512)
    #[arg(long, value_name = "MIB")]
    pub(crate) size: Option<u64>,
    /// A multiplier for the number of files in the rename, list and metadata-size benchmarks
    #[arg(long, default_value_t = 1)]
    pub(crate) scale: u64,
}

impl RunOptions {
    /// Returns the number of files in a synthetic data set: `--files`, or else `default`.
    fn synthetic_files(self, default: u64) -> Result<u32> {
        let files = u32::try_from(self.files.unwrap_or(default)).ok();
        files
            .filter(|files| *files > 0)
            .context("the number of files must be from 1 to 4 billion")
    }

    /// Returns the duration of one measurement, in milliseconds.
    fn millis(self) -> u64 {
        (self.seconds * 1e3) as u64
    }
}

/// Options that select parts of the long benchmarks.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Run only these parts of a benchmark. The mount benchmark has large, small, list, write and
    /// create. The workloads benchmark has model, query, epoch, records and checkpoint. The training
    /// benchmark has walk, cold, epoch, load, warm, and the controls direct and never. The
    /// accelerators benchmark has unet3d, resnet50, cosmoflow and retinanet. The data-path benchmark
    /// has small, medium and large. The trees benchmark has small, large and count. The flood
    /// benchmark has a part for each load, such as queries, block-reads, s3-gets and clients
    #[arg(
        long,
        value_name = "PART,...",
        value_delimiter = ',',
        requires = "benchmarks"
    )]
    only: Vec<String>,
    /// Skip the comparison with rclone and s3fs in the mount, workloads and commands benchmarks
    #[arg(long)]
    no_peers: bool,
    /// Generate the input files of the mount and workloads benchmarks in this directory, and reuse
    /// them in later runs
    #[arg(long, value_name = "DIR")]
    input_dir: Option<PathBuf>,
    /// Pause briefly between runs instead of waiting for an idle machine
    #[arg(long)]
    no_idle_wait: bool,
    /// The layouts of the data set in the training (default: all) and metadata-size (classes and
    /// hashed) benchmarks
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    layouts: Vec<DataSetLayout>,
    #[command(flatten)]
    training: training::TrainingOptions,
}

impl Selection {
    /// Returns the layouts in `--layouts`, or else `default`.
    fn layouts_or<'a>(&'a self, default: &'a [DataSetLayout]) -> &'a [DataSetLayout] {
        if self.layouts.is_empty() {
            default
        } else {
            &self.layouts
        }
    }

    /// Fails if `--only` names a part that is not in `known`.
    fn check(&self, known: &[&str]) -> Result<()> {
        let mut names = self.only.iter();
        match names.find(|name| !known.contains(&name.as_str())) {
            Some(name) => bail!(
                "unknown part {name:?} in --only; choose from {}",
                known.join(", ")
            ),
            None => Ok(()),
        }
    }

    fn includes(&self, part: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == part)
    }

    /// Returns the third-party mounts to compare with.
    fn peers(&self) -> Result<Vec<Mounter>> {
        if self.no_peers {
            Ok(Vec::new())
        } else {
            Mounter::installed_peers()
        }
    }

    /// Creates the directory for generated input and returns its absolute path.
    fn input_root(&self, fixture: &Fixture) -> Result<PathBuf> {
        let root = match &self.input_dir {
            Some(directory) => std::path::absolute(directory)?,
            None => fixture.path("input"),
        };
        std::fs::create_dir_all(&root)
            .with_context(|| format!("cannot create {}", root.display()))?;
        Ok(root)
    }

    async fn wait_until_idle(&self) -> Result<()> {
        if self.no_idle_wait {
            idle::pause().await
        } else {
            idle::wait_for_idle().await?;
        }
        Ok(())
    }
}

/// Runs `benchmarks` and prints the results. Fails if any of them cannot run, or misses a threshold
/// while there is no `output` file.
pub(crate) async fn run(
    bin_dir: Option<PathBuf>,
    benchmarks: &[Benchmark],
    options: RunOptions,
    selection: &Selection,
    output: Option<&Path>,
) -> Result<()> {
    let bin_dir = bin_dir.context("--bin-dir is required")?;
    if options.rounds == 0
        || options.scale == 0
        || options.seconds.is_nan()
        || options.seconds < 0.1
    {
        bail!("--rounds and --scale must be at least 1, and --seconds at least 0.1");
    }
    let mut failed = Vec::new();
    let mut lines = Vec::new();
    for &benchmark in benchmarks {
        let measured = measure(&bin_dir, benchmark, options, selection)
            .await
            .unwrap_or_else(|error| {
                eprintln!("{benchmark}: {error:#}");
                failed.push(benchmark.to_string());
                Vec::new()
            });
        for line in measured {
            if line.failed() && output.is_none() {
                failed.push(benchmark.to_string());
            }
            println!("{}", line.to_text());
            lines.push(line);
        }
    }
    if let Some(file) = output {
        std::fs::write(file, serde_json::to_vec(&lines)?)
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    failed.dedup();
    if !failed.is_empty() {
        bail!(
            "these benchmarks missed a threshold or could not run: {}",
            failed.join(", ")
        );
    }
    Ok(())
}

async fn measure(
    bin_dir: &Path,
    benchmark: Benchmark,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    match benchmark {
        Benchmark::Failover => failover::measure(bin_dir).await,
        Benchmark::LocalRead => measure_same_host_reads(bin_dir, options).await,
        Benchmark::SlowConnections => transfer::slow_connections(bin_dir, options.rounds).await,
        Benchmark::Flood => flood::measure(bin_dir, options, selection).await,
        Benchmark::Trees => trees::measure(bin_dir, options, selection).await,
        Benchmark::Mount => mount::measure(bin_dir, options, selection).await,
        Benchmark::Workloads => workloads::measure(bin_dir, options, selection).await,
        Benchmark::Commands => commands::measure(bin_dir, options, selection).await,
        Benchmark::MetadataSize => metadata_size::measure(bin_dir, options, selection).await,
        Benchmark::Training => training::measure(bin_dir, options, selection).await,
        Benchmark::Accelerators => {
            training::accelerators::measure(bin_dir, options, selection).await
        }
        Benchmark::DataPath => training::data_path::measure(bin_dir, options, selection).await,
        _ => measure_with_fixture(bin_dir, benchmark, options).await,
    }
}

/// Runs a benchmark that needs one Arustio server and the built-in S3 server.
async fn measure_with_fixture(
    bin_dir: &Path,
    benchmark: Benchmark,
    options: RunOptions,
) -> Result<Vec<ReportLine>> {
    let settings: &[(&str, &str)] = match benchmark {
        Benchmark::Reader => &LARGE_CACHE_SETTINGS,
        _ => &[],
    };
    let store_delay = match benchmark {
        Benchmark::ColdRead | Benchmark::ConcurrentColdRead => options.store_delay.unwrap_or(0),
        Benchmark::Reader => options.store_delay.unwrap_or(reader::STORE_DELAY_MILLIS),
        _ => 0,
    };
    let mut fixture = Fixture::start(bin_dir, settings, Duration::from_millis(store_delay)).await?;
    let measured = match benchmark {
        Benchmark::CachedRead => blocks::socket_read(&fixture, options).await,
        Benchmark::RandomRead => blocks::small_random_read(&fixture, options).await,
        Benchmark::ConcurrentColdRead => blocks::concurrent_cold_read(&fixture, options).await,
        Benchmark::ColdRandomRead => blocks::cold_random_read(&fixture, options).await,
        Benchmark::ColdRead => transfer::cold_read(&fixture, options.rounds).await,
        Benchmark::Write => transfer::write(&fixture, options.rounds).await,
        Benchmark::Stat => meta::stat(&fixture, options).await,
        Benchmark::Create => meta::create(&fixture, options).await,
        Benchmark::Rename => namespace::rename(&fixture, options).await,
        Benchmark::List => namespace::list(&mut fixture, options).await,
        Benchmark::Reader => reader::measure(&fixture, options).await,
        Benchmark::Memory => transfer::memory(&fixture).await,
        _ => Err(anyhow!("this benchmark starts its own servers")),
    };
    let stopped = fixture.stop().await;
    let mut lines = measured?;
    stopped?;
    if store_delay > 0 {
        for line in &mut lines {
            line.params["store_delay_ms"] = store_delay.into();
        }
    }
    Ok(lines)
}

/// Measures cached reads by a client on the cache server's host, from the memory tier and from the
/// disk tier. Each tier is measured with its own set of servers.
async fn measure_same_host_reads(bin_dir: &Path, options: RunOptions) -> Result<Vec<ReportLine>> {
    let mut lines = Vec::new();
    let tiers: [(&str, &[_]); 2] = [("memory", &[]), ("disk", &blocks::DISK_TIER_SETTINGS)];
    for (tier, settings) in tiers {
        let fixture = Fixture::start(bin_dir, settings, Duration::ZERO).await?;
        let measured = blocks::same_host_read(&fixture, tier, options).await;
        let stopped = fixture.stop().await;
        lines.extend(measured?);
        stopped?;
    }
    Ok(lines)
}
