//! Row `mount`: what programs do with a bucket that they see as a directory, beside the programs that
//! show one now.
//!
//! Each mounts the same bucket, does one job after the other, and is ended; then it is the next one's
//! turn. A line is held against whoever of the others is faster at it; where a file has to be in the
//! store when `close` returns, against those who keep to that. What a local directory does is stated
//! with each line.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_testkit::processes;
use object_store::ObjectStoreExt;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::Pace;
use crate::load;
use crate::mounter::{Mounted, Mounter};
use crate::report::{Line, median};
use crate::rest::at_rest;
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
    work("create", Job::Create, false, [Some(4.3), None], 5.0),
];

/// Measures everything beside the store, or at the distance that is asked for.
pub(crate) async fn measure(bin_dir: &Path, pace: Pace) -> Result<Vec<Line>> {
    if !rustix::process::geteuid().is_root() {
        bail!("only root can empty the kernel's page cache, and unmount what has hung");
    }
    let others = Mounter::others()?;
    let delay = Duration::from_millis(pace.store_delay.unwrap_or(0));
    let stage = Stage::for_contest(bin_dir, pace.s3, delay).await?;
    let measured = contest(&stage, &others, pace).await;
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

async fn contest(stage: &Stage, others: &[Mounter], pace: Pace) -> Result<Vec<Line>> {
    let sizes = Sizes {
        files: pace.files.unwrap_or(FILES),
        large: pace.size.unwrap_or(LARGE),
    };
    let (local, mut rng) = (stage.path("local"), SmallRng::seed_from_u64(26));
    tree::make(&local.join("small"), sizes.files, SMALL..=SMALL, &mut rng)?;
    let large = usize::try_from(sizes.large * MIB)?;
    tree::make(&local.join("large"), 1, large..=large, &mut rng)?;
    let from = local.to_str().context("the folder's name")?;
    let copy = ["fs", "copy-from-local", "-r", from, "/data/all"];
    stage.cli().run(&copy).await?;

    let mut rates: Vec<BTreeMap<&str, Vec<f64>>> = vec![BTreeMap::new(); WORK.len()];
    let mut memory = Vec::new();
    for round in 0..pace.rounds {
        for mounter in others.iter().chain([&Mounter::Arustio]) {
            stage.cli().run(&["fs", "free", "/data"]).await?;
            let mounted = mounter.mount(stage).await?;
            let root = mounted.dir.join("all");
            for (work, rates) in WORK.iter().zip(&mut rates) {
                let rate = once(&root, work, sizes, round).await;
                let rate = rate.with_context(|| format!("{}: {}", mounter.name(), work.name))?;
                if mounter.uploads_at_close() || !matches!(work.job, Job::Write | Job::Create) {
                    rates.entry(mounter.name()).or_default().push(rate);
                }
            }
            if matches!(mounter, Mounter::Arustio) {
                memory.push(mounted.peak_memory()? as f64);
                is_whole(stage, sizes).await?;
            }
            clear(&mounted).await?;
            mounted.end().await?;
        }
        for (work, rates) in WORK.iter().zip(&mut rates) {
            let rate = once(&local, work, sizes, round).await?;
            rates.entry(LOCAL).or_default().push(rate);
        }
        std::fs::remove_dir_all(local.join("new"))?;
    }
    let delay = pace.store_delay.unwrap_or(0);
    let lines = WORK.iter().zip(&rates);
    let lines = lines.map(|(work, rates)| line(work, rates, sizes, delay));
    let mut lines = lines.collect::<Result<Vec<_>>>()?;
    let peak = median(&memory)?;
    let ratios: Vec<_> = memory.iter().map(|peak| MEMORY / peak).collect();
    let line = Line::stated("mount", "memory", json!({}), peak, "B");
    let line = line.against("allowed", &[MEMORY], &ratios)?;
    lines.push(line.bounded(1.0, 1.0));
    Ok(lines)
}

/// Does it once; bytes or files a second.
async fn once(root: &Path, work: &Work, sizes: Sizes, round: usize) -> Result<f64> {
    at_rest().await?;
    if work.cold {
        rustix::fs::sync();
        std::fs::write("/proc/sys/vm/drop_caches", "3")?;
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
async fn clear(mounted: &Mounted) -> Result<()> {
    let new = mounted.dir.join("all/new");
    let removed = tokio::fs::remove_dir_all(&new).await;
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
