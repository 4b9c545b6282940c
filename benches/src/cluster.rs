//! `cargo xtask bench cluster`: measures the cache with many hosts and limited links.
//!
//! Each scenario starts its own secured clusters ([`fleet`]) and uses them only through the CLI, so
//! the results depend on the binaries under test and not on this program's build. Only the cache
//! sizes differ from the default settings. `docs/reference/scale.md` lists the scenarios.

mod capacity;
mod data;
mod fleet;
mod membership;
mod reader;
mod report;
mod sharing;
mod throughput;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use arustio_chaos::sandbox::{self, KeepLogs};
use clap::{Args, ValueEnum};
use tokio::time::timeout;

use self::fleet::Setup;
use self::report::Report;

/// Stops a scenario that hangs. The longest one takes about four minutes.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The scenarios to run [default: all]
    #[arg(value_enum)]
    scenarios: Vec<Scenario>,
    /// The numbers of block nodes in `scaling`
    #[arg(long, value_delimiter = ',', default_value = "1,2,4,8")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=8))]
    nodes: Vec<u8>,
    /// The sizes of the data set in `epochs`, in percent of the cache
    #[arg(long, value_delimiter = ',', default_value = "125,200")]
    #[arg(value_parser = clap::value_parser!(u16).range(100..=1000))]
    data_percent: Vec<u16>,
    /// The number of processes in `clients`
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Write the results to this file as JSON. A missed byte count then does not fail the run
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Keep the logs even if the run passes
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// 16 hosts read one model from the store directly, and then through the cache
    Direct,
    /// 16 hosts read one model over full links, cold and warm
    Model,
    /// A node is killed or disconnected during reads
    DeadNode,
    /// Throughput of reads and of `fs load` with 1 to 8 nodes
    Scaling,
    /// 2,000 client processes use the cache
    Clients,
    /// Epochs over more data than fits, and a switch to a new data set
    Epochs,
    /// The share of a data set that one cold epoch caches
    ColdEpoch,
    /// Nodes are added, drained and lost
    Membership,
    /// Eight processes read one model on a host that has a node
    Local,
}

/// Runs the benchmark in a new sandbox, or as its controller if there is a `controller_dir`.
pub(crate) async fn run(
    bin_dir: Option<PathBuf>,
    controller_dir: Option<PathBuf>,
    options: &Options,
) -> Result<()> {
    let bin_dir = bin_dir.context("--bin-dir is required")?;
    if let Some(dir) = controller_dir {
        sandbox::initialize().await?;
        return run_scenarios(&bin_dir, &dir, options).await;
    }
    let keep_logs = if options.keep {
        KeepLogs::Always
    } else {
        KeepLogs::OnFailure
    };
    let passed = sandbox::run_controller(&[], keep_logs).await?;
    ensure!(passed, "a scenario missed a target or could not finish");
    Ok(())
}

/// Runs the selected scenarios, with their logs in `dir`. Fails at the end if a scenario could not
/// finish or missed a byte count.
async fn run_scenarios(bin_dir: &Path, dir: &Path, options: &Options) -> Result<()> {
    // This process needs two descriptors for each client. The servers inherit the limit.
    arustio_testkit::processes::raise_open_file_limit()?;
    let scenarios = match options.scenarios.as_slice() {
        [] => Scenario::value_variants(),
        selected => selected,
    };
    let mut report = Report::default();
    for scenario in scenarios {
        let value = scenario.to_possible_value().context("unnamed scenario")?;
        let setup = Setup::new(bin_dir, &dir.join(value.get_name()))?;
        report.start_scenario(value.get_name());
        let start = Instant::now();
        let result = timeout(SCENARIO_TIMEOUT, scenario.run(&setup, options, &mut report)).await;
        if let Err(error) = result.unwrap_or_else(|_| Err(anyhow!("timed out"))) {
            report.error(&error);
        }
        println!("  the scenario took {} s", start.elapsed().as_secs());
    }
    match &options.output {
        Some(file) => report.save(file),
        None => report.finish(),
    }
}

impl Scenario {
    async fn run(self, setup: &Setup, options: &Options, report: &mut Report) -> Result<()> {
        match self {
            Self::Direct => sharing::direct(setup, report).await,
            Self::Model => sharing::model(setup, report).await,
            Self::DeadNode => membership::dead_node(setup, report).await,
            Self::Scaling => throughput::scaling(setup, &options.nodes, report).await,
            Self::Clients => sharing::clients(setup, options.clients.into(), report).await,
            Self::Epochs => capacity::epochs(setup, &options.data_percent, report).await,
            Self::ColdEpoch => capacity::cold_epoch(setup, report).await,
            Self::Membership => membership::changes(setup, report).await,
            Self::Local => sharing::local(setup, report).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_scenario_is_documented() {
        let page = include_str!("../../docs/reference/scale.md");
        for scenario in Scenario::value_variants() {
            let name = format!("`{}`", scenario.to_possible_value().unwrap().get_name());
            assert!(page.contains(&name), "{name}");
        }
    }
}
