//! The stat and create benchmarks: linearizable reads and durable writes of the namespace, compared
//! with etcd if it is installed.
//!
//! Arustio and etcd are measured alternately with the same clients, connections and message sizes.
//! Created entries are not deleted, because deletion would continue in the background and affect the
//! next measurement.

use anyhow::{Context, Result};
use serde_json::json;

use super::RunOptions;
use super::transfer::number;
use crate::catalog::Benchmark;
use crate::cpu::{self, CpuMeter, CpuTimes};
use crate::etcd::{Etcd, EtcdOperation, MessageSizes};
use crate::fixture::Fixture;
use crate::load_generator::LoadShape;
use crate::metadata_group::MetadataGroup;
use crate::report::{ReportLine, median, median_cpu};
use crate::service::Service;

/// An operation of Arustio, and its equivalent in etcd.
struct Comparison {
    benchmark: Benchmark,
    op: &'static str,
    verb: EtcdOperation,
    baseline: &'static str,
    sizes: MessageSizes,
    options: RunOptions,
}

/// The per-round results of one benchmark at one client count.
#[derive(Debug, Default)]
struct Rounds {
    ours: Vec<f64>,
    p50: Vec<f64>,
    p99: Vec<f64>,
    cpu: Vec<CpuTimes>,
    etcd: Vec<f64>,
    connections: u64,
}

/// Measures the throughput of linearizable stats.
pub(crate) async fn stat(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let comparison = Comparison {
        benchmark: Benchmark::Stat,
        op: "stat",
        verb: EtcdOperation::Range,
        baseline: "etcd range",
        sizes: fixture.loader().await?.stat_sizes().await?,
        options,
    };
    comparison.run(fixture, [1, 64, 256]).await
}

/// Measures the throughput of durable creates.
pub(crate) async fn create(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let comparison = Comparison {
        benchmark: Benchmark::Create,
        op: "create",
        verb: EtcdOperation::Put,
        baseline: "etcd put",
        sizes: fixture.loader().await?.create_sizes().await?,
        options,
    };
    comparison.run(fixture, [16, 64, 256]).await
}

impl Comparison {
    /// Measures one server with each of `client_counts`, and then three servers.
    async fn run(&self, fixture: &Fixture, client_counts: [usize; 3]) -> Result<Vec<ReportLine>> {
        let etcd = Etcd::start(&fixture.path("etcd")).await?;
        let etcd = etcd.as_ref();
        let mut lines = Vec::new();
        for clients in client_counts {
            let mut line = self.measure(&fixture.service(), etcd, clients).await?;
            if etcd.is_some() && clients > 1 {
                line = line.with_threshold(1.0, 1.5);
            }
            lines.push(line);
        }
        // No threshold applies, because three servers share the cores that etcd has for one member.
        let group = MetadataGroup::start(fixture.bin_dir()).await?;
        for clients in [64, 256] {
            lines.push(self.measure(&group.service(), etcd, clients).await?);
        }
        group.stop().await?;
        Ok(lines)
    }

    async fn measure(
        &self,
        service: &Service<'_>,
        etcd: Option<&Etcd>,
        clients: usize,
    ) -> Result<ReportLine> {
        let mut rounds = Rounds::default();
        for _ in 0..self.options.rounds {
            rounds
                .measure_arustio(service, self.options, self.op, clients)
                .await?;
            if let Some(etcd) = etcd {
                let shape = LoadShape {
                    clients,
                    connections: usize::try_from(rounds.connections)?,
                    seconds: self.options.seconds,
                };
                let output = etcd.load(self.verb, self.sizes, &shape).await?;
                rounds.etcd.push(number(&output, "rate")?);
            }
        }
        let params = json!({
            "clients": clients,
            "connections": rounds.connections,
            "servers": service.servers,
            "request_bytes": self.sizes.request,
            "response_bytes": self.sizes.response,
        });
        let rate = median(&rounds.ours)?;
        let mut line = ReportLine::new(self.benchmark, self.op, params, rate, "op/s");
        line.p50_us = Some(median(&rounds.p50)?);
        line.p99_us = Some(median(&rounds.p99)?);
        line.cpu.insert("us_per_op", median_cpu(&rounds.cpu)?);
        if etcd.is_none() {
            return Ok(line);
        }
        let pairs = rounds.ours.iter().zip(&rounds.etcd);
        let ratios: Vec<f64> = pairs.map(|(ours, etcd)| ours / etcd).collect();
        line.with_baseline(self.baseline, &rounds.etcd, &ratios)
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
        let meter = CpuMeter::start(service.processes.clone())?;
        let output = service.measure(&command).await?;
        let rate = number(&output, "rate")?;
        let operations = rate * number(&output, "seconds")?;
        self.cpu.push(cpu::per(&meter.seconds()?, operations / 1e6));
        self.ours.push(rate);
        self.p50.push(number(&output, "p50_us")?);
        self.p99.push(number(&output, "p99_us")?);
        let connections = output["params"]["connections"].as_u64();
        self.connections = connections.context("the output has no connection count")?;
        Ok(())
    }
}
