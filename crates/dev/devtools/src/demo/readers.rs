//! The demo's two kinds of reader. Each creates its own client, lists a data set, reads and
//! verifies one file at a time, and returns the number of bytes that it has verified.

use std::time::Duration;

use anyhow::Result;
use arustio_client::{Builder, ClientConfig, FileSystem as _, FirstRead, OpenOptions};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3;
use object_store::{GetOptions, ObjectStore as _};

use super::data::DataSet;

/// The number of ranges in the read-ahead window of a client with the default settings.
pub(super) const CONCURRENT_RANGES: usize = 8;
/// How long a client waits for the cache. With the defaults, a stall of a few seconds on a busy
/// machine sends it to the store, and would fail the demo's check of the counts.
const CACHE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads from the store with `object_store`, bypassing Arustio.
///
/// It splits a large file into as many concurrent ranges as an Arustio client does. It reuses its
/// connections, sends no `HEAD`, and verifies each response as it arrives without reordering them.
pub(super) async fn read_directly(store: AmazonS3, data_set: DataSet) -> Result<u64> {
    let config = ClientConfig::default().read;
    let part_bytes = config.part.0;
    let concurrency = if data_set.file_size.0 > part_bytes {
        CONCURRENT_RANGES
    } else {
        1
    };
    let objects = store.list(Some(&data_set.dir.into()));
    let parts = objects.map_ok(move |object| {
        stream::iter(0..object.size.div_ceil(part_bytes)).map(move |part| {
            let start = part * part_bytes;
            let range = start..object.size.min(start + part_bytes);
            anyhow::Ok((object.location.clone(), range))
        })
    });
    let reads = parts.err_into::<anyhow::Error>().try_flatten().boxed();
    let reads = reads.map_ok(move |(key, range)| {
        let store = store.clone();
        async move {
            let offset = range.start;
            let options = GetOptions::new().with_range(Some(range));
            let chunks = store.get_opts(&key, options).await?.into_stream();
            data_set.verify(key.as_ref(), offset, chunks).await
        }
    });
    let lengths: Vec<u64> = reads
        .try_buffer_unordered(concurrency)
        .try_collect()
        .await?;
    Ok(lengths.iter().sum())
}

/// Reads through the Arustio server at `address`, on which the bucket is mounted at `mount`.
///
/// Like a data loader's worker, it opens each file by its path.
pub(super) async fn read_through_arustio(
    address: String,
    mount: &'static str,
    data_set: DataSet,
) -> Result<u64> {
    let mut config = ClientConfig::default();
    config.read.node_timeout = CACHE_TIMEOUT;
    config.read.fill_linger = CACHE_TIMEOUT;
    let builder = Builder::new().config(config).addresses([address]);
    let client = builder.connect().await?;
    let mut files = client.read_dir(format!("{mount}/{}", data_set.dir)).await?;
    let mut verified = 0;
    while let Some(file) = files.try_next().await? {
        let options = OpenOptions::new().first_read(FirstRead::Whole);
        let opened = client.open_with(&file.path, options).await?;
        let chunks = opened.stream(0..u64::MAX);
        verified += data_set.verify(file.path.as_ref(), 0, chunks).await?;
    }
    // This waits for the cache fills, so they count toward the time of a cold read.
    client.close().await?;
    Ok(verified)
}
