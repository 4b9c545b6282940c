//! The demo's baseline: downloads from the store with `object_store`, bypassing Arustio.
//!
//! It does the same work as the reads through Arustio, with as many requests in flight. It runs in
//! the demo's own process, so unlike the CLI it pays nothing for startup.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use arustio_client::ClientConfig;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3;
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use tokio::task::spawn_blocking;

/// Reads one object in order, with the part size and concurrency of an Arustio client, and returns
/// its CRC-32C.
pub(super) async fn checksum_file(store: &AmazonS3, key: &str) -> Result<u32> {
    let config = ClientConfig::default().read;
    let part_bytes = config.part.0;
    let key = ObjectPath::from(key);
    let size = store.head(&key).await?.size;
    // Each part has its own task, so that downloads continue while a part is checksummed.
    let read_part = |part| {
        let store = store.clone();
        let key = key.clone();
        let offset = part * part_bytes;
        let range = offset..size.min(offset + part_bytes);
        tokio::spawn(async move { store.get_range(&key, range).await })
    };
    let parts = stream::iter(0..size.div_ceil(part_bytes)).map(read_part);
    let mut parts = parts.buffered(config.parallel);
    let mut checksum = 0;
    while let Some(part) = parts.try_next().await? {
        checksum = crc32c::crc32c_append(checksum, &part?);
    }
    Ok(checksum)
}

/// Downloads every object under `prefix` into the directory `target`, `concurrency` at a time.
pub(super) async fn download_tree(
    store: &AmazonS3,
    prefix: &str,
    target: &Path,
    concurrency: usize,
) -> Result<()> {
    let prefix = &ObjectPath::from(prefix);
    let objects = store.list(Some(prefix)).map(|object| anyhow::Ok(object?));
    objects
        .try_for_each_concurrent(concurrency, |object| async move {
            let key = &object.location;
            let parts = key.prefix_match(prefix);
            let parts = parts.with_context(|| format!("{key} is not under {prefix}"))?;
            let path = parts.fold(target.to_owned(), |path, part| path.join(part.as_ref()));
            let data = store.get(key).await?.bytes().await?;
            let write = move || {
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                fs::write(path, data)
            };
            Ok(spawn_blocking(write).await??)
        })
        .await
}
