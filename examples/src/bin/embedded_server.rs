//! Runs a complete server inside the application, for example as a fixture for your own tests.
//!
//! The server listens on free loopback ports and keeps both the metadata and the store in memory,
//! so concurrent tests do not interfere with each other.

use anyhow::{Result, ensure};
use arustio_client::{FsPath, MountControl as _, MountRequest};
use arustio_server::config::ServerConfig;
use arustio_server::{Engine, Server};

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = ServerConfig::ephemeral(dir.path()).validate()?;
    let server = Server::start(config, Engine::Memory).await?;
    println!("{}", server.ready_line());

    let fs = arustio_client::connect(&server.addresses().grpc.to_string()).await?;
    fs.mount(MountRequest::new(FsPath::new("/data")?, "mem://test"))
        .await?;

    fs.write("/data/new", "content").await?;
    fs.rename("/data/new", "/data/done").await?;
    let text = fs.read_to_string("/data/done").await?;
    ensure!(text == "content", "read {text:?}");
    fs.remove_file("/data/done").await?;

    // Close the client first, so that it can end its session while the server is still running.
    fs.close().await?;
    server.stop().await;
    println!("stopped");
    Ok(())
}
