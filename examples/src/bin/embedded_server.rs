//! Runs a complete server inside the application, for example as a fixture for your own tests.
//!
//! The server listens on free loopback ports and keeps both the metadata and the store in memory,
//! so concurrent tests do not interfere with each other.

use anyhow::{Result, ensure};
use arustio_client::{
    CreateOptions, DeleteOptions, FileSystem as _, FsPath, MountControl as _, MountRequest,
    OpenOptions, RenameOptions,
};
use arustio_server::config::ServerConfig;
use arustio_server::{Engine, Server};
use bytes::Bytes;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = ServerConfig::ephemeral(dir.path()).validate()?;
    let server = Server::start(config, Engine::Memory).await?;
    println!("{}", server.ready_line());

    let fs = arustio_client::connect(&server.addresses().grpc.to_string()).await?;
    let mount = FsPath::new("/data")?;
    fs.mount(MountRequest::new(mount.clone(), "mem://test".to_owned()))
        .await?;

    let (old_path, new_path) = (mount.join("draft")?, mount.join("done")?);
    let mut writer = fs.create_with(&old_path, CreateOptions::default()).await?;
    writer.write(Bytes::from_static(b"content")).await?;
    writer.commit().await?;
    fs.rename_with(&old_path, &new_path, RenameOptions::default())
        .await?;
    let reader = fs.open_with(&new_path, OpenOptions::default()).await?;
    ensure!(
        reader.read_at(0, 100).await? == "content",
        "the file has unexpected content"
    );
    fs.delete(&new_path, DeleteOptions::default()).await?;

    // Close the client first, so that it can end its session while the server is still running.
    fs.close().await?;
    server.stop().await;
    println!("stopped");
    Ok(())
}
