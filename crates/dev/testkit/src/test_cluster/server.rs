//! An in-process server for tests, with its configuration and data directory.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use arustio_meta::consensus::Consensus;
use arustio_meta::namespace::Namespace;
use arustio_server::{Engine, Server, ServerConfig, ServerError, http_client};
use arustio_types::ByteSize;
use tempfile::TempDir;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use super::{client_config, eventually, with_timeout};

/// An in-process Arustio server that a test can start, stop and restart.
#[derive(Debug)]
pub struct TestServer {
    /// The configuration that the server starts with.
    pub config: ServerConfig,
    /// The metadata storage engine. The default loses its contents when the server stops.
    pub engine: Engine,
    /// The running server; `None` while it is stopped.
    pub running: Option<Server>,
    data_dir: TempDir,
}

impl TestServer {
    /// Creates a server with small caches and free ports, without starting it.
    pub fn new(configure: impl FnOnce(&mut ServerConfig)) -> Self {
        // Set ARUSTIO_LOG to see the servers' logs in the output of a failing test.
        let filter = std::env::var("ARUSTIO_LOG").ok();
        if let Some(filter) = filter.and_then(|text| text.parse::<Targets>().ok()) {
            let lines = tracing_subscriber::fmt::layer().with_test_writer();
            let log = tracing_subscriber::registry().with(lines.with_filter(filter));
            let _ = log.try_init();
        }
        // The servers of all concurrent tests share this process.
        crate::processes::raise_open_file_limit().unwrap();
        let data_dir = tempfile::tempdir().unwrap();
        let mut config = ServerConfig::ephemeral(data_dir.path());
        config.recovery.enabled = false;
        config.block.memory.capacity = Some(ByteSize::mib(64));
        config.block.disk.capacity = Some(ByteSize::mib(64));
        config.block.disk.min_free = ByteSize::mib(1);
        config.s3.client = Some(client_config(Vec::new()));
        configure(&mut config);
        Self {
            config,
            engine: Engine::Memory,
            running: None,
            data_dir,
        }
    }

    /// Returns the server's data directory.
    pub fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }

    /// Returns the running server. Panics if it is stopped.
    pub fn server(&self) -> &Server {
        self.running.as_ref().unwrap()
    }

    /// Returns the server's metadata consensus handle. Panics if the server is stopped or has no
    /// metadata role.
    pub fn metadata(&self) -> Arc<Consensus<Namespace>> {
        self.server().metadata().unwrap()
    }

    /// Returns the server's gRPC address, or its configured listen address if it is stopped.
    pub fn address(&self) -> String {
        match &self.running {
            Some(server) => server.addresses().grpc.to_string(),
            None => self.config.server.listen.clone(),
        }
    }

    /// Starts the server without waiting until it is ready.
    ///
    /// # Errors
    /// Fails if the configuration or the data directory is rejected.
    pub async fn open(&mut self) -> Result<(), ServerError> {
        self.open_with(self.config.clone()).await
    }

    /// Starts the server like [`open`](Self::open), but uses `config` for this start only.
    ///
    /// # Errors
    /// Fails in the same cases as [`open`](Self::open).
    pub async fn open_with(&mut self, config: ServerConfig) -> Result<(), ServerError> {
        // A child process of another test holds a copy of every listener until it calls `exec`, so
        // the port of a stopped server can stay in use for a moment.
        let opened = eventually(async || {
            let open =
                async { Server::open(config.clone().validate()?, self.engine.clone()).await };
            // An unoptimized build would copy this large future into the frame of every caller.
            match Box::pin(open).await {
                Err(ServerError::Listen { source, .. })
                    if source.kind() == ErrorKind::AddrInUse =>
                {
                    Err(source)
                }
                opened => Ok(opened),
            }
        });
        self.running = Some(opened.await?);
        Ok(())
    }

    /// Waits until the server accepts requests.
    ///
    /// # Errors
    /// Fails if the server cannot become ready.
    pub async fn ready(&mut self) -> Result<(), ServerError> {
        with_timeout(self.running.as_mut().unwrap().ready()).await
    }

    /// Starts the server and waits until it accepts requests.
    pub async fn start(&mut self) {
        self.open().await.unwrap();
        self.ready().await.unwrap();
    }

    /// Stops the server if it is running, and keeps its data directory. Panics if the shutdown
    /// hangs.
    pub async fn stop(&mut self) {
        if let Some(server) = self.running.take() {
            with_timeout(server.stop()).await;
        }
    }

    /// Deletes the server's data and metadata. The server must be stopped.
    pub fn wipe(&mut self) {
        fs::remove_dir_all(self.data_dir()).unwrap();
        fs::create_dir(self.data_dir()).unwrap();
        self.engine = Engine::retained();
    }

    /// Returns the value of one of the server's metrics. `name` includes the labels.
    pub async fn metric(&self, name: &str) -> f64 {
        metric(&self.server().addresses().http.to_string(), name).await
    }

    /// Returns the value of one of the server's counters, which is 0 until it is first exported.
    /// `name` includes the labels.
    pub async fn metric_or_zero(&self, name: &str) -> f64 {
        let metrics = scrape(&self.server().addresses().http.to_string()).await;
        find_metric(&metrics, name).unwrap_or(0.0)
    }
}

/// Returns the value of a metric from the HTTP endpoint at `address`. `name` includes the labels.
/// Panics if the metric is missing.
pub async fn metric(address: &str, name: &str) -> f64 {
    let metrics = scrape(address).await;
    find_metric(&metrics, name).unwrap_or_else(|| panic!("metric {name} not found in {metrics}"))
}

async fn scrape(address: &str) -> String {
    http_client::http_get(address, "/metrics")
        .await
        .unwrap()
        .text
}

fn find_metric(metrics: &str, name: &str) -> Option<f64> {
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
    metrics.lines().find_map(value)
}
