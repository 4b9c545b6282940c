//! Small example programs, one per use case, in `src/bin`.
//!
//! The examples connect to the server in `ARUSTIO_SERVER`, or to `127.0.0.1:7411`. The server must
//! be on this machine, because they mount a temporary directory as the store.
//!
//! ```sh
//! cargo run -p arustio-examples --bin mount_and_read
//! ```
//!
//! With `--features embedded-server` they need no setup: unless `ARUSTIO_SERVER` is set, they start
//! an in-process server. That takes longer to compile. [`ExampleEnv`] implements this choice.
#![forbid(unsafe_code)]

use anyhow::Result;
use arustio_client::Client;
#[cfg(feature = "embedded-server")]
use arustio_server::{Engine, Server, config::ServerConfig};
use tempfile::TempDir;

/// The environment in which an example runs: a temporary directory and a server to connect to.
#[derive(Debug)]
pub struct ExampleEnv {
    temp_dir: TempDir,
    #[cfg(feature = "embedded-server")]
    server: Option<Server>,
    address: String,
}

impl ExampleEnv {
    /// Creates the temporary directory, and selects or starts the server.
    pub async fn start() -> Result<Self> {
        let temp_dir = tempfile::tempdir()?;
        let address = std::env::var("ARUSTIO_SERVER").ok();
        #[cfg(feature = "embedded-server")]
        if address.is_none() {
            let config = ServerConfig::ephemeral(temp_dir.path().join("server")).validate()?;
            let server = Server::start(config, Engine::Memory).await?;
            return Ok(Self {
                address: server.addresses().grpc.to_string(),
                temp_dir,
                server: Some(server),
            });
        }
        Ok(Self {
            address: address.unwrap_or_else(|| "127.0.0.1:7411".to_owned()),
            temp_dir,
            #[cfg(feature = "embedded-server")]
            server: None,
        })
    }

    /// Returns the server's address, as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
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
        #[cfg(feature = "embedded-server")]
        if let Some(server) = self.server {
            server.stop().await;
        }
    }
}
