//! Runs CLI commands against a set of servers and measures their CPU time.

use anyhow::{Context, Result};
use arustio_testkit::processes::ArustioCommand;
use serde_json::Value;

/// A set of running servers and a CLI that is configured for them.
#[derive(Debug)]
pub(crate) struct Service<'a> {
    pub(crate) cli: &'a ArustioCommand,
    /// The process IDs of the servers.
    pub(crate) processes: Vec<u32>,
    /// The number of metadata servers.
    pub(crate) servers: usize,
}

impl Service<'_> {
    /// Runs one command with `--json` and returns its result.
    pub(crate) async fn measure(&self, arguments: &[&str]) -> Result<Value> {
        let summary = self.cli.run(arguments).await?;
        summary.with_context(|| format!("arustio {} printed nothing", arguments.join(" ")))
    }

    /// Returns the CPU seconds used so far by the servers and by all child processes that have
    /// exited.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        let mut ticks = cpu_ticks("self", 15..17)?;
        for id in &self.processes {
            ticks += cpu_ticks(&id.to_string(), 13..15)?;
        }
        Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }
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
