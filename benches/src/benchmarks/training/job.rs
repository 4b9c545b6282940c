//! Runs `workers.py`, and counts and prices the store requests that it causes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use arustio_testkit::s3::{S3Operation, S3Server, StatsSnapshot};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::fixture::BUCKET;
use crate::report::{ReportLine, StoreTraffic};
use crate::workload::{SCRIPT_TIMEOUT, run_python};

const SCRIPT: &str = include_str!("workers.py");
/// The price of a LIST, PUT, COPY or POST request on Amazon S3, in GET requests.
const LIST_PRICE: f64 = 12.5;
const KEYS_PER_LIST: u32 = 1000;

/// What the script measured, and the store's counters for that time.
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
    #[serde(skip)]
    store: StatsSnapshot,
}

impl JobResult {
    /// Runs `job`, which is expected to take `duration`.
    pub(super) async fn measure(store: &S3Server, job: &Value, duration: Duration) -> Result<Self> {
        store.stats().reset();
        let job = job.to_string();
        let result = run_python(SCRIPT, &[job.as_ref()], duration + SCRIPT_TIMEOUT).await?;
        Ok(Self {
            store: store.stats().snapshot(),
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

    /// Adds the rates, latencies and store requests to `line`.
    pub(super) fn describe(&self, mut line: ReportLine) -> ReportLine {
        let operations = self.store.operations.iter();
        let requests = operations.map(|(operation, stats)| (operation, stats.requests));
        let requests: BTreeMap<_, _> = requests.filter(|(_, count)| *count > 0).collect();
        line.params["files_read"] = self.files.into();
        line.params["seconds"] = self.seconds.into();
        line.params["requests"] = json!(requests);
        line.params["gets_per_file"] = json!((self.cost() * 1e3).round() / 1e3);
        if let Some(p99_us) = self.p99_us {
            line.params["p99_ms"] = json!(p99_us / 1e3);
            line.params["rates"] = json!(self.rates);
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

/// Returns the `source` of a job that reads from `store` directly.
pub(super) fn store_source(store: &S3Server) -> Value {
    json!({
        "endpoint": store.endpoint(),
        "access_key_id": ACCESS_KEY,
        "secret_access_key": SECRET_KEY,
        "root": format!("/{BUCKET}"),
    })
}

/// Returns the price of one request of a reader, in GET requests.
fn price(operation: S3Operation) -> f64 {
    let name = operation.name();
    if name.starts_with("Get") || name.starts_with("Head") {
        1.0
    } else {
        LIST_PRICE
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
