//! The subcommands that the pods of the Helm chart run.
//!
//! The chart renders no key or token. [`init`] gives each metadata server the cluster key, [`agent`]
//! publishes what other servers and clients need to connect, and [`apply`] creates the mounts and
//! grants that the values declare. Each of them can be interrupted and run again.

mod agent;
mod apply;
mod init;
mod release;

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use tokio::signal::unix::{SignalKind, signal};

/// A subcommand of `arustio-csi chart`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Store the cluster key and the configuration file of a metadata server
    Init(init::InitArgs),
    /// Publish the cluster key, join tokens and the CA, and keep them current
    Agent(agent::AgentArgs),
    /// Create or update mounts, and make their grants match a file
    Apply {
        /// User whose grant marks the mounts that the file has declared
        #[arg(long)]
        marker: String,
        /// JSON file with the mounts
        file: PathBuf,
    },
    /// Do nothing until SIGTERM
    Idle,
    /// Change the owner of directories, but not of their contents
    Chown {
        /// ID of the user and of the group
        #[arg(long)]
        owner: u32,
        /// Directories to change
        directories: Vec<PathBuf>,
    },
}

/// Runs `command` until it completes or the process receives SIGTERM.
pub(crate) async fn run(command: Command) -> Result<()> {
    // The first process of a container ignores a signal for which it has no handler.
    let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
    let is_daemon = matches!(command, Command::Agent(_) | Command::Idle);
    tokio::select! {
        result = Box::pin(dispatch(command)) => result,
        _ = terminate.recv() => {
            if is_daemon {
                return Ok(());
            }
            bail!("interrupted by SIGTERM")
        }
    }
}

async fn dispatch(command: Command) -> Result<()> {
    match command {
        Command::Init(args) => init::run(&args).await,
        Command::Agent(args) => agent::run(&args).await,
        Command::Apply { marker, file } => apply::run(&file, &marker).await,
        Command::Idle => std::future::pending().await,
        Command::Chown { owner, directories } => directories.iter().try_for_each(|path| {
            std::os::unix::fs::lchown(path, Some(owner), Some(owner))
                .with_context(|| format!("cannot change the owner of {}", path.display()))
        }),
    }
}
