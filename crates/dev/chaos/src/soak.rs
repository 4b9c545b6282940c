//! `cargo xtask chaos soak`: two teams use a secured cluster for an hour while it changes and fails.
//!
//! The [`deployment`] is used only through the binaries under test. One team runs [`training`], and
//! the other runs [`analytics`] on the data of a [`producer`]. Concurrently, [`events`] follow a fixed
//! [`schedule`], [`tokens`] expire, and the [`sampler`] measures. These tasks only write to the
//! [`journal`], so a violation does not stop the run. The [`verdict`] is a function of the journal.
//!
//! No workload retries an operation. `docs/contributing/reliability.md` lists the criteria.

mod analytics;
mod dataset;
mod deployment;
mod events;
mod journal;
mod producer;
mod sampler;
mod schedule;
mod store;
mod tokens;
mod training;
mod verdict;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use arustio_chaos::sandbox;
use clap::Args;
use tokio::process::Command;

use self::analytics::Tables;
use self::dataset::Dataset;
use self::deployment::{Deployment, LONG_LIVED_PROCESSES, TEAMS, poll};
use self::journal::{Criterion, Journal};
use self::schedule::FULL_RUN_MINUTES;
use self::training::Job;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The length of the run. A shorter run has every kind of event, but does not check the trend of
    /// memory and descriptors
    #[arg(long, default_value_t = FULL_RUN_MINUTES)]
    #[arg(value_parser = clap::value_parser!(u32).range(6..=i64::from(FULL_RUN_MINUTES)))]
    minutes: u32,
    /// The directory with `duckdb`, and with a `python` that has PyTorch and matplotlib
    #[arg(long, value_name = "DIR")]
    tools: PathBuf,
    /// The directory for the verdict, the samples, the plot and the logs
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
}

/// Runs the soak test with its disks under `dir`. Fails at the end if a criterion was violated.
pub(crate) async fn run(bin_dir: &Path, dir: &Path, options: &Options) -> Result<()> {
    fs::create_dir_all(&options.out)?;
    ensure!(
        fs::read_dir(&options.out)?.next().is_none(),
        "{} is not empty; remove it, or pass another --out",
        options.out.display()
    );
    let out = &options.out.canonicalize()?;
    let tools = &options.tools.canonicalize()?;
    let lifetime = tokens::lifetime(options.minutes);
    let (deployment, mut servers) =
        Deployment::start(&bin_dir.canonicalize()?, tools, dir, out, lifetime).await?;
    let deployment = &deployment;
    let dataset = Dataset::create(deployment).await?;
    let tables = Tables::create(deployment).await?;
    producer::prepare(deployment).await?;
    for team in TEAMS {
        deployment.admin(&format!("fs pin {}", team.pinned)).await?;
    }

    println!("soak: started; the run takes {} minutes", options.minutes);
    let journal = &Journal::start(out)?;
    let job = Job::default();
    let events = async {
        events::run(deployment, &mut servers, &job, journal, options.minutes).await;
        journal.finish();
    };
    tokio::join!(
        events,
        job.run(deployment, &dataset, journal),
        dataset.read_pinned_files(deployment, journal),
        tables.run(deployment, journal),
        producer::run(deployment, &dataset, journal),
        tokens::run(deployment, journal),
        sampler::run(deployment, journal),
    );
    check_final_state(deployment, journal).await;

    let verdict = verdict::judge(&journal.records(), &LONG_LIVED_PROCESSES, options.minutes);
    print!("\n{verdict}");
    fs::write(out.join("verdict.txt"), verdict.to_string())?;
    let mut plot = Command::new(tools.join("python"));
    plot.args(["-I", "-c", include_str!("soak/plot.py")]);
    let plotted = sandbox::run(plot.arg(out)).await;
    plotted.context("cannot plot the samples")?;
    ensure!(verdict.passed(), "a criterion was violated");
    Ok(())
}

/// Compares every acknowledged write with the bucket, and checks the metadata and the logs.
async fn check_final_state(deployment: &Deployment, journal: &Journal) {
    let settled = poll(async || {
        let pending = deployment.admin("fs pending").await?;
        ensure!(pending.is_empty(), "{pending:?}");
        Ok(())
    });
    journal.check(Criterion::Durability, "nothing is pending", settled.await);
    let writes = journal.records().acknowledged.clone();
    for write in &writes {
        let stored = deployment.store.verify(write);
        journal.check(Criterion::Durability, &write.key, stored);
    }
    let verified = deployment.admin("admin metadata verify").await;
    journal.check(Criterion::Durability, "the metadata", verified.map(drop));
    journal.check(
        Criterion::Processes,
        "the logs",
        find_panics(&deployment.out),
    );
}

fn find_panics(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let has_panic = String::from_utf8_lossy(&fs::read(&path)?).contains("panicked at");
        ensure!(!has_panic, "{} reports a panic", path.display());
    }
    Ok(())
}
