//! The Container Storage Interface (CSI) driver of Arustio. ADR 0067 explains the design.
//!
//! One binary runs in three roles:
//!
//! | role | privileges | modules |
//! |---|---|---|
//! | The *controller* creates and deletes the directories of claims. | A `write` grant on their mounts | `controller` |
//! | The *node driver* mounts `/dev/fuse` for each pod and volume, and passes the descriptor on. It never connects to Arustio. | Root on its node | `node`, `publisher`, `launcher`, `fuse` |
//! | A *mount pod* serves one of those descriptors with `arustio fuse mount`. | The grants of one pod | `supervisor` |
//!
//! The node driver and a mount pod share only a directory (`volume_dir`) and a short exchange on a
//! socket in it (`handoff`). Mount pods outlive upgrades of the driver, so both formats must stay
//! compatible with earlier releases.

#![forbid(unsafe_code)]

mod args;
mod attributes;
mod chart;
mod controller;
mod fuse;
mod handoff;
mod identity;
mod kubernetes;
mod launcher;
mod node;
#[doc(hidden)]
pub mod proto;
mod publisher;
mod socket;
mod status;
mod supervisor;
mod volume_dir;

use std::process::ExitCode;

use clap::Parser as _;

use crate::args::Command;

/// The work is mostly waiting, and every mount pod runs this binary, so more threads would only
/// cost memory.
const WORKER_THREADS: usize = 2;

/// Runs the `arustio-csi` binary with the process's arguments, and returns its exit code.
pub fn main() -> ExitCode {
    let command = Command::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build()?;
    let result = match command {
        Command::Controller(args) => runtime.block_on(controller::run(args)),
        Command::Node(args) => runtime.block_on(node::run(args)),
        Command::Chart(command) => runtime.block_on(chart::run(command)),
        Command::Mount(args) => runtime.block_on(supervisor::run(args)),
    };
    // A system call on an unresponsive mount must not prevent the exit.
    runtime.shutdown_background();
    result
}
