//! Measures the CPU time of each process that takes part in a benchmark.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde::Serialize;

/// What a process does in a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// The CLI or an application.
    Client,
    /// The process that serves a FUSE mount.
    Mount,
    Server,
    Store,
}

/// The CPU time of all processes with each role.
pub(crate) type CpuTimes = BTreeMap<Role, f64>;

/// A measurement in progress. Every child process that exits during it counts as a client.
#[derive(Debug)]
pub(crate) struct CpuMeter {
    processes: Vec<(Role, u32)>,
    start: CpuTimes,
}

impl CpuMeter {
    /// Starts to measure the clients, and the running `processes`, given by their IDs.
    pub(crate) fn start(processes: Vec<(Role, u32)>) -> Result<Self> {
        let start = total_seconds(&processes)?;
        Ok(Self { processes, start })
    }

    /// Returns the CPU seconds since the start.
    pub(crate) fn seconds(&self) -> Result<CpuTimes> {
        let mut times = total_seconds(&self.processes)?;
        for (role, seconds) in &mut times {
            *seconds -= self.start[role];
        }
        Ok(times)
    }
}

/// Divides each of `times` by `amount`.
pub(crate) fn per(times: &CpuTimes, amount: f64) -> CpuTimes {
    times
        .iter()
        .map(|(role, time)| (*role, time / amount))
        .collect()
}

fn total_seconds(processes: &[(Role, u32)]) -> Result<CpuTimes> {
    let mut ticks = CpuTimes::from([(Role::Client, cpu_ticks("self", 15..17)? as f64)]);
    for (role, id) in processes {
        *ticks.entry(*role).or_default() += cpu_ticks(&id.to_string(), 13..15)? as f64;
    }
    Ok(per(&ticks, rustix::param::clock_ticks_per_second() as f64))
}

/// Returns the sum of the zero-based `fields` of `/proc/<process>/stat`. Fields 13 and 14 are the
/// process's user and kernel time, and fields 15 and 16 are those of its exited children.
fn cpu_ticks(process: &str, fields: std::ops::Range<usize>) -> Result<u64> {
    let path = format!("/proc/{process}/stat");
    let stat = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    // The program name is in parentheses and may contain any character.
    let (_, rest) = stat
        .rsplit_once(") ")
        .context("unexpected format of the process's stat file")?;
    let after_name = 2;
    let values = rest.split(' ').skip(fields.start - after_name);
    let ticks = values.take(fields.len()).map(str::parse::<u64>);
    ticks
        .sum::<Result<u64, _>>()
        .context("unexpected format of the process's stat file")
}
