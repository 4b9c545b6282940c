//! `cat`, `head`, `tail` and `checksum`: the commands that read file contents.

use std::ffi::OsString;
use std::ops::Range;

use arustio_client::{
    Client, FileReader, FileSystem as _, FirstRead, FsError, OpenOptions, ReadStats,
};
use arustio_types::{ByteSize, FsPath};
use futures::TryStreamExt;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::batch::for_each_match;
use crate::args::PartArgs;
use crate::output::{Output, printable};

/// The number of bytes read per request when scanning for line breaks.
const LINE_SCAN_BYTES: usize = 64 << 10;

/// Formats how many bytes came from the cache and from the store, such as `100 MiB: 96 MiB from
/// cache, 4 MiB from store, 1 request`.
pub(crate) fn format_read_sources(bytes: u64, stats: &ReadStats) -> String {
    let requests = stats.ufs_requests;
    format!(
        "{}: {} from cache, {} from store, {requests} request{}",
        ByteSize(bytes).human(),
        ByteSize(stats.cache_bytes).human(),
        ByteSize(stats.ufs_bytes).human(),
        if requests == 1 { "" } else { "s" }
    )
}

async fn copy_out(
    reader: &dyn FileReader,
    out: &mut Output,
    range: Range<u64>,
) -> Result<(), FsError> {
    let mut stream = reader.stream(range);
    while let Some(bytes) = stream.try_next().await? {
        out.bytes(&bytes)?;
    }
    Ok(())
}

/// Runs `fs cat`, which writes each file to stdout in order. With `v`, also prints to stderr how
/// many bytes came from the cache and from the store.
pub(crate) async fn cat(
    fs: &Client,
    out: &mut Output,
    paths: &[OsString],
    v: bool,
) -> Result<u8, FsError> {
    let show = async |path: FsPath| {
        let options = OpenOptions::new().first_read(FirstRead::Whole);
        let reader = fs.open_with(&path, options).await?;
        copy_out(&*reader, out, 0..u64::MAX).await?;
        out.flush()?;
        if v {
            eprintln!(
                "{}: {}",
                printable(path.as_str()),
                format_read_sources(reader.status().size, &reader.stats())
            );
        }
        Ok(())
    };
    for_each_match(fs, paths, show).await
}

/// Runs `fs head`, which writes the first bytes or lines of each file to stdout.
pub(crate) async fn head(fs: &Client, out: &mut Output, args: PartArgs) -> Result<u8, FsError> {
    let bytes = args.bytes.get();
    let show = async |path: FsPath| {
        let reader = fs.open_with(&path, OpenOptions::default()).await?;
        match args.lines {
            None => copy_out(&*reader, out, 0..bytes).await,
            Some(lines) => {
                let end = line_end(&*reader, lines).await?;
                copy_out(&*reader, out, 0..end).await
            }
        }
    };
    for_each_match(fs, &args.paths, show).await
}

/// Runs `fs tail`, which writes the last bytes or lines of each file to stdout.
pub(crate) async fn tail(fs: &Client, out: &mut Output, args: PartArgs) -> Result<u8, FsError> {
    let bytes = args.bytes.get();
    let show = async |path: FsPath| {
        let reader = fs.open_with(&path, OpenOptions::default()).await?;
        // The first read switches to the current version if the file was replaced in the store.
        let last_byte = reader.provisional_status().size.saturating_sub(1);
        reader.read_at(last_byte, 1).await?;
        let size = reader.status().size;
        let begin = match args.lines {
            None => size.saturating_sub(bytes),
            Some(lines) => line_begin(&*reader, lines).await?,
        };
        copy_out(&*reader, out, begin..size).await
    };
    for_each_match(fs, &args.paths, show).await
}

/// Returns the offset just after the first `lines` lines, or the file's size if it has fewer.
async fn line_end(reader: &dyn FileReader, lines: u64) -> Result<u64, FsError> {
    let mut at = 0;
    let mut left = lines;
    while left > 0 {
        let chunk = reader.read_at(at, LINE_SCAN_BYTES).await?;
        if chunk.is_empty() {
            break;
        }
        let ends = chunk.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
        let ends: Vec<usize> = ends.map(|(index, _)| index + 1).collect();
        match usize::try_from(left)
            .ok()
            .and_then(|left| ends.get(left - 1))
        {
            Some(end) => return Ok(at + *end as u64),
            None => left -= ends.len() as u64,
        }
        at += chunk.len() as u64;
    }
    Ok(at)
}

/// Returns the offset at which the last `lines` lines start.
async fn line_begin(reader: &dyn FileReader, lines: u64) -> Result<u64, FsError> {
    let size = reader.status().size;
    // A trailing newline does not start another line.
    let mut end = size.saturating_sub(1);
    let mut left = lines;
    if lines == 0 {
        return Ok(size);
    }
    while end > 0 {
        let begin = end.saturating_sub(LINE_SCAN_BYTES as u64);
        let chunk = reader.read_at(begin, (end - begin) as usize).await?;
        for (index, byte) in chunk.iter().enumerate().rev() {
            left -= u64::from(*byte == b'\n');
            if left == 0 {
                return Ok(begin + index as u64 + 1);
            }
        }
        end = begin;
    }
    Ok(0)
}

/// Runs `fs checksum`, which prints each file's SHA-256 hash in the format of `sha256sum`.
pub(crate) async fn checksum(
    fs: &Client,
    out: &mut Output,
    paths: &[OsString],
) -> Result<u8, FsError> {
    let print_checksum = async |path: FsPath| {
        let reader = fs.open_with(&path, OpenOptions::default()).await?;
        let mut hash = Sha256::new();
        let mut stream = reader.stream(0..u64::MAX);
        while let Some(bytes) = stream.try_next().await? {
            hash.update(&bytes);
        }
        let digest: String = hash.finalize().iter().map(|b| format!("{b:02x}")).collect();
        let text = format!("{digest}  {}", printable(path.as_str()));
        out.result(&json!({"path": path.as_str(), "sha256": digest}), &text)
    };
    for_each_match(fs, paths, print_checksum).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_sources_are_formatted_as_documented() {
        let mut stats = ReadStats::default();
        stats.cache_bytes = 96 << 20;
        stats.ufs_bytes = 4 << 20;
        stats.ufs_requests = 1;
        assert_eq!(
            format_read_sources(100 << 20, &stats),
            "100 MiB: 96 MiB from cache, 4 MiB from store, 1 request"
        );
    }
}
