//! Command-line arguments of `arustio fuse`.

use std::path::PathBuf;
use std::time::Duration;

use arustio_types::ByteSize;
use arustio_types::input::parse_bool;
use arustio_types::unit::parse_duration;
use clap::{Args, Subcommand};

use super::help::{self, examples};

/// The subcommands of `arustio fuse`.
#[derive(Debug, Subcommand)]
pub enum FuseCommand {
    /// Mount a directory of the namespace on this machine, using FUSE
    ///
    /// The local directory (DIR) comes first, then the directory of the namespace (PATH). As with
    /// `arustio fs mount`, the first argument is the mount point.
    ///
    /// If PATH is already mounted at DIR, this replaces the mount's process, to upgrade it or to
    /// change its options. The old process serves its open files until they are closed.
    #[command(after_help = examples(&[
        "arustio fuse mount /mnt/data /data",
        "arustio fuse mount --read-only -o allow_other,cache_size=20GiB /mnt/data /data",
    ]))]
    Mount(FuseMountArgs),
    /// Check that a mount is running, and show what its calls wait for
    ///
    /// This sends no request to the cluster, so it also succeeds during an outage and with an
    /// expired token. To check those, list the directory.
    #[command(after_help = examples(&[
        "arustio fuse status /mnt/data",
        "arustio fuse status --watch /mnt/data",
        "arustio fuse status --slow-threshold 500ms /mnt/data",
    ]))]
    Status(FuseStatusArgs),
    /// Unmount a FUSE mount
    #[command(alias = "umount")]
    #[command(after_help = examples(&["arustio fuse unmount /mnt/data"]))]
    Unmount {
        /// Detach the mount even if it is in use; its process exits when the last file is closed
        #[arg(short, long)]
        lazy: bool,
        /// Local mount point to unmount
        dir: PathBuf,
    },
}

/// The arguments of `arustio fuse status`.
#[derive(Debug, Args)]
pub struct FuseStatusArgs {
    /// Print the figures every second, until interrupted
    #[arg(short, long)]
    pub watch: bool,
    /// Make the running mount log operations that take this long, such as 200ms; 0 disables that
    // This declares the global option again, with its own help.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub slow_threshold: Option<Duration>,
    /// Local mount point to check
    pub dir: PathBuf,
}

/// The arguments of `arustio fuse mount`.
#[derive(Debug, Args)]
pub struct FuseMountArgs {
    /// Run in the foreground and log to stderr
    #[arg(short, long)]
    pub foreground: bool,
    /// Replace a running mount even if it has files that are not published
    #[arg(long)]
    pub force: bool,
    /// Report readiness to systemd, become the service's main process, and log to stderr
    #[arg(long)]
    pub systemd: bool,
    /// Reject all changes
    #[arg(long, alias = "readonly")]
    pub read_only: bool,
    /// User ID to report for files that have no owner [default: the current user]
    #[arg(long)]
    pub uid: Option<u32>,
    /// Group ID to report for files that have no group [default: the current group]
    #[arg(long)]
    pub gid: Option<u32>,
    /// Permission bits to clear on every file, in octal, such as 022
    #[arg(long)]
    pub umask: Option<String>,
    /// Serve the mount's Prometheus metrics at /metrics on this address, without authentication
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics_address: Option<String>,
    /// Mount options, separated by commas; --help lists them
    #[arg(short = 'o', value_name = "OPTION", value_delimiter = ',', long_help = help::fuse_options())]
    pub options: Vec<String>,
    /// Serve this inherited /dev/fuse descriptor, which the parent process has mounted at DIR
    #[arg(long, value_name = "N")]
    pub fd: Option<i32>,
    /// Internal: the memory above which the parent process kills this one
    #[arg(long, hide = true, value_name = "SIZE")]
    pub memory_limit: Option<ByteSize>,
    /// Internal: identifies the background process that serves the mount
    #[arg(long, hide = true)]
    pub detached: bool,
    /// Internal: `mount(8)` has started this process
    #[arg(long, hide = true)]
    pub mount_helper: bool,
    /// Internal: check the options and mount nothing, for `mount -f`
    #[arg(long, hide = true)]
    pub fake: bool,
    /// Local mount point, which must be an empty directory
    pub dir: PathBuf,
    /// Directory of the namespace to mount
    #[arg(default_value = "/", value_parser = super::mount_values::path())]
    pub path: std::ffi::OsString,
}

impl FuseMountArgs {
    /// Returns whether the mount option `name`, which needs no value, is set.
    pub(crate) fn has_option(&self, name: &str) -> bool {
        let is_true = self.option(name).map(parse_bool) == Some(Ok(true));
        is_true || self.options.iter().any(|option| option == name)
    }

    /// Returns the address of the metrics port, from the mount option or else from the flag.
    pub(crate) fn metrics_address(&self) -> Option<&str> {
        let option = self.option("metrics_address");
        option.or(self.metrics_address.as_deref())
    }

    /// Returns the value of the last mount option `name=VALUE`.
    pub(crate) fn option(&self, name: &str) -> Option<&str> {
        let mut options = self.options.iter().rev();
        options.find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
    }
}
