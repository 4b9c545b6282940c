//! Writes a file, which appears atomically when it is committed.

use anyhow::{Result, bail, ensure};
use arustio_client::{
    CreateOptions, ErrorKind, FileSystem as _, FsPath, MountControl as _, MountRequest,
};
use arustio_examples::ExampleEnv;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

#[tokio::main]
async fn main() -> Result<()> {
    let env = ExampleEnv::start().await?;
    let fs = env.connect().await?;
    let mount = FsPath::new(&format!("/example-{}", std::process::id()))?;
    let uri = env.directory("store")?;
    fs.mount(MountRequest::new(mount.clone(), uri)).await?;
    let path = mount.join("greeting")?;

    // The file is not visible until it is committed.
    let mut writer = fs.create(&path).await?;
    writer.write("hello, ".into()).await?;
    ensure!(!fs.exists(&path).await?, "the file is visible too early");
    writer.write("world\n".into()).await?;
    let committed = writer.commit().await?;
    println!("{} bytes at {path}", committed.status.size);

    // `create` replaces an existing file, whereas `create_with` does so only with a precondition.
    match fs.create_with(&path, CreateOptions::new()).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => println!("{error}"),
        other => bail!("creating an existing file should have failed: {other:?}"),
    }

    // These adapters implement tokio's `AsyncWrite` and `AsyncRead`, for use with code that expects
    // them. `shutdown` commits the file.
    let mut writer = fs.create(&path).await?.into_async_write();
    writer.write_all(b"good bye\n").await?;
    writer.shutdown().await?;
    let mut reader = fs.open(&path).await?.into_async_read();
    let mut text = String::new();
    reader.read_to_string(&mut text).await?;
    ensure!(text == "good bye\n", "read {text:?}");

    // Aborting a write leaves the existing file unchanged.
    let mut writer = fs.create(&path).await?;
    writer.write("never seen".into()).await?;
    writer.abort().await?;
    println!("still {} bytes", fs.metadata(&path).await?.size);

    fs.unmount(&mount, false).await?;
    fs.close().await?;
    env.stop().await;
    Ok(())
}
