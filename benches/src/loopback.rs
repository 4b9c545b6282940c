//! Raw TCP over loopback. Bulk throughput is the baseline for warm reads, and ping-pong latency is
//! the baseline for small reads.
//!
//! Each end runs in its own process, like the servers and clients it is compared with. Both ends
//! are implemented in [`tcp`].

pub(crate) mod tcp;

use std::io::Write as _;

use anyhow::{Context, Result};
use arustio_testkit::processes::Process;
use clap::Subcommand;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::load_generator;

const TRANSFER_BYTES: usize = 4 << 30;
/// The number of round trips in a ping-pong measurement.
const ROUND_TRIPS: usize = 20_000;

/// The role that a loopback process runs.
#[derive(Debug, Subcommand)]
pub(crate) enum Loopback {
    /// Print the listening address, then send data to the first connections
    Send {
        /// The number of connections to accept
        #[arg(long)]
        streams: usize,
    },
    /// Receive data from a sender and discard it
    Receive {
        /// The address of the sender
        address: String,
        /// The number of connections to open
        #[arg(long)]
        streams: usize,
    },
    /// Print the listening address, then echo every message
    Pong,
    /// Measure the round-trip time of small messages
    Ping {
        /// The address of the `pong` process
        address: String,
    },
}

/// Runs one end of a loopback measurement in this process.
pub(crate) async fn run(role: Loopback) -> Result<()> {
    match role {
        Loopback::Send { streams } => {
            Ok(tcp::send(listen().await?, streams, TRANSFER_BYTES).await?)
        }
        Loopback::Receive { address, streams } => {
            let rate = tcp::receive(&address, streams).await?;
            print_json(&json!({ "rate": rate }))
        }
        Loopback::Pong => Ok(tcp::pong(listen().await?).await?),
        Loopback::Ping { address } => {
            let micros = tcp::ping(&address, ROUND_TRIPS).await?;
            let median = micros
                .get(micros.len() / 2)
                .context("no round trip completed")?;
            print_json(&json!({ "p50_us": median }))
        }
    }
}

/// Returns the combined throughput of `streams` loopback connections, in bytes per second.
pub(crate) async fn rate(streams: usize) -> Result<f64> {
    let streams = format!("--streams={streams}");
    let (_sender, address) = spawn_listener(&["send", &streams]).await?;
    let receive = [
        "loopback".to_owned(),
        "receive".to_owned(),
        address,
        streams,
    ];
    load_generator::run_helper(&receive).await?["rate"]
        .as_f64()
        .context("the helper's output has no `rate`")
}

/// Returns the median round-trip time of a small message, in microseconds.
pub(crate) async fn ping_pong() -> Result<f64> {
    let (_other, address) = spawn_listener(&["pong"]).await?;
    let ping = ["loopback".to_owned(), "ping".to_owned(), address];
    load_generator::run_helper(&ping).await?["p50_us"]
        .as_f64()
        .context("the helper's output has no `p50_us`")
}

async fn spawn_listener(arguments: &[&str]) -> Result<(Process, String)> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("loopback").args(arguments);
    let mut process = Process::spawn("the loopback listener", &mut command)?;
    let address = process.first_line().await?;
    Ok((process, address))
}

/// Binds a listener and prints its address for the parent process.
async fn listen() -> Result<TcpListener> {
    let listener = tcp::listen().await?;
    let mut out = std::io::stdout();
    writeln!(out, "{}", listener.local_addr()?)?;
    out.flush()?;
    Ok(listener)
}

fn print_json(output: &serde_json::Value) -> Result<()> {
    writeln!(std::io::stdout(), "{output}")?;
    Ok(())
}
