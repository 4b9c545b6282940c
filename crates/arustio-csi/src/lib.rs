//! The Container Storage Interface (CSI) driver of Arustio. See `docs/design/interfaces.md`.
//!
//! One binary runs in four roles:
//!
//! | role | privileges | modules |
//! |---|---|---|
//! | The *controller* creates and deletes the directories of claims. | A `write` grant on their mounts | `controller` |
//! | The *node driver* mounts `/dev/fuse` for each pod and volume, and passes the descriptor on. It never connects to Arustio. | Root on its node | `node`, `publisher`, `fuse`, `rollout` |
//! | The *mounter* starts a supervisor for each volume of its node, in a pod that outlives the driver. | Root in its container | `mounter`, `cleanup` |
//! | A *supervisor* serves one descriptor with `arustio fuse mount`. | The grants of one pod | `supervisor` |
//!
//! The node driver and the mounter pod share only a directory for each volume (`volume_dir`) and
//! short exchanges on sockets (`handoff`). A busy mounter is not upgraded with the driver, so both
//! formats must stay compatible with earlier releases.

#![forbid(unsafe_code)]

mod args;
mod attributes;
mod chart;
mod cleanup;
mod controller;
mod events;
mod fuse;
mod handoff;
mod identity;
mod kubernetes;
mod mounter;
mod node;
#[doc(hidden)]
pub mod proto;
mod publisher;
mod rollout;
mod socket;
mod status;
mod supervisor;
mod volume_dir;

use std::process::ExitCode;

use clap::Parser as _;

use crate::args::{Command, MountArgs};

/// The work is mostly waiting, and every volume runs this binary, so more threads would only
/// cost memory.
const WORKER_THREADS: usize = 2;

/// Runs the `arustio-csi` binary with the process's arguments, and returns its exit code.
pub fn main() -> ExitCode {
    let command = Command::parse();
    tracing_subscriber::fmt()
        .with_writer(arustio_types::text::LogLines::stderr)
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
    if let Command::Mount(MountArgs { volume, .. }) | Command::Clean(volume) = &command {
        supervisor::switch_user(volume.user)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build()?;
    let result = match command {
        Command::Controller(args) => runtime.block_on(controller::run(args)),
        Command::Node(args) => runtime.block_on(node::run(args)),
        Command::Chart(command) => runtime.block_on(chart::run(command)),
        Command::Mounter(args) => runtime.block_on(mounter::run(args)),
        Command::Clean(volume) => cleanup::run(&volume.cache_dir),
        Command::Mount(args) => runtime.block_on(supervisor::run(args)),
    };
    // A system call on an unresponsive mount must not prevent the exit.
    runtime.shutdown_background();
    result
}
