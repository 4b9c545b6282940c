//! Implements `cargo xtask demo`: shows Arustio's main use case with real server processes.
//!
//! The demo uses free loopback ports and one temporary directory, so it does not interfere with
//! anything else on the machine. It cleans up on exit unless `--keep` is given.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use arustio_devtools::demo::{self, DemoOptions};
use arustio_testkit::processes::{self, S3Choice};
use clap::Parser;

/// Mount a bucket, write files, read them with a cold and a warm cache, and verify every byte.
#[derive(Debug, Parser)]
struct Args {
    /// Directory that contains `arustio`, `arustio-server` and `fake-s3`
    #[arg(long)]
    bin_dir: PathBuf,
    /// Use less data: one 64 MiB file and 300 small files
    #[arg(long)]
    small: bool,
    /// S3 server to use; only the built-in one adds 30 ms of latency
    #[arg(long, value_enum, default_value = "builtin")]
    s3: S3Choice,
    /// Leave the servers running afterward and print how to connect to them
    #[arg(long)]
    keep: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let options = DemoOptions {
        bin_dir: args.bin_dir,
        small: args.small,
        s3: args.s3,
        keep: args.keep,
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
