//! The stat and create benchmarks: linearizable reads and durable writes of the namespace, compared
//! with a gRPC echo server and with etcd.
//!
//! Arustio, the echo server and etcd are measured alternately with the same clients, connections
//! and message sizes. Created entries are not deleted, because deletion would continue in the
//! background and affect the next measurement.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::append;
use crate::benchmarks::RunOptions;
use crate::catalog::Benchmark;
use crate::echo::{EchoBaseline, MessageSizes};
use crate::etcd::{Etcd, EtcdOperation};
use crate::fixture::Fixture;
use crate::load_generator::LoadShape;
use crate::metadata_group::MetadataGroup;
use crate::report::{ReportLine, median};
use crate::service::Service;

/// How long to run the disk baseline, in seconds. That baseline appends to a file and calls
/// `fdatasync` after each append.
const DISK_SECONDS: f64 = 0.5;

/// The systems that the stat and create benchmarks compare Arustio with.
struct Baselines {
    echo: EchoBaseline,
    etcd: Option<Etcd>,
    sizes: MessageSizes,
    /// The size of one Raft log entry in bytes, or `None` if the benchmark does not write.
    log_entry_bytes: Option<usize>,
}

/// The per-round results of one benchmark at one client count.
#[derive(Debug, Default)]
struct Rounds {
    ours: Vec<f64>,
    p50: Vec<f64>,
    p99: Vec<f64>,
    cpu: Vec<f64>,
    baselines: Vec<f64>,
    etcd: Vec<f64>,
    connections: u64,
    servers: usize,
    /// The disk's rate of appends with `fdatasync`, per second, in each round. Empty if the
    /// benchmark's baseline does not include the disk.
    syncs: Vec<f64>,
}

/// The operation, baselines and thresholds of a metadata benchmark.
struct BenchmarkSpec {
    benchmark: Benchmark,
    op: &'static str,
    verb: EtcdOperation,
    baseline: &'static str,
    peer: &'static str,
    /// The ratio of Arustio's result to the baseline's: `(minimum to pass, goal)`.
    baseline_thresholds: (f64, f64),
}

const STAT: BenchmarkSpec = BenchmarkSpec {
    benchmark: Benchmark::Stat,
    op: "stat",
    verb: EtcdOperation::Range,
    baseline: "gRPC echo",
    peer: "etcd range",
    baseline_thresholds: (0.6, 0.9),
};

const CREATE: BenchmarkSpec = BenchmarkSpec {
    benchmark: Benchmark::Create,
    op: "create",
    verb: EtcdOperation::Put,
    baseline: "slower of gRPC echo and fdatasync",
    peer: "etcd put",
    baseline_thresholds: (0.4, 0.7),
};

/// The ratio of Arustio's throughput to etcd's in the stat and create benchmarks: `(minimum to
/// pass, goal)`.
const ETCD_THRESHOLDS: (f64, f64) = (1.0, 1.5);

/// Measures the throughput of linearizable stats.
pub(crate) async fn stat(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let systems = Baselines {
        echo: EchoBaseline::start().await?,
        etcd: Etcd::start(&fixture.path("etcd")).await?,
        sizes: fixture.loader().await?.stat_sizes().await?,
        log_entry_bytes: None,
    };
    let mut lines = Vec::new();
    for (clients, enforce_thresholds) in [(1, false), (64, true), (256, true)] {
        let run = Run::new(fixture, options, &STAT, &systems, clients);
        lines.extend(run.measure(&fixture.service(), enforce_thresholds).await?);
    }
    lines.extend(measure_three_servers(fixture, options, &STAT, &systems, [64, 256]).await?);
    Ok(lines)
}

/// Measures the throughput of durable creates.
pub(crate) async fn create(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let (sizes, log_entry_bytes) = fixture.loader().await?.create_sizes().await?;
    let systems = Baselines {
        echo: EchoBaseline::start().await?,
        etcd: Etcd::start(&fixture.path("etcd")).await?,
        sizes,
        log_entry_bytes: Some(log_entry_bytes),
    };
    let mut lines = Vec::new();
    for clients in [16, 64, 256] {
        let run = Run::new(fixture, options, &CREATE, &systems, clients);
        lines.extend(run.measure(&fixture.service(), true).await?);
    }
    lines.extend(measure_three_servers(fixture, options, &CREATE, &systems, [64, 256]).await?);
    Ok(lines)
}

/// Runs a benchmark against three metadata servers. No thresholds apply, because the servers share
/// the CPU cores with all other processes.
async fn measure_three_servers(
    fixture: &Fixture,
    options: RunOptions,
    spec: &BenchmarkSpec,
    systems: &Baselines,
    clients: [usize; 2],
) -> Result<Vec<ReportLine>> {
    let group = MetadataGroup::start(fixture.bin_dir()).await?;
    let mut lines = Vec::new();
    for clients in clients {
        let run = Run::new(fixture, options, spec, systems, clients);
        lines.extend(run.measure(&group.service(), false).await?);
    }
    group.stop().await?;
    Ok(lines)
}

/// The configuration of one benchmark at one client count.
struct Run<'a> {
    fixture: &'a Fixture,
    options: RunOptions,
    spec: &'a BenchmarkSpec,
    systems: &'a Baselines,
    clients: usize,
}

impl<'a> Run<'a> {
    fn new(
        fixture: &'a Fixture,
        options: RunOptions,
        spec: &'a BenchmarkSpec,
        systems: &'a Baselines,
        clients: usize,
    ) -> Self {
        Self {
            fixture,
            options,
            spec,
            systems,
            clients,
        }
    }

    async fn measure(
        &self,
        service: &Service<'_>,
        enforce_thresholds: bool,
    ) -> Result<Vec<ReportLine>> {
        let mut rounds = Rounds {
            servers: service.servers,
            ..Rounds::default()
        };
        for _ in 0..self.options.rounds {
            let op = self.spec.op;
            rounds
                .measure_arustio(service, self.options, op, self.clients)
                .await?;
            let shape = LoadShape {
                clients: self.clients,
                connections: usize::try_from(rounds.connections)?,
                seconds: self.options.seconds,
            };
            rounds
                .measure_baseline(self.fixture, self.systems, &shape)
                .await?;
            if let Some(etcd) = &self.systems.etcd {
                let load = etcd.load(self.spec.verb, self.systems.sizes, &shape);
                rounds.etcd.push(number(&load.await?, "rate")?);
            }
        }
        rounds.lines(
            self.spec,
            self.systems.sizes,
            self.clients,
            enforce_thresholds,
        )
    }
}

impl Rounds {
    async fn measure_arustio(
        &mut self,
        service: &Service<'_>,
        options: RunOptions,
        op: &str,
        clients: usize,
    ) -> Result<()> {
        let clients = clients.to_string();
        let duration = format!("{}ms", options.millis());
        let command = [
            "bench",
            "meta",
            "--op",
            op,
            "--clients",
            &clients,
            "--duration",
            &duration,
            "--keep",
            "/",
        ];
        let before = service.cpu_seconds()?;
        let output = service.measure(&command).await?;
        let cpu = service.cpu_seconds()? - before;
        let rate = number(&output, "rate")?;
        self.cpu
            .push(cpu * 1e6 / (rate * number(&output, "seconds")?));
        self.ours.push(rate);
        self.p50.push(number(&output, "p50_us")?);
        self.p99.push(number(&output, "p99_us")?);
        let connections = output["params"]["connections"].as_u64();
        self.connections = connections.context("the output has no connection count")?;
        Ok(())
    }

    async fn measure_baseline(
        &mut self,
        fixture: &Fixture,
        systems: &Baselines,
        shape: &LoadShape,
    ) -> Result<()> {
        let echo = number(&systems.echo.load(systems.sizes, shape).await?, "rate")?;
        let Some(log_entry_bytes) = systems.log_entry_bytes else {
            self.baselines.push(echo);
            return Ok(());
        };
        // In the best case, one `fdatasync` covers a write from every client.
        let batch = log_entry_bytes * shape.clients;
        let syncs = append::rate(&fixture.path("append"), batch, DISK_SECONDS).await?;
        self.syncs.push(syncs);
        self.baselines.push(echo.min(syncs * shape.clients as f64));
        Ok(())
    }

    fn lines(
        &self,
        spec: &BenchmarkSpec,
        sizes: MessageSizes,
        clients: usize,
        enforce_thresholds: bool,
    ) -> Result<Vec<ReportLine>> {
        let mut params = json!({
            "clients": clients,
            "connections": self.connections,
            "servers": self.servers,
            "request_bytes": sizes.request,
            "response_bytes": sizes.response,
        });
        if !self.syncs.is_empty() {
            params["syncs_per_s"] = median(&self.syncs)?.round().into();
        }
        let mut line =
            ReportLine::new(spec.benchmark, spec.op, params, median(&self.ours)?, "op/s");
        line.p50_us = Some(median(&self.p50)?);
        line.p99_us = Some(median(&self.p99)?);
        line.cpu_us_per_op = Some(median(&self.cpu)?);
        let apply_thresholds = |line: ReportLine, (threshold, goal): (f64, f64)| {
            if enforce_thresholds {
                line.with_threshold(threshold, goal)
            } else {
                line
            }
        };
        let mut first = line.clone();
        if !self.etcd.is_empty() {
            let rate = median(&self.etcd)?;
            first.peers = vec![json!({"name": spec.peer, "rate": rate})];
        }
        let first = first.with_baseline(
            spec.baseline,
            &self.baselines,
            &self.ratios(&self.baselines),
        )?;
        let mut lines = vec![apply_thresholds(first, spec.baseline_thresholds)];
        if !self.etcd.is_empty() {
            let second = line.with_baseline(spec.peer, &self.etcd, &self.ratios(&self.etcd))?;
            lines.push(apply_thresholds(second, ETCD_THRESHOLDS));
        }
        Ok(lines)
    }

    fn ratios(&self, peers: &[f64]) -> Vec<f64> {
        let pairs = self.ours.iter().zip(peers);
        pairs.map(|(ours, other)| ours / other).collect()
    }
}

fn number(value: &Value, key: &str) -> Result<f64> {
    value[key]
        .as_f64()
        .with_context(|| format!("no {key} in {value}"))
}
