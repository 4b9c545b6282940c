//! The arguments of `arustio admin join-token`.

use std::time::Duration;

use arustio_client::types::unit::parse_duration;
use clap::{Args, ValueEnum};

/// The arguments of `arustio admin join-token`.
#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// The servers that the token admits
    #[arg(long, required = true, value_delimiter = ',', value_name = "ROLE,...")]
    pub role: Vec<ServerRole>,
    /// How long the token is valid, such as 10m or 30d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    pub expires: Duration,
}

/// The role in which a server joins the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ServerRole {
    /// Metadata servers, with any other roles; they receive the cluster key
    #[value(aliases = ["server", "member"])]
    Metadata,
    /// Block-only nodes; they receive only a certificate
    Block,
    /// Standalone S3 servers; they can resolve S3 keys, but receive no cluster key
    S3,
}
