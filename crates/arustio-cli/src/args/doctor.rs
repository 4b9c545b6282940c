//! The arguments of `arustio admin doctor`.

use std::time::Duration;

use arustio_types::unit::parse_duration;
use clap::Args;

use super::help::examples;

/// The arguments of `arustio admin doctor`.
#[derive(Debug, Args)]
#[command(after_help = examples(&["arustio admin doctor"]))]
pub struct DoctorArgs {
    /// How long to wait for each server, port and store
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    pub timeout: Duration,
}
