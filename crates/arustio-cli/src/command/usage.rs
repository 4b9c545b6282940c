//! `du` and `count`: what lies below a path, and how much of it is cached.
//!
//! Sizes are added up by the metadata service. What is cached is asked of the block nodes,
//! file by file, so that `du` lists what is below; `--no-cached` leaves that out.

use std::ffi::OsString;

use arustio_client::{ErrorKind, FileSystem, FsError, ListOptions, Usage, UsageOptions};
use arustio_types::FsPath;
use arustio_types::meta::status::FileStatus;
use futures::TryStreamExt;
use serde_json::json;

use super::cached::{self, Cached};
use super::several::each;
use crate::output::{self, Output, printable};

/// What `du` shows, and how.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskUse {
    /// Directories are shown down to this depth.
    pub(crate) depth: u8,
    pub(crate) human: bool,
    pub(crate) cached: bool,
    pub(crate) stale_ok: bool,
}

/// Bytes below, per directory entry or in total.
pub(crate) async fn du(
    fs: &dyn FileSystem,
    out: &mut Output,
    paths: &[OsString],
    look: DiskUse,
) -> Result<u8, FsError> {
    let show = async |path: FsPath| {
        if look.depth > 0 {
            each_entry(fs, out, &path, look).await?;
        }
        let found = below(fs, &path, look).await?;
        du_line(out, &path, &found, look)
    };
    each(fs, paths, show).await
}

async fn each_entry(
    fs: &dyn FileSystem,
    out: &mut Output,
    path: &FsPath,
    look: DiskUse,
) -> Result<(), FsError> {
    let list = |path: &FsPath| {
        let options = ListOptions {
            stale_ok: look.stale_ok,
            ..ListOptions::default()
        };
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
                du_line(out, &entry.path, &of_file(fs, &entry, look).await?, look)?;
                continue;
            }
            Ok(Some(entry)) if depth < look.depth.into() => {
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
        match below(fs, &finished, look).await {
            Err(error) if is_deleted(&error) => {}
            found => du_line(out, &finished, &found?, look)?,
        }
    }
}

/// Returns whether a directory was deleted or replaced after its parent was listed.
fn is_deleted(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// What lies at and below a path, and what of it is cached.
struct Found {
    usage: Usage,
    cached: Cached,
}

async fn below(fs: &dyn FileSystem, path: &FsPath, look: DiskUse) -> Result<Found, FsError> {
    let stale_ok = look.stale_ok;
    let usage = fs.usage(path, UsageOptions { stale_ok }).await?;
    let cached = match look.cached {
        // Everything was loaded to be added up: what the nearest server knows is as new.
        true => cached::below(fs, path, true).await?,
        false => Cached::default(),
    };
    Ok(Found { usage, cached })
}

/// A file says of itself what it takes.
async fn of_file(fs: &dyn FileSystem, entry: &FileStatus, look: DiskUse) -> Result<Found, FsError> {
    let cached = match look.cached {
        true => fs.cached_bytes(std::slice::from_ref(entry)).await?,
        false => Vec::new(),
    };
    Ok(Found {
        usage: Usage {
            files: 1,
            directories: 0,
            bytes: entry.size,
        },
        cached: Cached {
            size: entry.size,
            bytes: cached.first().copied().flatten(),
        },
    })
}

fn du_line(out: &mut Output, path: &FsPath, found: &Found, look: DiskUse) -> Result<(), FsError> {
    let Found { usage, cached } = found;
    if out.is_json() {
        return out.object(&json!({
            "path": path.as_str(),
            "bytes": usage.bytes,
            "files": usage.files,
            "directories": usage.directories,
            "cached_bytes": cached.json(),
        }));
    }
    let size = output::size(usage.bytes, look.human);
    let name = printable(path.as_str());
    match look.cached {
        true => out.line(&format!("{size}\t{}\t{name}", cached.shown(look.human))),
        false => out.line(&format!("{size}\t{name}")),
    }
}

/// Files, directories and bytes.
pub(crate) async fn count(
    fs: &dyn FileSystem,
    out: &mut Output,
    paths: &[OsString],
    stale_ok: bool,
) -> Result<u8, FsError> {
    let show = async |path: FsPath| {
        let usage = fs.usage(&path, UsageOptions { stale_ok }).await?;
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
    each(fs, paths, show).await
}
