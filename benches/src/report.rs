//! Benchmark results: ratios to a baseline, their spread, and how they are printed.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result};
use arustio_testkit::s3::S3Operation;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::catalog::Benchmark;
use crate::cpu::CpuTimes;

/// One result of a benchmark, printed as a line of text or JSON.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ReportLine {
    /// The benchmark's name.
    benchmark: String,
    /// The name of the measured workload.
    pub(crate) workload: &'static str,
    /// The parameters of the workload.
    pub(crate) params: Value,
    /// Arustio's result in `unit`, usually the median over all rounds.
    pub(crate) rate: f64,
    /// The unit of `rate`, such as `B/s`.
    pub(crate) unit: &'static str,
    /// The median latency in microseconds, for workloads where latency matters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p50_us: Option<f64>,
    /// The p99 latency in microseconds, if it was measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p99_us: Option<f64>,
    /// The baseline's name and result, or null if there is no baseline.
    pub(crate) baseline: Value,
    /// The results of other systems that were measured in the same run.
    pub(crate) peers: Vec<Value>,
    /// Arustio's result relative to the baseline. Higher is better, and 1 equals the baseline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ratio: Option<f64>,
    /// Half the interquartile range of the per-round ratios, divided by their median.
    pub(crate) spread: f64,
    /// The CPU time of each process, by its unit: `s_per_gib`, `ms_per_file` or `us_per_op`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cpu: BTreeMap<&'static str, CpuTimes>,
    /// The minimum ratio of Arustio's result to the baseline, below which the benchmark fails.
    /// `None` if the result is only reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) threshold: Option<f64>,
    /// The target for the ratio of Arustio's result to the baseline. Missing it is not a failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) goal: Option<f64>,
    /// Whether the variation between rounds (`spread`) is above [`MAX_SPREAD`]. This is reported,
    /// but does not fail the benchmark.
    pub(crate) noisy: bool,
    /// The store traffic of one run, if it was measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) store: Option<StoreTraffic>,
}

/// Requests and body bytes, as counted by the S3 server.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct StoreTraffic {
    /// Requests of all operations.
    pub(crate) requests: u64,
    /// Bytes of `GetObject` responses.
    pub(crate) bytes_read: u64,
    /// Bytes of request bodies.
    pub(crate) bytes_written: u64,
}

impl StoreTraffic {
    /// Returns the traffic since an earlier snapshot.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(earlier.requests),
            bytes_read: self.bytes_read.saturating_sub(earlier.bytes_read),
            bytes_written: self.bytes_written.saturating_sub(earlier.bytes_written),
        }
    }
}

impl fmt::Display for StoreTraffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [read, written] =
            [self.bytes_read, self.bytes_written].map(|n| format_value(n as f64, "B"));
        write!(
            f,
            "{} requests, {read} read, {written} written",
            self.requests
        )
    }
}

/// The price of a LIST, PUT, COPY or POST request on Amazon S3, in GET requests.
pub(crate) const LIST_PRICE: f64 = 12.5;

/// Returns the price of one request on Amazon S3, in GET requests.
pub(crate) fn price(operation: S3Operation) -> f64 {
    let name = operation.name();
    if name.starts_with("Get") || name.starts_with("Head") {
        1.0
    } else if name.starts_with("Delete") || name.starts_with("Abort") {
        0.0
    } else {
        LIST_PRICE
    }
}

/// The maximum variation between rounds, measured as half the interquartile range divided by the
/// median. A result that varies more is reported as too noisy to be meaningful.
const MAX_SPREAD: f64 = 0.15;

impl ReportLine {
    /// Creates a result without a baseline or threshold.
    pub(crate) fn new(
        benchmark: Benchmark,
        workload: &'static str,
        params: Value,
        rate: f64,
        unit: &'static str,
    ) -> Self {
        Self {
            benchmark: benchmark.to_string(),
            workload,
            params,
            rate,
            unit,
            p50_us: None,
            p99_us: None,
            baseline: Value::Null,
            peers: Vec::new(),
            ratio: None,
            spread: 0.0,
            cpu: BTreeMap::new(),
            threshold: None,
            goal: None,
            noisy: false,
            store: None,
        }
    }

    /// Combines the results of one case in several `rounds` into their median rate and CPU times,
    /// with the counts of the round in the middle.
    pub(crate) fn median_of(rounds: &[Self]) -> Result<Self> {
        let rate = median(&Vec::from_iter(rounds.iter().map(|round| round.rate)))?;
        let mut by_rate = rounds.to_vec();
        by_rate.sort_by(|one, other| one.rate.total_cmp(&other.rate));
        let mut line = by_rate.swap_remove(rounds.len() / 2);
        line.rate = rate;
        for (unit, times) in &mut line.cpu {
            let all = rounds.iter().map(|round| round.cpu[unit].clone());
            *times = median_cpu(&Vec::from_iter(all))?;
        }
        Ok(line)
    }

    /// Compares this result with the baseline called `name`. `baselines` and `ratios` have one
    /// value per round.
    pub(crate) fn with_baseline(
        mut self,
        name: &str,
        baselines: &[f64],
        ratios: &[f64],
    ) -> Result<Self> {
        let baseline = median(baselines)?;
        self.baseline = json!({"name": name, "rate": baseline});
        self.ratio = Some(median(ratios)?);
        self.spread = spread(ratios)?;
        self.noisy = self.spread > MAX_SPREAD;
        Ok(self)
    }

    /// Sets the limits for this result's ratio to the baseline: the benchmark fails below
    /// `threshold`, whereas `goal` is only reported.
    pub(crate) fn with_threshold(mut self, threshold: f64, goal: f64) -> Self {
        self.threshold = Some(threshold);
        self.goal = Some(goal);
        self
    }

    /// Makes the benchmark fail if this result exceeds `budget`. The ratio is at most 1,000, so that
    /// it is finite for a result of zero.
    pub(crate) fn with_budget(self, budget: f64) -> Result<Self> {
        let ratio = budget / self.rate.max(budget / 1e3);
        let line = self.with_baseline("budget", &[budget], &[ratio])?;
        Ok(line.with_threshold(1.0, 1.0))
    }

    /// Returns whether the ratio to the baseline is below its threshold by more than the
    /// measurement noise (`spread`).
    pub(crate) fn failed(&self) -> bool {
        match (self.ratio, self.threshold) {
            (Some(ratio), Some(threshold)) => ratio < threshold * (1.0 - self.spread),
            _ => false,
        }
    }

    /// Formats this result as human-readable text.
    pub(crate) fn to_text(&self) -> String {
        let rate = format_value(self.rate, self.unit);
        let ratio = self.ratio.map_or_else(String::new, |ratio| {
            let threshold = self
                .threshold
                .map_or_else(|| "no threshold".to_owned(), |f| format!("threshold {f}"));
            format!("  ratio {ratio:.3} +- {:.3} ({threshold})", self.spread)
        });
        let baseline = match (
            self.baseline["name"].as_str(),
            self.baseline["rate"].as_f64(),
        ) {
            (Some(name), Some(baseline)) => {
                format!("  baseline: {name} {}", format_value(baseline, self.unit))
            }
            _ => String::new(),
        };
        let verdict = if self.failed() { "  FAILED" } else { "" };
        let noise = if self.noisy { "  NOISY" } else { "" };
        let mut text = format!(
            "{}: {}  {rate}{baseline}{ratio}{noise}{verdict}{}",
            self.benchmark,
            self.workload,
            format_params(&self.params)
        );
        if let Some(store) = self.store {
            text += &format!("\n    store: {store}");
        }
        for (unit, times) in &self.cpu {
            text += &format!("\n    CPU {unit}: {times:.2?}");
        }
        for peer in &self.peers {
            if let (Some(name), Some(rate)) = (peer["name"].as_str(), peer["rate"].as_f64())
                && let Ok(store) = StoreTraffic::deserialize(&peer["store"])
            {
                text += &format!(
                    "\n    {name}: {}; store: {store}{}",
                    format_value(rate, self.unit),
                    format_params(&peer["params"])
                );
            }
        }
        text
    }
}

/// Formats each parameter as `  key=value`.
fn format_params(params: &Value) -> String {
    let params = params.as_object().into_iter().flatten();
    let params = params.map(|(key, value)| match value {
        Value::String(text) => format!("  {key}={text}"),
        other => format!("  {key}={other}"),
    });
    params.collect()
}

fn format_value(value: f64, unit: &str) -> String {
    match unit {
        "B/s" => format!("{:.0} MB/s", value / 1e6),
        "B" => format!("{:.1} MiB", value / f64::from(1 << 20)),
        "op/s" | "files/s" | "entries/s" | "requests" => format!("{value:.0} {unit}"),
        unit => format!("{value:.3} {unit}"),
    }
}

fn sorted(values: &[f64]) -> Vec<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted
}

/// Returns the quantile `fraction` of `values`. Fails if `values` is empty.
pub(crate) fn quantile(values: &[f64], fraction: f64) -> Result<f64> {
    let sorted = sorted(values);
    let last = sorted
        .len()
        .checked_sub(1)
        .context("there are no measurements")?;
    let at = fraction * last as f64;
    let low = at.floor() as usize;
    let high = at.ceil() as usize;
    let weight = at - at.floor();
    Ok(sorted[low] * (1.0 - weight) + sorted[high] * weight)
}

/// Returns the median of `values`. Fails if `values` is empty.
pub(crate) fn median(values: &[f64]) -> Result<f64> {
    quantile(values, 0.5)
}

/// Returns the median CPU time of each process over `rounds`.
pub(crate) fn median_cpu(rounds: &[CpuTimes]) -> Result<CpuTimes> {
    let mut medians = rounds.first().cloned().unwrap_or_default();
    for (role, time) in &mut medians {
        *time = median(&Vec::from_iter(rounds.iter().map(|round| round[role])))?;
    }
    Ok(medians)
}

fn spread(values: &[f64]) -> Result<f64> {
    let half = (quantile(values, 0.75)? - quantile(values, 0.25)?) / 2.0;
    Ok(half / median(values)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::Role;

    #[test]
    fn the_rate_and_the_cpu_time_of_each_process_have_their_own_medians() {
        let round = |rate, client, server| {
            let mut line = ReportLine::new(Benchmark::Write, "write", Value::Null, rate, "B/s");
            let times = CpuTimes::from([(Role::Client, client), (Role::Server, server)]);
            line.cpu.insert("s_per_gib", times);
            line
        };
        let rounds = [
            round(2.0, 9.0, 1.0),
            round(9.0, 3.0, 9.0),
            round(1.0, 1.0, 4.0),
        ];
        let line = json!(ReportLine::median_of(&rounds).unwrap());
        assert_eq!(line["rate"], 2.0);
        assert_eq!(
            line["cpu"]["s_per_gib"],
            json!({"client": 3.0, "server": 4.0})
        );
    }

    #[test]
    fn the_spread_is_half_the_interquartile_range_over_the_median() {
        let values = [1.0, 2.0, 3.0, 4.0, 5.0];
        assert_eq!(median(&values).unwrap(), 3.0);
        assert!((spread(&values).unwrap() - 1.0 / 3.0).abs() < 1e-9);
        assert!(median(&[]).is_err());
    }

    #[test]
    fn a_line_fails_below_its_threshold_and_noise_is_only_reported() {
        let line = |ratios: &[f64]| {
            ReportLine::new(Benchmark::Write, "write", Value::Null, 1.0, "B/s")
                .with_baseline("plain", &[1.0], ratios)
                .unwrap()
                .with_threshold(0.9, 1.0)
        };
        assert!(!line(&[0.95, 0.96, 0.97]).failed());
        assert!(line(&[0.50, 0.51, 0.52]).failed());
        let noisy = line(&[0.5, 1.0, 2.0]);
        assert!(!noisy.failed());
        assert!(noisy.to_text().contains("NOISY"));
        assert!(line(&[0.1, 0.2, 0.4]).failed());
    }
}
