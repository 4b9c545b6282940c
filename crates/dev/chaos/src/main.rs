//! `cargo xtask chaos`: injects faults into a cluster of real processes and checks what clients saw.
//!
//! The [`testbed`] runs every server, the store and every client in its own network namespace. The
//! [`workload`] records operations while [`faults`] follow a seeded [`schedule`]. Afterwards,
//! [`liveness`] checks that everything has recovered and [`history`] checks linearizability.
//! A shared [`counter`] checks file locks.
//!
//! The [`controller`] runs in a [`sandbox`], and each client host runs this binary as an [`agent`].
//! `cargo xtask chaos soak` runs the [`soak`] test in the same sandbox.
#![forbid(unsafe_code)]

mod agent;
mod client;
mod content;
mod controller;
mod counter;
mod faults;
mod history;
mod increment;
mod liveness;
mod operation;
mod schedule;
mod soak;
mod testbed;
mod wait;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use arustio_chaos::sandbox::{self, KeepLogs};
use arustio_testkit::processes;
use clap::{Parser, Subcommand};

use crate::schedule::Fault;

/// Injects faults into a cluster of real processes, and checks safety and liveness.
#[derive(Debug, Parser)]
struct Args {
    /// The directory with `arustio` and `arustio-server`
    #[arg(long)]
    bin_dir: PathBuf,
    /// How long to inject faults
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=60))]
    minutes: u64,
    /// The seed of the fault schedule and the workload [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject only these faults
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Keep the logs and histories even if the run passes
    #[arg(long, global = true)]
    keep: bool,
    /// Run as the controller inside the sandbox, with this working directory
    #[arg(long, hide = true)]
    controller: Option<PathBuf>,
    /// Run as the agent of a client host, with this JSON configuration
    #[arg(long, hide = true)]
    agent: Option<String>,
    #[command(subcommand)]
    mode: Option<Mode>,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Run real workloads for an hour while the cluster changes and its store fails
    Soak(soak::Options),
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<()> {
    if let Some(config) = &args.agent {
        return agent::run(&args.bin_dir, serde_json::from_str(config)?).await;
    }
    let seed = args.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let Some(dir) = &args.controller else {
        return run_in_sandbox(&args, seed).await;
    };
    sandbox::initialize().await?;
    if let Some(Mode::Soak(options)) = &args.mode {
        return soak::run(&args.bin_dir, dir, options).await;
    }
    let rounds = schedule::generate(seed, args.minutes, &args.faults);
    controller::run(&args.bin_dir.canonicalize()?, dir, seed, &rounds).await
}

async fn run_in_sandbox(args: &Args, seed: u64) -> Result<()> {
    if let Some(Mode::Soak(options)) = &args.mode {
        let passed = sandbox::run_controller(&[], KeepLogs::Never).await?;
        println!("the logs are in {}", options.out.display());
        ensure!(passed, "the soak test FAILED");
        return Ok(());
    }
    // The sandbox has no route to a package registry.
    processes::find_minio().await?;
    println!("chaos: seed {seed}, {} minutes", args.minutes);
    let seed_arg = args.seed.is_none().then(|| format!("--seed={seed}"));
    let keep_logs = if args.keep {
        KeepLogs::Always
    } else {
        KeepLogs::OnFailure
    };
    ensure!(
        sandbox::run_controller(seed_arg.as_slice(), keep_logs).await?,
        "FAILED; repeat the schedule with the same options and --seed {seed}"
    );
    Ok(())
}
