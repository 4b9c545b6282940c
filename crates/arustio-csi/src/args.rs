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
    /// Run the processes of this node's volumes; requires root
    Mounter(MounterArgs),
    /// Serve the volume in the working directory; the mounter starts this command
    Mount(MountArgs),
    /// Kill all processes of a volume's user and delete its files; the mounter starts this command
    #[command(hide = true)]
    Clean(VolumeArgs),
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
    /// Unix socket of this node's mounter
    #[arg(long, value_name = "SOCKET")]
    pub(crate) mounter: PathBuf,
    /// Namespace of the mounter pods [default: do not use the Kubernetes API]
    #[arg(long, value_name = "NAME", requires = "mounter_selector")]
    pub(crate) mounter_namespace: Option<String>,
    /// Label selector of the mounter pods
    #[arg(long, value_name = "LABELS", requires = "mounter_namespace")]
    pub(crate) mounter_selector: Option<String>,
    /// Memory above which the FUSE process of a new volume is killed
    #[arg(long, value_name = "SIZE", default_value = "4GiB")]
    pub(crate) memory_limit: ByteSize,
    /// Limit for the staging files and the read cache of a new volume
    #[arg(long, value_name = "SIZE", default_value = "10GiB")]
    pub(crate) cache_limit: ByteSize,
}

#[derive(Debug, Args)]
pub(crate) struct MounterArgs {
    /// Unix socket on which to serve the node driver
    #[arg(long, value_name = "SOCKET")]
    pub(crate) socket: PathBuf,
    /// The node driver's state directory
    #[arg(long, value_name = "DIR")]
    pub(crate) state_dir: PathBuf,
    /// First user ID for volumes; the mounter kills any other process that has one of these IDs
    // The default excludes the user of the block nodes, which could reopen a shared cache file for
    // writing, and fits in a user namespace with 65,536 IDs.
    #[arg(long, value_name = "ID", default_value_t = 20_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(20_000..=4_000_000_000))]
    pub(crate) first_user: u32,
    /// Number of user IDs for volumes
    #[arg(long, value_name = "N", default_value_t = 40_000)]
    pub(crate) user_count: u16,
    /// Directory for staging files and read caches
    #[arg(long, value_name = "DIR")]
    pub(crate) cache_dir: PathBuf,
    /// The `arustio` binary, which every user must be able to run
    #[arg(long, value_name = "PATH", default_value = "arustio")]
    pub(crate) arustio: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeArgs {
    /// ID of the user and of the group to run as
    #[arg(long, value_name = "ID")]
    pub(crate) user: u32,
    /// Directory for staging files and the read cache
    #[arg(long, value_name = "DIR")]
    pub(crate) cache_dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    #[command(flatten)]
    pub(crate) volume: VolumeArgs,
    /// The `arustio` binary
    #[arg(long, value_name = "PATH", default_value = "arustio")]
    pub(crate) arustio: PathBuf,
}
