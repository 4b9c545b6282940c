//! The `trees` benchmark: copying, renaming, deleting and counting directory trees in a bucket,
//! compared with s5cmd.
//!
//! Each tool has its own copy of the same files, and the tools run each job one after another.
//! Downloads are compared with the uploaded files, and renames, deletes and counts are checked
//! against the store. A wrong result fails the benchmark regardless of its speed.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes;
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectStore;
use object_store::aws::AmazonS3;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::copier::{Copier, Job};
use crate::fixture::{BUCKET, Fixture};
use crate::report::{ReportLine, StoreTraffic, median};
use crate::tree;

/// The default number of files to copy. The job that counts files uses a larger tree, with about 15
/// (46/3) times as many files.
const DEFAULT_FILES: u64 = 3000;
const FILE_SIZES: RangeInclusive<usize> = 1 << 10..=100 << 10;
/// The number of files per local directory.
const FILES_PER_DIR: u64 = 100;
const DEFAULT_LARGE_MIB: u64 = 1024;
/// The default store delays in milliseconds: a nearby store and a high-latency one.
const STORE_DELAYS_MS: [u64; 2] = [0, 30];
/// How long background work may continue after a command returns.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The suffix that the rename job appends to each tool's key prefix.
const RENAMED_SUFFIX: &str = "-moved";
const FILL_CACHE: &[&str] = &["fs", "load", "--wait"];
const EMPTY_CACHE: &[&str] = &["fs", "free"];

/// Runs the selected jobs with the configured store delay, or else with each of [`STORE_DELAYS_MS`].
pub(crate) async fn measure(
    bin_dir: &Path,
    run_options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    selection.check(&["small", "large", "count"])?;
    let s5cmd = Copier::find_s5cmd().await?;
    let mut lines = Vec::new();
    for delay in run_options
        .store_delay
        .map_or(STORE_DELAYS_MS.to_vec(), |delay| vec![delay])
    {
        let fixture =
            Fixture::for_comparison(bin_dir, run_options.s3, Duration::from_millis(delay)).await?;
        let measured = compare_tools(&fixture, &s5cmd, run_options, selection, delay).await;
        let stopped = fixture.stop().await;
        lines.extend(measured?);
        stopped?;
    }
    Ok(lines)
}

async fn compare_tools(
    fixture: &Fixture,
    s5cmd: &Copier,
    run_options: RunOptions,
    selection: &Selection,
    delay: u64,
) -> Result<Vec<ReportLine>> {
    let files = run_options.files.unwrap_or(DEFAULT_FILES);
    let large_bytes = usize::try_from(run_options.size.unwrap_or(DEFAULT_LARGE_MIB) << 20)?;
    let rounds = run_options.rounds;
    let mut comparison = Comparison {
        fixture,
        selection,
        order: [s5cmd, &Copier::Arustio],
        store: processes::bucket(fixture.endpoint(), BUCKET)?,
    };
    let mut lines = Vec::new();
    if selection.includes("small") {
        lines.extend(comparison.small_files(files, rounds).await?);
    }
    if selection.includes("count") {
        lines.push(comparison.large_tree(files, rounds).await?);
    }
    if selection.includes("large") {
        lines.extend(comparison.large_file(large_bytes, rounds).await?);
    }
    for line in &mut lines {
        line.params["store_delay_ms"] = delay.into();
    }
    Ok(lines)
}

fn with_threshold(line: ReportLine) -> ReportLine {
    line.with_threshold(1.0, 1.0)
}

/// The tools under comparison and the store that they share. Each tool uses its name as its key
/// prefix.
struct Comparison<'a> {
    fixture: &'a Fixture,
    selection: &'a Selection,
    /// The order in which the tools run. It rotates each round, because the first tool gets an idle
    /// disk but cold store caches.
    order: [&'a Copier; 2],
    store: AmazonS3,
}

impl Comparison<'_> {
    async fn small_files(&mut self, files: u64, rounds: usize) -> Result<Vec<ReportLine>> {
        let tree = self.fixture.path("tree");
        let mut rng = SmallRng::seed_from_u64(46);
        for first in (0..files).step_by(FILES_PER_DIR as usize) {
            let dir = tree.join(format!("from-{first:06}"));
            tree::generate(&dir, FILES_PER_DIR.min(files - first), FILE_SIZES, &mut rng)?;
        }
        let [mut up, mut cold, mut warm]: [Times; 3] = Default::default();
        let [mut renamed, mut removed]: [RemovalTimes; 2] = Default::default();
        for _ in 0..rounds {
            self.upload(&tree, &mut up).await?;
            self.download(&tree, FILL_CACHE, &[], &mut warm).await?;
            self.download(&tree, EMPTY_CACHE, &[], &mut cold).await?;
            self.rename(files, &mut renamed).await?;
            self.remove(RENAMED_SUFFIX, &mut removed).await?;
            self.order.rotate_right(1);
        }
        let params = json!({"files": files});
        Ok(vec![
            with_threshold(up.line("upload", &params)?),
            with_threshold(cold.line("download, cold", &params)?),
            with_threshold(warm.line("download, cached", &params)?),
            renamed.returned.line("rename", &params)?,
            renamed
                .finished
                .line("rename, until all objects moved", &params)?,
            with_threshold(removed.returned.line("remove", &params)?),
            removed
                .finished
                .line("remove, until all objects deleted", &params)?,
        ])
    }

    async fn large_tree(&mut self, copied_files: u64, rounds: usize) -> Result<ReportLine> {
        let files = copied_files * 46 / 3;
        let directories = copied_files * 2;
        self.fixture
            .plain(
                "fill",
                &["many", &files.to_string(), &directories.to_string()],
            )
            .await?;
        let mut times = Times::default();
        for _ in 0..rounds {
            self.count(files, &mut times).await?;
            self.order.rotate_right(1);
        }
        let params = json!({"files": files, "directories": directories});
        times.line("count, cold", &params).map(with_threshold)
    }

    async fn large_file(&mut self, bytes: usize, rounds: usize) -> Result<Vec<ReportLine>> {
        let file = self.fixture.path("file");
        tree::generate(&file, 1, bytes..=bytes, &mut SmallRng::seed_from_u64(46))?;
        let [mut up, mut cold, mut warm, mut uncached]: [Times; 4] = Default::default();
        for _ in 0..rounds {
            self.upload(&file, &mut up).await?;
            self.download(&file, FILL_CACHE, &[], &mut warm).await?;
            self.download(&file, EMPTY_CACHE, &[], &mut cold).await?;
            self.download(&file, EMPTY_CACHE, &["--no-cache"], &mut uncached)
                .await?;
            self.remove("", &mut RemovalTimes::default()).await?;
            self.order.rotate_right(1);
        }
        let params = json!({"files": 1, "size": bytes});
        Ok(vec![
            with_threshold(up.line("upload", &params)?),
            // This run also fills the cache, so the threshold applies to `--no-cache` instead.
            cold.line("download, cold", &params)?,
            with_threshold(warm.line("download, cached", &params)?),
            with_threshold(uncached.line("download, --no-cache", &params)?),
        ])
    }

    fn all(&self) -> impl Iterator<Item = &Copier> {
        self.order.iter().copied()
    }

    /// Waits for an idle machine, and starts a measurement.
    async fn start(&self) -> Result<Start> {
        self.selection.wait_until_idle().await?;
        Ok(Start {
            store: self.fixture.traffic_if_counted().await?,
            time: Instant::now(),
        })
    }

    async fn finish(&self, start: Start) -> Result<Run> {
        Ok(Run {
            seconds: start.time.elapsed().as_secs_f64(),
            store: self.fixture.traffic_since(start.store).await?,
        })
    }

    async fn upload(&self, source: &Path, times: &mut Times) -> Result<()> {
        let from = source.to_str().context("the directory path is not UTF-8")?;
        for copier in self.all() {
            let key = copier.name();
            let started = self.start().await?;
            copier.run(self.fixture, Job::Upload { from, key }).await?;
            times.add(copier, self.finish(started).await?);
        }
        Ok(())
    }

    /// Times how long each tool takes to download the tree, and checks that the downloaded files
    /// equal those in `source`. `prepare` is a CLI command that runs first, to load or empty
    /// Arustio's cache.
    async fn download(
        &self,
        source: &Path,
        prepare: &[&str],
        options: &[&str],
        times: &mut Times,
    ) -> Result<()> {
        let ours = format!("/data/{}", Copier::Arustio.name());
        self.fixture
            .cli()
            .run(&[prepare, &[&ours]].concat())
            .await?;
        let download_dir = self.fixture.path("back");
        let to = download_dir
            .to_str()
            .context("the directory path is not UTF-8")?;
        for copier in self.all() {
            let key = copier.name();
            let started = self.start().await?;
            copier
                .run(self.fixture, Job::Download { key, to, options })
                .await?;
            times.add(copier, self.finish(started).await?);
            let mut diff = Command::new("diff");
            let same = diff
                .args(["-r", "-q"])
                .arg(source)
                .arg(&download_dir)
                .output()
                .await?;
            let differs = String::from_utf8_lossy(&same.stdout);
            ensure!(
                same.status.success(),
                "the download by {key} differs from the source: {differs}"
            );
            std::fs::remove_dir_all(&download_dir)?;
        }
        Ok(())
    }

    async fn rename(&self, files: u64, times: &mut RemovalTimes) -> Result<()> {
        for copier in self.all() {
            let key = copier.name();
            let to = &format!("{key}{RENAMED_SUFFIX}");
            self.run_until_empty(copier, key, Job::Rename { key, to }, times)
                .await?;
            let moved: Vec<_> = self
                .store
                .list(Some(&to.as_str().into()))
                .try_collect()
                .await?;
            ensure!(
                moved.len() as u64 == files,
                "{key} moved the wrong number of files: {}",
                moved.len()
            );
        }
        Ok(())
    }

    async fn remove(&self, suffix: &str, times: &mut RemovalTimes) -> Result<()> {
        for copier in self.all() {
            let key = &format!("{}{suffix}", copier.name());
            self.run_until_empty(copier, key, Job::Remove { key }, times)
                .await?;
        }
        Ok(())
    }

    /// Runs a job that removes everything under `key`, then waits until the store has no objects
    /// there. Records both durations.
    async fn run_until_empty(
        &self,
        copier: &Copier,
        key: &str,
        job: Job<'_>,
        times: &mut RemovalTimes,
    ) -> Result<()> {
        let started = self.start().await?;
        copier.run(self.fixture, job).await?;
        times.returned.add(copier, self.finish(started).await?);
        let key = key.into();
        let mut probes = 1;
        let emptied = async {
            while self
                .store
                .list(Some(&key))
                .next()
                .await
                .transpose()?
                .is_some()
            {
                probes += 1;
                sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        let emptied = timeout(COMPLETION_TIMEOUT, emptied).await;
        emptied
            .with_context(|| format!("{key} still has objects after {COMPLETION_TIMEOUT:?}"))??;
        let mut run = self.finish(started).await?;
        if let Some(store) = &mut run.store {
            store.requests = store.requests.saturating_sub(probes);
        }
        times.finished.add(copier, run);
        Ok(())
    }

    async fn count(&self, files: u64, times: &mut Times) -> Result<()> {
        self.fixture.remount().await?;
        for copier in self.all() {
            let started = self.start().await?;
            let counted = copier.count(self.fixture, "many").await?;
            times.add(copier, self.finish(started).await?);
            ensure!(
                counted == files,
                "{} returned the wrong file count: {counted}",
                copier.name()
            );
        }
        Ok(())
    }
}

/// Two durations of a rename or delete job, in seconds: until the command returned, and until the
/// store had no objects left under the original key prefix.
#[derive(Debug, Default)]
struct RemovalTimes {
    returned: Times,
    finished: Times,
}

/// The time and the store's counters when a job started.
#[derive(Debug, Clone, Copy)]
struct Start {
    time: Instant,
    store: Option<StoreTraffic>,
}

/// One run of a job by one tool.
#[derive(Debug, Clone, Copy)]
struct Run {
    seconds: f64,
    store: Option<StoreTraffic>,
}

/// The runs of one job, such as an upload, with one for each tool and round.
#[derive(Debug, Default)]
struct Times {
    ours: Vec<Run>,
    s5cmd: Vec<Run>,
}

impl Times {
    fn add(&mut self, copier: &Copier, run: Run) {
        match copier {
            Copier::Arustio => self.ours.push(run),
            Copier::S5cmd(_) => self.s5cmd.push(run),
        }
    }

    /// Returns Arustio's result, with s5cmd as the baseline and the store traffic of the last round.
    fn line(&self, workload: &'static str, params: &Value) -> Result<ReportLine> {
        let seconds = |runs: &[Run]| runs.iter().map(|run| run.seconds).collect::<Vec<_>>();
        let store = |runs: &[Run]| runs.last().and_then(|run| run.store);
        let ours = seconds(&self.ours);
        let baselines = seconds(&self.s5cmd);
        let ratios = baselines.iter().zip(&ours);
        let ratios: Vec<f64> = ratios.map(|(baseline, ours)| baseline / ours).collect();
        let mut line = ReportLine::new(
            Benchmark::Trees,
            workload,
            params.clone(),
            median(&ours)?,
            "s",
        )
        .with_baseline("s5cmd", &baselines, &ratios)?;
        line.store = store(&self.ours);
        let rate = median(&baselines)?;
        line.peers = vec![json!({"name": "s5cmd", "rate": rate, "store": store(&self.s5cmd)})];
        Ok(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s5cmd_is_the_baseline_and_less_time_is_better() {
        let runs = |seconds: [f64; 3]| {
            seconds
                .map(|seconds| Run {
                    seconds,
                    store: None,
                })
                .to_vec()
        };
        let times = Times {
            ours: runs([2.0, 2.0, 2.0]),
            s5cmd: runs([3.0, 1.0, 9.0]),
        };
        let line = times.line("upload", &Value::Null).unwrap();
        assert_eq!(line.baseline, json!({"name": "s5cmd", "rate": 3.0}));
        assert_eq!(line.ratio, Some(1.5));
    }
}
