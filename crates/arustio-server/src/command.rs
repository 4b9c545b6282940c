//! The subcommands of the `arustio-server` binary, and the process-wide setup that they share.

pub(crate) mod health;
mod join_token;
pub(crate) mod offline;
mod output;
pub mod run;
pub mod telemetry;
