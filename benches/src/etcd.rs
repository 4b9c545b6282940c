//! The etcd comparison: starts Debian's `etcd-server` and drives its gRPC API with the same number
//! of clients and connections, and the same message sizes, as Arustio.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{self, Process};
use bytes::Bytes;
use clap::{Subcommand, ValueEnum};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::load_generator::{self, LoadShape};
use wire::kv_client::KvClient;
use wire::{PutRequest, RangeRequest};

arustio_proto::generated! {
    mod wire {
        tonic::include_proto!("etcdserverpb");
    }
}

/// How long etcd may take to start and elect itself leader.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The key that the read load requests.
const READ_KEY: &[u8] = b"/bench/read";

/// The etcd request to measure.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum EtcdOperation {
    /// A linearizable read of one key
    Range,
    /// A durable write of a new key
    Put,
}

/// The load generator for etcd.
#[derive(Debug, Subcommand)]
pub(crate) enum EtcdLoad {
    /// Generate load on an etcd server
    Load {
        /// The request to send
        #[arg(value_enum)]
        verb: EtcdOperation,
        /// The address of the server
        address: String,
        /// The size of each value, in bytes
        #[arg(long)]
        value: usize,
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

/// A running etcd server with its own data directory.
#[derive(Debug)]
pub(crate) struct Etcd {
    _process: Process,
    address: String,
}

impl Etcd {
    /// Starts etcd with default settings and its data in `dir`. Prints a notice and returns `None`
    /// if etcd is not installed.
    pub(crate) async fn start(dir: &Path) -> Result<Option<Self>> {
        let Some(program) = processes::find_program("etcd") else {
            eprintln!("skipping etcd: it is not installed (Debian: etcd-server)");
            return Ok(None);
        };
        let address = format!("127.0.0.1:{}", processes::free_port()?);
        let client = format!("http://{address}");
        let peer = format!("http://127.0.0.1:{}", processes::free_port()?);
        let mut command = Command::new(program);
        command.args(["--name", "bench", "--data-dir"]).arg(dir);
        command.args(["--listen-client-urls", &client]);
        command.args(["--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer]);
        command.args(["--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("bench={peer}")]);
        command.args(["--logger", "zap", "--log-level", "error"]);
        let etcd = Self {
            _process: Process::spawn("etcd", &mut command)?,
            address,
        };
        let first = timeout(START_TIMEOUT, etcd.first_write()).await;
        first.context("timed out waiting for etcd to start")??;
        Ok(Some(etcd))
    }

    /// Writes [`READ_KEY`], retrying until etcd accepts writes.
    async fn first_write(&self) -> Result<()> {
        processes::wait_for_http(&format!("http://{}", self.address)).await?;
        let mut client = KvClient::new(load_generator::connect(&self.address).await?);
        let request = PutRequest {
            key: Bytes::from_static(READ_KEY),
            value: Bytes::new(),
        };
        while client.put(request.clone()).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Runs the load generator and returns its JSON output. Values are sized so that etcd's
    /// messages are about as large as Arustio's.
    pub(crate) async fn load(
        &self,
        verb: EtcdOperation,
        sizes: MessageSizes,
        shape: &LoadShape,
    ) -> Result<Value> {
        let (name, bytes) = match verb {
            EtcdOperation::Range => ("range", sizes.response),
            EtcdOperation::Put => ("put", sizes.request),
        };
        let mut arguments = vec!["etcd".to_owned(), "load".to_owned(), name.to_owned()];
        arguments.push(self.address.clone());
        arguments.push(format!("--value={bytes}"));
        arguments.extend(shape.arguments());
        load_generator::run_helper(&arguments).await
    }
}

/// Runs the load generator in this process and prints its result as JSON.
pub(crate) async fn run(load: EtcdLoad) -> Result<()> {
    let EtcdLoad::Load {
        verb,
        address,
        value,
        shape,
    } = load;
    let value = Bytes::from(vec![7; value]);
    match verb {
        EtcdOperation::Range => {
            let request = PutRequest {
                key: Bytes::from_static(READ_KEY),
                value,
            };
            let mut client = KvClient::new(load_generator::connect(&address).await?);
            client.put(request).await?;
            let read = RangeRequest {
                key: Bytes::from_static(READ_KEY),
            };
            let found = client.range(read).await?.into_inner();
            ensure!(
                found.kvs.len() == 1,
                "etcd did not return the key that was just written"
            );
            shape.drive(&address, |channel, _, _| range(channel)).await
        }
        EtcdOperation::Put => {
            // The process ID keeps the keys of different runs distinct.
            let run = std::process::id();
            let put = |channel, client, nth| {
                let key = Bytes::from(format!("/bench/{run}-{client}-{nth}"));
                put(channel, key, value.clone())
            };
            shape.drive(&address, put).await
        }
    }
}

async fn range(channel: tonic::transport::Channel) -> Result<(), tonic::Status> {
    let request = RangeRequest {
        key: Bytes::from_static(READ_KEY),
    };
    KvClient::new(channel).range(request).await.map(drop)
}

async fn put(
    channel: tonic::transport::Channel,
    key: Bytes,
    value: Bytes,
) -> Result<(), tonic::Status> {
    let request = PutRequest { key, value };
    KvClient::new(channel).put(request).await.map(drop)
}
