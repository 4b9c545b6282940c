//! One server of a test: its settings, its folder, and the server while it runs.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use arustio_meta::consensus::Consensus;
use arustio_meta::namespace::Namespace;
use arustio_server::{Engine, Server, ServerConfig, ServerError, http_client};
use arustio_types::ByteSize;
use tempfile::TempDir;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use super::within;

/// A server in this process, running or not.
#[derive(Debug)]
pub struct TestServer {
    /// It starts with these.
    pub config: ServerConfig,
    /// Where its metadata lives; forgotten when it stops, unless a test says otherwise.
    pub engine: Engine,
    /// The server while it runs.
    pub running: Option<Server>,
    folder: TempDir,
}

impl TestServer {
    /// One with small caches, on free ports. It does not run yet.
    pub fn new(change: impl FnOnce(&mut ServerConfig)) -> Self {
        // With ARUSTIO_LOG a failing test tells what its servers did.
        let filter = std::env::var("ARUSTIO_LOG").ok();
        if let Some(filter) = filter.and_then(|text| text.parse::<Targets>().ok()) {
            let lines = tracing_subscriber::fmt::layer().with_test_writer();
            let log = tracing_subscriber::registry().with(lines.with_filter(filter));
            let _ = log.try_init();
        }
        let folder = tempfile::tempdir().unwrap();
        let mut config = ServerConfig::ephemeral(folder.path());
        config.recovery.enabled = false;
        config.block.memory.capacity = Some(ByteSize::mib(64));
        config.block.disk.capacity = Some(ByteSize::mib(64));
        config.block.disk.min_free = ByteSize::mib(1);
        change(&mut config);
        Self {
            config,
            engine: Engine::Memory,
            running: None,
            folder,
        }
    }

    /// Its data folder.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The server, which runs.
    pub fn server(&self) -> &Server {
        self.running.as_ref().unwrap()
    }

    /// Its metadata node.
    pub fn metadata(&self) -> Arc<Consensus<Namespace>> {
        self.server().metadata().unwrap()
    }

    /// Where gRPC is served, or will be.
    pub fn address(&self) -> String {
        match &self.running {
            Some(server) => server.addresses().grpc.to_string(),
            None => self.config.server.listen.clone(),
        }
    }

    /// Begins to start it.
    ///
    /// # Errors
    /// When its settings or its folder are refused.
    pub async fn open(&mut self) -> Result<(), ServerError> {
        self.open_with(self.config.clone()).await
    }

    /// The same with other settings for this time.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub async fn open_with(&mut self, config: ServerConfig) -> Result<(), ServerError> {
        let server = Server::open(config.validate()?, self.engine.clone()).await?;
        self.running = Some(server);
        Ok(())
    }

    /// Waits until it takes requests.
    ///
    /// # Errors
    /// When it never will.
    pub async fn ready(&mut self) -> Result<(), ServerError> {
        within(self.running.as_mut().unwrap().ready()).await
    }

    /// Starts it and waits until it takes requests.
    pub async fn start(&mut self) {
        self.open().await.unwrap();
        self.ready().await.unwrap();
    }

    /// Stops it if it runs; nobody may hold that up. Its folder stays.
    pub async fn stop(&mut self) {
        if let Some(server) = self.running.take() {
            within(server.stop()).await;
        }
    }

    /// Everything that it kept is lost; it does not run.
    pub fn wipe(&mut self) {
        fs::remove_dir_all(self.folder()).unwrap();
        fs::create_dir(self.folder()).unwrap();
        self.engine = Engine::retained();
    }

    /// The value of a metric; the name with its labels.
    pub async fn metric(&self, name: &str) -> f64 {
        metric(&self.server().addresses().http.to_string(), name).await
    }
}

/// The value of a metric of the server that serves HTTP there; the name with its labels.
pub async fn metric(address: &str, name: &str) -> f64 {
    let answer = http_client::http_get(address, "/metrics")
        .await
        .unwrap()
        .text;
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
    let value = answer.lines().find_map(value);
    value.unwrap_or_else(|| panic!("no {name} in {answer}"))
}
