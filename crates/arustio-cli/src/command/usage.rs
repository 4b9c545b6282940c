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
use crate::args::DuArgs;
use crate::output::{self, Output, printable};

/// Runs `fs du`, which prints the size of each entry down to `depth`, followed by the total.
pub(crate) async fn du(fs: &Client, out: &mut Output, args: &DuArgs) -> Result<u8, FsError> {
    let show = async |path: FsPath| {
        if !args.summary && args.max_depth > 0 {
            each_entry(fs, out, &path, args).await?;
        }
        let path_usage = tree_usage(fs, &path, args).await?;
        du_line(out, &path, &path_usage, args)
    };
    for_each_match(fs, &args.paths, show).await
}

async fn each_entry(
    fs: &Client,
    out: &mut Output,
    path: &FsPath,
    args: &DuArgs,
) -> Result<(), FsError> {
    let list = |path: &FsPath| {
        let options = ListOptions::new().freshness(freshness(args.stale_ok));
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
                du_line(out, &entry.path, &file_usage(fs, &entry, args).await?, args)?;
                continue;
            }
            Ok(Some(entry)) if depth < args.max_depth.into() => {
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
        match tree_usage(fs, &finished, args).await {
            Err(error) if is_deleted(&error) => {}
            path_usage => du_line(out, &finished, &path_usage?, args)?,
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

async fn tree_usage(fs: &Client, path: &FsPath, args: &DuArgs) -> Result<PathUsage, FsError> {
    let stale_ok = args.stale_ok;
    let usage = fs
        .usage(path, UsageOptions::new().stale_ok(stale_ok))
        .await?;
    let cached = if args.no_cached {
        CacheUsage::default()
    } else {
        // Computing the usage has just synced the tree, so a stale read from the nearest server is
        // equally fresh.
        cached::cache_usage(fs, path, true).await?
    };
    Ok(PathUsage { usage, cached })
}

/// Returns the usage of one file, taking the size from its status without another metadata request.
async fn file_usage(fs: &Client, entry: &FileStatus, args: &DuArgs) -> Result<PathUsage, FsError> {
    let cached = if args.no_cached {
        Vec::new()
    } else {
        fs.cached_bytes(std::slice::from_ref(entry)).await?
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
    args: &DuArgs,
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
    let size = output::size(usage.bytes, args.human);
    let name = printable(path.as_str());
    if args.no_cached {
        out.line(&format!("{size}\t{name}"))
    } else {
        out.line(&format!("{size}\t{}\t{name}", cached.format(args.human)))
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
