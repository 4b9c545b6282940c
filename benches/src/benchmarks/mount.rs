//! The `mount` benchmark: file operations on a FUSE mount of a bucket, compared with rclone and
//! s3fs.
//!
//! Each FUSE client mounts the same bucket, runs all jobs in order, and is killed before the next
//! client starts. The baseline for a job is the fastest third-party client. For jobs that write,
//! only clients that upload before `close` returns are considered. The result for a local directory
//! is reported with each job.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_client::ClientConfig;
use arustio_client_core::runtime::memory_budget::MemoryBudget;
use arustio_testkit::processes;
use object_store::ObjectStoreExt;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::fixture::{BUCKET, Fixture};
use crate::idle::drop_page_cache;
use crate::load_generator;
use crate::mounter::{Host, Mounter};
use crate::report::{ReportLine, StoreTraffic, median};
use crate::tree;

const DEFAULT_FILES: u64 = 5_000;
const MIB: u64 = 1 << 20;
/// The default size of the large file, in MiB. The written file is half that size.
const DEFAULT_LARGE_MIB: u64 = 1_024;
const SMALL_FILE_BYTES: usize = 100 << 10;
const THREADS: u64 = 8;
/// The create job writes fewer files than the read jobs read. Its file count is the number of small
/// input files divided by this.
const FILES_PER_CREATED_FILE: u64 = 10;
/// The required rate of file creation on a high-latency store: `(store delay in milliseconds,
/// minimum files per second, target files per second)`. The rates assume that each create waits for
/// only one `PUT`.
const HIGH_LATENCY_CREATE_RATES: (u64, f64, f64) = (30, 180.0, 230.0);
const LOCAL: &str = "a local directory";

/// One measured case: a job, its cache state and its thresholds.
struct Case {
    name: &'static str,
    job: Job,
    /// Whether the kernel's page cache is dropped first.
    cold: bool,
    /// The minimum speed of Arustio relative to the fastest third-party client: `[without a store
    /// delay, with a store delay]`. `None` means that there is no minimum.
    thresholds: [Option<f64>; 2],
    goal: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Job {
    Read,
    Epoch,
    List,
    Write,
    Create,
}

impl Job {
    const ALL: [Self; 5] = [
        Self::Read,
        Self::Epoch,
        Self::List,
        Self::Write,
        Self::Create,
    ];

    /// Returns the name that selects this job in `--only`.
    fn name(self) -> &'static str {
        match self {
            Self::Read => "large",
            Self::Epoch => "small",
            Self::List => "list",
            Self::Write => "write",
            Self::Create => "create",
        }
    }
}

const fn case(
    name: &'static str,
    job: Job,
    cold: bool,
    thresholds: [Option<f64>; 2],
    goal: f64,
) -> Case {
    Case {
        name,
        job,
        cold,
        thresholds,
        goal,
    }
}

const CASES: [Case; 9] = [
    case(
        "large file, cold",
        Job::Read,
        true,
        [Some(1.3), Some(1.3)],
        3.0,
    ),
    case(
        "large file, cached",
        Job::Read,
        true,
        [Some(1.3), None],
        4.3,
    ),
    case(
        "large file, in page cache",
        Job::Read,
        false,
        [Some(2.0), None],
        6.8,
    ),
    case(
        "small files, cold",
        Job::Epoch,
        true,
        [Some(2.0), Some(7.0)],
        4.0,
    ),
    case(
        "small files, cached",
        Job::Epoch,
        true,
        [Some(2.7), None],
        3.2,
    ),
    case(
        "small files, in page cache",
        Job::Epoch,
        false,
        [Some(4.0), None],
        5.3,
    ),
    case("list and stat", Job::List, true, [Some(2.8), None], 3.3),
    case("write", Job::Write, true, [Some(1.5), None], 2.0),
    case("create", Job::Create, false, [Some(3.0), None], 5.0),
];

/// Runs the selected jobs with the configured store delay, which is zero by default.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    if !rustix::process::geteuid().is_root() {
        bail!("run this benchmark as root: it drops the page cache and unmounts hung mounts");
    }
    selection.check(&Job::ALL.map(Job::name))?;
    let peers = selection.peers()?;
    let delay = Duration::from_millis(options.store_delay.unwrap_or(0));
    let fixture = Fixture::for_comparison(bin_dir, options.s3, delay).await?;
    let measured = compare_mounts(&fixture, &peers, options, selection).await;
    let stopped = fixture.stop().await;
    let lines = measured?;
    stopped?;
    Ok(lines)
}

/// The number of small files, and the size of the large file in MiB.
#[derive(Clone, Copy)]
struct Sizes {
    files: u64,
    large: u64,
}

async fn compare_mounts(
    fixture: &Fixture,
    peers: &[Mounter],
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    let sizes = Sizes {
        files: options.files.unwrap_or(DEFAULT_FILES),
        large: options.size.unwrap_or(DEFAULT_LARGE_MIB),
    };
    let selected = CASES
        .iter()
        .filter(|case| selection.includes(case.job.name()));
    let selected: Vec<_> = selected.collect();
    let local = prepare_input(fixture, sizes, selection)?;
    let from = local.to_str().context("the directory path is not UTF-8")?;
    let copy = ["fs", "copy-from-local", "-r", from, "/data/all"];
    fixture.cli().run(&copy).await?;

    let mut rates: Vec<BTreeMap<&str, Vec<f64>>> = vec![BTreeMap::new(); selected.len()];
    // The store traffic of the last round, by case and mount.
    let mut traffic = BTreeMap::new();
    let mut memory = Vec::new();
    for round in 0..options.rounds {
        for mounter in peers.iter().chain([&Mounter::Arustio]) {
            fixture.cli().run(&["fs", "free", "/data"]).await?;
            fixture.remount().await?;
            let mounted = mounter.mount(fixture, Host::BlockNode).await?;
            let root = mounted.dir.join("all");
            for (case, rates) in selected.iter().zip(&mut rates) {
                selection.wait_until_idle().await?;
                let before = fixture.traffic_if_counted().await?;
                let rate = run_case(&root, case, sizes, round).await;
                let store = fixture.traffic_since(before).await?;
                traffic.extend(store.map(|store| ((case.name, mounter.name()), store)));
                let rate = rate.with_context(|| format!("{}: {}", mounter.name(), case.name))?;
                if mounter.uploads_at_close() || !matches!(case.job, Job::Write | Job::Create) {
                    rates.entry(mounter.name()).or_default().push(rate);
                }
            }
            if matches!(mounter, Mounter::Arustio) {
                memory.push(mounted.peak_memory()? as f64);
                if selection.includes(Job::Write.name()) {
                    verify_upload(fixture, sizes).await?;
                }
            }
            remove_written_files(&root)?;
            mounted.unmount().await?;
        }
        for (case, rates) in selected.iter().zip(&mut rates) {
            selection.wait_until_idle().await?;
            let rate = run_case(&local, case, sizes, round).await?;
            rates.entry(LOCAL).or_default().push(rate);
        }
        remove_written_files(&local)?;
    }
    let delay = options.store_delay.unwrap_or(0);
    let lines = selected.iter().zip(&rates);
    let lines = lines.map(|(case, rates)| line(case, rates, &traffic, sizes, delay));
    let mut lines = lines.collect::<Result<Vec<_>>>()?;
    let peak = median(&memory)?;
    let budget = MemoryBudget::for_host(&ClientConfig::new()).total().get() as f64;
    let ratios: Vec<_> = memory.iter().map(|peak| budget / peak).collect();
    let line = ReportLine::new(Benchmark::Mount, "memory", json!({}), peak, "B");
    let line = line.with_baseline("budget", &[budget], &ratios)?;
    lines.push(line.with_threshold(1.0, 1.0));
    Ok(lines)
}

/// Generates the files that the selected jobs read, or reuses those of an earlier run. Returns their
/// directory.
fn prepare_input(fixture: &Fixture, sizes: Sizes, selection: &Selection) -> Result<PathBuf> {
    let runs = |job: Job| selection.includes(job.name());
    let small_files = u64::from(runs(Job::Epoch) || runs(Job::List)) * sizes.files;
    let large_mib = u64::from(runs(Job::Read)) * sizes.large;
    let root = selection.input_root(fixture)?;
    let input = root.join(format!("mount-{small_files}-{large_mib}"));
    if !input.exists() {
        // Renamed when complete, so an interrupted run leaves nothing that is reused.
        let partial = input.with_extension("partial");
        let mut rng = SmallRng::seed_from_u64(26);
        tree::generate(
            &partial.join("small"),
            small_files,
            SMALL_FILE_BYTES..=SMALL_FILE_BYTES,
            &mut rng,
        )?;
        let large = usize::try_from(large_mib * MIB)?;
        tree::generate(&partial.join("large"), 1, large..=large, &mut rng)?;
        std::fs::rename(&partial, &input)?;
    }
    remove_written_files(&input)?;
    Ok(input)
}

/// Runs one benchmark case in the directory `root`. Returns bytes per second for large files, or
/// files per second for small ones.
async fn run_case(root: &Path, case: &Case, sizes: Sizes, round: usize) -> Result<f64> {
    if case.cold {
        drop_page_cache()?;
    }
    let path_of = |name: &str| root.join(name).to_string_lossy().into_owned();
    let files = sizes.files;
    let created = (sizes.files / FILES_PER_CREATED_FILE).max(1);
    let written = (sizes.large / 2).max(1);
    let large = format!("large/{}", tree::file_name(0));
    let threads = THREADS.to_string();
    let seed = round.to_string();
    let (arguments, bytes, amount) = match case.job {
        Job::Read => {
            let bytes = sizes.large * MIB;
            (vec!["read".into(), path_of(&large)], bytes, bytes)
        }
        Job::Epoch => {
            let arguments = vec![
                "epoch".into(),
                path_of("small"),
                files.to_string(),
                threads,
                seed,
            ];
            (arguments, files * SMALL_FILE_BYTES as u64, files)
        }
        Job::List => {
            let arguments = vec!["list".into(), path_of("small")];
            (arguments, files * SMALL_FILE_BYTES as u64, files)
        }
        Job::Write => {
            std::fs::create_dir_all(root.join("new"))?;
            let arguments = vec!["write".into(), path_of("new/large"), written.to_string()];
            (arguments, written * MIB, written * MIB)
        }
        Job::Create => {
            let arguments = vec![
                "create".into(),
                path_of("new/small"),
                created.to_string(),
                threads,
            ];
            (arguments, created * 4096, created)
        }
    };
    let arguments = [vec!["through".to_owned()], arguments].concat();
    let output = load_generator::run_helper(&arguments).await?;
    ensure!(
        output["bytes"].as_u64() == Some(bytes),
        "expected {bytes} bytes, got {output}"
    );
    Ok(amount as f64
        / output["seconds"]
            .as_f64()
            .context("the helper's output has no `seconds`")?)
}

/// Checks that the file written through Arustio's mount has its full size in the store.
async fn verify_upload(fixture: &Fixture, sizes: Sizes) -> Result<()> {
    let store = processes::bucket(fixture.endpoint(), BUCKET)?;
    let found = store.head(&"all/new/large".into()).await?;
    ensure!(
        found.size == (sizes.large / 2).max(1) * MIB,
        "the uploaded object has the wrong size: {found:?}"
    );
    Ok(())
}

/// Deletes the files that the write and create jobs left under `root`.
fn remove_written_files(root: &Path) -> Result<()> {
    let new = root.join("new");
    if !new.try_exists()? {
        return Ok(());
    }
    let removed = std::fs::remove_dir_all(&new);
    removed.with_context(|| format!("cannot remove {}", new.display()))
}

fn line(
    case: &Case,
    rates: &BTreeMap<&str, Vec<f64>>,
    traffic: &BTreeMap<(&str, &str), StoreTraffic>,
    sizes: Sizes,
    delay: u64,
) -> Result<ReportLine> {
    let (params, unit) = match case.job {
        Job::Read => (json!({"size": sizes.large * MIB}), "B/s"),
        Job::Write => (json!({"size": (sizes.large / 2).max(1) * MIB}), "B/s"),
        Job::Epoch | Job::List => (
            json!({"files": sizes.files, "size": SMALL_FILE_BYTES}),
            "op/s",
        ),
        Job::Create => (
            json!({"files": (sizes.files / FILES_PER_CREATED_FILE).max(1)}),
            "op/s",
        ),
    };
    let mut params: Value = params;
    params["store_delay_ms"] = delay.into();
    let ours = &rates[Mounter::Arustio.name()];
    let mut peers = Vec::new();
    for (name, rates) in rates {
        if *name != Mounter::Arustio.name() {
            peers.push((*name, median(rates)?));
        }
    }
    let third_party = peers.iter().filter(|(name, _)| *name != LOCAL);
    let fastest = third_party.max_by(|one, other| one.1.total_cmp(&other.1));
    let mut line = ReportLine::new(Benchmark::Mount, case.name, params, median(ours)?, unit);
    let (required_delay, threshold, goal) = HIGH_LATENCY_CREATE_RATES;
    if case.job == Job::Create && delay == required_delay {
        let ratios: Vec<_> = ours.iter().map(|rate| rate / threshold).collect();
        line = line
            .with_baseline("target", &[threshold], &ratios)?
            .with_threshold(1.0, goal / threshold);
    } else if let Some((name, _)) = fastest {
        let baselines = &rates[name];
        let ratios: Vec<_> = ours.iter().zip(baselines).map(|(a, b)| a / b).collect();
        line = line.with_baseline(name, baselines, &ratios)?;
        if let Some(threshold) = case.thresholds[usize::from(delay > 0)] {
            line = line.with_threshold(threshold, case.goal.max(threshold));
        }
    }
    let store = |name| traffic.get(&(case.name, name)).copied();
    line.store = store(Mounter::Arustio.name());
    line.peers = peers
        .iter()
        .map(|(name, rate)| json!({"name": name, "rate": rate, "store": store(name)}))
        .collect();
    Ok(line)
}
