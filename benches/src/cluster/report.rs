//! Prints measurements and compares them with their targets.
//!
//! A missed byte count fails the run. A missed time is only reported, because all hosts share the
//! CPUs of one machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_chaos::host::LinkBytes;
use serde_json::{Value, json};

use super::data::{DataFile, total_bytes};

/// What a cluster transferred during an interval.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Traffic {
    pub(super) time: Duration,
    /// The object data that the store sent.
    pub(super) store_bytes: u64,
    pub(super) store_gets: u64,
    /// The counters of each host's link, by host name.
    pub(super) links: BTreeMap<String, LinkBytes>,
}

#[derive(Clone, Copy)]
pub(super) enum Target {
    AtMost(f64),
    AtLeast(f64),
}

#[derive(Default)]
pub(super) struct Report {
    scenario: String,
    failures: Vec<String>,
    missed_times: Vec<String>,
    has_error: bool,
    results: Vec<Value>,
}

impl Traffic {
    /// Returns the traffic after the snapshot `before`.
    pub(super) fn since(mut self, before: &Self) -> Self {
        self.time -= before.time;
        self.store_bytes -= before.store_bytes;
        self.store_gets -= before.store_gets;
        for (name, link) in &mut self.links {
            let earlier = before.links.get(name).copied().unwrap_or_default();
            link.received -= earlier.received;
            link.sent -= earlier.sent;
        }
        self
    }

    /// Returns the store bytes as a multiple of the size of `files`.
    pub(super) fn store_ratio(&self, files: &[DataFile]) -> f64 {
        self.store_bytes as f64 / total_bytes(files)
    }

    /// Prints the store's and the links' counters, and the throughput for `payload_bytes`.
    pub(super) fn print(&self, label: &str, payload_bytes: f64) {
        let seconds = self.time.as_secs_f64();
        println!(
            "  {label}: {:.1} MB in {seconds:.1} s, {:.1} MB/s; store: {:.1} MB in {} GETs",
            payload_bytes / 1e6,
            payload_bytes / 1e6 / seconds,
            self.store_bytes as f64 / 1e6,
            self.store_gets
        );
        let roles = ["node", "client", "metadata"].map(|role| {
            let links = self.links.iter().filter(|(name, _)| name.starts_with(role));
            let links: Vec<String> = links.map(|(_, link)| format_link(link)).collect();
            format!("{role} {}", links.join(" "))
        });
        println!("      MB in/out per link: {}", roles.join("; "));
    }
}

impl Report {
    pub(super) fn start_scenario(&mut self, name: &str) {
        println!("\n{name}");
        name.clone_into(&mut self.scenario);
    }

    /// Records a result for `--output`. `params` describes it, and has its other values.
    pub(super) fn record(&mut self, params: Value, payload_bytes: f64, traffic: &Traffic) {
        let seconds = traffic.time.as_secs_f64();
        self.results.push(json!({
            "workload": self.scenario,
            "params": params,
            "seconds": seconds,
            "rate": payload_bytes / seconds,
            "store": {"requests": traffic.store_gets, "bytes_read": traffic.store_bytes},
        }));
    }

    /// Records a value that is derived from byte counts. A miss fails the run.
    pub(super) fn check_bytes(&mut self, label: &str, value: f64, target: Target) {
        let miss = self.compare(label, value, target, "FAILED");
        self.failures.extend(miss);
    }

    /// Records a value that is derived from times. A miss does not fail the run.
    pub(super) fn check_time(&mut self, label: &str, value: f64, target: Target) {
        let miss = self.compare(label, value, target, "SLOW");
        self.missed_times.extend(miss);
    }

    /// Records that the scenario could not finish, which fails the run.
    pub(super) fn error(&mut self, error: &anyhow::Error) {
        println!("  [FAILED] {error:#}");
        self.has_error = true;
        self.failures
            .push(format!("[FAILED] {}: {error:#}", self.scenario));
    }

    /// Writes the recorded results to `file`. Fails if a scenario could not finish.
    pub(super) fn save(self, file: &Path) -> Result<()> {
        ensure!(!self.has_error, "a scenario could not finish");
        std::fs::write(file, serde_json::to_vec(&self.results)?)
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Prints all misses, and fails if one of them is not a time.
    pub(super) fn finish(self) -> Result<()> {
        println!();
        for miss in self.missed_times.iter().chain(&self.failures) {
            println!("{miss}");
        }
        ensure!(
            self.failures.is_empty(),
            "failed checks: {}",
            self.failures.len()
        );
        println!("all byte counts meet their targets");
        Ok(())
    }

    /// Prints a value with its target, and returns a line for the summary if it misses.
    fn compare(&self, label: &str, value: f64, target: Target, if_missed: &str) -> Option<String> {
        let (is_met, bound) = match target {
            Target::AtMost(limit) => (value <= limit, format!("at most {limit:.2}")),
            Target::AtLeast(limit) => (value >= limit, format!("at least {limit:.2}")),
        };
        let verdict = if is_met { "ok" } else { if_missed };
        let text = format!("{label}: {value:.3} (target: {bound})");
        println!("  [{verdict}] {text}");
        (!is_met).then(|| format!("[{verdict}] {}: {text}", self.scenario))
    }
}

fn format_link(link: &LinkBytes) -> String {
    format!(
        "{:.0}/{:.0}",
        link.received as f64 / 1e6,
        link.sent as f64 / 1e6
    )
}

#[cfg(test)]
mod tests {
    use super::Target::{AtLeast, AtMost};
    use super::*;

    fn passes(record: impl FnOnce(&mut Report)) -> bool {
        let mut report = Report::default();
        record(&mut report);
        report.finish().is_ok()
    }

    #[test]
    fn missed_byte_counts_and_errors_fail_the_run_but_missed_times_do_not() {
        assert!(passes(|it| it.check_bytes("store", 0.0, AtMost(0.0))));
        assert!(passes(|it| it.check_time("stall", 4.0, AtMost(3.0))));
        assert!(!passes(|it| it.check_bytes("store", 0.06, AtMost(0.05))));
        assert!(!passes(|it| it.check_bytes("hits", 0.7, AtLeast(0.8))));
        assert!(!passes(|it| it.check_bytes("hits", f64::NAN, AtLeast(0.8))));
        assert!(!passes(|it| it.error(&anyhow::anyhow!("wrong data"))));
    }

    #[test]
    fn results_are_saved_after_a_miss_but_not_after_an_error() {
        let file = Path::new("/dev/null");
        let mut missed = Report::default();
        missed.check_bytes("store", 1.0, AtMost(0.0));
        assert!(missed.save(file).is_ok());
        let mut failed = Report::default();
        failed.error(&anyhow::anyhow!("wrong data"));
        assert!(failed.save(file).is_err());
    }

    #[test]
    fn a_host_that_joins_during_a_measurement_counts_from_zero() {
        let traffic = |count: u64, links: &[u64]| Traffic {
            time: Duration::from_secs(count),
            store_bytes: 100 * count,
            store_gets: count,
            links: links
                .iter()
                .enumerate()
                .map(|(host, &sent)| {
                    (
                        host.to_string(),
                        LinkBytes {
                            received: 2 * sent,
                            sent,
                        },
                    )
                })
                .collect(),
        };
        assert_eq!(
            traffic(5, &[30, 7]).since(&traffic(2, &[10])),
            traffic(3, &[20, 7])
        );
    }
}
