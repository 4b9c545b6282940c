//! The `workloads` benchmark: real applications on a mount of a high-latency store, compared with a
//! local disk, rclone and s3fs.
//!
//! Each read workload runs three times per file system and round; see [`Phase`]. The thresholds compare
//! Arustio with the local disk and bound its store traffic. rclone and s3fs are only reported.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{self, StoreLink};
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectStoreExt;
use object_store::aws::AmazonS3;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::fixture::{BUCKET, Fixture};
use crate::idle::drop_page_cache;
use crate::mounter::{Host, Mounter};
use crate::report::{ReportLine, StoreTraffic, median};
use crate::workload::{Input, Workload};

const LOCAL_DISK: &str = "local disk";
/// The name of the file that the checkpoint workload writes.
const CHECKPOINT: &str = "step.safetensors";

const STORE_DELAY_MS: u64 = 30;
const STORE_BYTES_PER_SECOND: u64 = 90_000_000;
const MODEL_MIB: u64 = 512;
const EPOCH_FILES: u64 = 2_000;

/// The minimum speed of a read workload relative to the local disk. It applies to the run on a
/// simulated second host, when the data is already in the shared cache.
const MIN_SECOND_HOST_RATIO: f64 = 0.5;
/// The maximum read amplification of the query workload when all caches are empty: the bytes
/// fetched from the store divided by the bytes that the query needs.
const MAX_QUERY_AMPLIFICATION: f64 = 1.5;

/// How long a saved checkpoint may take to appear in the store.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The size in bytes of the ranges in which an uploaded model checkpoint is read back for
/// verification. They are read in parallel, because each connection is throttled.
const VERIFY_RANGE_BYTES: u64 = 8 << 20;
const VERIFY_CONCURRENCY: usize = 16;

/// The state of the caches when a run starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// A new mount, no cached blocks or metadata, and an empty page cache.
    Cold,
    /// A run on a simulated second host, with a new mount and an empty page cache. The shared cache
    /// still holds the data that the cold run read.
    SecondHost,
    /// A repeat of the run on the simulated second host, with the same mount and a warm page cache.
    Repeated,
}

impl Phase {
    const ALL: [Self; 3] = [Self::Cold, Self::SecondHost, Self::Repeated];

    fn name(self) -> &'static str {
        match self {
            Self::Cold => "cold",
            Self::SecondHost => "second host",
            Self::Repeated => "repeated",
        }
    }

    /// Returns the phases in which `workload` runs. A write does not depend on the caches.
    fn of(workload: Workload) -> &'static [Self] {
        if workload == Workload::Checkpoint {
            &[Self::Cold]
        } else {
            &Self::ALL
        }
    }
}

/// One run of a workload.
#[derive(Debug, Clone, Copy)]
struct Run {
    seconds: f64,
    store: StoreTraffic,
}

/// The runs of one workload by phase and file system, one per round.
type Runs = BTreeMap<(Phase, &'static str), Vec<Run>>;

/// Runs the selected application workloads and returns their results as report lines.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "run this benchmark as root: it drops the page cache"
    );
    selection.check(&Workload::ALL.map(Workload::name))?;
    let mut mounters = selection.peers()?;
    mounters.push(Mounter::Arustio);
    let link = StoreLink {
        delay: Duration::from_millis(options.store_delay.unwrap_or(STORE_DELAY_MS)),
        bytes_per_second: STORE_BYTES_PER_SECOND.try_into().ok(),
    };
    // The cache is emptied after each workload, so it has to hold the largest one. Both tiers have
    // at least 1 GiB to spare.
    let model_mib = options.size.unwrap_or(MODEL_MIB);
    let input_mib = model_mib.max(options.files.unwrap_or(EPOCH_FILES) / 10);
    let memory = format!("{}MiB", 2 * input_mib + 1024);
    let disk = format!("{}MiB", 8 * input_mib + 1024);
    let settings = [
        ("ARUSTIO_BLOCK__MEMORY__CAPACITY", memory.as_str()),
        ("ARUSTIO_BLOCK__DISK__CAPACITY", disk.as_str()),
    ];
    let fixture = Fixture::with_link(bin_dir, &settings, link).await?;
    let runner = Runner {
        store: processes::bucket(fixture.endpoint(), BUCKET)?,
        fixture: &fixture,
        selection,
        mounters,
    };
    let measured = runner.run_all(options).await;
    let stopped = fixture.stop().await;
    let mut lines = measured?;
    stopped?;
    for line in &mut lines {
        line.params["store_delay_ms"] = json!(link.delay.as_millis());
    }
    Ok(lines)
}

struct Runner<'a> {
    fixture: &'a Fixture,
    store: AmazonS3,
    selection: &'a Selection,
    mounters: Vec<Mounter>,
}

impl Runner<'_> {
    async fn run_all(&self, options: RunOptions) -> Result<Vec<ReportLine>> {
        let root = self.selection.input_root(self.fixture)?;
        let mut all_lines = Vec::new();
        for workload in Workload::ALL {
            if !self.selection.includes(workload.name()) {
                continue;
            }
            let amount = match workload {
                Workload::Epoch => options.files.unwrap_or(EPOCH_FILES),
                _ => options.size.unwrap_or(MODEL_MIB),
            };
            let input = Input::prepare(workload, &root, amount).await?;
            let runs = self.run_rounds(&input, options.rounds).await;
            let runs = runs.context(workload.name())?;
            all_lines.extend(lines(workload, input.manifest.needed_bytes, &runs)?);
        }
        Ok(all_lines)
    }

    async fn run_rounds(&self, input: &Input, rounds: usize) -> Result<Runs> {
        if input.workload != Workload::Checkpoint {
            let from = input.directory();
            let to = format!("/data/{}", input.name);
            let from = from.to_str().context("the input path is not UTF-8")?;
            let copy = ["fs", "copy-from-local", "-r", from, &to];
            self.fixture.cli().run(&copy).await?;
            self.reset(input).await?;
        }
        let mut runs = Runs::new();
        for _ in 0..rounds {
            for mounter in &self.mounters {
                let done = self.run_mounted(input, mounter, &mut runs).await;
                done.context(mounter.name())?;
                self.reset(input).await?;
            }
            self.run_local(input, &mut runs).await.context(LOCAL_DISK)?;
        }
        Ok(runs)
    }

    /// Drops Arustio's cached blocks and metadata, and deletes the checkpoints from the store.
    async fn reset(&self, input: &Input) -> Result<()> {
        self.fixture.cli().run(&["fs", "free", "/data"]).await?;
        if input.workload == Workload::Checkpoint {
            self.store.delete(&CHECKPOINT.into()).await?;
        }
        self.fixture.remount().await
    }

    async fn run_mounted(&self, input: &Input, mounter: &Mounter, runs: &mut Runs) -> Result<()> {
        let hosts: [(Host, &[Phase]); 2] = [
            (Host::BlockNode, &[Phase::Cold]),
            (Host::Remote, &[Phase::SecondHost, Phase::Repeated]),
        ];
        self.selection.wait_until_idle().await?;
        for (host, phases) in hosts {
            if !Phase::of(input.workload).contains(&phases[0]) {
                continue;
            }
            let mounted = mounter.mount(self.fixture, host).await?;
            for &phase in phases {
                let run = self.run_once(input, mounter, &mounted.dir, phase).await;
                let run = run.context(phase.name())?;
                let workload = input.workload.name();
                let name = mounter.name();
                let Run { seconds, store } = run;
                eprintln!(
                    "{workload}, {}, {name}: {seconds:.3} s, {store}",
                    phase.name()
                );
                runs.entry((phase, mounter.name())).or_default().push(run);
            }
            mounted.unmount().await?;
        }
        Ok(())
    }

    async fn run_once(
        &self,
        input: &Input,
        mounter: &Mounter,
        root: &Path,
        phase: Phase,
    ) -> Result<Run> {
        if phase != Phase::Repeated {
            drop_page_cache()?;
        }
        let writes = input.workload == Workload::Checkpoint;
        let mut before = self.fixture.store_traffic().await?;
        let seconds = if writes {
            let seconds = input.save_to(&root.join(CHECKPOINT)).await?;
            let saved = Instant::now();
            let uploaded = self
                .fixture
                .store_traffic()
                .await?
                .since(before)
                .bytes_written;
            before.requests += self.wait_for_checkpoint().await?;
            if mounter.uploads_at_close() {
                ensure!(
                    uploaded >= input.manifest.needed_bytes,
                    "the save returned after uploading only {uploaded} bytes"
                );
                seconds
            } else {
                seconds + saved.elapsed().as_secs_f64()
            }
        } else {
            input.read_from(root).await?
        };
        // Read-ahead that is still in flight counts toward this run.
        self.selection.wait_until_idle().await?;
        let store = self.fixture.store_traffic().await?.since(before);
        if writes {
            self.verify_checkpoint(input).await?;
        } else if phase == Phase::Cold {
            let fetched = store.bytes_read;
            let needed = input.manifest.needed_bytes;
            ensure!(
                fetched >= needed,
                "the run was not cold: it fetched {fetched} of {needed} bytes"
            );
        }
        Ok(Run { seconds, store })
    }

    /// Polls the store until the saved model checkpoint appears under its final key. Returns the
    /// number of `HEAD` requests sent.
    ///
    /// The wait is needed because the safetensors library saves to a temporary file and renames it,
    /// and Arustio moves the object in the store only after `rename` has returned.
    async fn wait_for_checkpoint(&self) -> Result<u64> {
        let key = CHECKPOINT.into();
        let started = Instant::now();
        let mut probes = 0;
        loop {
            probes += 1;
            match self.store.head(&key).await {
                Ok(_) => return Ok(probes),
                Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            ensure!(
                started.elapsed() < UPLOAD_TIMEOUT,
                "{key} was saved but is not in the store after {UPLOAD_TIMEOUT:?}"
            );
            sleep(UPLOAD_POLL_INTERVAL).await;
        }
    }

    /// Compares the stored checkpoint with the reference file.
    async fn verify_checkpoint(&self, input: &Input) -> Result<()> {
        let key = &CHECKPOINT.into();
        let mut reference = std::fs::File::open(input.reference_checkpoint())?;
        let size = reference.metadata()?.len();
        let stored = self.store.head(key).await?.size;
        ensure!(stored == size, "{key} has {stored} bytes instead of {size}");
        let starts = (0..size).step_by(VERIFY_RANGE_BYTES as usize);
        let mut ranges = futures::stream::iter(starts)
            .map(|start| start..size.min(start + VERIFY_RANGE_BYTES))
            .map(|range| self.store.get_range(key, range))
            .buffered(VERIFY_CONCURRENCY);
        let mut expected = Vec::new();
        while let Some(actual) = ranges.try_next().await? {
            expected.resize(actual.len(), 0);
            reference.read_exact(&mut expected)?;
            ensure!(actual == expected, "{key} has the wrong content");
        }
        Ok(())
    }

    async fn run_local(&self, input: &Input, runs: &mut Runs) -> Result<()> {
        for &phase in Phase::of(input.workload) {
            self.selection.wait_until_idle().await?;
            if phase != Phase::Repeated {
                drop_page_cache()?;
            }
            let seconds = if input.workload == Workload::Checkpoint {
                let target = input.root.join(CHECKPOINT);
                let seconds = input.save_to(&target).await?;
                std::fs::remove_file(&target)?;
                seconds
            } else {
                input.read_from(&input.root).await?
            };
            let store = StoreTraffic::default();
            let rounds = runs.entry((phase, LOCAL_DISK)).or_default();
            rounds.push(Run { seconds, store });
        }
        Ok(())
    }
}

/// Returns a workload's report lines, one per cache state (`Phase`). The query workload gets extra
/// lines that compare its store traffic with the allowed maximum. `needed_bytes` is the number of
/// bytes that one run has to read or write.
fn lines(workload: Workload, needed_bytes: u64, runs: &Runs) -> Result<Vec<ReportLine>> {
    let ours = |phase| &runs[&(phase, Mounter::Arustio.name())];
    let params = |phase: &str| json!({"phase": phase, "needed_bytes": needed_bytes});
    let mut lines = Vec::new();
    for &phase in Phase::of(workload) {
        let times = seconds(ours(phase));
        let local = seconds(&runs[&(phase, LOCAL_DISK)]);
        let ratios: Vec<_> = local.iter().zip(&times).map(|(a, b)| a / b).collect();
        let params = params(phase.name());
        let mut line = ReportLine::new(
            Benchmark::Workloads,
            workload.name(),
            params,
            median(&times)?,
            "s",
        )
        .with_baseline(LOCAL_DISK, &local, &ratios)?;
        if phase == Phase::SecondHost {
            line = line.with_threshold(MIN_SECOND_HOST_RATIO, 1.0);
        }
        line.store = Some(max_traffic(ours(phase)));
        line.peers = peers(phase, runs)?;
        lines.push(line);
    }
    if workload != Workload::Query {
        return Ok(lines);
    }

    let fetched = max_traffic(ours(Phase::Cold)).bytes_read as f64;
    let allowed = MAX_QUERY_AMPLIFICATION * needed_bytes as f64;
    let line = ReportLine::new(
        Benchmark::Workloads,
        "query, bytes fetched",
        params("cold"),
        fetched,
        "B",
    );
    let line = line.with_baseline("budget", &[allowed], &[allowed / fetched])?;
    lines.push(line.with_threshold(1.0, MAX_QUERY_AMPLIFICATION));

    // The second host counts too: in the repeated run, the page cache can hide a gap in the shared cache.
    for phase in [Phase::SecondHost, Phase::Repeated] {
        let requests = max_traffic(ours(phase)).requests as f64;
        let params = params(phase.name());
        let line = ReportLine::new(
            Benchmark::Workloads,
            "query, store requests",
            params,
            requests,
            "requests",
        );
        let line = line.with_baseline("budget", &[0.0], &[1.0 / (1.0 + requests)])?;
        lines.push(line.with_threshold(1.0, 1.0));
    }
    Ok(lines)
}

/// Returns the results of rclone and s3fs in one phase.
fn peers(phase: Phase, runs: &Runs) -> Result<Vec<Value>> {
    let mut peers = Vec::new();
    for (&(of_phase, name), runs) in runs {
        if of_phase == phase && name != LOCAL_DISK && name != Mounter::Arustio.name() {
            let rate = median(&seconds(runs))?;
            peers.push(json!({"name": name, "rate": rate, "store": max_traffic(runs)}));
        }
    }
    Ok(peers)
}

fn seconds(runs: &[Run]) -> Vec<f64> {
    runs.iter().map(|run| run.seconds).collect()
}

/// Returns the highest value of each store traffic counter (requests and bytes) among `runs`.
fn max_traffic(runs: &[Run]) -> StoreTraffic {
    let max = |counter: fn(&Run) -> u64| runs.iter().map(counter).max().unwrap_or(0);
    StoreTraffic {
        requests: max(|run| run.store.requests),
        bytes_read: max(|run| run.store.bytes_read),
        bytes_written: max(|run| run.store.bytes_written),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEEDED_BYTES: u64 = 1_000;

    /// Returns the names of the report lines that fail after `change` has modified Arustio's runs
    /// in `phase`. Before the change, the three rounds of made-up results exactly meet every
    /// threshold.
    fn failures(workload: Workload, phase: Phase, change: fn(&mut [Run])) -> Vec<&'static str> {
        let run = |seconds, requests, bytes_read| Run {
            seconds,
            store: StoreTraffic {
                requests,
                bytes_read,
                bytes_written: 0,
            },
        };
        let ours = [run(9.0, 10, 1_500), run(2.0, 0, 0), run(9.0, 0, 0)];
        let mut runs = Runs::new();
        for (phase, ours) in Phase::ALL.into_iter().zip(ours) {
            runs.insert((phase, "arustio"), vec![ours; 3]);
            runs.insert((phase, LOCAL_DISK), vec![run(1.0, 0, 0); 3]);
        }
        change(runs.get_mut(&(phase, "arustio")).unwrap());
        let lines = lines(workload, NEEDED_BYTES, &runs).unwrap();
        let failed = lines.iter().filter(|line| line.failed());
        failed.map(|line| line.workload).collect()
    }

    #[test]
    fn results_at_the_thresholds_pass() {
        for workload in Workload::ALL {
            assert!(failures(workload, Phase::Cold, |_| {}).is_empty());
        }
    }

    #[test]
    fn a_slow_second_host_fails_only_read_workloads() {
        let slow = |runs: &mut [Run]| runs.iter_mut().for_each(|run| run.seconds = 2.1);
        let failed = Workload::ALL.map(|workload| failures(workload, Phase::SecondHost, slow));
        assert_eq!(failed.concat(), ["model", "query", "epoch", "records"]);
    }

    #[test]
    fn the_cold_query_fails_if_any_round_fetches_too_much() {
        let failed = failures(Workload::Query, Phase::Cold, |runs| {
            runs[1].store.bytes_read += 1;
        });
        assert_eq!(failed, ["query, bytes fetched"]);
    }

    #[test]
    fn a_warm_query_fails_if_any_round_sends_a_store_request() {
        for phase in [Phase::SecondHost, Phase::Repeated] {
            let failed = failures(Workload::Query, phase, |runs| runs[1].store.requests = 1);
            assert_eq!(failed, ["query, store requests"]);
        }
    }
}
