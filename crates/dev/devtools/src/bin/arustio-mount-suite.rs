//! Implements `cargo xtask test mount-suite`: runs third-party programs on a FUSE mount.
//!
//! The suite uses free loopback ports and one temporary directory, and unmounts everything on exit.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use arustio_devtools::mount_suite::{self, MountSuiteOptions};
use arustio_testkit::processes::{self, S3Choice};
use clap::Parser;

/// Run file system test suites and common tools on two FUSE mounts of one bucket.
#[derive(Debug, Parser)]
struct Args {
    /// Directory that contains `arustio`, `arustio-server` and `fake-s3`
    #[arg(long)]
    bin_dir: PathBuf,
    /// S3 server to use
    #[arg(long, value_enum, default_value = "builtin")]
    s3: S3Choice,
    /// Programs to run (default: all)
    programs: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let options = MountSuiteOptions {
        bin_dir: args.bin_dir,
        s3: args.s3,
        only: args.programs,
    };
    let result = tokio::select! {
        result = mount_suite::run(options) => result,
        result = processes::fail_on_shutdown_signal() => result,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("mount-suite failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}
