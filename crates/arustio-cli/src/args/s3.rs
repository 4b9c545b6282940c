//! The arguments of `arustio s3`. The doc comments are the `--help` text.

use std::time::Duration;

use arustio_types::unit::parse_lifetime;
use clap::{Args, Subcommand};

use super::help::examples;

/// The subcommands of `arustio s3`.
#[derive(Debug, Subcommand)]
pub enum S3Command {
    /// Print the `AWS_*` variables with which S3 clients act as the current user
    ///
    /// The output is meant for `eval` in a POSIX shell. Every call prints the same default key,
    /// unless an option requires a new one. A key expires with the token that created it, at the
    /// latest. For an https endpoint, a CA bundle is written to `$XDG_CONFIG_HOME/arustio`.
    #[command(after_help = examples(&[
        "arustio s3 credentials",
        "arustio s3 credentials --expires 12h --json",
    ]))]
    Credentials(S3CredentialsArgs),
    /// List S3 keys, without their secrets
    #[command(after_help = examples(&["arustio s3 keys", "arustio s3 keys --all"]))]
    Keys {
        /// List the keys of this user (administrators only)
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// List the keys of all users (administrators only)
        #[arg(long, conflicts_with = "user")]
        all: bool,
    },
    /// Delete S3 keys, which also invalidates the URLs that were presigned with them
    #[command(after_help = examples(&[
        "arustio s3 revoke AR0123456789ABCDEF01",
        "arustio s3 revoke --user alice",
    ]))]
    Revoke {
        /// Access key ID
        #[arg(required_unless_present = "user")]
        id: Option<String>,
        /// Delete all keys of this user instead
        #[arg(long, value_name = "NAME", conflicts_with = "id")]
        user: Option<String>,
    },
}

/// The arguments of `arustio s3 credentials`.
#[derive(Debug, Args)]
pub struct S3CredentialsArgs {
    /// URL of the S3 endpoint [default: the one that the server reports]
    #[arg(long, value_name = "URL", value_parser = parse_endpoint)]
    pub endpoint: Option<String>,
    /// Create another key, whose secret cannot be shown again
    #[arg(long)]
    pub new: bool,
    /// Create a key that is valid for this long, such as 12h or 90d
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    pub expires: Option<Duration>,
    /// Create a key for this user (administrators only)
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
}

fn parse_endpoint(text: &str) -> Result<String, &'static str> {
    match text.split_once("://") {
        Some(("http" | "https", rest)) if !rest.is_empty() => Ok(text.to_owned()),
        _ => Err("expected a URL such as https://HOST:7414"),
    }
}
