//! Runs the benchmarks of `docs/reference/performance.md`, most of them compared with a baseline
//! from the same run.
//!
//! `arustio-bench-rows` starts real servers on free loopback ports, measures Arustio and the
//! baseline alternately (A B A B ...), and prints one result per line. The reported ratio is the
//! median of the per-round ratios, and the spread is half their interquartile range divided by the
//! median. Numbers from different runs are not comparable.
#![forbid(unsafe_code)]

mod benchmarks;
mod catalog;
mod cluster;
mod copier;
mod cpu;
mod engine;
mod etcd;
mod file_jobs;
mod fixture;
mod idle;
mod load_generator;
mod metadata_group;
mod mounter;
mod namespace_loader;
mod plain_s3;
mod pread;
mod report;
mod service;
mod tree;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use arustio_testkit::processes;
use clap::{Parser, Subcommand};

/// Run the benchmarks of docs/reference/performance.md.
#[derive(Debug, Parser)]
struct Args {
    /// The directory that contains `arustio` and `arustio-server`
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// The benchmarks to run
    #[command(flatten)]
    names: catalog::BenchmarkNames,
    /// List the benchmarks instead of running them
    #[arg(long)]
    list: bool,
    /// Write the results to this file as JSON. A missed threshold then does not fail the run
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The duration and size of the benchmarks
    #[command(flatten)]
    options: benchmarks::RunOptions,
    /// Which parts to run
    #[command(flatten)]
    selection: benchmarks::Selection,
    /// Run as the controller inside the sandbox of `cluster`, with this working directory
    #[arg(long, hide = true)]
    controller: Option<PathBuf>,
    /// A program to run instead of the named benchmarks
    #[command(subcommand)]
    program: Option<Program>,
}

/// The `cluster` benchmark, and the baselines and load generators that run as child processes.
#[derive(Debug, Subcommand)]
enum Program {
    /// Measure the cache with many hosts and limited links (needs root)
    Cluster(cluster::Options),
    /// Access S3 directly through the object_store crate
    #[command(subcommand)]
    Plain(plain_s3::Plain),
    /// Generate load on etcd
    #[command(subcommand)]
    Etcd(etcd::EtcdLoad),
    /// Measure reads from the page cache
    Pread(pread::Pread),
    /// Run a file workload in a local or mounted directory
    #[command(subcommand)]
    Through(file_jobs::FileJob),
    /// Scan or compact the state engine of a stopped server
    #[command(subcommand)]
    Engine(engine::Engine),
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let result = match args.program {
        Some(Program::Cluster(options)) => {
            cluster::run(args.bin_dir, args.controller, &options).await
        }
        Some(Program::Plain(plain)) => plain_s3::run(plain).await,
        Some(Program::Etcd(load)) => etcd::run(load).await,
        Some(Program::Pread(pread)) => pread::run(&pread),
        Some(Program::Through(job)) => file_jobs::run(&job),
        Some(Program::Engine(engine)) => engine::run(&engine),
        None if args.list => {
            print!("{}", args.names.listing());
            Ok(())
        }
        None => {
            let selected = args.names.selected();
            let run = benchmarks::run(
                args.bin_dir,
                &selected,
                args.options,
                &args.selection,
                args.output.as_deref(),
            );
            tokio::select! {
                result = run => result,
                interrupted = processes::fail_on_shutdown_signal() => interrupted,
            }
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("benchmark failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Benchmark;

    #[test]
    fn benchmark_names_and_subcommands_do_not_collide() {
        let parse = |line: &str| Args::try_parse_from(line.split(' ')).unwrap();
        for benchmark in parse("bench").names.selected() {
            let args = parse(&format!("bench {benchmark} --only list"));
            assert_eq!(args.names.selected(), [benchmark]);
            assert!(args.program.is_none());
        }
        let controller = parse("bench --controller dir --bin-dir dir cluster direct --output file");
        assert!(matches!(controller.program, Some(Program::Cluster(_))));
    }

    #[test]
    fn benchmarks_are_selected_by_name() {
        let parse = |line: &str| Args::try_parse_from(line.split(' '));
        let selected = |line| parse(line).unwrap().names.selected();
        let both = [Benchmark::Stat, Benchmark::Failover];
        assert_eq!(selected("bench stat failover"), both);
        assert_eq!(selected("bench mount --only list"), [Benchmark::Mount]);
        assert!(parse("bench --only list").is_err());
        let unknown = parse("bench nothing").unwrap_err().to_string();
        assert!(unknown.contains("cached-read, local-read"), "{unknown}");
    }

    #[test]
    fn every_benchmark_is_listed_and_documented() {
        let page = include_str!("../../docs/reference/performance.md");
        let names = Args::try_parse_from(["bench", "--list"]).unwrap().names;
        for benchmark in names.selected() {
            assert!(names.listing().contains(&format!("{benchmark}  ")));
            assert!(page.contains(&format!("`{benchmark}`")), "{benchmark}");
        }
    }
}
