//! A closed-loop gRPC load generator for etcd. As in `arustio bench meta`, each client has one
//! request in flight, and several clients share a connection.
//!
//! A generator runs in its own process and prints one JSON object with `rate`, `p50_us`, `p99_us`
//! and `cpu_us_per_op`. Its clients, connections and congestion control match those of Arustio's
//! client, so that only the requests differ.

use std::io;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures::future::try_join_all;
use http::Uri;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::process::Command;
use tonic::transport::{Channel, Endpoint};

/// The concurrency and duration of a load.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadShape {
    /// The number of concurrent clients
    #[arg(long)]
    pub(crate) clients: usize,
    /// The number of connections that the clients share
    #[arg(long)]
    pub(crate) connections: usize,
    /// How long to run, in seconds
    #[arg(long)]
    pub(crate) seconds: f64,
}

impl LoadShape {
    /// Returns these settings as command-line arguments for a generator process.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let clients = self.clients;
        let connections = self.connections;
        vec![
            format!("--clients={clients}"),
            format!("--connections={connections}"),
            format!("--seconds={}", self.seconds),
        ]
    }

    /// Runs the clients against `address` and prints the result as JSON. `send_request` receives a
    /// connection, the client's index and the request's sequence number.
    pub(crate) async fn drive<F>(
        &self,
        address: &str,
        send_request: impl Fn(Channel, usize, u64) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), tonic::Status>>,
    {
        let mut channels = Vec::new();
        for _ in 0..self.connections.max(1) {
            channels.push(connect(address).await?);
        }
        let cpu = process_cpu_time();
        let started = Instant::now();
        let end = started + Duration::from_secs_f64(self.seconds);
        let loops = (0..self.clients).map(|client| {
            let channel = channels[client % channels.len()].clone();
            run_client(end, client, channel, &send_request)
        });
        let latencies = try_join_all(loops).await?;
        let elapsed = started.elapsed();
        let cpu = process_cpu_time().saturating_sub(cpu);
        let mut micros: Vec<u32> = latencies.into_iter().flatten().collect();
        micros.sort_unstable();
        let last = micros
            .len()
            .checked_sub(1)
            .context("no request completed")?;
        let quantile = |fraction: f64| micros[((fraction * last as f64) as usize).min(last)];
        let output = json!({
            "rate": micros.len() as f64 / elapsed.as_secs_f64(),
            "p50_us": quantile(0.5),
            "p99_us": quantile(0.99),
            "cpu_us_per_op": cpu.as_secs_f64() * 1e6 / micros.len() as f64,
        });
        println!("{output}");
        Ok(())
    }
}

async fn run_client<F>(
    end: Instant,
    client: usize,
    channel: Channel,
    send_request: &impl Fn(Channel, usize, u64) -> F,
) -> Result<Vec<u32>>
where
    F: Future<Output = Result<(), tonic::Status>>,
{
    let mut micros = Vec::new();
    loop {
        let started = Instant::now();
        if started >= end {
            return Ok(micros);
        }
        send_request(channel.clone(), client, micros.len() as u64).await?;
        micros.push(u32::try_from(started.elapsed().as_micros()).unwrap_or(u32::MAX));
    }
}

/// Connects to `address` with the same socket options as Arustio's client.
pub(crate) async fn connect(address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let channel = endpoint.connect_with_connector(tower::service_fn(dial));
    channel
        .await
        .with_context(|| format!("cannot connect to {address}"))
}

async fn dial(uri: Uri) -> io::Result<TokioIo<TcpStream>> {
    let missing = || io::Error::new(io::ErrorKind::InvalidInput, "the URI has no host");
    let authority = uri.authority().ok_or_else(missing)?;
    let stream = TcpStream::connect(authority.as_str()).await?;
    stream.set_nodelay(true)?;
    rustix::net::sockopt::set_tcp_congestion(&stream, "cubic")?;
    Ok(TokioIo::new(stream))
}

/// Runs a subcommand of this binary in a child process and returns its JSON output.
pub(crate) async fn run_helper(arguments: &[String]) -> Result<Value> {
    let output = Command::new(std::env::current_exe()?)
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {stderr}", arguments.join(" "));
    serde_json::from_slice(&output.stdout).context("cannot parse the helper's output")
}

fn process_cpu_time() -> Duration {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = u64::try_from(cpu.tv_sec).unwrap_or_default();
    let nanos = u64::try_from(cpu.tv_nsec).unwrap_or_default();
    Duration::from_secs(seconds) + Duration::from_nanos(nanos)
}
