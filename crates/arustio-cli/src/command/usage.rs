//! `du` and `count`: report the size of a directory tree and how much of it is cached.
//!
//! The metadata service sums the sizes. Cached bytes are queried from the block nodes per file, so
//! `du` has to list the whole tree unless `--no-cached` is given.

use std::ffi::OsString;
use std::io::IsTerminal as _;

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
use crate::path_args::resolve_fuse_path;

/// Runs `fs du`, which prints the size of each entry down to `depth`, followed by the total.
pub(crate) async fn du(fs: &Client, out: &mut Output, args: &DuArgs) -> Result<u8, FsError> {
    let mut paths = Vec::new();
    for arg in &args.paths {
        paths.push(resolve_fuse_path(fs, arg).await?);
    }
    let is_terminal = std::io::stdout().is_terminal();
    let mut table = DuTable {
        out,
        args,
        is_aligned: is_terminal,
        needs_header: is_terminal,
    };
    let show = async |path: FsPath| {
        if !args.summary && args.max_depth > 0 {
            each_entry(fs, &mut table, &path, args).await?;
        }
        let path_usage = tree_usage(fs, &path, args).await?;
        table.print(&path, &path_usage)
    };
    for_each_match(fs, &paths, show).await
}

async fn each_entry(
    fs: &Client,
    table: &mut DuTable<'_>,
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
                table.print(&entry.path, &file_usage(fs, &entry, args).await?)?;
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
            path_usage => table.print(&finished, &path_usage?)?,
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

/// The output of `du`. A terminal gets a header and aligned columns, and a script gets columns that
/// are separated by tabs.
struct DuTable<'a> {
    out: &'a mut Output,
    args: &'a DuArgs,
    is_aligned: bool,
    needs_header: bool,
}

impl DuTable<'_> {
    fn print(&mut self, path: &FsPath, path_usage: &PathUsage) -> Result<(), FsError> {
        let PathUsage { usage, cached } = path_usage;
        if self.out.is_json() {
            return self.out.object(&json!({
                "path": path.as_str(),
                "bytes": usage.bytes,
                "files": usage.files,
                "directories": usage.directories,
                "cached_bytes": cached.json(),
            }));
        }
        if std::mem::take(&mut self.needs_header) {
            let header = self.row("SIZE", "CACHED", "PATH");
            self.out.line(&header)?;
        }
        let row = self.row(
            &output::size(usage.bytes, self.args.human),
            &cached.format(self.args.human),
            &printable(path.as_str()),
        );
        self.out.line(&row)
    }

    fn row(&self, size: &str, cached: &str, path: &str) -> String {
        // Rows are printed as they arrive, so the widths are fixed. They fit "1023.9 MiB", or the
        // digits of 999 TB.
        let width: usize = if self.args.human { 10 } else { 15 };
        let cached_width = width + " (100%)".len();
        match (self.is_aligned, self.args.no_cached) {
            (true, false) => format!("{size:>width$}  {cached:>cached_width$}  {path}"),
            (true, true) => format!("{size:>width$}  {path}"),
            (false, false) => format!("{size}\t{cached}\t{path}"),
            (false, true) => format!("{size}\t{path}"),
        }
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

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, CommandGroup, FsCommand};

    #[test]
    fn du_aligns_its_columns_on_a_terminal() {
        let cli = Cli::parse_from(["arustio", "fs", "du", "-h", "/a"]);
        let CommandGroup::Fs {
            verb: FsCommand::Du(args),
        } = cli.command
        else {
            panic!("not parsed as du");
        };
        let table = DuTable {
            out: &mut Output::new(false),
            args: &args,
            is_aligned: true,
            needs_header: true,
        };
        let rows = [
            table.row("SIZE", "CACHED", "PATH"),
            table.row("1 B", "-", "/a"),
            table.row("1023.9 MiB", "1023.9 MiB (100%)", "/a/b"),
        ];
        let expected = [
            "      SIZE             CACHED  PATH",
            "       1 B                  -  /a",
            "1023.9 MiB  1023.9 MiB (100%)  /a/b",
        ];
        assert_eq!(rows, expected);
    }
}
