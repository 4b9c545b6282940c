//! The demo's data sets, and the verification of what a reader receives.
//!
//! All files are consecutive ranges of one endless sequence, which repeats a random pattern.
//! Comparing with the pattern is much cheaper than a checksum, so verifying every byte does not
//! dominate the time of a read.

use std::ops::Range;
use std::sync::LazyLock;

use anyhow::{Context as _, Result, ensure};
use arustio_client::{ByteSize, Bytes};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3;
use object_store::{ObjectStoreExt as _, WriteMultipart};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

/// The length of the pattern. It is prime, so no two files, blocks or parts have the same contents.
const PATTERN_BYTES: u64 = 1_000_003;
/// The number of files that are uploaded concurrently.
const CONCURRENT_UPLOADS: usize = 64;

static PATTERN: LazyLock<Bytes> = LazyLock::new(|| {
    let mut pattern = vec![0; PATTERN_BYTES as usize];
    SmallRng::seed_from_u64(42).fill_bytes(&mut pattern);
    pattern.into()
});

/// A directory of equally large files, each named after its index.
#[derive(Debug, Clone, Copy)]
pub(super) struct DataSet {
    pub(super) dir: &'static str,
    pub(super) files: u64,
    pub(super) file_size: ByteSize,
}

impl DataSet {
    /// Returns the total size of the files, in bytes.
    pub(super) fn bytes(self) -> u64 {
        self.files * self.file_size.0
    }

    /// Returns a description such as `200 files of 64.0 KiB`.
    pub(super) fn label(self) -> String {
        let noun = if self.files == 1 { "file" } else { "files" };
        format!("{} {noun} of {}", self.files, self.file_size.human())
    }

    /// Writes the files directly to the store.
    pub(super) async fn upload(self, store: &AmazonS3) -> Result<()> {
        let upload_file = async |index: u64| {
            let key = format!("{}/{index:05}", self.dir).into();
            let start = index * self.file_size.0;
            let segments = segments(start..start + self.file_size.0);
            if self.file_size.0 <= PATTERN_BYTES {
                store.put(&key, segments.collect()).await?;
            } else {
                let mut upload = WriteMultipart::new(store.put_multipart(&key).await?);
                segments.for_each(|segment| upload.put(segment));
                upload.finish().await?;
            }
            anyhow::Ok(())
        };
        let uploads = stream::iter(0..self.files).map(upload_file);
        let uploads = uploads.buffer_unordered(CONCURRENT_UPLOADS);
        uploads.try_collect().await
    }

    /// Compares `chunks` with the file at `path`, starting at `offset`, and returns their total
    /// length.
    pub(super) async fn verify<E>(
        self,
        path: &str,
        offset: u64,
        mut chunks: impl Stream<Item = Result<Bytes, E>> + Unpin,
    ) -> Result<u64>
    where
        E: std::error::Error + Send + Sync + 'static,
    {
        let name = path.rsplit('/').next().unwrap_or(path);
        let index = name.parse::<u64>();
        let index = index.with_context(|| format!("unexpected file {path}"))?;
        let start = index * self.file_size.0 + offset;
        let mut length = 0;
        while let Some(mut chunk) = chunks.try_next().await? {
            let position = start + length;
            for expected in segments(position..position + chunk.len() as u64) {
                ensure!(
                    chunk.split_to(expected.len()) == expected,
                    "{path} has wrong contents after offset {}",
                    offset + length
                );
                length += expected.len() as u64;
            }
        }
        Ok(length)
    }
}

/// Returns `range` of the endless sequence, as slices of the pattern.
fn segments(mut range: Range<u64>) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let start = range.start % PATTERN_BYTES;
        let end = PATTERN_BYTES.min(start + range.end - range.start);
        range.start += end - start;
        (start < end).then(|| PATTERN.slice(start as usize..end as usize))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn verification_rejects_a_changed_byte_another_offset_and_another_file() {
        let size = 2 << 20;
        let data_set = DataSet {
            dir: "set",
            files: 2,
            file_size: ByteSize(size),
        };
        let verify = async |path, offset, data: &[u8]| {
            let chunks = stream::iter([std::io::Result::Ok(Bytes::copy_from_slice(data))]);
            data_set.verify(path, offset, chunks).await.ok()
        };
        let mut data = segments(size..2 * size).collect::<Vec<_>>().concat();
        assert_eq!(verify("set/00001", 0, &data).await, Some(size));
        assert_eq!(verify("set/00001", 7, &data[7..]).await, Some(size - 7));
        assert_eq!(verify("set/00001", 0, &data[7..]).await, None);
        assert_eq!(verify("set/00000", 0, &data).await, None);
        *data.last_mut().unwrap() ^= 1;
        assert_eq!(verify("set/00001", 0, &data).await, None);
    }
}
