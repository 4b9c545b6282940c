//! The files that the scenarios read, and the verification of what readers output.
//!
//! Every file is a different slice of one random buffer, so a data set needs no memory of its own.

use std::fs::File;
use std::io::Read as _;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncRead, AsyncReadExt as _};

pub(super) const KIB: usize = 1 << 10;
pub(super) const MIB: usize = 1 << 20;
/// The path at which the bucket is mounted.
pub(super) const MOUNT: &str = "/data";
pub(super) const MAX_FILE_BYTES: usize = 192 * MIB;
/// The number of different offsets in [`RANDOM`] at which files start.
const START_OFFSETS: usize = MIB;

static RANDOM: LazyLock<Option<Vec<u8>>> = LazyLock::new(|| {
    // The kernel's generator is much faster than one in an unoptimized build.
    let mut bytes = vec![0; MAX_FILE_BYTES + START_OFFSETS];
    File::open("/dev/urandom")
        .ok()?
        .read_exact(&mut bytes)
        .ok()?;
    Some(bytes)
});

#[derive(Clone)]
pub(super) struct DataFile {
    pub(super) key: String,
    pub(super) content: &'static [u8],
}

impl DataFile {
    pub(super) fn generate(key: String, size_bytes: usize) -> Result<Self> {
        static NEXT_OFFSET: AtomicUsize = AtomicUsize::new(0);
        let offset = NEXT_OFFSET.fetch_add(1, Ordering::Relaxed) % START_OFFSETS;
        let random = RANDOM.as_ref().context("cannot read /dev/urandom")?;
        let content = &random[offset..offset + size_bytes];
        Ok(Self { key, content })
    }

    pub(super) fn path(&self) -> String {
        format!("{MOUNT}/{}", self.key)
    }
}

pub(super) fn total_bytes(files: &[DataFile]) -> f64 {
    files.iter().map(|file| file.content.len() as f64).sum()
}

/// Consumes the contents of `files` from `output`, and returns the longest wait for data. Fails if a
/// byte is wrong or missing.
pub(super) async fn verify(
    output: &mut (impl AsyncRead + Unpin),
    files: &[DataFile],
) -> Result<Duration> {
    let mut buffer = vec![0; 64 * KIB];
    let mut longest_wait = Duration::ZERO;
    for file in files {
        for expected in file.content.chunks(buffer.len()) {
            let actual = &mut buffer[..expected.len()];
            let start = Instant::now();
            let read = output.read_exact(actual).await;
            read.with_context(|| format!("the output ends in {}", file.key))?;
            longest_wait = longest_wait.max(start.elapsed());
            ensure!(*actual == *expected, "wrong data in {}", file.key);
        }
    }
    Ok(longest_wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wrong_reordered_and_truncated_output_is_rejected() {
        let files = ["one", "two"].map(|text| DataFile {
            key: text.to_owned(),
            content: text.as_bytes(),
        });
        verify(&mut "onetwo".as_bytes(), &files).await.unwrap();
        for wrong in ["oneten", "twoone", "one"] {
            assert!(verify(&mut wrong.as_bytes(), &files).await.is_err());
        }
    }
}
