//! The plain S3 baseline: what a well-written application achieves without Arustio. It calls
//! `object_store` directly with 8 requests of 8 MiB in flight, and discards downloaded bytes.

use std::time::Instant;

use anyhow::{Result, ensure};
use arustio_testkit::processes;
use bytes::Bytes;
use clap::Subcommand;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

const PART_BYTES: usize = 8 << 20;
const REQUEST_CONCURRENCY: usize = 8;

/// A direct S3 operation.
#[derive(Debug, Subcommand)]
pub(crate) enum Plain {
    /// Upload an object with a multipart upload
    Put {
        /// The URL of the S3 server
        endpoint: String,
        /// The bucket name
        bucket: String,
        /// The object key
        key: String,
        /// The size of the object, in bytes
        size: u64,
    },
    /// Download a whole object
    Get {
        /// The URL of the S3 server
        endpoint: String,
        /// The bucket name
        bucket: String,
        /// The object key
        key: String,
    },
    /// Create many one-byte objects
    Fill {
        /// The URL of the S3 server
        endpoint: String,
        /// The bucket name
        bucket: String,
        /// The key prefix of the objects
        prefix: String,
        /// The number of objects
        count: u64,
        /// The number of directories to spread the objects over
        directories: u64,
    },
}

/// Runs the operation and prints the bytes transferred and the elapsed seconds as JSON.
pub(crate) async fn run(plain: Plain) -> Result<()> {
    let (bytes, seconds) = match plain {
        Plain::Put {
            endpoint,
            bucket,
            key,
            size,
        } => put(&processes::bucket(&endpoint, &bucket)?, &key, size).await?,
        Plain::Get {
            endpoint,
            bucket,
            key,
        } => get(&processes::bucket(&endpoint, &bucket)?, &key).await?,
        Plain::Fill {
            endpoint,
            bucket,
            prefix,
            count,
            directories,
        } => {
            let store = processes::bucket(&endpoint, &bucket)?;
            fill(&store, &prefix, count, directories).await?
        }
    };
    println!("{}", json!({"bytes": bytes, "seconds": seconds}));
    Ok(())
}

/// Uploads `size` bytes in parts. Returns the size and the elapsed seconds.
async fn put(store: &dyn ObjectStore, key: &str, size: u64) -> Result<(u64, f64)> {
    let mut content = vec![0; PART_BYTES];
    SmallRng::seed_from_u64(1).fill_bytes(&mut content);
    let content = Bytes::from(content);
    let started = Instant::now();
    let mut upload = store.put_multipart(&Path::parse(key)?).await?;
    let mut parts = Vec::new();
    let mut remaining = size;
    while remaining > 0 {
        let part = usize::try_from(remaining.min(PART_BYTES as u64))?;
        parts.push(upload.put_part(content.slice(..part).into()));
        remaining -= part as u64;
    }
    stream::iter(parts)
        .buffer_unordered(REQUEST_CONCURRENCY)
        .try_collect::<Vec<()>>()
        .await?;
    upload.complete().await?;
    Ok((size, started.elapsed().as_secs_f64()))
}

/// Downloads an object in ranges. Returns its size in bytes and the elapsed seconds.
async fn get(store: &dyn ObjectStore, key: &str) -> Result<(u64, f64)> {
    let path = Path::parse(key)?;
    let started = Instant::now();
    let size = store.head(&path).await?.size;
    let starts = (0..size).step_by(PART_BYTES);
    let requests = starts.map(|start| {
        let end = size.min(start + PART_BYTES as u64);
        let path = &path;
        async move { store.get_range(path, start..end).await }
    });
    let bytes = stream::iter(requests)
        .buffered(REQUEST_CONCURRENCY)
        .try_fold(
            0,
            |total, buffer| async move { Ok(total + buffer.len() as u64) },
        )
        .await?;
    ensure!(bytes == size, "read {bytes} of {size} bytes");
    Ok((bytes, started.elapsed().as_secs_f64()))
}

async fn fill(store: &AmazonS3, prefix: &str, count: u64, directories: u64) -> Result<(u64, f64)> {
    let started = Instant::now();
    stream::iter(0..count)
        .map(|n| async move {
            let directory = n * directories / count;
            let key = Path::parse(format!("{prefix}/d{directory:04}/object-{n:06}"))?;
            store.put(&key, Bytes::from_static(b"x").into()).await?;
            anyhow::Ok(())
        })
        .buffer_unordered(64)
        .try_collect::<Vec<()>>()
        .await?;
    Ok((count, started.elapsed().as_secs_f64()))
}
