//! Implements `cargo xtask e2e`: the end-to-end test of the whole system.
//!
//! The test uses free loopback ports or its own network namespaces, and one temporary directory, so
//! it does not interfere with anything else on the machine. It leaves nothing behind except the
//! logs of a failed run.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use arustio_devtools::e2e::{self, E2eOptions};
use arustio_testkit::processes::{self, S3Choice};
use clap::Parser;

/// Test three metadata servers, three block nodes and an S3 server end to end: workloads, faults,
/// restore and verification.
#[derive(Debug, Parser)]
struct Args {
    /// Directory that contains `arustio`, `arustio-server` and `fake-s3`
    #[arg(long)]
    bin_dir: PathBuf,
    /// Use 20,000 files instead of 1,500
    #[arg(long)]
    full: bool,
    /// S3 server to use
    #[arg(long, value_enum, default_value = "builtin")]
    s3: S3Choice,
    /// Run each process in its own network namespace, with its own IP address
    #[arg(long)]
    netns: bool,
    /// Directory whose subdirectories provide the test files, instead of Cargo's registry sources
    #[arg(long)]
    tree: Option<PathBuf>,
    /// Also run this binary, which was built against the client library outside the workspace
    #[arg(long)]
    outside: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let options = E2eOptions {
        bin_dir: args.bin_dir,
        small: !args.full,
        s3: args.s3,
        namespaces: args.netns,
        tree: args.tree,
        outside: args.outside,
    };
    let result = tokio::select! {
        result = e2e::run(options) => result,
        result = processes::fail_on_shutdown_signal() => result,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("e2e failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}
