//! Row `mount`: what programs do with a bucket that they see as a directory, beside the programs that
//! show one now.
//!
//! Each mounts the same bucket, does one job after the other, and is ended; then it is the next one's
//! turn. A line is held against whoever of the others is faster at it; where a file has to be in the
//! store when `close` returns, against those who keep to that. What a local directory does is stated
//! with each line.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_testkit::processes;
use object_store::ObjectStoreExt;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::{Pace, Selection};
use crate::load;
use crate::mounter::{Host, Mounter};
use crate::report::{Line, median};
use crate::rest::drop_page_cache;
use crate::stage::{BUCKET, Stage};
use crate::tree;

const FILES: u64 = 5_000;
const MIB: u64 = 1 << 20;
/// MiB of the large file; half as many are written.
const LARGE: u64 = 1_024;
const SMALL: usize = 100 << 10;
const THREADS: u64 = 8;
/// Of so many files that are read, one is made.
const MADE: u64 = 10;
/// What a mount may take in memory.
const MEMORY: f64 = 512.0 * MIB as f64;
/// Files a second that have to be made where the store is so many milliseconds away, and the goal: one
/// `PUT` each, and nothing else waited for.
const MADE_AT_A_DISTANCE: (u64, f64, f64) = (30, 180.0, 230.0);
const LOCAL: &str = "a local directory";

/// What is done, and how.
struct Work {
    name: &'static str,
    job: Job,
    /// Without the pages that the kernel has
    cold: bool,
    /// How many times as fast as the others we have to be: beside the store, and where it is at a distance
    floors: [Option<f64>; 2],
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

const fn work(
    name: &'static str,
    job: Job,
    cold: bool,
    floors: [Option<f64>; 2],
    goal: f64,
) -> Work {
    Work {
        name,
        job,
        cold,
        floors,
        goal,
    }
}

const WORK: [Work; 9] = [
    work("large, cold", Job::Read, true, [Some(1.3), Some(1.3)], 3.0),
    work("large, again", Job::Read, true, [Some(1.3), None], 4.3),
    work("large, pages", Job::Read, false, [Some(2.0), None], 6.8),
    work("small, cold", Job::Epoch, true, [Some(2.0), Some(7.0)], 4.0),
    work("small, again", Job::Epoch, true, [Some(2.7), None], 3.2),
    work("small, pages", Job::Epoch, false, [Some(4.0), None], 5.3),
    work("list and stat", Job::List, true, [Some(2.8), None], 3.3),
    work("write", Job::Write, true, [Some(1.5), None], 2.0),
    work("create", Job::Create, false, [Some(3.0), None], 5.0),
];

/// Measures everything beside the store, or at the distance that is asked for.
pub(crate) async fn measure(
    bin_dir: &Path,
    pace: Pace,
    selection: &Selection,
) -> Result<Vec<Line>> {
    if !rustix::process::geteuid().is_root() {
        bail!("only root can empty the kernel's page cache, and unmount what has hung");
    }
    selection.check(&Job::ALL.map(Job::name))?;
    let others = selection.peers()?;
    let delay = Duration::from_millis(pace.store_delay.unwrap_or(0));
    let stage = Stage::for_contest(bin_dir, pace.s3, delay).await?;
    let measured = contest(&stage, &others, pace, selection).await;
    let stopped = stage.stop().await;
    let lines = measured?;
    stopped?;
    Ok(lines)
}

/// How much there is to do.
#[derive(Clone, Copy)]
struct Sizes {
    files: u64,
    large: u64,
}

async fn contest(
    stage: &Stage,
    others: &[Mounter],
    pace: Pace,
    selection: &Selection,
) -> Result<Vec<Line>> {
    let sizes = Sizes {
        files: pace.files.unwrap_or(FILES),
        large: pace.size.unwrap_or(LARGE),
    };
    let selected = WORK
        .iter()
        .filter(|work| selection.includes(work.job.name()));
    let selected: Vec<_> = selected.collect();
    let local = prepare_input(stage, sizes, selection)?;
    let from = local.to_str().context("the folder's name")?;
    let copy = ["fs", "copy-from-local", "-r", from, "/data/all"];
    stage.cli().run(&copy).await?;

    let mut rates: Vec<BTreeMap<&str, Vec<f64>>> = vec![BTreeMap::new(); selected.len()];
    let mut memory = Vec::new();
    for round in 0..pace.rounds {
        for mounter in others.iter().chain([&Mounter::Arustio]) {
            stage.cli().run(&["fs", "free", "/data"]).await?;
            let mounted = mounter.mount(stage, Host::BlockNode).await?;
            let root = mounted.dir.join("all");
            for (work, rates) in selected.iter().zip(&mut rates) {
                selection.wait_until_idle().await?;
                let rate = once(&root, work, sizes, round).await;
                let rate = rate.with_context(|| format!("{}: {}", mounter.name(), work.name))?;
                if mounter.uploads_at_close() || !matches!(work.job, Job::Write | Job::Create) {
                    rates.entry(mounter.name()).or_default().push(rate);
                }
            }
            if matches!(mounter, Mounter::Arustio) {
                memory.push(mounted.peak_memory()? as f64);
                if selection.includes(Job::Write.name()) {
                    is_whole(stage, sizes).await?;
                }
            }
            clear(&root)?;
            mounted.end().await?;
        }
        for (work, rates) in selected.iter().zip(&mut rates) {
            selection.wait_until_idle().await?;
            let rate = once(&local, work, sizes, round).await?;
            rates.entry(LOCAL).or_default().push(rate);
        }
        clear(&local)?;
    }
    let delay = pace.store_delay.unwrap_or(0);
    let lines = selected.iter().zip(&rates);
    let lines = lines.map(|(work, rates)| line(work, rates, sizes, delay));
    let mut lines = lines.collect::<Result<Vec<_>>>()?;
    let peak = median(&memory)?;
    let ratios: Vec<_> = memory.iter().map(|peak| MEMORY / peak).collect();
    let line = Line::stated("mount", "memory", json!({}), peak, "B");
    let line = line.against("allowed", &[MEMORY], &ratios)?;
    lines.push(line.bounded(1.0, 1.0));
    Ok(lines)
}

/// Generates the files that the selected jobs read, or reuses those of an earlier run. Returns their
/// directory.
fn prepare_input(stage: &Stage, sizes: Sizes, selection: &Selection) -> Result<PathBuf> {
    let runs = |job: Job| selection.includes(job.name());
    let small_files = u64::from(runs(Job::Epoch) || runs(Job::List)) * sizes.files;
    let large_mib = u64::from(runs(Job::Read)) * sizes.large;
    let root = selection.input_root(stage)?;
    let input = root.join(format!("mount-{small_files}-{large_mib}"));
    if !input.exists() {
        // Renamed when complete, so an interrupted run leaves nothing that is reused.
        let (partial, mut rng) = (input.with_extension("partial"), SmallRng::seed_from_u64(26));
        tree::make(&partial.join("small"), small_files, SMALL..=SMALL, &mut rng)?;
        let large = usize::try_from(large_mib * MIB)?;
        tree::make(&partial.join("large"), 1, large..=large, &mut rng)?;
        std::fs::rename(&partial, &input)?;
    }
    clear(&input)?;
    Ok(input)
}

/// Does it once; bytes or files a second.
async fn once(root: &Path, work: &Work, sizes: Sizes, round: usize) -> Result<f64> {
    if work.cold {
        drop_page_cache()?;
    }
    let at = |name: &str| root.join(name).to_string_lossy().into_owned();
    let (files, made) = (sizes.files, (sizes.files / MADE).max(1));
    let written = (sizes.large / 2).max(1);
    let large = format!("large/{}", tree::name(0));
    let (threads, seed) = (THREADS.to_string(), round.to_string());
    let (arguments, bytes, amount) = match work.job {
        Job::Read => {
            let bytes = sizes.large * MIB;
            (vec!["read".into(), at(&large)], bytes, bytes)
        }
        Job::Epoch => {
            let arguments = vec![
                "epoch".into(),
                at("small"),
                files.to_string(),
                threads,
                seed,
            ];
            (arguments, files * SMALL as u64, files)
        }
        Job::List => {
            let arguments = vec!["list".into(), at("small")];
            (arguments, files * SMALL as u64, files)
        }
        Job::Write => {
            std::fs::create_dir_all(root.join("new"))?;
            let arguments = vec!["write".into(), at("new/large"), written.to_string()];
            (arguments, written * MIB, written * MIB)
        }
        Job::Create => {
            let arguments = vec!["create".into(), at("new/small"), made.to_string(), threads];
            (arguments, made * 4096, made)
        }
    };
    let arguments = [vec!["through".to_owned()], arguments].concat();
    let said = load::part(&arguments).await?;
    ensure!(
        said["bytes"].as_u64() == Some(bytes),
        "{said} instead of {bytes} bytes"
    );
    Ok(amount as f64 / said["seconds"].as_f64().context("seconds")?)
}

/// What was written through our mount is in the store.
async fn is_whole(stage: &Stage, sizes: Sizes) -> Result<()> {
    let store = processes::bucket(stage.endpoint(), BUCKET)?;
    let found = store.head(&"all/new/large".into()).await?;
    ensure!(found.size == (sizes.large / 2).max(1) * MIB, "{found:?}");
    Ok(())
}

/// Removes what was made.
fn clear(root: &Path) -> Result<()> {
    let new = root.join("new");
    if !new.try_exists()? {
        return Ok(());
    }
    let removed = std::fs::remove_dir_all(&new);
    removed.with_context(|| format!("cannot remove {}", new.display()))
}

fn line(work: &Work, rates: &BTreeMap<&str, Vec<f64>>, sizes: Sizes, delay: u64) -> Result<Line> {
    let (params, unit) = match work.job {
        Job::Read => (json!({"size": sizes.large * MIB}), "B/s"),
        Job::Write => (json!({"size": (sizes.large / 2).max(1) * MIB}), "B/s"),
        Job::Epoch | Job::List => (json!({"files": sizes.files, "size": SMALL}), "op/s"),
        Job::Create => (json!({"files": (sizes.files / MADE).max(1)}), "op/s"),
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
    let others = peers.iter().filter(|(name, _)| *name != LOCAL);
    let fastest = others.max_by(|one, other| one.1.total_cmp(&other.1));
    let mut line = Line::stated("mount", work.name, params, median(ours)?, unit);
    let (distance, floor, goal) = MADE_AT_A_DISTANCE;
    if work.job == Job::Create && delay == distance {
        let ratios: Vec<_> = ours.iter().map(|rate| rate / floor).collect();
        line = line
            .against("wanted", &[floor], &ratios)?
            .bounded(1.0, goal / floor);
    } else if let Some((name, _)) = fastest {
        let limits = &rates[name];
        let ratios: Vec<_> = ours.iter().zip(limits).map(|(a, b)| a / b).collect();
        line = line.against(name, limits, &ratios)?;
        if let Some(floor) = work.floors[usize::from(delay > 0)] {
            line = line.bounded(floor, work.goal.max(floor));
        }
    }
    line.peers = peers
        .iter()
        .map(|(name, rate)| json!({"name": name, "rate": rate}))
        .collect();
    Ok(line)
}
