//! `cargo xtask`: build, test and lint tasks for the workspace.
//!
//! It covers what a single cargo command cannot do: finding build tools, reporting the progress of
//! long builds, scheduling the CI checks, and checking the source tree against
//! `docs/contributing/style.md` and `layers.toml`.
//!
//! Programs that need a network protocol belong in `arustio-devtools` or `arustio-benches`. xtask
//! only builds and starts them, so that it compiles in seconds. It depends on no other workspace
//! package, so it works even when they do not compile.

mod apt;
mod build;
mod ci;
mod dist;
mod emulators;
mod environment;
mod files;
mod glibc;
mod host;
mod install;
mod layers;
mod outside;
mod pages;
mod programs;
mod publish;
mod python;
mod results;
mod rocksdb;
mod setup;
mod shell;
mod source;
mod suite;
mod tidy;
mod workspace;
mod zig;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::programs::Forwarded;
use crate::shell::Exit;

/// Build, test and lint tasks for the Arustio workspace.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Install or list the missing tools that building and testing need
    Setup,
    /// Compare reads from a store directly, with a cold cache and with a warm one
    Demo(Forwarded),
    /// Run the Rust tests, or another suite
    Test(suite::Test),
    /// Run the lints, the Rust tests and the short suites, or one CI step
    Ci(ci::Ci),
    /// Check module structure, file sizes, trait contracts, the invariants' tests and paths
    Tidy,
    /// Check the dependencies against xtask/layers.toml
    Layers,
    /// Run the end-to-end test with real processes and files, verifying every byte
    E2e(Forwarded),
    /// Run seeded simulations of metadata Raft groups, checking invariants at every step
    Sim(Forwarded),
    /// Inject faults into a cluster of real processes, and check safety and liveness (needs root)
    Chaos(Forwarded),
    /// Test the Compose files in deploy/ with a real Docker daemon (needs root)
    Containers(python::Containers),
    /// Test the Helm chart and the CSI driver on a real Kubernetes cluster (needs root)
    Kube(python::Kube),
    /// Run benchmarks, or with `publish`, record the results that the documents show
    Bench(Forwarded),
    /// Manage a local cluster of real servers and inject faults: up, down, kill, start, status
    Cluster(Forwarded),
    /// Regenerate docs/reference from the code, and the benchmark results from docs/results.json
    Docs,
    /// Build the documentation site in target/site, and check the links of all documents
    Site,
    /// Install `arustio` and `arustio-server`
    Install(install::Install),
    /// Remove the binaries that `install` installed
    Uninstall(install::Uninstall),
    /// Build the release artifacts: a tarball, a Debian package and the Helm chart
    Dist(dist::Dist),
    /// Build the Python wheel, which includes `arustio` and `arustio-server`
    Wheel(python::Wheel),
}

fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            error
                .downcast_ref::<Exit>()
                .map_or(ExitCode::FAILURE, |exit| exit.code())
        }
    }
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Setup => setup::run(),
        Command::Demo(args) => programs::demo(args),
        Command::Test(test) => test.run(),
        Command::Ci(ci) => ci.run(),
        Command::Tidy => tidy::run(),
        Command::Layers => layers::run(),
        Command::E2e(args) => programs::e2e(args),
        Command::Sim(args) => programs::sim(args),
        Command::Chaos(args) => programs::chaos(args),
        Command::Containers(containers) => containers.run(),
        Command::Kube(kube) => kube.run(),
        Command::Bench(args) => programs::bench(args),
        Command::Cluster(args) => programs::cluster(args),
        Command::Docs => {
            pages::write(&workspace::root()?)?;
            suite::regenerate_reference()
        }
        Command::Site => ci::site::build(),
        Command::Install(install) => install.run(),
        Command::Uninstall(uninstall) => uninstall.run(),
        Command::Dist(dist) => dist.run(),
        Command::Wheel(wheel) => wheel.run(),
    }
}
