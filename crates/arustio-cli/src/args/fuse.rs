//! `arustio fuse ...`

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `arustio fuse ...`
#[derive(Debug, Subcommand)]
pub enum FuseCommand {
    /// Show the namespace, or a directory of it, as a directory of this machine
    Mount(FuseMountArgs),
    /// Succeed if a directory is mounted and its process answers, as a health check
    Status {
        /// The directory of this machine
        dir: PathBuf,
    },
    /// Take that away again
    #[command(alias = "umount")]
    Unmount {
        /// Also while programs use it; it ends when they do
        #[arg(short, long)]
        lazy: bool,
        /// The directory of this machine
        dir: PathBuf,
    },
}

/// `arustio fuse mount`
#[derive(Debug, Args)]
pub struct FuseMountArgs {
    /// Stay until it is unmounted, and log to stderr
    #[arg(short, long)]
    pub foreground: bool,
    /// Refuse every change
    #[arg(long)]
    pub read_only: bool,
    /// Whoever owns files without an owner [default: who mounts]
    #[arg(long)]
    pub uid: Option<u32>,
    /// The group of files without a group [default: that of who mounts]
    #[arg(long)]
    pub gid: Option<u32>,
    /// Permission bits that no file shows, in octal
    #[arg(long)]
    pub umask: Option<String>,
    /// As other mounts have them: ro, allow_other, server=HOST:PORT, token=@FILE, timeout=1m, uid=, gid=,
    /// umask=, passthrough=no, read_ahead=no
    #[arg(short = 'o', value_name = "OPTION", value_delimiter = ',')]
    pub options: Vec<String>,
    /// Serve this inherited descriptor of /dev/fuse, which somebody else has mounted at DIR
    #[arg(long, value_name = "N")]
    pub fd: Option<i32>,
    /// The one that stays, started by the one that returns
    #[arg(long, hide = true)]
    pub detached: bool,
    /// An empty directory of this machine
    pub dir: PathBuf,
    /// A directory of the namespace
    #[arg(default_value = "/")]
    pub path: std::ffi::OsString,
}
