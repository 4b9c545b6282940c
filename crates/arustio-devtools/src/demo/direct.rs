//! The demo's baseline: downloads from the store with `object_store`, bypassing Arustio.
//!
//! It does the same work as `arustio fs copy-to-local`, with as many requests in flight. It runs
//! in the demo's own process, so unlike the CLI it pays nothing for startup.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use arustio_client::ClientConfig;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3;
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use tokio::task::spawn_blocking;

/// Downloads one object to `target`, with the part size and concurrency of an Arustio client.
pub(super) async fn download_file(store: &AmazonS3, key: &str, target: &Path) -> Result<()> {
    let config = ClientConfig::default().read;
    let part_bytes = config.part.0;
    let key = &ObjectPath::from(key);
    let size = store.head(key).await?.size;
    let file = &Arc::new(File::create(target)?);
    let offsets = (0..size.div_ceil(part_bytes)).map(|part| anyhow::Ok(part * part_bytes));
    stream::iter(offsets)
        .try_for_each_concurrent(config.parallel, |offset| async move {
            let end = size.min(offset + part_bytes);
            let data = store.get_range(key, offset..end).await?;
            let file = Arc::clone(file);
            Ok(spawn_blocking(move || file.write_all_at(&data, offset)).await??)
        })
        .await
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
