//! `du` and `count`: report the size of a directory tree and how much of it is cached.
//!
//! The metadata service sums the sizes. Cached bytes are queried from the block nodes per file, so
//! `du` has to list the whole tree unless `--no-cached` is given.

use std::ffi::OsString;

use arustio_client::{
    CacheControl as _, Client, ErrorKind, FileSystem as _, FsError, ListOptions, Usage,
    UsageOptions,
};
use arustio_types::FsPath;
use arustio_types::meta::status::FileStatus;
use futures::TryStreamExt;
use serde_json::json;

use super::batch::for_each_match;
use super::cached::{self, CacheUsage};
use super::freshness;
use crate::output::{self, Output, printable};

/// The options of `du`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DuOptions {
    /// The maximum depth of the entries to print; 0 prints only the total.
    pub(crate) depth: u8,
    pub(crate) human: bool,
    pub(crate) cached: bool,
    pub(crate) stale_ok: bool,
}

/// Runs `fs du`, which prints the size of each entry down to `depth`, followed by the total.
pub(crate) async fn du(
    fs: &Client,
    out: &mut Output,
    paths: &[OsString],
    du_options: DuOptions,
) -> Result<u8, FsError> {
    let show = async |path: FsPath| {
        if du_options.depth > 0 {
            each_entry(fs, out, &path, du_options).await?;
        }
        let path_usage = tree_usage(fs, &path, du_options).await?;
        du_line(out, &path, &path_usage, du_options)
    };
    for_each_match(fs, paths, show).await
}

async fn each_entry(
    fs: &Client,
    out: &mut Output,
    path: &FsPath,
    du_options: DuOptions,
) -> Result<(), FsError> {
    let list = |path: &FsPath| {
        let options = ListOptions::new().freshness(freshness(du_options.stale_ok));
        (path.clone(), fs.list(path, options))
    };
    let mut stack = vec![list(path)];
    loop {
        let depth = stack.len();
        let Some((dir, entries)) = stack.last_mut() else {
            return Ok(());
        };
        let finished = match entries.try_next().await {
            Ok(Some(entry)) if entry.path == *dir => continue,
            Ok(Some(entry)) if !entry.is_dir() => {
                du_line(
                    out,
                    &entry.path,
                    &file_usage(fs, &entry, du_options).await?,
                    du_options,
                )?;
                continue;
            }
            Ok(Some(entry)) if depth < du_options.depth.into() => {
                stack.push(list(&entry.path));
                continue;
            }
            Ok(Some(entry)) => entry.path,
            // The caller prints the total of the top directory.
            Ok(None) if depth == 1 => return Ok(()),
            Ok(None) => {
                let dir = dir.clone();
                stack.pop();
                dir
            }
            Err(error) if depth > 1 && is_deleted(&error) => {
                stack.pop();
                continue;
            }
            Err(error) => return Err(error),
        };
        match tree_usage(fs, &finished, du_options).await {
            Err(error) if is_deleted(&error) => {}
            path_usage => du_line(out, &finished, &path_usage?, du_options)?,
        }
    }
}

/// Returns whether `error` means that a directory was deleted or replaced after its parent was
/// listed.
fn is_deleted(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// The total usage at and under a path, and how much of it is cached.
struct PathUsage {
    usage: Usage,
    cached: CacheUsage,
}

async fn tree_usage(
    fs: &Client,
    path: &FsPath,
    du_options: DuOptions,
) -> Result<PathUsage, FsError> {
    let stale_ok = du_options.stale_ok;
    let usage = fs
        .usage(path, UsageOptions::new().stale_ok(stale_ok))
        .await?;
    let cached = if du_options.cached {
        // Computing the usage has just synced the tree, so a stale read from the nearest server is
        // equally fresh.
        cached::cache_usage(fs, path, true).await?
    } else {
        CacheUsage::default()
    };
    Ok(PathUsage { usage, cached })
}

/// Returns the usage of one file, taking the size from its status without another metadata request.
async fn file_usage(
    fs: &Client,
    entry: &FileStatus,
    du_options: DuOptions,
) -> Result<PathUsage, FsError> {
    let cached = if du_options.cached {
        fs.cached_bytes(std::slice::from_ref(entry)).await?
    } else {
        Vec::new()
    };
    let mut usage = Usage::default();
    usage.files = 1;
    usage.bytes = entry.size;
    Ok(PathUsage {
        usage,
        cached: CacheUsage {
            size: entry.size,
            bytes: cached.first().copied().flatten(),
        },
    })
}

fn du_line(
    out: &mut Output,
    path: &FsPath,
    path_usage: &PathUsage,
    du_options: DuOptions,
) -> Result<(), FsError> {
    let PathUsage { usage, cached } = path_usage;
    if out.is_json() {
        return out.object(&json!({
            "path": path.as_str(),
            "bytes": usage.bytes,
            "files": usage.files,
            "directories": usage.directories,
            "cached_bytes": cached.json(),
        }));
    }
    let size = output::size(usage.bytes, du_options.human);
    let name = printable(path.as_str());
    if du_options.cached {
        out.line(&format!(
            "{size}\t{}\t{name}",
            cached.format(du_options.human)
        ))
    } else {
        out.line(&format!("{size}\t{name}"))
    }
}

/// Runs `fs count`, which prints the number of files, directories and bytes under each path.
pub(crate) async fn count(
    fs: &Client,
    out: &mut Output,
    paths: &[OsString],
    stale_ok: bool,
) -> Result<u8, FsError> {
    let show = async |path: FsPath| {
        let usage = fs
            .usage(&path, UsageOptions::new().stale_ok(stale_ok))
            .await?;
        if out.is_json() {
            out.object(&json!({
                "path": path.as_str(),
                "files": usage.files,
                "directories": usage.directories,
                "bytes": usage.bytes,
            }))
        } else {
            out.line(&format!(
                "{:>12} files {:>12} directories {:>16} bytes  {}",
                usage.files,
                usage.directories,
                usage.bytes,
                printable(path.as_str())
            ))
        }
    };
    for_each_match(fs, paths, show).await
}
