//! The command line.

use std::path::PathBuf;

use arustio_types::ByteSize;
use clap::{Args, Parser};

/// The Kubernetes CSI driver of Arustio
#[derive(Debug, Parser)]
#[command(name = "arustio-csi", version)]
pub(crate) enum Command {
    /// Create and delete the directories of claims
    ///
    /// Connects with ARUSTIO_SERVER, ARUSTIO_CA, and ARUSTIO_TOKEN_FILE or ARUSTIO_TOKEN.
    Controller(PluginArgs),
    /// Mount volumes on this node; requires root and /dev/fuse
    Node(NodeArgs),
    /// Serve one volume; the node driver starts this command
    Mount(MountArgs),
    /// Set up a cluster; the pods of the Helm chart run these commands
    #[command(subcommand)]
    Chart(crate::chart::Command),
}

#[derive(Debug, Args)]
pub(crate) struct PluginArgs {
    /// Unix socket on which to serve the CSI
    #[arg(long, value_name = "SOCKET")]
    pub(crate) endpoint: PathBuf,
    /// Name of the CSIDriver object
    #[arg(long, value_name = "NAME", default_value = "csi.arustio.io")]
    pub(crate) driver_name: String,
}

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    pub(crate) plugin: PluginArgs,
    /// Name of this Kubernetes node
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: String,
    /// Directory for the records and tokens of volumes, on a tmpfs of the node
    #[arg(long, value_name = "DIR")]
    pub(crate) state_dir: PathBuf,
    /// Register with kubelet through a socket in this directory
    #[arg(long, value_name = "DIR")]
    pub(crate) registration_dir: Option<PathBuf>,
    /// Metadata servers, separated by commas
    #[arg(long, env = "ARUSTIO_SERVER", value_name = "HOST:PORT")]
    #[arg(value_delimiter = ',', required = true)]
    pub(crate) server: Vec<String>,
    /// Fingerprint of the cluster's CA, which service account tokens require
    #[arg(long, env = "ARUSTIO_CA", value_name = "sha256:HEX")]
    pub(crate) ca: Option<String>,
    /// Template of the mount pods [default: serve volumes in child processes, for tests]
    #[arg(long, value_name = "JSON")]
    pub(crate) mount_pod: Option<String>,
    /// The `arustio` binary for child processes
    #[arg(long, value_name = "PATH", default_value = "arustio")]
    pub(crate) arustio: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    /// Directory that the node driver has created for the volume
    #[arg(long, value_name = "DIR")]
    pub(crate) volume_dir: PathBuf,
    /// Private directory for the token in use, on a tmpfs
    #[arg(long, value_name = "DIR")]
    pub(crate) token_dir: PathBuf,
    /// Directory for staging files and the read cache
    #[arg(long, value_name = "DIR")]
    pub(crate) cache_dir: PathBuf,
    /// Size that the cache directory must never reach [default: depends on the free space]
    #[arg(long, value_name = "SIZE")]
    pub(crate) cache_limit: Option<ByteSize>,
    /// The `arustio` binary
    #[arg(long, value_name = "PATH", default_value = "arustio")]
    pub(crate) arustio: PathBuf,
}
