//! `cargo xtask chaos`: injects faults into a cluster of real processes and checks what clients saw.
//!
//! The [`testbed`] runs every server, the store and every client in its own network namespace. The
//! [`workload`] records operations while [`faults`] follow a seeded [`schedule`]. Afterwards,
//! [`liveness`] checks that everything has recovered and [`history`] checks linearizability.
//! A shared [`counter`] checks file locks.
//!
//! The binary has three roles. The process that the user starts only creates a sandbox (new PID, mount
//! and network namespaces) and keeps the logs. The controller is PID 1 of that sandbox, so the kernel
//! removes every process, mount and namespace when it exits, for whatever reason. Each client host runs
//! an [`agent`].
//!
//! `cargo xtask bench cluster` runs the [`mod@bench`] subcommand in the same sandbox, and
//! `cargo xtask chaos soak` the [`soak`] test.
#![forbid(unsafe_code)]

mod agent;
mod bench;
mod client;
mod content;
mod controller;
mod counter;
mod faults;
mod history;
mod host;
mod increment;
mod liveness;
mod operation;
mod schedule;
mod soak;
mod testbed;
mod wait;
mod workload;

use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use anyhow::{Context as _, Result, bail};
use arustio_testkit::processes;
use arustio_testkit::scratch::ScratchDir;
use clap::{Parser, Subcommand};
use tokio::process::Command;

use crate::schedule::Fault;

/// Disk space for logs and histories. All other data is in memory.
const MIN_FREE_BYTES: u64 = 256 << 20;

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
    /// Measure the cache with many hosts and limited links
    Bench(bench::Options),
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
        match args.mode {
            Some(Mode::Bench(_)) => {
                return run_in_sandbox(&args, seed, "the benchmark FAILED").await;
            }
            Some(Mode::Soak(_)) => {
                return run_in_sandbox(&args, seed, "the soak test FAILED").await;
            }
            None => {}
        }
        // The sandbox has no route to a package registry.
        processes::find_minio().await?;
        println!("chaos: seed {seed}, {} minutes", args.minutes);
        let failure =
            format!("FAILED; repeat the schedule with the same options and --seed {seed}");
        return run_in_sandbox(&args, seed, &failure).await;
    };
    // The parent closes the pipe to stop the run, and the kernel closes it if the parent is killed.
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(1);
    });
    // The names of network namespaces are files, which must not be visible outside the sandbox.
    testbed::mount_disk(Path::new("/run/netns"))?;
    testbed::run(Command::new("ip").args(["link", "set", "lo", "up"])).await?;
    match &args.mode {
        Some(Mode::Bench(options)) => return bench::run(&args.bin_dir, dir, options).await,
        Some(Mode::Soak(options)) => return soak::run(&args.bin_dir, dir, options).await,
        None => {}
    }
    let rounds = schedule::generate(seed, args.minutes, &args.faults);
    controller::run(&args.bin_dir.canonicalize()?, dir, seed, &rounds).await
}

/// Runs the controller in a new sandbox, and fails with the message `failure` if it fails.
async fn run_in_sandbox(args: &Args, seed: u64, failure: &str) -> Result<()> {
    let scratch = ScratchDir::new("arustio-chaos-", MIN_FREE_BYTES)?;
    let mut command = Command::new("unshare");
    command.args(["--pid", "--mount-proc", "--net", "--kill-child"]);
    // Concurrent runs use the same addresses, after which the files of local tokens are named.
    command.env("XDG_RUNTIME_DIR", scratch.path(""));
    // The sandbox has no route to a proxy.
    for variable in ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"] {
        command.env_remove(variable);
    }
    command.arg(std::env::current_exe()?);
    command.arg("--controller").arg(scratch.path(""));
    if args.seed.is_none() {
        command.args(["--seed", &seed.to_string()]);
    }
    command.args(std::env::args_os().skip(1));
    command.stdin(Stdio::piped()).process_group(0);
    let mut sandbox = command
        .spawn()
        .context("cannot start `unshare`; install util-linux")?;
    let keep_running = sandbox.stdin.take();
    let interrupted = tokio::select! {
        _ = sandbox.wait() => false,
        _ = processes::shutdown_signal() => true,
    };
    drop(keep_running);
    let passed = sandbox.wait().await?.success();
    if interrupted {
        scratch.remove()?;
        bail!("interrupted");
    }
    let logs = match &args.mode {
        Some(Mode::Soak(options)) => scratch.remove().map(|()| options.out.clone())?,
        _ if passed && !args.keep => return scratch.remove(),
        _ => scratch.keep_logs(),
    };
    println!("chaos: the logs are in {}", logs.display());
    if !passed {
        bail!("{failure}");
    }
    Ok(())
}
