//! The Redis comparison: starts Debian's `redis-server` and reads a 4 KiB value over connections
//! that each have one request in flight.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{self, Process};
use clap::Args;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::load_generator;

const START_TIMEOUT: Duration = Duration::from_secs(10);
const VALUE_BYTES: usize = 4 << 10;
const GET: &[u8] = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n";

/// Arguments of the load generator for Redis.
#[derive(Debug, Args)]
pub(crate) struct RedisLoad {
    /// The address of the server
    address: String,
    /// The number of concurrent connections
    #[arg(long)]
    clients: usize,
    /// How long to run, in seconds
    #[arg(long)]
    seconds: f64,
}

/// A running Redis server with persistence disabled.
#[derive(Debug)]
pub(crate) struct Redis {
    _process: Process,
    address: String,
}

impl Redis {
    /// Starts Redis. Prints a notice and returns `None` if it is not installed.
    pub(crate) async fn start() -> Result<Option<Self>> {
        let port = processes::free_port()?.to_string();
        let mut command = Command::new("redis-server");
        command.args(["--port", &port, "--bind", "127.0.0.1"]);
        command.args(["--save", "", "--appendonly", "no", "--loglevel", "warning"]);
        let Ok(process) = Process::spawn("redis-server", &mut command) else {
            eprintln!("skipping Redis: it is not installed (Debian: redis-server)");
            return Ok(None);
        };
        let redis = Self {
            _process: process,
            address: format!("127.0.0.1:{port}"),
        };
        let ready = timeout(START_TIMEOUT, redis.first_write()).await;
        ready.context("timed out waiting for Redis to start")??;
        Ok(Some(redis))
    }

    async fn first_write(&self) -> Result<()> {
        let mut socket = loop {
            match TcpStream::connect(&self.address).await {
                Ok(socket) => break socket,
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        };
        let set = format!(
            "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${VALUE_BYTES}\r\n{}\r\n",
            "7".repeat(VALUE_BYTES)
        );
        socket.write_all(set.as_bytes()).await?;
        let mut response = [0; 5];
        socket.read_exact(&mut response).await?;
        ensure!(&response == b"+OK\r\n", "Redis rejected the SET command");
        Ok(())
    }

    /// Runs the load generator against this server and returns the generator's JSON output.
    pub(crate) async fn load(&self, clients: usize, seconds: f64) -> Result<Value> {
        let address = self.address.clone();
        let clients = format!("--clients={clients}");
        let seconds = format!("--seconds={seconds}");
        load_generator::run_helper(&["redis".into(), address, clients, seconds]).await
    }
}

/// Runs the load generator in this process and prints requests per second as JSON.
pub(crate) async fn run(args: RedisLoad) -> Result<()> {
    let started = Instant::now();
    let end = started + Duration::from_secs_f64(args.seconds);
    let clients = (0..args.clients).map(|_| client(&args.address, end));
    let completed: u64 = try_join_all(clients).await?.into_iter().sum();
    let rate = completed as f64 / started.elapsed().as_secs_f64();
    println!("{}", json!({ "rate": rate }));
    Ok(())
}

async fn client(address: &str, end: Instant) -> Result<u64> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    rustix::net::sockopt::set_tcp_congestion(&socket, "cubic")?;
    // A response is the length and the value, each followed by CRLF.
    let mut response = vec![0; "$4096\r\n".len() + VALUE_BYTES + "\r\n".len()];
    let mut completed = 0;
    while Instant::now() < end {
        socket.write_all(GET).await?;
        socket.read_exact(&mut response).await?;
        completed += 1;
    }
    Ok(completed)
}
