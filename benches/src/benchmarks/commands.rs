//! The `commands` benchmark: shell commands that change many small files on a FUSE mount of a
//! high-latency store, compared with rclone and s3fs.
//!
//! Each FUSE client has its own store. The clients run concurrently, because they mostly wait for it.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes;
use futures::TryStreamExt as _;
use futures::future::join_all;
use object_store::ObjectStore as _;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::sleep;

use super::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::fixture::{BUCKET, Fixture};
use crate::mounter::{Host, Mounter};
use crate::report::{ReportLine, StoreTraffic};
use crate::tree;

const STORE_DELAY_MS: u64 = 30;
const DEFAULT_FILES: u64 = 50;
const FILES_PER_DIRECTORY: u64 = 10;
const FILE_BYTES: usize = 4_096;
/// The time after which a command is stopped. s3fs needs much longer for a virtual environment.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(200);
/// The exit code of `timeout(1)` if it has stopped its command.
const TIMED_OUT_CODE: i32 = 124;
/// The time without a request after which a client has finished its background work. rclone starts
/// an upload 5 seconds after `close`.
const QUIET_PERIOD: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Step {
    name: &'static str,
    /// A shell command that runs in the root of the mount. `$INPUT` is a local directory.
    script: &'static str,
    /// The number of copies of the input tree that the store has afterward, if that is checked.
    stored_copies: Option<u64>,
}

/// The commands, in the order in which they run on one mount.
const STEPS: [Step; 4] = [
    Step {
        name: "tar x",
        script: "tar xf \"$INPUT/tree.tar\"",
        stored_copies: Some(1),
    },
    Step {
        name: "rsync -a",
        script: "rsync -a \"$INPUT/tree/\" copy",
        stored_copies: Some(2),
    },
    Step {
        name: "rm -r",
        script: "rm -r tree",
        stored_copies: Some(1),
    },
    Step {
        name: "python -m venv",
        script: "python3 -m venv venv",
        stored_copies: None,
    },
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum CommandOutcome {
    Finished,
    Failed,
    TimedOut,
}

/// One run of a command on one mount.
#[derive(Debug, Clone, Copy)]
struct Run {
    outcome: CommandOutcome,
    /// The time until the command exited.
    seconds: f64,
    /// The time until the command had exited and the store had received its last request.
    stored_seconds: f64,
    store: StoreTraffic,
    /// The price of the store requests, in GET requests.
    price: f64,
}

impl Run {
    fn params(&self) -> Value {
        json!({"outcome": self.outcome, "stored_seconds": self.stored_seconds, "price": self.price})
    }
}

/// Runs every command on every mount, and returns one line per command with the median runs.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "run this benchmark as root: it unmounts hung mounts"
    );
    let mut mounters = vec![Mounter::Arustio];
    mounters.extend(selection.peers()?);
    let files = options.files.unwrap_or(DEFAULT_FILES);
    let delay_ms = options.store_delay.unwrap_or(STORE_DELAY_MS);
    let input = tempfile::tempdir()?;
    let input_dir = input.path();
    prepare_input(input_dir, files).await?;

    // The runs by round, mount and step.
    let mut rounds: Vec<Vec<Vec<Run>>> = Vec::new();
    for _ in 0..options.rounds {
        selection.wait_until_idle().await?;
        let runs = mounters.iter().map(|mounter| async move {
            let fixture = Fixture::start(bin_dir, &[], Duration::from_millis(delay_ms)).await?;
            let runs = run_steps(&fixture, mounter, input_dir, files).await;
            let stopped = fixture.stop().await;
            let runs = runs.context(mounter.name())?;
            stopped.map(|()| runs)
        });
        let runs = join_all(runs).await;
        rounds.push(runs.into_iter().collect::<Result<Vec<_>>>()?);
    }

    let mut lines = Vec::new();
    for (index, step) in STEPS.iter().enumerate() {
        let median_run = |mount: usize| {
            let mut runs: Vec<Run> = rounds.iter().map(|round| round[mount][index]).collect();
            runs.sort_by(|one, other| one.seconds.total_cmp(&other.seconds));
            runs[runs.len() / 2]
        };
        let ours = median_run(0);
        ensure!(
            ours.outcome != CommandOutcome::Failed,
            "`{}` failed on Arustio's mount",
            step.name
        );
        let mut params = ours.params();
        params["files"] = files.into();
        params["store_delay_ms"] = delay_ms.into();
        let mut line = ReportLine::new(Benchmark::Commands, step.name, params, ours.seconds, "s");
        line.store = Some(ours.store);
        for (mount, mounter) in mounters.iter().enumerate().skip(1) {
            let run = median_run(mount);
            line.peers.push(json!({
                "name": mounter.name(),
                "rate": run.seconds,
                "store": run.store,
                "params": run.params(),
            }));
        }
        lines.push(line);
    }
    Ok(lines)
}

/// Creates `tree` with this many `files` in `input`, and its archive `tree.tar`.
async fn prepare_input(input: &Path, files: u64) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(94);
    for directory in 0..files.div_ceil(FILES_PER_DIRECTORY) {
        let count = FILES_PER_DIRECTORY.min(files - directory * FILES_PER_DIRECTORY);
        let path = input.join(format!("tree/{directory}"));
        tree::generate(&path, count, FILE_BYTES..=FILE_BYTES, &mut rng)?;
    }
    let mut tar = Command::new("tar");
    tar.args(["cf", "tree.tar", "tree"]).current_dir(input);
    ensure!(tar.status().await?.success(), "cannot create the archive");
    Ok(())
}

async fn run_steps(
    fixture: &Fixture,
    mounter: &Mounter,
    input: &Path,
    files: u64,
) -> Result<Vec<Run>> {
    let mounted = mounter.mount(fixture, Host::BlockNode).await?;
    let mut runs: Vec<Run> = Vec::new();
    for step in &STEPS {
        runs.push(run_step(fixture, step, &mounted.dir, input).await?);
        let all_finished = runs.iter().all(|it| it.outcome == CommandOutcome::Finished);
        if let Some(copies) = step.stored_copies.filter(|_| all_finished) {
            let stored = count_stored_files(fixture).await?;
            ensure!(
                stored == copies * files,
                "the store has {stored} files after `{}`, not {}",
                step.name,
                copies * files
            );
        }
    }
    mounted.unmount().await?;
    Ok(runs)
}

/// Runs a command in `root`, and waits until the store receives no more requests.
async fn run_step(fixture: &Fixture, step: &Step, root: &Path, input: &Path) -> Result<Run> {
    let mut command = Command::new("timeout");
    command.arg(COMMAND_TIMEOUT.as_secs().to_string());
    command.args(["sh", "-c", step.script]).env("INPUT", input);
    command.current_dir(root).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let traffic_before = fixture.store_traffic().await?;
    let price_before = fixture.store_price().await?;
    let started = Instant::now();
    let outcome = match command.status().await?.code() {
        Some(0) => CommandOutcome::Finished,
        Some(TIMED_OUT_CODE) => CommandOutcome::TimedOut,
        _ => CommandOutcome::Failed,
    };
    let exited_after = started.elapsed();
    let mut stored_after = exited_after;
    let mut traffic = fixture.store_traffic().await?;
    while started.elapsed() < stored_after + QUIET_PERIOD {
        ensure!(
            stored_after < exited_after + COMMAND_TIMEOUT,
            "the store still receives requests long after `{}`",
            step.name
        );
        sleep(POLL_INTERVAL).await;
        let current = fixture.store_traffic().await?;
        if current.requests != traffic.requests {
            stored_after = started.elapsed();
        }
        traffic = current;
    }
    Ok(Run {
        outcome,
        seconds: exited_after.as_secs_f64(),
        stored_seconds: stored_after.as_secs_f64(),
        store: traffic.since(traffic_before),
        price: fixture.store_price().await? - price_before,
    })
}

/// Returns the number of objects that have the size of an input file.
async fn count_stored_files(fixture: &Fixture) -> Result<u64> {
    let store = processes::bucket(fixture.endpoint(), BUCKET)?;
    let objects: Vec<_> = store.list(None).try_collect().await?;
    let files = objects.iter().filter(|it| it.size == FILE_BYTES as u64);
    Ok(files.count() as u64)
}
