//! Runs `workers.py`, and measures the CPU time and the store requests that it causes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use arustio_testkit::s3::{S3Operation, StatsSnapshot};
use serde::Deserialize;
use serde_json::{Value, json};

use super::source::Source;
use crate::cpu::{self, CpuMeter, CpuTimes, Role};
use crate::fixture::synthetic::{DATA_SET_DIR, SyntheticFixture};
use crate::idle;
use crate::report::{LIST_PRICE, ReportLine, StoreTraffic, price};
use crate::workload::{SCRIPT_TIMEOUT, run_python};

const SCRIPT: &str = include_str!("workers.py");
const KEYS_PER_LIST: u32 = 1000;

/// What the script measured, and the CPU times and the store's counters for that time.
#[derive(Debug, Default, Deserialize)]
pub(super) struct JobResult {
    pub(super) files: u64,
    pub(super) seconds: f64,
    /// The share of the time in which a simulated accelerator computed.
    #[serde(default)]
    pub(super) utilization: f64,
    /// The files per second in each complete interval.
    #[serde(default)]
    rates: Vec<f64>,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    /// The script's CPU time without the start of the interpreter, if the job is short enough for
    /// that to matter.
    client_cpu_seconds: Option<f64>,
    /// The leader's load in the last complete interval, if the job specifies a leader.
    leader: Option<LeaderLoad>,
    #[serde(skip)]
    cpu_seconds: CpuTimes,
    #[serde(skip)]
    file_bytes: u32,
    #[serde(skip)]
    store: StatsSnapshot,
}

/// The requests and the CPU time of the metadata leader, per second.
#[derive(Debug, Clone, Copy, Deserialize)]
struct LeaderLoad {
    requests: f64,
    cpu_seconds: f64,
}

impl JobResult {
    /// Runs `job`, which is expected to take `duration`, and then closes `source`.
    pub(super) async fn measure(
        servers: &SyntheticFixture,
        source: Source,
        mut job: Value,
        duration: Duration,
    ) -> Result<Self> {
        job["source"] = source.address;
        job["file_bytes"] = servers.data_set.object_bytes.into();
        let job = job.to_string();
        let mut processes = servers.fixture.service().processes;
        if let Some(mounted) = &source.mounted {
            processes.push((Role::Mount, mounted.process_id()?));
        }
        let work = async { run_python(SCRIPT, &[job.as_ref()], duration + SCRIPT_TIMEOUT).await };
        let result = Self::observe(servers, processes, work).await?;
        if let Some(mounted) = source.mounted {
            mounted.unmount().await?;
        }
        Ok(result)
    }

    /// Runs `fs load` on the whole data set.
    pub(super) async fn measure_load(servers: &SyntheticFixture) -> Result<Self> {
        let fixture = &servers.fixture;
        let work = async {
            let start = Instant::now();
            fixture.cli().output(&["fs", "load", DATA_SET_DIR]).await?;
            anyhow::Ok(Self {
                files: servers.data_set.objects.into(),
                seconds: start.elapsed().as_secs_f64(),
                ..Self::default()
            })
        };
        Self::observe(servers, fixture.service().processes, work).await
    }

    async fn observe(
        servers: &SyntheticFixture,
        processes: Vec<(Role, u32)>,
        work: impl Future<Output = Result<Self>>,
    ) -> Result<Self> {
        servers.store.stats().reset();
        let meter = CpuMeter::start(processes)?;
        let result = work.await?;
        // Cache fills and disk writes that outlast the work are a part of its cost.
        idle::wait_for_processes(&meter).await?;
        let mut cpu_seconds = meter.seconds()?;
        if let Some(seconds) = result.client_cpu_seconds {
            cpu_seconds.insert(Role::Client, seconds);
        }
        Ok(Self {
            cpu_seconds,
            file_bytes: servers.data_set.object_bytes,
            store: servers.store.stats().snapshot(),
            ..result
        })
    }

    /// Returns the files per second over the whole run.
    pub(super) fn mean_rate(&self) -> f64 {
        self.files as f64 / self.seconds
    }

    /// Returns the files per second in the last complete interval.
    pub(super) fn final_rate(&self) -> f64 {
        self.rates.last().copied().unwrap_or(self.mean_rate())
    }

    /// Returns the price of the store requests per file, in GET requests. Having no cache costs 1.
    pub(super) fn cost(&self) -> f64 {
        let operations = self.store.operations.iter();
        let prices = operations.map(|(operation, stats)| price(*operation) * stats.requests as f64);
        prices.fold(0.0, |total, price| total + price) / self.files as f64
    }

    /// Returns the [cost](Self::cost) without the requests that list `objects` keys once.
    pub(super) fn cost_after_scan(&self, objects: u32) -> f64 {
        let lists = self.store.requests(S3Operation::ListObjectsV2);
        let scan = lists.min(objects.div_ceil(KEYS_PER_LIST).into());
        self.cost() - scan as f64 * LIST_PRICE / self.files as f64
    }

    /// Returns the leader's CPU milliseconds per second for each of `clients`, without its CPU time
    /// in the run `idle`, which had no client.
    pub(super) fn leader_millis_per_client(&self, idle: &Self, clients: u32) -> Option<f64> {
        let seconds = self.leader?.cpu_seconds - idle.leader?.cpu_seconds;
        Some(seconds.max(0.0) * 1e3 / f64::from(clients))
    }

    /// Adds the rates, latencies, CPU times, store requests and the leader's load to `line`.
    pub(super) fn describe(&self, mut line: ReportLine) -> ReportLine {
        let operations = self.store.operations.iter();
        let requests = operations.map(|(operation, stats)| (operation, stats.requests));
        let requests: BTreeMap<_, _> = requests.filter(|(_, count)| *count > 0).collect();
        line.params["files_read"] = self.files.into();
        line.params["seconds"] = self.seconds.into();
        line.params["requests"] = json!(requests);
        line.params["gets_per_file"] = json!((self.cost() * 1e3).round() / 1e3);
        line.params["round_trips"] = self.store.round_trips.into();
        line.params["peak_requests_in_flight"] = self.store.peak_in_flight.into();
        line.params["peak_bytes_in_flight"] = self.store.peak_bytes_in_flight.into();
        let files = self.files as f64;
        let gibs = files * f64::from(self.file_bytes) / f64::from(1 << 30);
        line.cpu = BTreeMap::from([
            ("ms_per_file", cpu::per(&self.cpu_seconds, files / 1e3)),
            ("s_per_gib", cpu::per(&self.cpu_seconds, gibs)),
        ]);
        if let Some(p99_us) = self.p99_us {
            line.params["p99_ms"] = json!(p99_us / 1e3);
            line.params["rates"] = json!(self.rates);
        }
        if let Some(leader) = self.leader {
            let rate = self.final_rate();
            line.params["leader_requests_per_file"] = json!(leader.requests / rate);
            line.params["leader_cpu_us_per_file"] = json!(leader.cpu_seconds * 1e6 / rate);
            line.params["leader_cpu_ms_per_second"] = json!(leader.cpu_seconds * 1e3);
        }
        line.p50_us = self.p50_us;
        line.p99_us = self.p99_us;
        line.store = Some(StoreTraffic {
            requests: self.store.total().requests,
            bytes_read: self.store.of(S3Operation::GetObject).bytes_out,
            bytes_written: self.store.total().bytes_in,
        });
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_priced_and_only_the_lists_of_one_scan_are_free() {
        let mut result = JobResult {
            files: 100,
            ..JobResult::default()
        };
        for (operation, requests) in [
            (S3Operation::HeadObject, 50),
            (S3Operation::ListObjectsV2, 8),
        ] {
            result
                .store
                .operations
                .entry(operation)
                .or_default()
                .requests = requests;
        }
        assert_eq!(result.cost(), 1.5);
        assert_eq!(result.cost_after_scan(4_000), 1.0);
        assert_eq!(result.cost_after_scan(1_000_000), 0.5);
    }
}
