//! A background workload that runs while faults are injected, and verifies every result.
//!
//! Writers create files, read them back, and rename or delete some of them. Readers read the
//! uploaded tree, and one task runs the CLI in a loop. Each worker stops at its first failed
//! operation. No operation may fail, because the client retries internally. The files that the
//! writers leave behind are added to the model and verified later, including in the bucket.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use arustio_client::{Client, CreateOptions, DeleteOptions, FileSystem as _};
use arustio_client::{FsPath, RenameOptions};
use arustio_testkit::processes::ArustioCommand;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::compare::verify_file;
use super::fixture::{Fixture, MOUNT, close};
use super::table::StepCounters;
use super::tree::{FileDigest, Tree};

const WRITERS: u64 = 2;
const READERS: u64 = 2;
/// Size in bytes of the largest file that the readers use. Other steps cover larger files.
const MAX_READ_FILE_BYTES: u64 = 1 << 20;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// State shared by all workers.
#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    operations: AtomicU64,
    /// Duration of the slowest operation so far, in milliseconds.
    slowest_ms: AtomicU64,
}

impl Shared {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Acquire)
    }

    /// Records a completed operation that began at `started`.
    fn record_operation(&self, started: Instant) {
        let millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.slowest_ms.fetch_max(millis, Ordering::Relaxed);
        self.operations.fetch_add(1, Ordering::Release);
    }
}

/// The result of one worker.
#[derive(Debug, Default)]
struct WorkerReport {
    counters: StepCounters,
    /// The files that the worker created and that still exist, by path relative to the mount.
    files: Tree,
}

/// A running background workload. Dropping it aborts the workers.
#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<Result<WorkerReport>>,
}

impl Load {
    /// Starts the workers. `name` is the prefix of the directories that the writers use.
    pub(crate) async fn start(fixture: &Fixture, name: &str) -> Result<Self> {
        let mut load = Self {
            shared: Arc::default(),
            tasks: JoinSet::new(),
        };
        for number in 0..WRITERS {
            let writer = Writer {
                fs: fixture.client().await?,
                dir: format!("load/{name}-{number}"),
                rng: SmallRng::seed_from_u64(number),
                report: WorkerReport::default(),
            };
            load.tasks.spawn(writer.run(Arc::clone(&load.shared)));
        }
        let files = fixture.model.under(super::files::TREE_DIR);
        let files = files
            .iter()
            .filter(|(_, digest)| digest.size <= MAX_READ_FILE_BYTES);
        let files: Vec<(String, FileDigest)> = files
            .map(|(path, digest)| (path.to_owned(), digest))
            .collect();
        let files = Arc::new(files);
        for number in 0..READERS {
            let fs = fixture.client().await?;
            let files = Arc::clone(&files);
            let shared = Arc::clone(&load.shared);
            load.tasks.spawn(run_reader(fs, files, number, shared));
        }
        let cli = fixture.cli_for(&fixture.cluster, &fixture.writer_token);
        load.tasks
            .spawn(run_cli_loop(cli, Arc::clone(&load.shared)));
        Ok(load)
    }

    /// Waits until `count` more operations have succeeded. Fails if a worker exits or progress
    /// stalls.
    pub(crate) async fn wait_for_operations(&mut self, count: u64) -> Result<()> {
        let target = self.shared.operations.load(Ordering::Acquire) + count;
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        while self.shared.operations.load(Ordering::Acquire) < target {
            if let Some(result) = self.tasks.try_join_next() {
                result?.context("the background workload failed")?;
                bail!("a worker exited early");
            }
            if Instant::now() >= deadline {
                bail!("no progress in {} s", PROGRESS_TIMEOUT.as_secs());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Stops the workers, and adds their remaining files to the fixture's record of what the mount
    /// should contain.
    pub(crate) async fn stop(mut self, fixture: &mut Fixture) -> Result<StepCounters> {
        self.shared.stop.store(true, Ordering::Release);
        let mut counters = StepCounters::default();
        while let Some(result) = self.tasks.join_next().await {
            let report = result?.context("the background workload failed")?;
            counters += report.counters;
            fixture.model.extend(report.files);
        }
        let slowest_ms = self.shared.slowest_ms.load(Ordering::Relaxed);
        eprintln!("    no operation failed; the slowest took {slowest_ms} ms");
        Ok(counters)
    }
}

/// A worker that creates, renames and deletes files.
struct Writer {
    fs: Client,
    dir: String,
    rng: SmallRng,
    report: WorkerReport,
}

impl Writer {
    async fn run(mut self, shared: Arc<Shared>) -> Result<WorkerReport> {
        for number in 0.. {
            if !shared.is_running() {
                break;
            }
            let started = Instant::now();
            let name = format!("{}/{number}", self.dir);
            let changed = self.change(&name, number).await;
            changed.with_context(|| format!("{name} after {:.1?}", started.elapsed()))?;
            shared.record_operation(started);
        }
        close(self.fs, &mut self.report.counters).await?;
        Ok(self.report)
    }

    async fn change(&mut self, name: &str, number: u64) -> Result<()> {
        let digest = self.write_and_verify(name).await?;
        self.report.files.put(name, digest);
        match number % 4 {
            1 => self.rename(name).await?,
            3 => self.remove(name).await?,
            _ => {}
        }
        Ok(())
    }

    /// Writes a file and reads it back.
    async fn write_and_verify(&mut self, name: &str) -> Result<FileDigest> {
        let mut content = vec![0; self.rng.random_range(0..64 << 10)];
        self.rng.fill_bytes(&mut content);
        let digest = FileDigest::of(&content);
        let options = CreateOptions::new().parents(true);
        let mut writer = self
            .fs
            .create_with(&full_path(name)?, options)
            .await
            .context("create")?;
        writer.write(content.into()).await.context("write")?;
        writer.commit().await.context("commit")?;
        let read = verify_file(self.fs.clone(), name.to_owned(), digest).await;
        self.report.counters += StepCounters {
            operations: 2,
            bytes: 2 * read.context("read back")?.0,
            retries: 0,
        };
        Ok(digest)
    }

    async fn rename(&mut self, name: &str) -> Result<()> {
        let to = format!("{name}-renamed");
        let options = RenameOptions::default();
        let renamed = self
            .fs
            .rename_with(&full_path(name)?, &full_path(&to)?, options)
            .await;
        renamed.context("rename")?;
        let digest = self
            .report
            .files
            .remove(name)
            .context("the renamed file was not recorded")?;
        self.report.files.put(to, digest);
        self.report.counters.operations += 1;
        Ok(())
    }

    async fn remove(&mut self, name: &str) -> Result<()> {
        let removed = self
            .fs
            .delete(&full_path(name)?, DeleteOptions::default())
            .await;
        removed.context("remove")?;
        self.report.files.remove(name);
        self.report.counters.operations += 1;
        Ok(())
    }
}

fn full_path(name: &str) -> Result<FsPath> {
    Ok(FsPath::new(&format!("{MOUNT}/{name}"))?)
}

/// Reads and verifies random files of the tree until the workload stops.
async fn run_reader(
    fs: Client,
    files: Arc<Vec<(String, FileDigest)>>,
    seed: u64,
    shared: Arc<Shared>,
) -> Result<WorkerReport> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut report = WorkerReport::default();
    while shared.is_running() {
        let started = Instant::now();
        let (path, digest) = &files[rng.random_range(0..files.len())];
        let read = verify_file(fs.clone(), path.clone(), *digest).await;
        report.counters.operations += 1;
        report.counters.bytes += read
            .with_context(|| format!("reading {path}, after {:.1?}", started.elapsed()))?
            .0;
        shared.record_operation(started);
    }
    close(fs, &mut report.counters).await?;
    Ok(report)
}

/// Runs `arustio fs ls` in a loop until the workload stops.
async fn run_cli_loop(cli: ArustioCommand, shared: Arc<Shared>) -> Result<WorkerReport> {
    let mut report = WorkerReport::default();
    while shared.is_running() {
        let started = Instant::now();
        let args = ["fs", "ls", MOUNT];
        let output = cli.output(&args).await;
        output.with_context(|| format!("after {:.1?}", started.elapsed()))?;
        report.counters.operations += 1;
        shared.record_operation(started);
    }
    Ok(report)
}
