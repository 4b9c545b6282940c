//! Command-line arguments. The doc comments in this module are the `--help` text.
//!
//! Subcommand names are kebab-case, with hidden camelCase aliases for Alluxio users. Paths are used
//! exactly as the shell passes them, without percent-decoding or URI parsing. Arguments that refer
//! to existing paths may contain the wildcards `*`, `?` and `**`. If a path exists literally, its
//! wildcards are not expanded, and `\*` matches a literal asterisk.

mod bench;
mod doctor;
mod fuse;
pub mod help;
mod join;
mod mount_values;
mod s3;
mod users;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use arustio_client::{ByteSize, FsError, Shard};
use arustio_types::input::parse_bool;
use arustio_types::unit::parse_duration;
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;

pub use self::bench::{BenchCommand, BenchMeta, BenchRead, BenchWrite, MetaOp};
pub use self::doctor::DoctorArgs;
pub use self::fuse::{FuseCommand, FuseMountArgs, FuseStatusArgs};
use self::help::examples;
pub use self::join::{JoinTokenArgs, JoinTokenCommand, ServerRole};
pub(crate) use self::mount_values::MOUNT_OPTION_TIP;
pub use self::s3::{S3Command, S3CredentialsArgs};
pub use self::users::{GrantArgs, GrantLevel, UserCommand};

/// Arustio is a distributed file system: one namespace over object stores, with a shared cache.
#[derive(Debug, Parser)]
#[command(name = "arustio", version, propagate_version = true, mut_subcommands = ignore_case)]
pub struct Cli {
    /// Options that apply to all subcommands.
    #[command(flatten)]
    pub global: Global,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: CommandGroup,
}

/// Makes `command` and its subcommands accept keywords, such as `read`, in any letter case.
fn ignore_case(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let takes_values = arg.get_action().takes_values();
        arg.ignore_case(takes_values)
    });
    command.mut_subcommands(ignore_case)
}

/// Options that apply to all subcommands.
#[derive(Debug, Args)]
pub struct Global {
    /// Metadata server addresses, as a comma-separated list of `host:port` [default:
    /// 127.0.0.1:7411]
    #[arg(long, global = true, env = "ARUSTIO_SERVER", value_delimiter = ',')]
    pub server: Vec<String>,
    /// File that contains the access token or OIDC token, which is read again when it changes;
    /// overrides `ARUSTIO_TOKEN`, `ARUSTIO_TOKEN_FILE` and `arustio login`
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Path of the configuration file [default: $XDG_CONFIG_HOME/arustio/config.toml]
    #[arg(long, global = true, env = "ARUSTIO_CONFIG")]
    pub config: Option<PathBuf>,
    /// Print results as JSON, one object per line
    #[arg(long, global = true)]
    pub json: bool,
    /// Hide progress bars and notices
    #[arg(long, short = 'q', global = true)]
    pub quiet: bool,
    /// Log operations that take this long, such as 200ms, with a breakdown of their time; 0 disables
    /// that [default: 5s for a FUSE mount and with --verbose, otherwise 0]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_duration)]
    pub slow_threshold: Option<Duration>,
    /// Print more detail, log to stderr, and print the chain of causes for each error
    // A subcommand that has more detail to print declares `verbose` again, with its own help. clap
    // gives both fields the same value.
    #[arg(short, long, global = true, overrides_with = "verbose")]
    pub verbose: bool,
}

/// The top-level subcommands of `arustio`.
#[derive(Debug, Subcommand)]
pub enum CommandGroup {
    /// Manage files, directories and store mounts
    #[command(help_template = help::fs_template(&FsCommand::augment_subcommands(clap::Command::new("fs"))))]
    Fs {
        /// The `fs` subcommand to run.
        #[command(subcommand)]
        verb: FsCommand,
    },
    /// Mount the namespace as a local directory, using FUSE
    Fuse {
        /// The `fuse` subcommand to run.
        #[command(subcommand)]
        verb: FuseCommand,
    },
    /// Manage the keys with which S3 clients access the namespace
    S3 {
        /// The `s3` subcommand to run.
        #[command(subcommand)]
        verb: S3Command,
    },
    /// Verify a token and store it, with the server's address, for later commands and FUSE mounts
    ///
    /// The token is read from stdin, with a prompt on a terminal. It is stored in a private file
    /// under `$XDG_CONFIG_HOME/arustio`. An OIDC token also needs `ARUSTIO_CA`.
    #[command(after_help = examples(&["arustio login --server node1:7411"]))]
    Login,
    /// Delete the token that `login` has stored
    #[command(after_help = examples(&["arustio logout"]))]
    Logout,
    /// Show the current user and its grants
    #[command(after_help = examples(&["arustio whoami"]))]
    Whoami,
    /// Inspect and manage the cluster's servers, users and grants
    Admin {
        /// The `admin` subcommand to run.
        #[command(subcommand)]
        verb: AdminCommand,
    },
    /// Benchmark reads, writes or metadata operations
    Bench {
        /// The workload to run.
        #[command(subcommand)]
        workload: BenchCommand,
    },
    /// Print a shell completion script
    #[command(after_help = examples(&["arustio completions bash"]))]
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Print the effective client settings as a valid configuration file, without secrets
    #[command(long_flag = "print-config")]
    #[command(after_help = examples(&[
        "arustio --print-config",
        "arustio --config client.toml --print-config",
    ]))]
    PrintConfig,
    /// Print the version
    #[command(after_help = examples(&["arustio version"]))]
    Version,
}

/// The subcommands of `arustio fs`.
#[derive(Debug, Subcommand)]
pub enum FsCommand {
    /// Mount a store in the namespace, or list the mounts if no arguments are given
    #[command(after_help = examples(&[
        "arustio fs mount /data s3://bucket/prefix -o region=eu-west-1",
        "arustio fs mount /data s3://bucket -o access_key_id=env:ID -o secret_access_key=@key",
        "arustio fs mount /azure az://container/prefix -o account=myaccount",
        "arustio fs mount /gcs gs://bucket/prefix -o service_account_key=@key.json",
        "arustio fs mount /models/gpt2 hf://openai-community/gpt2",
        "arustio fs mount --read-only /archive file:///srv/archive",
    ]))]
    Mount(MountArgs),
    /// Change the options or credentials of an existing mount
    ///
    /// Options that are not given keep their values.
    #[command(alias = "updateMount")]
    #[command(after_help = examples(&[
        "arustio fs update-mount /data -o access_key_id=env:ID -o secret_access_key=@key",
        "arustio fs update-mount --read-only=false /data",
    ]))]
    UpdateMount(UpdateMountArgs),
    /// Remove a mount and its metadata for the whole cluster, without modifying its store
    #[command(alias = "umount")]
    #[command(after_help = examples(&["arustio fs unmount /data"]))]
    Unmount {
        /// Delete the mount's grants and pins, and abandon and list its unfinished writes and store operations
        #[arg(long)]
        force: bool,
        /// Mount point to remove
        path: OsString,
    },
    /// List the mounts, or the entries of a directory if a path is given
    #[command(after_help = examples(&["arustio fs list -v"]))]
    List {
        /// Also show each mount's capabilities, its options, and when its root was last listed;
        /// with a path, use the long format
        #[arg(short, long, overrides_with = "verbose")]
        verbose: bool,
        /// Directory to list instead of the mounts
        path: Option<OsString>,
    },
    /// List the entries of a directory
    #[command(disable_help_flag = true)]
    #[command(after_help = examples(&["arustio fs ls -lh /data/train"]))]
    Ls(LsArgs),
    /// Show the metadata of files or directories
    #[command(after_help = examples(&["arustio fs stat /data/model.pt"]))]
    Stat {
        /// Allow stale metadata: read from the nearest metadata server and do not check the store
        #[arg(long)]
        stale_ok: bool,
        /// Files or directories to show
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Write the contents of files to stdout
    #[command(after_help = examples(&["arustio fs cat /data/labels.csv"]))]
    Cat {
        /// Report on stderr how many bytes came from the cache and from the store
        #[arg(short, long, overrides_with = "verbose")]
        verbose: bool,
        /// Files to print
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Write the first bytes or lines of a file to stdout
    #[command(after_help = examples(&["arustio fs head -n 5 /data/labels.csv"]))]
    Head(PartArgs),
    /// Write the last bytes or lines of a file to stdout
    #[command(after_help = examples(&["arustio fs tail -c 4KiB /data/train.log"]))]
    Tail(PartArgs),
    /// Load files or directories into the cache and wait for completion
    #[command(after_help = examples(&[
        "arustio fs load --require-cached /data/train",
        "arustio fs load --replicas 2 --bandwidth 100MiB /data/model.pt",
        "arustio fs load --shard 0/8 /data/train",
    ]))]
    Load(LoadArgs),
    /// Load a file or directory into the cache and protect it from eviction (administrators only)
    ///
    /// The pin reserves space for the files that exist now, and fails with NoSpace (exit code 8) if
    /// they do not fit. Run the command again to renew the pin, to include new files, or to reload
    /// data that a failed block node held.
    #[command(after_help = examples(&["arustio fs pin /data/train --for 7d"]))]
    Pin(PinArgs),
    /// Remove a pin; its data stays cached until it is evicted (administrators only)
    #[command(after_help = examples(&["arustio fs unpin /data/train"]))]
    Unpin {
        /// Path that was pinned
        path: OsString,
    },
    /// List the pins, with their size, expiry and cached percentage (administrators only)
    #[command(after_help = examples(&["arustio fs pins"]))]
    Pins,
    /// List the file locks that FUSE mounts hold, with their host and user (administrators only)
    #[command(after_help = examples(&["arustio fs locks"]))]
    Locks,
    /// Evict files or directories from the cache without deleting them
    #[command(after_help = examples(&["arustio fs free /data/train"]))]
    Free {
        /// Files, directories or mount points to evict
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Create directories
    #[command(after_help = examples(&["arustio fs mkdir -p /data/runs/1"]))]
    Mkdir {
        /// Create missing parent directories, and succeed if the directory already exists
        #[arg(short, long)]
        parents: bool,
        /// Directories to create
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Create an empty file, or update the modification time of an existing one
    #[command(after_help = examples(&["arustio fs touch /data/runs/1/done"]))]
    Touch {
        /// Files to create or update
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Change the permission bits of files or directories
    #[command(after_help = examples(&["arustio fs chmod -R 750 /data/runs"]))]
    Chmod {
        /// Change directories and their contents recursively
        #[arg(short = 'R', long)]
        recursive: bool,
        /// Permission bits in octal, such as 640
        mode: String,
        /// Files or directories to change
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Change the owner or the group of files or directories
    #[command(after_help = examples(&["arustio fs chown -R alice:research /data/runs"]))]
    Chown {
        /// Change directories and their contents recursively
        #[arg(short = 'R', long)]
        recursive: bool,
        /// New owner and group, as OWNER, OWNER:GROUP or :GROUP
        owner: String,
        /// Files or directories to change
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Search a directory tree and print the matching paths, one per line
    #[command(after_help = examples(&["arustio fs find /data --type f --name '*.csv'"]))]
    Find {
        /// Path at which the search starts
        path: OsString,
        /// Match only entries whose name fits this pattern: * matches any text, ? matches one
        /// character
        #[arg(long)]
        name: Option<String>,
        /// Match only entries of this type
        #[arg(long = "type", value_enum)]
        kind: Option<FindKind>,
    },
    /// Test a condition on a path; exit with 0 if it is true and 1 if it is false
    #[command(after_help = examples(&["arustio fs test -d /data/train"]))]
    Test(TestArgs),
    /// Copy files or directories; write a local path as local:PATH
    #[command(after_help = examples(&[
        "arustio fs cp -r /data/train /backup/",
        "arustio fs cp local:labels.csv /data/",
    ]))]
    Cp(CopyArgs),
    /// Update a directory tree to match another, copying only the files that differ
    ///
    /// Write a local path as local:PATH.
    #[command(after_help = examples(&[
        "arustio fs mirror --delete --exclude .git local:project /data/project",
    ]))]
    Mirror(MirrorArgs),
    /// Move or rename files or directories within one mount
    ///
    /// The command returns when the objects have moved in the store, and fails if the store rejects
    /// that. If both paths have write.type=ASYNC_THROUGH, a server moves them in the background.
    #[command(after_help = examples(&["arustio fs mv /data/model.tmp /data/model.pt"]))]
    Mv(MvArgs),
    /// Remove files or directories, and delete their objects from the store
    #[command(after_help = examples(&["arustio fs rm -r /data/runs/1"]))]
    Rm(RmArgs),
    /// Show the size of directories and how much of it is cached
    ///
    /// The columns are SIZE, CACHED (%) and PATH. Except on a terminal, they have no header and are
    /// separated by tabs.
    #[command(disable_help_flag = true)]
    #[command(after_help = examples(&["arustio fs du -sh /data/train"]))]
    Du(DuArgs),
    /// Count the files, directories and bytes under a path
    #[command(after_help = examples(&["arustio fs count /data/train"]))]
    Count {
        /// Allow stale metadata: read from the nearest metadata server and do not check the store
        #[arg(long)]
        stale_ok: bool,
        /// Files or directories to count
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Print the SHA-256 checksum of files
    #[command(after_help = examples(&["arustio fs checksum /data/model.pt"]))]
    Checksum {
        /// Files to read
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Show a path's mount, settings, version and cached ranges, and what a read would cost now
    ///
    /// This neither refreshes the metadata nor fills the cache.
    #[command(after_help = examples(&["arustio fs explain /data/model.pt"]))]
    Explain {
        /// File or directory to explain, in the namespace or else in a FUSE mount
        path: OsString,
    },
    /// Show which block nodes own a file's blocks and how many bytes each has cached
    #[command(after_help = examples(&["arustio fs location --blocks /data/model.pt"]))]
    Location {
        /// Print one line per block: index, offset, length and the nodes that own it
        #[arg(long)]
        blocks: bool,
        /// Files to locate
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Refresh metadata from the store
    #[command(after_help = examples(&["arustio fs sync -r /data/train"]))]
    Sync {
        /// Refresh subdirectories recursively
        #[arg(short, long)]
        recursive: bool,
        /// List the object keys that cannot be shown as paths, with the reason for each
        #[arg(long)]
        report: bool,
        /// File or directory to refresh
        path: OsString,
        /// Not supported; accepted only so that the error can suggest `arustio fs mirror`
        #[arg(hide = true)]
        target: Option<OsString>,
    },
    /// List unfinished writes and pending store operations
    #[command(after_help = examples(&[
        "arustio fs pending",
        "arustio fs pending --settle",
        "arustio fs pending --undo /data/report.bak",
    ]))]
    Pending {
        /// Complete abandoned operations and dismiss lost files
        #[arg(long)]
        settle: bool,
        /// Restore the old path of each rename or delete at or under PATH that the store rejects,
        /// with access for its owner only; first stop the programs that use those paths, or they can replace the restored files
        #[arg(long, value_name = "PATH", conflicts_with = "settle")]
        undo: Option<OsString>,
        /// Execute the deletes and moves at or under PATH that a restore has held
        #[arg(long, value_name = "PATH", conflicts_with_all = ["settle", "undo"])]
        confirm: Option<OsString>,
        /// Drop the deletes and moves at or under PATH that keep failing or that a restore has held,
        /// and leave their objects as they are
        #[arg(long, value_name = "PATH", conflicts_with_all = ["settle", "undo", "confirm"])]
        discard: Option<OsString>,
    },
    /// Copy local files into the namespace; use - to read from stdin
    #[command(alias = "copyFromLocal")]
    #[command(after_help = examples(&["arustio fs copy-from-local -r train /data/"]))]
    CopyFromLocal(CopyArgs),
    /// Copy files to the local file system; use - to write to stdout
    #[command(alias = "copyToLocal")]
    #[command(after_help = examples(&["arustio fs copy-to-local /data/model.pt ."]))]
    CopyToLocal(CopyArgs),
    /// Change the settings of a path
    ///
    /// Everything under the path inherits them.
    #[command(alias = "setConf")]
    #[command(after_help = examples(&[
        "arustio fs set-conf /data/train names.ttl=1h",
        "arustio fs set-conf --unset names.ttl /data/train",
    ]))]
    SetConf {
        /// Reset this setting to its inherited value; may be repeated
        #[arg(long)]
        unset: Vec<String>,
        /// Path whose settings to change
        path: OsString,
        /// Settings to apply, each as key=value; --help lists them
        #[arg(long_help = help::path_settings())]
        values: Vec<String>,
    },
    /// Show the settings of a path
    #[command(alias = "getConf")]
    #[command(after_help = examples(&["arustio fs get-conf /data/train sync.interval"]))]
    GetConf {
        /// Path whose settings to show
        path: OsString,
        /// Print only the value of this setting [default: all settings]
        key: Option<String>,
    },
}

impl FsCommand {
    /// Returns `true` if this is a copy or mirror command with `--no-cache`.
    pub(crate) fn no_cache(&self) -> bool {
        match self {
            Self::Cp(args) | Self::CopyFromLocal(args) | Self::CopyToLocal(args) => args.no_cache,
            Self::Mirror(args) => args.no_cache,
            _ => false,
        }
    }
}

/// The arguments of `arustio fs mount`.
#[derive(Debug, Args)]
pub struct MountArgs {
    /// Store option, such as endpoint=URL, region=NAME or anonymous=true; may be repeated. Pass a
    /// secret as `key=@file` or `key=env:NAME`. See docs/reference/mount-options.md for all options
    #[arg(short = 'o', value_name = "KEY=VALUE")]
    pub options: Vec<String>,
    /// Reject all changes under the mount point
    #[arg(long = "read-only", alias = "readonly")]
    pub readonly: bool,
    /// Test the store and print a report without secrets, instead of mounting it
    #[arg(long)]
    pub check: bool,
    /// When listing mounts, also show their capabilities, their options, and when their roots were
    /// last listed
    #[arg(short, long, overrides_with = "verbose")]
    pub verbose: bool,
    /// Mount point in the namespace; for a local directory, see `arustio fuse mount`
    #[arg(requires = "uri", value_parser = mount_values::path())]
    pub path: Option<OsString>,
    /// URI of the store: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX,
    /// hf://OWNER/REPO or file:///DIRECTORY
    #[arg(value_parser = mount_values::uri)]
    pub uri: Option<String>,
}

/// The arguments of `arustio fs update-mount`.
#[derive(Debug, Args)]
pub struct UpdateMountArgs {
    /// Store option to add or replace, as in `arustio fs mount`; may be repeated
    #[arg(short = 'o', value_name = "KEY=VALUE")]
    pub options: Vec<String>,
    /// Reject all changes under the mount point; use --read-only=false to allow them again
    #[arg(
        long = "read-only",
        alias = "readonly",
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool
    )]
    pub readonly: Option<bool>,
    /// Mount point to update
    #[arg(value_parser = mount_values::path())]
    pub path: OsString,
    /// New URI, which must refer to the same store [default: the current URI]
    #[arg(value_parser = mount_values::uri)]
    pub uri: Option<String>,
}

/// The arguments of `arustio fs load`.
#[derive(Debug, Args)]
pub struct LoadArgs {
    /// Number of block nodes that cache each block [default: cache.replicas, normally 1]
    ///
    /// If there are fewer nodes, all of them are used. Readers spread over as many replicas as
    /// the path's cache.replicas specifies.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub replicas: Option<u8>,
    /// Check at the end that all data is still cached, and fail with NoSpace (exit code 8) if not
    ///
    /// The command always waits for the load to finish. Without this option, it succeeds once the
    /// block nodes have accepted every byte, even if some bytes have been evicted since.
    #[arg(long, visible_alias = "wait")]
    pub require_cached: bool,
    /// Verify cached data against its checksums and each file's version against the store, and
    /// reload missing or corrupt data
    #[arg(long)]
    pub verify: bool,
    /// Maximum bytes per second to read from the store, such as 100MiB [default: unlimited]
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<String>,
    /// Load only part I of N, where I is from 0 to N - 1 [default: all files]
    ///
    /// Each file belongs to one part, by a hash of its path. Run all N parts, on any machines and in
    /// any order, to load everything.
    #[arg(long, value_name = "I/N", value_parser = parse_shard)]
    pub shard: Option<Shard>,
    /// Files, directories or mount points to load, in the namespace or else in a FUSE mount
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

fn parse_shard(text: &str) -> Result<Shard, String> {
    text.parse()
        .map_err(|error: FsError| error.message().to_owned())
}

/// The arguments of `arustio fs pin`.
#[derive(Debug, Args)]
pub struct PinArgs {
    /// Remove the pin after this time, such as 12h or 7d [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Only create the pin, and leave it to the cluster to load the data in the background
    #[arg(long)]
    pub no_load: bool,
    /// File, directory or mount point to pin
    pub path: OsString,
}

/// The arguments of `arustio fs test`.
#[derive(Debug, Args)]
pub struct TestArgs {
    /// Test that the path is a directory
    #[arg(short = 'd', group = "what")]
    pub directory: bool,
    /// Test that the path is a file
    #[arg(short = 'f', group = "what")]
    pub file: bool,
    /// Test that the path exists (the default)
    #[arg(short = 'e', group = "what")]
    pub exists: bool,
    /// Test that the path is an empty file or an empty directory
    #[arg(short = 'z', group = "what")]
    pub empty: bool,
    /// Path to test
    pub path: OsString,
}

/// The arguments of `arustio fs mv`.
#[derive(Debug, Args)]
pub struct MvArgs {
    /// Overwrite the destination file if it exists
    #[arg(short, long)]
    pub force: bool,
    /// Wait until the objects have moved in the store, even with write.type=ASYNC_THROUGH
    #[arg(short, long)]
    pub wait: bool,
    /// Files or directories to move
    #[arg(required = true)]
    pub from: Vec<OsString>,
    /// Destination path, or a directory to move the sources into
    pub to: OsString,
}

/// The arguments of `arustio fs rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Remove directories and their contents recursively
    #[arg(short, long, visible_short_alias = 'R')]
    pub recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    pub force: bool,
    /// Remove the entries from the namespace only, and keep the objects in the store
    #[arg(long, alias = "arustioOnly")]
    pub arustio_only: bool,
    /// Files or directories to remove
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

/// The arguments of `arustio fs du`.
#[derive(Debug, Args)]
pub struct DuArgs {
    /// Print only the total for each argument
    #[arg(short, long, visible_alias = "summarize")]
    pub summary: bool,
    /// Print entries up to this many levels deep; 0 is the same as --summary
    #[arg(short = 'd', long, default_value_t = 1, conflicts_with = "summary")]
    pub max_depth: u8,
    /// Print sizes in human-readable units, such as 1.5 GiB, instead of bytes
    #[arg(short = 'h', long)]
    pub human: bool,
    /// Omit the CACHED column, which avoids listing every file and querying the block nodes
    #[arg(long)]
    pub no_cached: bool,
    /// Allow stale metadata: read from the nearest metadata server and do not check the store
    #[arg(long)]
    pub stale_ok: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    pub help: Option<bool>,
    /// Files or directories to measure, in the namespace or else in a FUSE mount
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

/// The arguments of `arustio fs ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    /// Use the long format: mode, owner, group, size, modification time, percent cached and name
    #[arg(short)]
    pub long: bool,
    /// List subdirectories recursively
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// Print sizes in human-readable units, such as 1.5 GiB, instead of bytes
    #[arg(short = 'h', long)]
    pub human: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    pub help: Option<bool>,
    /// Allow stale metadata: read from the nearest metadata server and do not check the store
    #[arg(long)]
    pub stale_ok: bool,
    /// Sort order [default: by name, printing entries as they arrive]
    #[arg(long, value_enum)]
    pub sort: Option<SortKey>,
    /// Sort by modification time, newest first; same as --sort time
    #[arg(short = 't', conflicts_with = "sort")]
    pub time: bool,
    /// Sort by size, largest first; same as --sort size
    #[arg(short = 'S', conflicts_with_all = ["sort", "time"])]
    pub size: bool,
    /// Ignored: dotfiles are always listed, and each entry is always on its own line
    #[arg(short = 'a', short_aliases = ['A', '1'], hide = true)]
    pub all: bool,
    /// Files or directories to list
    #[arg(default_value = "/")]
    pub paths: Vec<OsString>,
}

/// The arguments of `arustio fs head` and `arustio fs tail`.
#[derive(Debug, Args)]
pub struct PartArgs {
    /// Number of bytes to print, such as 100 or 4KiB
    #[arg(short = 'c', long, default_value = "1KiB")]
    pub bytes: ByteSize,
    /// Number of lines to print, instead of a number of bytes
    #[arg(short = 'n', long, conflicts_with = "bytes")]
    pub lines: Option<u64>,
    /// Files to read
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

/// The entry types that `find --type` can select.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FindKind {
    /// Regular files
    #[value(name = "f")]
    File,
    /// Directories
    #[value(name = "d")]
    Directory,
    /// Symbolic links
    #[value(name = "l")]
    Link,
}

/// The sort orders of `ls --sort`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SortKey {
    /// By name
    Name,
    /// By size, largest first
    Size,
    /// By modification time, newest first
    Time,
}

/// The arguments of `cp`, `copy-from-local` and `copy-to-local`.
#[derive(Debug, Args)]
pub struct CopyArgs {
    /// Copy directories and their contents recursively
    #[arg(short, long, visible_short_alias = 'R', short_alias = 'a')]
    pub recursive: bool,
    /// Overwrite existing files
    #[arg(short, long)]
    pub force: bool,
    /// Copy local symbolic links as links instead of following them
    #[arg(long)]
    pub links: bool,
    /// Print each copied file and how many of its bytes came from the cache and from the store
    #[arg(short, long, overrides_with = "verbose")]
    pub verbose: bool,
    /// Bypass the cache, which is faster for data that will not be read again
    #[arg(long)]
    pub no_cache: bool,
    /// Number of files to copy concurrently [default: 256 small or 8 large files]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
    /// Files or directories to copy
    #[arg(required = true)]
    pub from: Vec<OsString>,
    /// Destination path, or a directory to copy into; a trailing slash always means a directory
    pub to: OsString,
}

/// The arguments of `arustio fs mirror`.
#[derive(Debug, Args)]
pub struct MirrorArgs {
    /// Delete destination entries that are not in the source
    ///
    /// This also allows a file to replace a directory, or the reverse. Nothing is deleted after an
    /// error.
    #[arg(long)]
    pub delete: bool,
    /// With --delete, delete even if the source or a mount in it is empty
    ///
    /// An unmounted disk looks like an ordinary empty directory, and --delete removes its copy even
    /// without --force. Use --exclude for such mount points.
    ///
    /// --delete also requires --force if an overlay mount could make the two sides overlap.
    #[arg(short, long)]
    pub force: bool,
    /// Print what would be copied and removed, without changing anything
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Compare files of equal size by content instead of by modification time
    #[arg(long)]
    pub checksum: bool,
    /// Copy local symbolic links as links instead of following them
    #[arg(long)]
    pub links: bool,
    /// Select only files that match, such as '*.csv', or that are under a directory, such as '/2026/';
    /// may be repeated
    #[arg(long, value_name = "PATTERN")]
    pub include: Vec<String>,
    /// Neither copy nor delete matching files and directories, such as '.git'; may be repeated
    ///
    /// A leading slash anchors the pattern at the top of the tree, and a trailing slash matches
    /// only directories. Wildcards: `*` and `?` within a name, `**` across directories, `[ab]`,
    /// `{one,other}`.
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<String>,
    /// Print each file that is copied or removed
    #[arg(short, long, overrides_with = "verbose")]
    pub verbose: bool,
    /// Bypass the cache, which is faster for data that will not be read again
    #[arg(long)]
    pub no_cache: bool,
    /// Number of files to copy concurrently [default: 256 small or 8 large files]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
    /// Source directory
    pub from: OsString,
    /// Destination directory, which is updated to match the source
    pub to: OsString,
}

/// The subcommands of `arustio admin`.
#[derive(Debug, Subcommand)]
pub enum AdminCommand {
    /// Print a one-time URL that logs you in to the web console
    ///
    /// The console is read-only and shows what your token allows, so any user can run this command.
    /// Each metadata server has its own console; select one with --server.
    #[command(after_help = examples(&["arustio admin console"]))]
    Console,
    /// Manage the Raft group of metadata servers
    Raft {
        /// The `admin raft` subcommand to run.
        #[command(subcommand)]
        verb: RaftCommand,
    },
    /// Print a token with which servers can join the cluster, or list or revoke such tokens
    ///
    /// A token is also revoked when its creator stops being an administrator.
    #[command(after_help = examples(&[
        "arustio admin join-token --role metadata",
        "arustio admin join-token --role block --expires 30d",
        "arustio admin join-token --role s3",
    ]))]
    JoinToken(JoinTokenArgs),
    /// Replace the cluster key without downtime
    ///
    /// Every metadata server must be running. All join tokens become invalid; access tokens stay
    /// valid. The command is safe to interrupt and to repeat. It does not exclude an attacker who
    /// has stolen the key; see docs/operations/security.md.
    #[command(after_help = examples(&["arustio admin rotate-key"]))]
    RotateKey,
    /// Back up or verify the cluster's metadata
    Metadata {
        /// The `admin metadata` subcommand to run.
        #[command(subcommand)]
        verb: AdminMetadataCommand,
    },
    /// List, drain, reweight or remove block nodes
    Node {
        /// The `admin node` subcommand to run.
        #[command(subcommand)]
        verb: NodeCommand,
    },
    /// Add, list or remove users, and rotate their tokens
    User {
        /// The `admin user` subcommand to run.
        #[command(subcommand)]
        verb: UserCommand,
    },
    /// Give a user or group access to a mount
    #[command(after_help = examples(&[
        "arustio admin grant alice /data read",
        "arustio admin grant oidc:system:serviceaccount:ml:trainer /data read",
        "arustio admin grant group:research /results write",
    ]))]
    Grant(GrantArgs),
    /// Remove the grant of a user or group on a mount
    #[command(after_help = examples(&["arustio admin revoke alice /data"]))]
    Revoke {
        /// User or group, as in `grant`
        name: String,
        /// Mount point
        path: OsString,
    },
    /// Check the cluster, and print the fix for each problem
    ///
    /// The checks cover quorum, block nodes, ports, clock skew, versions, disks, certificate and
    /// token expiry, store access, stuck operations and backups. Ports and stores are probed from this
    /// host. The exit code is 0 only if there is no problem.
    Doctor(DoctorArgs),
    /// List all grants
    #[command(after_help = examples(&["arustio admin grants"]))]
    Grants,
    /// List the clients with their user, host, kind and traffic
    ///
    /// Clients report every 5 seconds and stay listed for 10 minutes. Those that cannot reach a
    /// block node come first, then those that send the most store requests. At most 1,000 are shown.
    #[command(after_help = examples(&["arustio admin clients", "arustio admin clients --watch"]))]
    Clients {
        /// Refresh the list every 2 seconds until interrupted
        #[arg(short, long)]
        watch: bool,
    },
    /// Show the cluster's health and cache usage
    Report {
        /// The report to show; defaults to the summary.
        #[command(subcommand)]
        verb: Option<ReportCommand>,
    },
}

/// The subcommands of `arustio admin node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the block nodes with their state, weight, last heartbeat, capacity and usage
    #[command(alias = "ls")]
    #[command(after_help = examples(&["arustio admin node list"]))]
    List,
    /// Move a node's blocks to the other nodes, and stop placing new blocks on it
    #[command(after_help = examples(&[
        "arustio admin node drain --wait 3",
        "arustio admin node drain --undo 3",
    ]))]
    Drain {
        /// ID of the block node
        id: u64,
        /// Resume placing new blocks on the node
        #[arg(long)]
        undo: bool,
        /// Wait until the blocks have moved, so that the node can be stopped
        #[arg(long, conflicts_with = "undo")]
        wait: bool,
    },
    /// Set a node's weight, which determines its share of the blocks
    #[command(after_help = examples(&["arustio admin node weight 3 200"]))]
    Weight {
        /// ID of the block node
        id: u64,
        /// Weight relative to the other nodes; new nodes start at 100, and 0 means no blocks
        weight: u32,
    },
    /// Remove a block node permanently; its ID cannot be reused
    #[command(alias = "rm")]
    #[command(after_help = examples(&["arustio admin node remove 3"]))]
    Remove {
        /// ID of the block node
        id: u64,
    },
}

/// The subcommands of `arustio admin report`.
#[derive(Debug, Subcommand)]
pub enum ReportCommand {
    /// Show an overview of the cluster (the default)
    ///
    /// The overview covers the health status and its reasons, the metadata servers, block nodes,
    /// cache usage, the share of reads served from the cache, store requests, clients and pending
    /// operations. The exit code is 0 if the cluster is healthy, 12 if it is degraded and 7 if it is
    /// unavailable.
    #[command(after_help = examples(&["arustio admin report summary"]))]
    Summary,
    /// Show cache capacity, usage and hit ratio by node and tier
    ///
    /// The hit ratio is the share of reads since the node started that found all requested bytes in
    /// the cache.
    #[command(after_help = examples(&["arustio admin report capacity --json"]))]
    Capacity,
}

/// The subcommands of `arustio admin metadata`.
#[derive(Debug, Subcommand)]
pub enum AdminMetadataCommand {
    /// Back up the metadata of a running cluster to a local file
    ///
    /// The backup contains everything except credentials and sessions. To restore it, use
    /// `arustio-server metadata restore`.
    #[command(after_help = examples(&["arustio admin metadata backup metadata.backup"]))]
    Backup {
        /// Local file to create; it must not exist yet
        file: PathBuf,
    },
    /// Check the metadata on each server for consistency, and compare the servers
    #[command(after_help = examples(&["arustio admin metadata verify --member 2"]))]
    Verify {
        /// Check only the server with this member ID [default: all servers]
        #[arg(long, value_name = "N")]
        member: Option<u64>,
        /// Maximum number of problems to show per server
        #[arg(long, default_value_t = 20, value_name = "COUNT")]
        problems: u32,
    },
}

/// The subcommands of `arustio admin raft`.
#[derive(Debug, Subcommand)]
pub enum RaftCommand {
    /// List the members of the Raft group with their roles and replication progress
    #[command(alias = "ls")]
    #[command(after_help = examples(&["arustio admin raft list"]))]
    List,
    /// Add a server as a learner, which replicates the log but does not vote until promoted
    #[command(after_help = examples(&["arustio admin raft add 4 node4:7411"]))]
    Add {
        /// Member ID of the new server; it must never have been used in this cluster
        id: u64,
        /// Address at which the other servers reach the new server, as `host:port`
        address: String,
    },
    /// Promote a learner to a voting member
    #[command(after_help = examples(&["arustio admin raft promote 4 --replace 2"]))]
    Promote {
        /// Member ID of the learner
        id: u64,
        /// Member ID of a voter to remove in the same step
        #[arg(long, value_name = "OLD")]
        replace: Option<u64>,
    },
    /// Remove a metadata server permanently; its member ID cannot be reused
    ///
    /// The server still holds the cluster key. Wipe its data directory, and rotate the key.
    #[command(alias = "rm")]
    #[command(after_help = examples(&["arustio admin raft remove 2"]))]
    Remove {
        /// Member ID of the server
        id: u64,
    },
    /// Transfer leadership to another server
    #[command(after_help = examples(&["arustio admin raft transfer 3"]))]
    Transfer {
        /// Member ID of the new leader [default: the most up-to-date voter]
        id: Option<u64>,
    },
    /// Take a snapshot on the leader and discard the log entries that it covers
    #[command(after_help = examples(&["arustio admin raft snapshot"]))]
    Snapshot,
}

#[cfg(test)]
mod tests;
