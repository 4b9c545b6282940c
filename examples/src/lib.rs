//! Small example programs, one per use case, in `src/bin`. Each runs without setup: `cargo run -p
//! arustio-examples --bin mount_and_read`.
//!
//! The examples connect to the server in `ARUSTIO_SERVER`. If that is not set, they start an
//! in-process server that keeps its files in a temporary directory, so they run anywhere and leave
//! nothing behind. [`ExampleEnv`] implements this choice.
#![forbid(unsafe_code)]

use anyhow::Result;
use arustio_client::Client;
use arustio_server::config::ServerConfig;
use arustio_server::{Engine, Server};
use tempfile::TempDir;

/// The environment in which an example runs: a temporary directory and a server to connect to.
#[derive(Debug)]
pub struct ExampleEnv {
    temp_dir: TempDir,
    server: Option<Server>,
    address: String,
}

impl ExampleEnv {
    /// Uses the server in `ARUSTIO_SERVER`, or starts an in-process server if that variable is not
    /// set.
    pub async fn start() -> Result<Self> {
        let temp_dir = tempfile::tempdir()?;
        if let Ok(address) = std::env::var("ARUSTIO_SERVER") {
            return Ok(Self {
                temp_dir,
                server: None,
                address,
            });
        }
        let config = ServerConfig::ephemeral(temp_dir.path().join("server")).validate()?;
        let server = Server::start(config, Engine::Memory).await?;
        Ok(Self {
            address: server.addresses().grpc.to_string(),
            temp_dir,
            server: Some(server),
        })
    }

    /// Connects a new client to the server.
    pub async fn connect(&self) -> Result<Client> {
        Ok(arustio_client::connect(&self.address).await?)
    }

    /// Creates an empty local directory and returns its `file://` URI, for mounting as a store.
    pub fn directory(&self, name: &str) -> Result<String> {
        let path = self.temp_dir.path().join(name);
        std::fs::create_dir(&path)?;
        Ok(format!("file://{}", path.display()))
    }

    /// Stops the in-process server, if there is one, and deletes the temporary directory.
    pub async fn stop(self) {
        if let Some(server) = self.server {
            server.stop().await;
        }
    }
}
