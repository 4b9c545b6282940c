//! Implements `cargo xtask cluster`: a local cluster of `arustio-server` processes that keeps all
//! its files in one directory.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use arustio_testkit::cluster::{ClusterShape, LocalCluster, NodeRole, Plan};
use clap::{Parser, Subcommand, ValueEnum};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Start, stop and inject faults into a cluster of server processes on this machine.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask cluster", bin_name = "cargo xtask cluster")]
struct Args {
    /// Directory that contains `arustio-server`
    #[arg(long, hide = true)]
    bin_dir: PathBuf,
    #[command(subcommand)]
    verb: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Start a new cluster, or restart the one in the directory, and print it as one line of JSON
    Up {
        /// Number of metadata servers
        #[arg(long, default_value_t = 3)]
        meta: usize,
        /// Number of block nodes
        #[arg(long, default_value_t = 2)]
        block: usize,
        /// Directory for the cluster's configuration, data and logs
        #[arg(long)]
        dir: PathBuf,
        /// Run each node in its own network namespace, with its own IP address (requires root)
        #[arg(long)]
        netns: bool,
        /// Exit once the cluster is ready and leave it running, instead of waiting for Ctrl-C
        #[arg(long)]
        detach: bool,
        /// Only write the configuration files, so that they can be edited before the next `up`
        #[arg(long, conflicts_with = "detach")]
        no_start: bool,
    },
    /// Add a node with a join token, and start it
    Add {
        /// The cluster's directory
        #[arg(long)]
        dir: PathBuf,
        /// Role of the node
        #[arg(long, value_enum)]
        role: NodeRole,
        /// Token from `arustio admin join-token`
        #[arg(long)]
        token: String,
        /// Name of the new node
        node: String,
    },
    /// Stop the cluster's processes
    Down {
        /// The cluster's directory
        #[arg(long)]
        dir: PathBuf,
        /// Also delete the cluster's data
        #[arg(long)]
        purge: bool,
    },
    /// Send a signal to a node
    Kill {
        /// The cluster's directory
        #[arg(long)]
        dir: PathBuf,
        /// Signal to send
        #[arg(long, value_enum, ignore_case = true, default_value = "KILL")]
        signal: SignalName,
        /// Name of the node, such as meta-1
        node: String,
    },
    /// Restart a stopped node on the same addresses
    Start {
        /// The cluster's directory
        #[arg(long)]
        dir: PathBuf,
        /// Name of the node, such as meta-1
        node: String,
    },
    /// Print the status of all nodes as one line of JSON
    Status {
        /// The cluster's directory
        #[arg(long)]
        dir: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
#[value(rename_all = "UPPER")]
enum SignalName {
    Kill,
    Term,
    Stop,
    Cont,
}

impl From<SignalName> for Signal {
    fn from(name: SignalName) -> Self {
        match name {
            SignalName::Kill => Self::KILL,
            SignalName::Term => Self::TERM,
            SignalName::Stop => Self::STOP,
            SignalName::Cont => Self::CONT,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cluster: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<()> {
    match args.verb {
        ClusterCommand::Up {
            meta,
            block,
            dir,
            netns,
            detach,
            no_start,
        } => {
            let shape = ClusterShape {
                metadata: meta,
                block,
                namespaces: netns,
            };
            let mut interrupted = signal(SignalKind::interrupt())?;
            let mut terminated = signal(SignalKind::terminate())?;
            let program = args.bin_dir.join("arustio-server");
            if no_start {
                ensure!(
                    Plan::read(&dir)?.is_none(),
                    "{} already contains a cluster",
                    dir.display()
                );
                let cluster = LocalCluster::planned(&dir, &program, shape)?;
                println!("{}", cluster.plan().json());
                return Ok(());
            }
            let started = tokio::select! {
                cluster = LocalCluster::up(&dir, &program, shape) => Some(cluster?),
                _ = interrupted.recv() => None,
                _ = terminated.recv() => None,
            };
            let Some(mut cluster) = started else {
                return LocalCluster::open(&dir)?.down().await;
            };
            println!("{}", cluster.plan().json());
            if detach {
                return Ok(());
            }
            eprintln!("the cluster is running; press Ctrl-C to stop it");
            loop {
                tokio::select! {
                    _ = interrupted.recv() => break,
                    _ = terminated.recv() => break,
                    () = tokio::time::sleep(Duration::from_millis(200)) => cluster.reap(),
                }
            }
            cluster.down().await
        }
        ClusterCommand::Add {
            dir,
            role,
            token,
            node,
        } => {
            LocalCluster::open(&dir)?
                .add_node(&node, role, &token)
                .await
        }
        ClusterCommand::Down { dir, purge } => {
            let mut cluster = LocalCluster::open(&dir)?;
            if purge {
                cluster.purge().await
            } else {
                cluster.down().await
            }
        }
        ClusterCommand::Kill { dir, signal, node } => {
            let mut cluster = LocalCluster::open(&dir)?;
            cluster.signal(&node, signal.into()).await
        }
        ClusterCommand::Start { dir, node } => LocalCluster::open(&dir)?.start(&node).await,
        ClusterCommand::Status { dir } => {
            println!("{}", LocalCluster::open(&dir)?.plan().json());
            Ok(())
        }
    }
}
