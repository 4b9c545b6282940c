//! Implements `cargo xtask containers`: tests the Compose files against a real Docker daemon.
//!
//! Exits with 0 if all checks passed, 1 if one failed, and 77 if Docker cannot run on this machine.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use arustio_devtools::containers::{self, ContainerTestOptions, ContainerTestOutcome};
use clap::Parser;

/// Build the image, start the Compose files as documented, and check what a user would see.
#[derive(Debug, Parser)]
struct Args {
    /// Directory that contains `arustio` and `arustio-server`
    #[arg(long)]
    bin_dir: PathBuf,
    /// Directory that contains the Compose files
    #[arg(long)]
    deploy: PathBuf,
    /// Only build the image arustio/arustio:local, using the running Docker daemon
    #[arg(long)]
    image: bool,
    /// Also build from source inside a container, and report how long that took
    #[arg(long)]
    source: bool,
    /// Internal: this process is already in the private namespaces and starts the Docker daemon in
    /// this directory
    #[arg(long, hide = true)]
    inside: Option<PathBuf>,
}

/// The conventional exit code of a test that was skipped.
const EXIT_CODE_SKIPPED: u8 = 77;

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let options = ContainerTestOptions {
        bin_dir: args.bin_dir,
        deploy: args.deploy,
        image_only: args.image,
        source: args.source,
        inside: args.inside,
    };
    match containers::run(options).await {
        Ok(ContainerTestOutcome::Passed) => ExitCode::SUCCESS,
        Ok(ContainerTestOutcome::Failed(code)) => ExitCode::from(code),
        Ok(ContainerTestOutcome::Skipped(reason)) => {
            println!("containers: skipped: {reason}");
            ExitCode::from(EXIT_CODE_SKIPPED)
        }
        Err(error) => {
            eprintln!("containers: {error:#}");
            ExitCode::FAILURE
        }
    }
}
