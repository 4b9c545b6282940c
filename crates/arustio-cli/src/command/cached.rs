//! Computes how much of the data under a path is cached on block nodes.

use arustio_client::{CacheControl as _, Client, FileSystem as _, FsError, ListOptions, Shard};
use arustio_types::FsPath;
use arustio_types::meta::status::FileStatus;
use futures::StreamExt;
use serde_json::{Value, json};

use super::freshness;
use crate::output::{percent, size};

/// The maximum number of files per query to the block nodes.
const MAX_FILES_PER_BATCH: usize = 256;

/// The total size of a set of files and how much of it is cached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CacheUsage {
    /// The total size of the files, in bytes.
    pub(crate) size: u64,
    /// The number of cached bytes, or `None` if a block node did not respond or the nodes were not
    /// queried.
    pub(crate) bytes: Option<u64>,
}

impl CacheUsage {
    /// Returns the number of cached bytes as JSON, or `null` if it is unknown.
    pub(crate) fn json(&self) -> Value {
        json!(self.bytes)
    }

    /// Formats the cached amount, such as `12 MiB (40%)`, or `-` if it is unknown.
    pub(crate) fn format(&self, human: bool) -> String {
        match self.bytes {
            None => "-".to_owned(),
            Some(bytes) => format!(
                "{} ({})",
                size(bytes, human),
                percent(self.bytes, self.size)
            ),
        }
    }
}

/// Returns the total and cached size of all files at or under `path`. The result is an estimate if
/// other clients are reading or writing concurrently.
pub(crate) async fn cache_usage(
    fs: &Client,
    path: &FsPath,
    stale_ok: bool,
) -> Result<CacheUsage, FsError> {
    shard_cache_usage(fs, path, stale_ok, None).await
}

/// Returns the sizes like [`cache_usage`], but only of the files in `shard` if there is one.
pub(crate) async fn shard_cache_usage(
    fs: &Client,
    path: &FsPath,
    stale_ok: bool,
    shard: Option<Shard>,
) -> Result<CacheUsage, FsError> {
    let is_counted = |entry: &FileStatus| {
        !entry.is_dir() && shard.is_none_or(|shard| shard.contains(&entry.path))
    };
    let options = ListOptions::new()
        .recursive(true)
        .freshness(freshness(stale_ok));
    let mut batches = fs.list(path, options).ready_chunks(MAX_FILES_PER_BATCH);
    let mut total = CacheUsage {
        size: 0,
        bytes: Some(0),
    };
    while let Some(entries) = batches.next().await {
        let entries = entries.into_iter().collect::<Result<Vec<_>, _>>()?;
        let files: Vec<FileStatus> = entries.into_iter().filter(is_counted).collect();
        let counts = fs.cached_bytes(&files).await?;
        total.size += files.iter().map(|file| file.size).sum::<u64>();
        for count in counts {
            total.bytes = total.bytes.zip(count).map(|(sum, more)| sum + more);
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_cached_size_is_not_shown_as_zero() {
        let of = |bytes| CacheUsage { size: 2048, bytes };
        assert_eq!(of(None).format(true), "-");
        assert_eq!(of(None).json(), Value::Null);
        assert_eq!(of(Some(1024)).format(true), "1 KiB (50%)");
        assert_eq!(of(Some(1024)).format(false), "1024 (50%)");
    }
}
