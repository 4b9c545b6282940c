//! Runs third-party programs on a FUSE mount, for `cargo xtask test mount-suite`.
//!
//! [`run`] starts an S3 server, `arustio-server` and two FUSE mounts of one bucket, each in its own
//! process. It then runs file system test suites and common tools on the mounts. Each program is
//! driven by a short script in the `mount_suite` directory and has a timeout. A program that is not
//! installed counts as a failure, and the error explains how to install it.
//!
//! Regression tests do not belong here. When a program finds a bug, add a small script to
//! `tests/cli/fuse.rs`, which needs only tools that every machine has.

mod fixture;
mod programs;

use std::time::Instant;

use anyhow::{Result, bail};
use arustio_testkit::processes::S3Choice;
use fixture::Fixture;
use programs::{PROGRAMS, Program};

/// Options for the mount suite, which runs file system test programs on two FUSE mounts of one
/// bucket.
#[derive(Debug, Clone)]
pub struct MountSuiteOptions {
    /// The directory that contains `arustio`, `arustio-server` and `fake-s3`.
    pub bin_dir: std::path::PathBuf,
    /// The S3 server to use.
    pub s3: S3Choice,
    /// The names of the programs to run. Empty runs all of them.
    pub only: Vec<String>,
}

/// Runs the selected programs sequentially, and continues after a failure.
///
/// Cancel safe: dropping the future kills the processes that it started and unmounts everything.
///
/// # Errors
/// Returns an error that names the programs that failed. Their output has already been printed.
pub async fn run(options: MountSuiteOptions) -> Result<()> {
    let selected = select_programs(&options.only)?;
    let fixture = Fixture::start(&options).await?;
    let mut failed = Vec::new();
    for program in selected {
        let started = Instant::now();
        let result = fixture.run_program(program).await;
        let seconds = started.elapsed().as_secs();
        match result {
            Ok(()) => println!("{:<12} ok      {seconds:>4} s", program.name),
            Err(error) => {
                println!("{:<12} failed  {seconds:>4} s  {error:#}", program.name);
                failed.push(program.name);
            }
        }
    }
    fixture.stop().await?;
    if failed.is_empty() {
        Ok(())
    } else {
        bail!("{}", failed.join(", "))
    }
}

fn select_programs(only: &[String]) -> Result<Vec<&'static Program>> {
    let unknown = only
        .iter()
        .find(|name| PROGRAMS.iter().all(|program| program.name != **name));
    if let Some(unknown) = unknown {
        let names: Vec<_> = PROGRAMS.iter().map(|program| program.name).collect();
        bail!(
            "unknown program {unknown}; choose from {}",
            names.join(", ")
        );
    }
    let selected = PROGRAMS
        .iter()
        .filter(|program| only.is_empty() || only.iter().any(|name| name == program.name));
    Ok(selected.collect())
}
