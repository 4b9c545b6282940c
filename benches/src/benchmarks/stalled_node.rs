//! The stalled node benchmark: one of three block nodes stops responding but keeps its connections
//! open.
//!
//! An open-loop client sends small random reads of a file with two replicas, at half the peak rate
//! of the nodes. Midway, one node receives SIGSTOP. This is the worst kind of slowness, because its
//! sockets still accept data. The first second after the stop is excluded. The p99 latency of each
//! later second is compared with that of the healthy seconds before the stop, in the same run. Only
//! block nodes are stopped, never the metadata server.
//!
//! No node is declared down during a run, so the benchmark measures the clients' own failure
//! detection.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use arustio_testkit::cluster::{ClusterShape, LocalCluster};
use arustio_testkit::processes::{
    self, ACCESS_KEY, ArustioCommand, Process, SECRET_KEY, StoreLink,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::RunOptions;
use super::transfer::number;
use crate::catalog::Benchmark;
use crate::fixture::{BUCKET, tools_dir};
use crate::report::{ReportLine, median};
use crate::service::Service;

/// The number of block nodes.
const NODES: usize = 3;
const REPLICAS: &str = "2";
/// The size of the file in bytes. Two replicas fit in the memory of three nodes.
const FILE_BYTES: u64 = 96 << 20;
const PATH: &str = "/data/warm";
const REQUEST_BYTES: u64 = 4 << 10;
/// The duration of a run, in seconds.
const RUN_SECONDS: u64 = 12;
const STOP_AFTER: Duration = Duration::from_secs(6);
/// The length in seconds of the two periods whose read latencies are compared, one before and one
/// after a block node is paused. Neither period includes the first second of the run or of the
/// pause.
const COMPARED_SECONDS: usize = 4;
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum ratio of the p99 read latency after a block node is paused to that before the pause.
const MAX_SLOWDOWN: f64 = 3.0;

struct Nodes {
    cluster: LocalCluster,
    cli: ArustioCommand,
    s3: Process,
    /// The processes' temporary directory. It is declared last, so that it is deleted after the
    /// processes that write to it are dropped.
    temp_dir: tempfile::TempDir,
}

/// The result of one run in which a block node is paused. It has the worst per-second p99 read
/// latency before and after the pause, in microseconds, and the number of hedged reads.
struct StallResult {
    healthy: f64,
    after: f64,
    hedges: f64,
    /// The p99 latency of each second of the run, in microseconds.
    seconds: Vec<f64>,
}

/// Pauses a different block node in each round while a client reads, and reports the p99 read
/// latency of the worst round.
pub(crate) async fn measure(bin_dir: &Path, options: RunOptions) -> Result<Vec<ReportLine>> {
    let mut nodes = Nodes::start(bin_dir).await?;
    let mut baselines = vec![];
    let mut after = vec![];
    let mut ratios = vec![];
    let mut rates = vec![];
    let mut hedges = vec![];
    let mut last = vec![];
    for round in 0..options.rounds {
        let rate = nodes.peak_rate().await? / 2.0;
        let node = format!("block-{}", round % NODES + 1);
        let output = nodes.run_with_stopped_node(&node, rate as u64).await?;
        let baseline = MAX_SLOWDOWN * output.healthy;
        baselines.push(baseline);
        after.push(output.after);
        ratios.push(baseline / output.after);
        rates.push(rate);
        hedges.push(output.hedges);
        last = output.seconds;
    }
    nodes.stop().await?;
    let params = json!({
        "request": REQUEST_BYTES,
        "in_flight": 32,
        "nodes": NODES,
        "replicas": 2,
        "rate": median(&rates)?,
        "healthy_us": median(&baselines)? / MAX_SLOWDOWN,
        "hedges": median(&hedges)?,
        "last_run_us": last,
    });
    // Report the worst round instead of the median, as the leader failover benchmark does.
    let worst = (0..ratios.len()).min_by(|a, b| ratios[*a].total_cmp(&ratios[*b]));
    let worst = worst.context("no round was measured")?;
    let line = ReportLine::new(
        Benchmark::StalledNode,
        "p99 read latency",
        params,
        after[worst],
        "us",
    );
    let baseline = [baselines[worst]];
    let line = line.with_baseline("3 x the healthy p99", &baseline, &[ratios[worst]])?;
    Ok(vec![line.with_threshold(1.0, 1.0)])
}

impl Nodes {
    async fn start(bin_dir: &Path) -> Result<Self> {
        let temp_dir = tempfile::Builder::new()
            .prefix("arustio-bench-stop-")
            .tempdir()?;
        let (s3, counted) =
            processes::start_builtin_s3(&tools_dir()?, BUCKET, StoreLink::default()).await?;
        let dir = temp_dir.path().join("cluster");
        let program = bin_dir.join("arustio-server");
        let shape = ClusterShape {
            metadata: 1,
            block: NODES,
            namespaces: false,
        };
        let cluster = LocalCluster::up(&dir, &program, shape).await?;
        let servers = cluster.plan().metadata().join(",");
        let nodes = Self {
            cluster: cluster.stop_on_drop(),
            cli: ArustioCommand::new(bin_dir, &servers, temp_dir.path()),
            s3,
            temp_dir,
        };
        nodes.prepare(&counted.endpoint).await?;
        Ok(nodes)
    }

    /// Uploads the test file, mounts its bucket, and loads each block into two nodes.
    async fn prepare(&self, endpoint: &str) -> Result<()> {
        let settings = self.temp_dir.path().join("config").join("arustio");
        std::fs::create_dir_all(&settings)?;
        let read = format!("[read]\nreplicas = {REPLICAS}\n");
        std::fs::write(settings.join("config.toml"), read)?;
        let put = Command::new(std::env::current_exe()?)
            .args([
                "plain",
                "put",
                endpoint,
                BUCKET,
                "warm",
                &FILE_BYTES.to_string(),
            ])
            .kill_on_drop(true)
            .output()
            .await?;
        ensure!(put.status.success(), "failed to upload the test file");
        let options = [
            format!("access_key_id={ACCESS_KEY}"),
            format!("secret_access_key={SECRET_KEY}"),
            format!("endpoint={endpoint}"),
        ];
        let mut mount = vec!["fs", "mount"];
        for option in &options {
            mount.extend(["-o", option]);
        }
        let uri = format!("s3://{BUCKET}");
        mount.extend(["/data", &uri]);
        self.cli.run(&mount).await?;
        self.wait_for_nodes().await?;
        let load = ["fs", "load", "--wait", "--replicas", REPLICAS, PATH];
        self.cli
            .run(&load)
            .await
            .context("failed to load all replicas")?;
        Ok(())
    }

    /// Waits until all block nodes are serving.
    async fn wait_for_nodes(&self) -> Result<()> {
        let list = ["--json", "admin", "node", "list"];
        let joined = async {
            loop {
                let listed = String::from_utf8(self.cli.output(&list).await?)?;
                if listed.matches("\"serves\"").count() >= NODES {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let joined = timeout(JOIN_TIMEOUT, joined).await;
        joined.context("timed out waiting for all block nodes to join")?
    }

    /// Returns the peak read throughput in requests per second, with each request sent as soon as
    /// the previous one completes.
    async fn peak_rate(&self) -> Result<f64> {
        let output = self.bench(&["--total", "128MiB"]).await?;
        Ok(number(&output, "rate")? / REQUEST_BYTES as f64)
    }

    async fn bench(&self, extra_args: &[&str]) -> Result<Value> {
        let read = [
            "bench",
            "read",
            "--no-local",
            "--random",
            "--request",
            "4KiB",
            "--streams",
            "32",
        ];
        let service = Service {
            cli: &self.cli,
            processes: Vec::new(),
            servers: 1,
        };
        service
            .measure(&[&read, extra_args, &[PATH]].concat())
            .await
    }

    /// Reads at `rate` requests per second, stops `node` midway, and resumes it at the end.
    async fn run_with_stopped_node(&mut self, node: &str, rate: u64) -> Result<StallResult> {
        let total = (rate * RUN_SECONDS * REQUEST_BYTES).to_string();
        let rate = rate.to_string();
        let mut cluster = LocalCluster::open(&self.cluster.plan().dir)?;
        let stop = async {
            sleep(STOP_AFTER).await;
            let at = SystemTime::now().duration_since(UNIX_EPOCH)?;
            cluster.signal(node, Signal::STOP).await?;
            Ok::<_, anyhow::Error>(at)
        };
        let bench = ["--rate", &rate, "--total", &total];
        let (output, at) = tokio::join!(self.bench(&bench), stop);
        self.cluster.signal(node, Signal::CONT).await?;
        compare(&output?, at?)
    }

    async fn stop(mut self) -> Result<()> {
        self.cluster.down().await?;
        self.s3.stop().await
    }
}

/// Extracts from the read benchmark's JSON `output` the worst per-second p99 latency before a node
/// was paused, and the worst one afterward. The first second of the pause is ignored. `stopped` is
/// the Unix time at which the pause started.
fn compare(output: &Value, stopped: Duration) -> Result<StallResult> {
    let paced = &output["params"]["paced"][0];
    let started = paced["began_unix_ms"]
        .as_u64()
        .context("the output has no start time")?;
    let seconds = paced["p99_us_by_second"]
        .as_array()
        .context("the output has no per-second latencies")?;
    let seconds: Vec<f64> = seconds.iter().filter_map(Value::as_f64).collect();
    let stopped = stopped.checked_sub(Duration::from_millis(started));
    let stopped = stopped.context("the node was stopped before the run started")?;
    let second = usize::try_from(stopped.as_secs())?;
    let slowest = |from: usize| {
        let window = seconds.get(from..from + COMPARED_SECONDS);
        let window = window
            .with_context(|| format!("a stop at {stopped:?} leaves too few seconds to compare"))?;
        Ok::<_, anyhow::Error>(window.iter().copied().fold(0.0, f64::max))
    };
    let first = second
        .checked_sub(COMPARED_SECONDS)
        .filter(|first| *first > 0);
    Ok(StallResult {
        healthy: slowest(first.context("the node was stopped too early")?)?,
        after: slowest(second + 2)?,
        hedges: output["params"]["hedges"].as_f64().unwrap_or_default(),
        seconds,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_skips_the_first_second_and_the_seconds_of_the_stop() {
        let seconds = [99, 1, 2, 1, 1, 50, 60, 4, 3, 5, 6, 99];
        let paced = json!([{"began_unix_ms": 1000, "p99_us_by_second": seconds}]);
        let output = json!({"params": {"paced": paced, "hedges": 7}});
        let stopped = compare(&output, Duration::from_millis(6500)).unwrap();
        assert_eq!((stopped.healthy, stopped.after), (2.0, 6.0));
        assert!(compare(&output, Duration::from_millis(4000)).is_err());
        assert!(compare(&output, Duration::from_millis(9500)).is_err());
    }
}
