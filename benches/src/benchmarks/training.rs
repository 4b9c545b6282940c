//! The training benchmark: worker processes read a large data set in random order, for long enough
//! that its metadata expires several times.
//!
//! Each cold run has its own server and store, so that none profits from the metadata that another
//! has fetched. The warm runs of a layout share one cluster, whose leader has its own process.

pub(super) mod accelerators;
pub(super) mod data_path;
mod job;
mod source;

use std::num::{NonZeroU32, NonZeroU64};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use arustio_testkit::s3::{DataSetLayout, SyntheticDataSet};
use clap::{Args, ValueEnum};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use self::job::JobResult;
use self::source::{Interface, Source};
use super::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::fixture::synthetic::{DATA_SET_DIR, SyntheticFixture};
use crate::report::ReportLine;
use crate::workload::{SCRIPT_TIMEOUT, run_python};

/// The default number of files, as in ImageNet.
const FILES: u64 = 1_280_000;
const FILE_BYTES: u32 = 8 << 10;
const STORE_DELAY_MILLIS: u64 = 30;
/// The maximum size of the data set that is walked. A larger one measures the kernel's `readdir`
/// instead of the waits for the store.
const MAX_WALKED_FILES: u32 = 20_000;
/// The maximum number of files that a cold run reads, which bounds the memory of their keys.
const MAX_COLD_FILES: u32 = 2_000_000;
/// The time after which a whole epoch is stopped, which fails the benchmark.
const MAX_EPOCH_SECONDS: u64 = 3 * 3600;
/// The number of paths for each `fs load`, which fit into a command line.
const PATHS_PER_LOAD: usize = 10_000;
const SET_NEVER: [&str; 4] = ["fs", "set-conf", "/data", "sync.interval=never"];
const UNSET_NEVER: [&str; 5] = ["fs", "set-conf", "--unset", "sync.interval", "/data"];

/// The options of the worker processes.
#[derive(Debug, Args)]
pub(crate) struct TrainingOptions {
    /// The interfaces that the training and data-path benchmarks use [default: all that are
    /// installed]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    interfaces: Vec<Interface>,
    /// The duration of each run of the training benchmark. Rates are reported for each minute, or
    /// for each half of a shorter run
    #[arg(long, value_name = "SECONDS", default_value = "300")]
    duration: NonZeroU64,
    /// The number of worker processes in the training benchmark
    #[arg(long, default_value = "8")]
    workers: NonZeroU32,
    /// Limit all workers of the training benchmark together to this many files per second
    #[arg(long, value_name = "RATE")]
    pace: Option<NonZeroU32>,
    /// The number of files that a warm run of the training benchmark caches and reads. They are a
    /// random sample of the data set. The parts epoch and load have a data set of this size
    #[arg(long, value_name = "FILES", default_value = "100000")]
    working_set: NonZeroU32,
}

impl TrainingOptions {
    /// Returns the length of the intervals for which rates are reported, in seconds.
    fn interval_seconds(&self) -> u64 {
        (self.duration.get() / 2).clamp(1, 60)
    }

    /// Returns the interfaces to measure. Fails if one was requested that is not installed.
    async fn available_interfaces(&self) -> Result<Vec<Interface>> {
        let mut interfaces = Interface::value_variants().to_vec();
        interfaces.retain(|it| self.interfaces.is_empty() || self.interfaces.contains(it));
        let import = run_python::<Value>("import arustio; print(0)", &[], SCRIPT_TIMEOUT);
        if interfaces.contains(&Interface::Python) && import.await.is_err() {
            let reason = "python3 cannot import arustio; install the result of `cargo xtask wheel`";
            ensure!(self.interfaces.is_empty(), reason);
            eprintln!("skipping the Python interface: {reason}");
            interfaces.retain(|it| *it != Interface::Python);
        }
        Ok(interfaces)
    }
}

/// The files that the workers of one run read.
#[derive(Debug, Clone, Copy)]
enum Reads {
    /// Any files, each at most once.
    StartOfEpoch,
    /// All files once, after listing them.
    WholeEpoch,
    /// The working set, in a new order for each epoch.
    WorkingSet,
}

/// The runs on one layout.
struct Training<'a> {
    bin_dir: &'a Path,
    selection: &'a Selection,
    data_set: SyntheticDataSet,
    store_delay_millis: u64,
}

/// Measures the selected parts for each layout and interface.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    selection.check(&["walk", "direct", "cold", "epoch", "load", "warm", "never"])?;
    let interfaces = selection.training.available_interfaces().await?;
    let mut lines = Vec::new();
    // The whole benchmark takes hours, so each result is also shown as progress.
    let mut record = |measured: Vec<ReportLine>| {
        for line in measured {
            eprintln!("finished {}", line.to_text());
            lines.push(line);
        }
    };
    for &layout in selection.layouts_or(DataSetLayout::value_variants()) {
        let training = Training {
            bin_dir,
            selection,
            data_set: SyntheticDataSet {
                layout,
                objects: options.synthetic_files(FILES)?,
                object_bytes: FILE_BYTES,
            },
            store_delay_millis: options.store_delay.unwrap_or(STORE_DELAY_MILLIS),
        };
        if selection.includes("walk") && interfaces.contains(&Interface::Fuse) {
            record(vec![training.with_files(MAX_WALKED_FILES).walk().await?]);
        }
        let mut direct_rate = None;
        if selection.includes("direct") {
            let direct = training.direct().await?;
            direct_rate = Some(direct.rate);
            record(vec![direct]);
        }
        if selection.includes("cold") {
            for &interface in &interfaces {
                record(training.cold(interface, direct_rate).await?);
            }
        }
        let whole = training.with_files(selection.training.working_set.get());
        if selection.includes("epoch") {
            for &interface in &interfaces {
                record(whole.epoch(interface, direct_rate).await?);
            }
        }
        if selection.includes("load") {
            record(vec![whole.load().await?]);
        }
        if selection.includes("warm") || selection.includes("never") {
            let servers = training.start_warm().await?;
            let local = training.local(&servers).await?;
            let line = training.line("local disk", None, local.final_rate(), "files/s");
            record(vec![local.describe(line)]);
            for &interface in &interfaces {
                record(training.warm(&servers, interface, &local).await?);
            }
            servers.stop().await?;
        }
    }
    Ok(lines)
}

impl Training<'_> {
    /// Returns the same runs on a data set of at most `max_files` files.
    fn with_files(&self, max_files: u32) -> Self {
        let data_set = SyntheticDataSet {
            objects: self.data_set.objects.min(max_files),
            ..self.data_set
        };
        Self { data_set, ..*self }
    }

    /// Measures the first `os.walk` through a FUSE mount.
    async fn walk(&self) -> Result<ReportLine> {
        let objects = self.data_set.objects;
        let servers = SyntheticFixture::start(self.bin_dir, self.data_set).await?;
        servers.set_store_delay(self.store_delay_millis);
        let source = Source::open(&servers.fixture, Interface::Fuse).await?;
        let job = json!({"kind": "walk"});
        let walk = JobResult::measure(&servers, source, job, Duration::ZERO).await?;
        servers.stop().await?;
        ensure!(
            walk.files == u64::from(objects),
            "the walk found {} of {objects} files",
            walk.files
        );
        let line = self.line("first walk", Some(Interface::Fuse), walk.seconds, "s");
        walk.describe(line).with_budget(5.0)
    }

    /// Measures reads from the store itself. Their rate is constant, so one interval is enough.
    async fn direct(&self) -> Result<ReportLine> {
        let servers = SyntheticFixture::start(self.bin_dir, self.data_set).await?;
        let source = Source::store(&servers.fixture);
        let seconds = self.selection.training.interval_seconds();
        let direct = self
            .run_workers(&servers, source, Reads::WorkingSet, seconds)
            .await?;
        servers.stop().await?;
        Ok(direct.describe(self.line("direct", None, direct.mean_rate(), "files/s")))
    }

    /// Measures the start of a first epoch, with neither data nor metadata in the cache.
    async fn cold(
        &self,
        interface: Interface,
        direct_rate: Option<f64>,
    ) -> Result<Vec<ReportLine>> {
        let servers = SyntheticFixture::start(self.bin_dir, self.data_set).await?;
        let cold = self.read(&servers, interface, Reads::StartOfEpoch).await?;
        servers.stop().await?;
        let rate = self.line("cold", Some(interface), cold.mean_rate(), "files/s");
        let cost = self.line("cold, cost", Some(interface), cold.cost(), "GETs/file");
        Ok(vec![
            compare(cold.describe(rate), "direct", direct_rate, 0.9)?,
            cost.with_budget(1.5)?,
        ])
    }

    /// Measures a whole first epoch, with neither data nor metadata in the cache, and then another.
    /// Each has its own FUSE mount, so the later one gains nothing from the page cache.
    async fn epoch(
        &self,
        interface: Interface,
        direct_rate: Option<f64>,
    ) -> Result<Vec<ReportLine>> {
        let servers = SyntheticFixture::start(self.bin_dir, self.data_set).await?;
        let epoch = self.read_all_files(&servers, interface).await?;
        let later = self.read_all_files(&servers, interface).await?;
        servers.stop().await?;
        let later_rate = self.line("later epoch", Some(interface), later.mean_rate(), "files/s");
        let rate = self.line("epoch", Some(interface), epoch.mean_rate(), "files/s");
        let cost = self.line("epoch, cost", Some(interface), epoch.cost(), "GETs/file");
        Ok(vec![
            compare(epoch.describe(rate), "direct", direct_rate, 3.0)?,
            cost.with_budget(1.1)?,
            later.describe(later_rate),
        ])
    }

    /// Runs the workers on `interface` for one whole epoch.
    async fn read_all_files(
        &self,
        servers: &SyntheticFixture,
        interface: Interface,
    ) -> Result<JobResult> {
        let source = Source::open(&servers.fixture, interface).await?;
        let epoch = self
            .run_workers(servers, source, Reads::WholeEpoch, MAX_EPOCH_SECONDS)
            .await?;
        ensure!(
            epoch.files == u64::from(self.data_set.objects),
            "the epoch ended after {} files; use a smaller --working-set",
            epoch.files
        );
        Ok(epoch)
    }

    /// Measures `fs load`, with neither data nor metadata in the cache.
    async fn load(&self) -> Result<ReportLine> {
        let servers = SyntheticFixture::start(self.bin_dir, self.data_set).await?;
        servers.set_store_delay(self.store_delay_millis);
        let load = JobResult::measure_load(&servers).await?;
        servers.stop().await?;
        Ok(load.describe(self.line("load", None, load.mean_rate(), "files/s")))
    }

    /// Measures reads of the working set from the page cache of a local disk, which is the limit for
    /// the warm runs. Their rate is constant, so one interval is enough. This run also measures the
    /// leader without a client.
    async fn local(&self, servers: &SyntheticFixture) -> Result<JobResult> {
        let keys = self.keys(Reads::WorkingSet);
        let source = Source::local(&servers.fixture, &keys, self.data_set.object_bytes)?;
        self.selection.wait_until_idle().await?;
        let seconds = self.selection.training.interval_seconds();
        self.run_workers(servers, source, Reads::WorkingSet, seconds)
            .await
    }

    /// Measures reads of cached files, with default settings and with `sync.interval=never`.
    async fn warm(
        &self,
        servers: &SyntheticFixture,
        interface: Interface,
        local: &JobResult,
    ) -> Result<Vec<ReportLine>> {
        let cli = servers.fixture.cli();
        let mut warm = None;
        if self.selection.includes("warm") {
            warm = Some(self.read(servers, interface, Reads::WorkingSet).await?);
        }
        let mut never = None;
        if self.selection.includes("never") {
            cli.run(&SET_NEVER).await?;
            never = Some(self.read(servers, interface, Reads::WorkingSet).await?);
            cli.run(&UNSET_NEVER).await?;
        }

        // The workers share the client of a mount or of an S3 endpoint.
        let clients = match interface {
            Interface::Fuse | Interface::S3 => 1,
            Interface::Python => self.selection.training.workers.get(),
        };
        let rate_line = |workload, result: &JobResult| {
            let mut line = self.line(workload, Some(interface), result.final_rate(), "files/s");
            let millis = result.leader_millis_per_client(local, clients);
            line.params["leader_cpu_ms_per_client_second"] = json!(millis);
            result.describe(line)
        };
        let mut lines = Vec::new();
        if let Some(warm) = warm {
            let control = never.as_ref().map(JobResult::final_rate);
            lines.push(compare(
                rate_line("warm", &warm),
                "sync.interval=never",
                control,
                0.9,
            )?);
            let cost = warm.cost_after_scan(self.data_set.objects);
            let cost = self.line(
                "warm, cost after one scan",
                Some(interface),
                cost,
                "GETs/file",
            );
            lines.push(cost.with_budget(0.1)?);
        }
        lines.extend(never.map(|never| rate_line("sync.interval=never", &never)));
        Ok(lines)
    }

    /// Starts servers that have synced the whole data set, and cached the working set.
    async fn start_warm(&self) -> Result<SyntheticFixture> {
        let servers = SyntheticFixture::with_separate_leader(self.bin_dir, self.data_set).await?;
        let cli = servers.fixture.cli();
        // The setting shortens the preparation.
        cli.run(&SET_NEVER).await?;
        cli.run(&["fs", "sync", "-r", DATA_SET_DIR]).await?;
        for keys in self.keys(Reads::WorkingSet).chunks(PATHS_PER_LOAD) {
            let paths: Vec<_> = keys.iter().map(|key| format!("/data/{key}")).collect();
            let mut arguments = vec!["fs", "load"];
            arguments.extend(paths.iter().map(String::as_str));
            cli.output(&arguments).await?;
        }
        cli.run(&UNSET_NEVER).await?;
        Ok(servers)
    }

    /// Runs the workers on `interface`.
    async fn read(
        &self,
        servers: &SyntheticFixture,
        interface: Interface,
        reads: Reads,
    ) -> Result<JobResult> {
        let source = Source::open(&servers.fixture, interface).await?;
        let seconds = self.selection.training.duration.get();
        self.run_workers(servers, source, reads, seconds).await
    }

    async fn run_workers(
        &self,
        servers: &SyntheticFixture,
        source: Source,
        reads: Reads,
        seconds: u64,
    ) -> Result<JobResult> {
        let options = &self.selection.training;
        let keys = servers.fixture.path("keys");
        std::fs::write(&keys, self.keys(reads).join("\n"))?;
        let mut job = json!({
            "kind": "train",
            "keys": keys,
            "repeats": matches!(reads, Reads::WorkingSet),
            "lists": matches!(reads, Reads::WholeEpoch),
            "workers": options.workers,
            "pace": options.pace,
            "seconds": seconds,
            "interval_seconds": options.interval_seconds(),
        });
        if let Some(http) = servers.fixture.separate_leader_http() {
            let pid = servers.fixture.server_id()?;
            job["leader"] = json!({"http": http, "pid": pid});
        }
        servers.set_store_delay(self.store_delay_millis);
        JobResult::measure(servers, source, job, Duration::from_secs(seconds)).await
    }

    /// Returns the keys of `reads`.
    fn keys(&self, reads: Reads) -> Vec<String> {
        let count = match reads {
            Reads::StartOfEpoch => MAX_COLD_FILES,
            Reads::WholeEpoch => self.data_set.objects,
            Reads::WorkingSet => self.selection.training.working_set.get(),
        };
        shuffled_keys(self.data_set, count)
    }

    fn line(
        &self,
        workload: &'static str,
        interface: Option<Interface>,
        value: f64,
        unit: &'static str,
    ) -> ReportLine {
        let options = &self.selection.training;
        let mut params = json!({
            "layout": self.data_set.layout,
            "files": self.data_set.objects,
            "store_delay_ms": self.store_delay_millis,
            "workers": options.workers,
            "working_set": options.working_set,
            "interval_seconds": options.interval_seconds(),
        });
        if let Some(interface) = interface {
            params["interface"] = json!(interface);
        }
        if let Some(pace) = options.pace {
            params["pace"] = json!(pace);
        }
        ReportLine::new(Benchmark::Training, workload, params, value, unit)
    }
}

/// Returns at most `count` keys of `data_set`, in the same random order at every call.
fn shuffled_keys(data_set: SyntheticDataSet, count: u32) -> Vec<String> {
    let objects = data_set.objects as usize;
    let mut rng = SmallRng::seed_from_u64(1);
    let indexes = rand::seq::index::sample(&mut rng, objects, objects.min(count as usize));
    indexes
        .iter()
        .map(|index| data_set.key(index as u32))
        .collect()
}

/// Compares the rate in `line` with that of the control `name`, if it was measured.
fn compare(
    line: ReportLine,
    name: &str,
    control: Option<f64>,
    threshold: f64,
) -> Result<ReportLine> {
    let Some(control) = control else {
        return Ok(line);
    };
    let ratio = line.rate / control;
    Ok(line
        .with_baseline(name, &[control], &[ratio])?
        .with_threshold(threshold, threshold.max(1.0)))
}
