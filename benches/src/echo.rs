//! The gRPC baseline: a unary call that does no work, with the same message sizes as Arustio's
//! RPCs.
//!
//! The server and the load generator are separate processes. The server responds from a
//! preallocated buffer and uses as many threads as Arustio's server.

use std::io::Write as _;

use anyhow::{Context, Result};
use arustio_testkit::processes::Process;
use bytes::Bytes;
use clap::Subcommand;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::process::Command;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::load_generator::{self, LoadShape};
use wire::echo_client::EchoClient;
use wire::echo_server::{Echo as Service, EchoServer};
use wire::{EchoRequest, EchoResponse};

arustio_proto::generated! {
    mod wire {
        tonic::include_proto!("arustio.bench.v1");
    }
}

/// The maximum size of a response payload, in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The role that an echo process runs.
#[derive(Debug, Subcommand)]
pub(crate) enum Echo {
    /// Print the listening address, then serve requests until killed
    Serve,
    /// Generate load on an echo server
    Load {
        /// The address of the server
        address: String,
        /// The size of each request payload, in bytes
        #[arg(long)]
        request: usize,
        /// The size of each response payload, in bytes
        #[arg(long)]
        answer: u32,
        /// The concurrency and duration of the load
        #[command(flatten)]
        shape: LoadShape,
    },
}

/// The sizes of a request and its response, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MessageSizes {
    pub(crate) request: usize,
    pub(crate) response: usize,
}

/// A running echo server.
#[derive(Debug)]
pub(crate) struct EchoBaseline {
    _process: Process,
    address: String,
}

impl EchoBaseline {
    /// Starts the echo server in a child process.
    pub(crate) async fn start() -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut process = Process::spawn("the echo server", command.args(["echo", "serve"]))?;
        let address = process.first_line().await?;
        Ok(Self {
            _process: process,
            address,
        })
    }

    /// Runs the load generator against this server and returns the generator's JSON output.
    pub(crate) async fn load(&self, sizes: MessageSizes, shape: &LoadShape) -> Result<Value> {
        let mut arguments = vec!["echo".to_owned(), "load".to_owned(), self.address.clone()];
        arguments.push(format!("--request={}", sizes.request));
        arguments.push(format!("--answer={}", sizes.response));
        arguments.extend(shape.arguments());
        load_generator::run_helper(&arguments).await
    }
}

/// Runs the echo server or its load generator in this process.
pub(crate) async fn run(role: Echo) -> Result<()> {
    match role {
        Echo::Serve => serve().await,
        Echo::Load {
            address,
            request,
            answer: response,
            shape,
        } => {
            let payload = Bytes::from(vec![7; request]);
            let send = |channel, _, _| {
                let payload = payload.clone();
                async move {
                    let request = EchoRequest {
                        payload,
                        answer: response,
                    };
                    EchoClient::new(channel).call(request).await.map(drop)
                }
            };
            shape.drive(&address, send).await
        }
    }
}

async fn serve() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    rustix::net::sockopt::set_tcp_congestion(&listener, "cubic")?;
    let mut out = std::io::stdout();
    writeln!(out, "{}", listener.local_addr()?)?;
    out.flush()?;
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let service = EchoServer::new(EchoService(Bytes::from(vec![7; MAX_RESPONSE_BYTES])));
    let served = Server::builder().add_service(service);
    let served = served.serve_with_incoming(incoming).await;
    served.context("the echo server failed")
}

/// An echo service that responds with a slice of a preallocated buffer.
#[derive(Debug)]
struct EchoService(Bytes);

#[tonic::async_trait]
impl Service for EchoService {
    async fn call(&self, request: Request<EchoRequest>) -> Result<Response<EchoResponse>, Status> {
        let length = usize::try_from(request.into_inner().answer).unwrap_or(MAX_RESPONSE_BYTES);
        let payload = self.0.slice(..length.min(MAX_RESPONSE_BYTES));
        Ok(Response::new(EchoResponse { payload }))
    }
}
