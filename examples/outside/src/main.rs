//! A third-party application that depends only on `arustio-client`. It connects, mounts a store,
//! writes a file and reads it back.
//!
//! `outside SERVERS DIR` mounts the local directory `DIR` as the store. On any error, it exits with
//! a message.

use std::error::Error;

use arustio_client::{ByteSize, ClientConfig, FsPath, MountControl, MountRequest};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(servers), Some(dir)) = (arguments.next(), arguments.next()) else {
        return Err("usage: outside SERVERS DIR".into());
    };
    let fs = arustio_client::connect(&servers).await?;
    let mount = FsPath::new("/outside")?;
    fs.mount(MountRequest::new(mount.clone(), format!("file://{dir}")))
        .await?;

    let path = mount.join("greeting")?;
    let mut writer = fs.create(&path).await?;
    writer.write("hello, ".into()).await?;
    writer.write("world".into()).await?;
    let committed = writer.commit().await?;
    println!(
        "wrote {} as {}",
        ByteSize(committed.status.size),
        committed.content
    );

    let reader = fs.open(&path).await?;
    let read = reader.read_at(7, 100).await?;
    if read != "world" {
        return Err(format!("read {read:?}").into());
    }

    fs.remove_file(&path).await?;
    if fs.exists(&path).await? {
        return Err("the file still exists after its removal".into());
    }
    fs.unmount(&mount, false).await?;
    fs.close().await?;
    println!(
        "all is well; the timeout for block nodes is {:?}",
        ClientConfig::default().read.node_timeout
    );
    Ok(())
}
