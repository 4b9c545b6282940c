//! Writes a file, which appears atomically when it is committed.

use anyhow::{Result, bail, ensure};
use arustio_client::{
    CreateOptions, ErrorKind, FileSystem as _, FsPath, MountControl as _, MountRequest,
    OpenOptions, SequentialReader, SequentialWriter, StatOptions,
};
use arustio_examples::ExampleEnv;
use bytes::Bytes;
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
    let mut writer = fs.create_with(&path, CreateOptions::default()).await?;
    writer.write(Bytes::from_static(b"hello, ")).await?;
    match fs.stat(&path, StatOptions::default()).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            println!("not visible before the commit")
        }
        other => bail!("the file was visible before the commit: {other:?}"),
    }
    writer.write(Bytes::from_static(b"world\n")).await?;
    let committed = writer.commit().await?;
    println!("{} bytes at {path}", committed.stats.bytes);

    // Creating an existing file fails unless `overwrite` is set. An overwrite replaces only the
    // version that existed when the write started, never a version that another writer has created
    // since.
    match fs.create_with(&path, CreateOptions::default()).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => println!("{error}"),
        other => bail!("creating an existing file should have failed: {other:?}"),
    }
    let replace = CreateOptions::new().overwrite(true);
    // These adapters implement tokio's `AsyncWrite` and `AsyncRead`, for use with code that expects
    // them.
    let mut writer = SequentialWriter::new(fs.create_with(&path, replace.clone()).await?);
    writer.write_all(b"good bye\n").await?;
    writer.commit().await?;
    let reader = fs.open_with(&path, OpenOptions::default()).await?;
    let mut text = String::new();
    SequentialReader::new(reader.into())
        .read_to_string(&mut text)
        .await?;
    ensure!(text == "good bye\n", "read {text:?}");

    // Aborting a write leaves the existing file unchanged.
    let mut writer = fs.create_with(&path, replace).await?;
    writer.write(Bytes::from_static(b"never seen")).await?;
    writer.abort().await?;
    let status = fs.stat(&path, StatOptions::default()).await?;
    println!("still {} bytes", status.size);

    fs.unmount(&mount, false).await?;
    fs.close().await?;
    env.stop().await;
    Ok(())
}
