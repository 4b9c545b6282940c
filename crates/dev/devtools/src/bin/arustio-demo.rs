//! Implements `cargo xtask demo`: shows Arustio's main use case with real server processes.
//!
//! The demo uses free loopback ports and one temporary directory, so it does not interfere with
//! anything else on the machine. It cleans up on exit unless `--keep` is given.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use arustio_devtools::demo::{self, DemoOptions};
use arustio_testkit::processes;
use clap::Parser;

/// Compare four readers of a store directly, with a cold cache and with a warm cache.
#[derive(Debug, Parser)]
struct Args {
    /// Directory that contains `arustio`, `arustio-server` and `fake-s3`
    #[arg(long)]
    bin_dir: PathBuf,
    /// Use less data: one 64 MiB file and 25 small files
    #[arg(long)]
    small: bool,
    /// Leave the servers running afterward and print how to connect to them
    #[arg(long)]
    keep: bool,
    /// Report that the binaries are not optimized
    #[arg(long, hide = true)]
    unoptimized: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let options = DemoOptions {
        bin_dir: args.bin_dir,
        small: args.small,
        keep: args.keep,
        unoptimized: args.unoptimized,
    };
    let result = tokio::select! {
        result = demo::run(options) => result,
        result = processes::fail_on_shutdown_signal() => result,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("demo failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}
