//! `arustio bench`: lets users run the measurements behind the project's benchmark tables.
//!
//! Each workload prints its rate, its latencies if individual requests matter, and the CPU time of
//! this process, because the client and the servers often share a machine.
//!
//! With `--json`, each result is one object with the fields `workload`, `params`, `rate`, `unit`,
//! `p50_us`, `p99_us`, `p999_us`, `seconds`, `cpu_s` and `peak_rss`. Workloads that count
//! operations also set `cpu_us_per_op`, which excludes setup. Fields may be added but are never
//! renamed.

mod data;
mod meta;
mod rate;

use std::time::{Duration, Instant};

use arustio_client::FsError;
use arustio_types::ByteSize;
use serde_json::{Value, json};

use crate::args::{BenchCommand, Global};
use crate::connect::Connection;
use crate::output::Output;
use crate::process::ResourceUsage;

/// The result of one benchmark workload.
#[derive(Debug)]
struct Measurement {
    workload: &'static str,
    params: Value,
    /// The number of bytes transferred or operations completed, depending on `unit`.
    amount: u64,
    unit: &'static str,
    elapsed: Duration,
    /// The CPU time that this process used during `elapsed`, or `None` if the workload does not
    /// report CPU time per operation.
    cpu: Option<Duration>,
    /// The latency of each request, in microseconds.
    latencies: Vec<u32>,
}

impl Measurement {
    fn rate(&self) -> f64 {
        self.amount as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// Returns this process's CPU time per operation, in microseconds.
    fn cpu_micros(&self) -> Option<f64> {
        let micros = self.cpu?.as_secs_f64() * 1e6;
        Some(micros / self.amount.max(1) as f64)
    }

    /// Returns the latency quantile in microseconds for `fraction` (0 to 1), or `None` if there are
    /// no samples. The latencies must be sorted.
    fn quantile(&self, fraction: f64) -> Option<u32> {
        let last = self.latencies.len().checked_sub(1)?;
        let at = (fraction * last as f64).round() as usize;
        self.latencies.get(at.min(last)).copied()
    }

    fn show(mut self, out: &mut Output, usage: &ResourceUsage) -> Result<(), FsError> {
        self.latencies.sort_unstable();
        if out.is_json() {
            return out.object(&json!({
                "workload": self.workload,
                "params": self.params,
                "rate": self.rate(),
                "unit": self.unit,
                "p50_us": self.quantile(0.5),
                "p99_us": self.quantile(0.99),
                "p999_us": self.quantile(0.999),
                "seconds": self.elapsed.as_secs_f64(),
                "cpu_s": usage.cpu.as_secs_f64(),
                "cpu_us_per_op": self.cpu_micros(),
                "peak_rss": usage.peak_rss,
            }));
        }
        out.line(&self.text(usage))
    }

    /// Formats the result as one human-readable line.
    fn text(&self, usage: &ResourceUsage) -> String {
        let rate = match self.unit {
            "B/s" => format!("{}/s", ByteSize(self.rate() as u64).human()),
            _ => format!("{:.0} {}", self.rate(), self.unit),
        };
        let quantiles = [0.5, 0.99, 0.999].map(|fraction| self.quantile(fraction));
        let latency = match quantiles {
            [Some(p50), Some(p99), Some(p999)] => {
                format!(", p50 {p50} us, p99 {p99} us, p999 {p999} us")
            }
            _ => String::new(),
        };
        let cpu_per_op = self.cpu_micros();
        let cpu_per_op = cpu_per_op.map_or_else(String::new, |cpu_per_op| {
            format!(" ({cpu_per_op:.0} us per operation)")
        });
        format!(
            "{} {}: {rate}{latency}; {:.2} s, CPU {:.2} s{cpu_per_op}, peak memory {}",
            self.workload,
            self.params,
            self.elapsed.as_secs_f64(),
            usage.cpu.as_secs_f64(),
            ByteSize(usage.peak_rss).human()
        )
    }
}

/// Runs an `arustio bench` workload, prints its result and returns the exit code.
pub(crate) async fn run(
    connection: &Connection,
    global: &Global,
    workload: BenchCommand,
) -> Result<u8, FsError> {
    let measurement = match workload {
        BenchCommand::Read(args) => data::read(connection, args).await?,
        BenchCommand::Write(args) => data::write(connection, args).await?,
        BenchCommand::Meta(args) => meta::run(connection, args).await?,
    };
    let mut out = Output::new(global.json);
    measurement.show(&mut out, &crate::process::resource_usage())?;
    out.flush()?;
    Ok(0)
}

/// Returns the time since `start` in whole microseconds.
fn micros_since(start: Instant) -> u32 {
    u32::try_from(start.elapsed().as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_come_from_the_sorted_latencies() {
        let measurement = Measurement {
            workload: "stat",
            params: Value::Null,
            amount: 100,
            unit: "op/s",
            elapsed: Duration::from_secs(2),
            cpu: Some(Duration::from_millis(1)),
            latencies: (1..=100).collect(),
        };
        assert_eq!(measurement.quantile(0.0), Some(1));
        assert_eq!(measurement.quantile(1.0), Some(100));
        assert!((measurement.rate() - 50.0).abs() < 1e-9);
        assert_eq!(measurement.cpu_micros(), Some(10.0));
    }
}
