//! The end-to-end test: real processes and real files, accessed through the CLI and the client
//! library, with every byte compared against its source and against the store.
//!
//! [`run`] starts three metadata servers, three block nodes and an S3 server, and runs a list of
//! steps on them. Each step is a row of the final table, and leaves the cluster healthy and idle.
//! The first step that fails ends the run. The expected contents of the mount are kept in a model
//! (module `tree`), which each step updates along with the cluster. The model is compared with the
//! namespace, with the data that clients read, and with the bucket. The logs are checked after each
//! step, and an unexpected warning fails the step (module `logs`).
//!
//! The cluster is secured. Files are accessed by an ordinary user with `write` grants, and only the
//! actions of an operator use an administrator.
//!
//! This test deliberately injects no faults into the store or the network. The seeded lower-level
//! tests cover those.

mod access;
mod backup;
mod cache;
mod compare;
mod external_program;
mod faults;
mod files;
mod fixture;
mod load;
mod logs;
mod namespace;
mod table;
mod tree;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Result;
use arustio_testkit::processes::S3Choice;
use fixture::Fixture;

/// Options for the end-to-end test.
#[derive(Debug, Clone)]
pub struct E2eOptions {
    /// The directory that contains `arustio`, `arustio-server` and `fake-s3`.
    pub bin_dir: PathBuf,
    /// Whether to use 1,500 files instead of 20,000.
    pub small: bool,
    /// The S3 server to use.
    pub s3: S3Choice,
    /// Whether each process runs in its own network namespace, with its own IP address.
    pub namespaces: bool,
    /// A directory whose subdirectories provide the test files. `None` uses Cargo's registry
    /// sources.
    pub tree: Option<PathBuf>,
    /// A binary built against the client library outside the workspace. `None` skips the step that
    /// runs it.
    pub outside: Option<PathBuf>,
}

/// Runs the end-to-end test and prints a table of results.
///
/// Cancel safe: dropping the future kills the processes that it started and deletes its temporary
/// directory.
///
/// # Errors
/// Returns the error of the first step that fails. The logs are then kept in a directory whose path
/// is printed to stderr.
pub async fn run(options: E2eOptions) -> Result<()> {
    let started = Instant::now();
    let mut fixture = Fixture::start(options).await?;
    if let Err(error) = run_steps(&mut fixture).await {
        fixture.fail().await;
        return Err(error);
    }
    fixture.finish().await?;
    println!(
        "all steps passed in {:.0} s",
        started.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Runs all steps in order.
async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    files::run_steps(fixture).await?;
    access::run_steps(fixture).await?;
    external_program::run_steps(fixture).await?;
    namespace::run_steps(fixture).await?;
    cache::run_steps(fixture).await?;
    faults::run_steps(fixture).await?;
    backup::run_steps(fixture).await?;
    fixture
        .step("verify the namespace and the bucket", compare::verify_all)
        .await?;
    fixture.step(logs::STOP_STEP, Fixture::stop).await
}
