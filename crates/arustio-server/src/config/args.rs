//! Command-line arguments of `arustio-server`.
//!
//! Without arguments, one process runs the metadata server, the block node, the S3 endpoint and the
//! HTTP endpoints on loopback. A flag overrides the same setting in the environment and in the configuration file.

use std::path::PathBuf;
use std::time::Duration;

use arustio_types::unit::parse_lifetime;
use arustio_ufs::redact::{find_misplaced_token, redact_usage_error};
use clap::error::ContextKind;
use clap::{Parser, Subcommand};

use crate::config::{JoinTokenText, LogFormat, Role};

/// The Arustio server. Without arguments, it runs a metadata server, a block node and an S3 endpoint
/// on loopback.
#[derive(Debug, Clone, Default, Parser)]
#[command(name = "arustio-server", max_term_width = 100)]
#[command(after_help = examples(&[
    "arustio-server",
    "arustio-server --init --advertise node1",
    "arustio-server --join node1:7411 --token-file join.token --advertise node2",
    "arustio-server --config server.toml --print-config",
    "arustio-server --join node1:7411 --token-file join.token --role block",
]))]
pub struct Args {
    /// A subcommand to run instead of starting the server.
    #[command(subcommand)]
    pub command: Option<ServerCommand>,

    /// Create a cluster if the data directory is empty, and print the command with which other
    /// servers join it.
    #[arg(long)]
    pub init: bool,

    /// Join the cluster of these metadata servers, with a join token. A server that has joined
    /// looks for its peers at these addresses.
    #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT],...")]
    pub join: Option<Vec<String>>,

    /// The join token. Other users can see a command line, so prefer the variable or --token-file.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "ARUSTIO_JOIN_TOKEN",
        hide_env_values = true
    )]
    pub token: Option<JoinTokenText>,

    /// A file that contains the join token.
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    /// Roles that this process runs.
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "ROLE,...",
        ignore_case = true
    )]
    pub role: Option<Vec<Role>>,

    /// Configuration file. Defaults to ~/.config/arustio/server.toml or /etc/arustio/server.toml,
    /// whichever is found first.
    #[arg(long, value_name = "FILE", env = "ARUSTIO_CONFIG", global = true)]
    pub config: Option<PathBuf>,

    /// Directory for persistent state (metadata and the disk cache).
    #[arg(long, value_name = "DIR", global = true)]
    pub data_dir: Option<PathBuf>,

    /// Listen address for gRPC. Port 0 picks a free port. In that case the other listeners
    /// also use free ports, unless their addresses are set.
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,

    /// Listen address for block data (the frame protocol). Defaults to the gRPC port plus one.
    #[arg(long, value_name = "HOST:PORT")]
    pub frames_listen: Option<String>,

    /// Listen address for the HTTP endpoints (health, metrics and version).
    #[arg(long, value_name = "HOST:PORT")]
    pub http_listen: Option<String>,

    /// Listen address for the S3 endpoint. Defaults to the gRPC port plus three.
    #[arg(long, value_name = "HOST:PORT")]
    pub s3_listen: Option<String>,

    /// The gRPC address that clients and other servers connect to, if it differs from the listen
    /// address. It is this server's name in every listing.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,

    /// Addresses of the cluster's metadata servers, for a server without the metadata role.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...")]
    pub metadata: Option<Vec<String>>,

    /// Member ID of this metadata server.
    #[arg(long, value_name = "N")]
    pub member: Option<u64>,

    /// IDs and addresses of the cluster's initial metadata servers. A server that is not in the
    /// list uses it to find the cluster to join.
    #[arg(long, value_delimiter = ',', value_name = "N=HOST:PORT,...")]
    pub members: Option<Vec<String>>,

    /// Cluster key file. Every metadata server must have the same key.
    #[arg(long, value_name = "FILE", global = true)]
    pub key_file: Option<PathBuf>,

    /// Generate a cluster key in a new file and exit. Copy the file to every metadata server.
    #[arg(long, value_name = "FILE")]
    pub make_key: Option<PathBuf>,

    /// Disable TLS and authentication for clients. Secrets and data are sent unencrypted.
    #[arg(long)]
    pub insecure: bool,

    /// Log format.
    #[arg(long, value_name = "FORMAT", ignore_case = true)]
    pub log_format: Option<LogFormat>,

    /// Print every setting and its source as a valid configuration file, and exit.
    #[arg(long)]
    pub print_config: bool,

    /// Print the versions of Arustio and of the RocksDB that it links.
    #[arg(short = 'V', long)]
    pub version: bool,
}

impl Args {
    /// Parses this process's arguments. Exits after printing the help, the version or a usage error,
    /// which quotes no secret.
    pub fn parse_or_exit() -> Self {
        let arguments: Vec<_> = std::env::args_os().collect();
        if let Some(position) = find_misplaced_token(&arguments) {
            exit_with_usage_error(&format!(
                "error: argument {position} contains a token; pass a join token with \
                 ARUSTIO_JOIN_TOKEN or --token-file FILE\n"
            ));
        }
        Self::try_parse_from(&arguments).unwrap_or_else(|error| {
            let rejected = [
                ContextKind::InvalidValue,
                ContextKind::InvalidSubcommand,
                ContextKind::InvalidArg,
            ];
            let rejected = rejected.into_iter().find_map(|kind| error.get(kind));
            let rejected = rejected.map(ToString::to_string).unwrap_or_default();
            match redact_usage_error(&error.to_string(), &rejected, &arguments) {
                Some(redacted) => exit_with_usage_error(&redacted),
                None => error.exit(),
            }
        })
    }
}

/// Subcommands that run instead of the server.
#[derive(Debug, Clone, Subcommand)]
pub enum ServerCommand {
    /// Back up, restore or inspect the metadata of a stopped server
    Metadata {
        /// The operation to run on the metadata.
        #[command(subcommand)]
        verb: MetadataCommand,
    },
    /// Print a join token for block nodes or S3 servers, using the cluster key instead of a running server
    ///
    /// `arustio admin join-token list` shows the token after its first use. Until then, only
    /// `arustio admin rotate-key` revokes it.
    #[command(after_help = examples(&[
        "arustio-server join-token --key-file cluster.key --expires never",
    ]))]
    JoinToken {
        /// The roles that the token admits: block, s3, or both
        #[arg(
            long,
            value_delimiter = ',',
            value_name = "ROLE,...",
            ignore_case = true,
            default_value = "block",
            hide_possible_values = true
        )]
        role: Vec<Role>,
        /// How long the token is valid, such as 1h or 365d, or `never`
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_lifetime)]
        expires: Duration,
        /// Write the token to this file, which only its owner can read, instead of printing it.
        /// Replaces an existing file
        #[arg(long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Check the HTTP endpoint of the server that uses the same settings; exit 0 if it is healthy,
    /// otherwise 1
    #[command(after_help = examples(&["arustio-server health --ready"]))]
    Health {
        /// Check that the server accepts requests; if it does not, print what it is waiting for
        #[arg(long)]
        ready: bool,
    },
    /// Print a shell completion script
    #[command(after_help = examples(&["arustio-server completions bash"]))]
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// Subcommands of `arustio-server metadata`, which work on the data directory of a stopped server.
#[derive(Debug, Clone, Subcommand)]
pub enum MetadataCommand {
    /// Write all metadata except credentials and sessions to a file
    #[command(after_help = examples(&[
        "arustio-server --data-dir /srv/arustio metadata backup metadata.backup",
    ]))]
    Backup {
        /// Backup file to create; must not exist
        file: PathBuf,
    },
    /// Restore a backup into an empty data directory, as a new incarnation of the cluster
    #[command(after_help = examples(&[
        "arustio-server --data-dir /srv/arustio metadata restore metadata.backup",
        "arustio-server --data-dir /srv/arustio metadata restore s3://backups/arustio",
    ]))]
    Restore {
        /// A backup file, the URI of a backup, or a backup location, whose newest backup is restored
        source: String,
    },
    /// Make this server the only member of a cluster that has permanently lost its majority
    #[command(after_help = examples(&["arustio-server --data-dir /srv/arustio metadata recover"]))]
    Recover(RecoverArgs),
    /// Check the metadata for consistency; exit 0 if all invariants hold, otherwise 1
    #[command(after_help = examples(&["arustio-server --data-dir /srv/arustio metadata verify"]))]
    Verify,
    /// Print every metadata record as a line of JSON, without secrets
    #[command(after_help = examples(&[
        "arustio-server --data-dir /srv/arustio metadata dump --family inodes,dentries",
    ]))]
    Dump {
        /// Print only these column families, such as inodes,dentries
        #[arg(long, value_delimiter = ',', value_name = "FAMILY,...")]
        family: Vec<String>,
    },
}

/// The options of `metadata recover`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub struct RecoverArgs {
    /// Print where this server's log ends and probe the other servers, but change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Recover even if another server cannot be checked; first make sure that it is stopped
    #[arg(long)]
    pub force: bool,
}

/// Prints `message`, which starts with `error: `, and exits with the code of a usage error.
fn exit_with_usage_error(message: &str) -> ! {
    let message = message.strip_prefix("error: ").unwrap_or(message);
    clap::Error::raw(clap::error::ErrorKind::InvalidValue, message).exit()
}

/// Formats command lines as the last section of a command's help.
fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  {}", lines.join("\n  "))
}
