//! Runs CLI commands against a set of servers.

use anyhow::{Context, Result};
use arustio_testkit::processes::ArustioCommand;
use serde_json::Value;

use crate::cpu::Role;

/// A set of running servers and a CLI that is configured for them.
#[derive(Debug)]
pub(crate) struct Service<'a> {
    pub(crate) cli: &'a ArustioCommand,
    /// The roles and process IDs of the servers.
    pub(crate) processes: Vec<(Role, u32)>,
    /// The number of metadata servers.
    pub(crate) servers: usize,
}

impl Service<'_> {
    /// Runs one command with `--json` and returns its result.
    pub(crate) async fn measure(&self, arguments: &[&str]) -> Result<Value> {
        let summary = self.cli.run(arguments).await?;
        summary.with_context(|| format!("arustio {} printed nothing", arguments.join(" ")))
    }
}
