//! Mounts a store, lists its contents, reads a file and shows how many bytes came from the cache.
//!
//! The store here is a local directory. To mount an S3 bucket, use the URI `s3://bucket/prefix`
//! with the options `access_key_id`, `secret_access_key` and `endpoint`.

use anyhow::{Context as _, Result};
use arustio_client::{FileSystem as _, FsPath, ListOptions, MountControl as _, MountRequest};
use arustio_examples::ExampleEnv;
use futures::TryStreamExt as _;

#[tokio::main]
async fn main() -> Result<()> {
    let env = ExampleEnv::start().await?;
    let fs = env.connect().await?;

    // Files that are already in the store appear in the namespace without an import step.
    let uri = env.directory("store")?;
    let dir = uri
        .strip_prefix("file://")
        .context("expected a file:// URI")?;
    std::fs::create_dir(format!("{dir}/reports"))?;
    std::fs::write(format!("{dir}/reports/may.csv"), "day,sold\n1,7\n2,9\n")?;

    let path = FsPath::new(&format!("/example-{}", std::process::id()))?;
    fs.mount(MountRequest::new(path.clone(), uri)).await?;

    // Listings are streamed, so memory use stays low even for a directory with millions of files.
    let mut entries = fs.list(&path, ListOptions::new().recursive(true));
    while let Some(entry) = entries.try_next().await? {
        println!("{:>8}  {}", entry.size, entry.path);
    }

    let file = format!("{path}/reports/may.csv");
    print!("{}", fs.read_to_string(&file).await?);

    // A reader keeps reading the version that it opened, even if the path is replaced or renamed.
    let reader = fs.open(&file).await?;
    let header = reader.read_at(0, 8).await?;
    println!("the header is {}", String::from_utf8_lossy(&header));
    let stats = reader.stats();
    println!(
        "{} bytes from the cache, {} from the store in {} requests",
        stats.cache_bytes, stats.ufs_bytes, stats.ufs_requests
    );

    fs.unmount(&path, false).await?;
    fs.close().await?;
    env.stop().await;
    Ok(())
}
