//! Commands on files and directories: `ls`, `list`, `stat`, `free`, `mkdir`, `touch`, `test` and
//! `rm`.

use std::cmp::Reverse;
use std::ffi::{OsStr, OsString};

use arustio_admin::Admin;
use arustio_client::{
    CacheControl as _, Client, CreateOptions, DeleteOptions, FileSystem as _, FsError, ListOptions,
    MkdirOptions, StatOptions,
};
use arustio_tree::{TreeRunner, TreeSummary};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::status::FileStatus;
use arustio_types::{ErrorKind, FsPath, SystemClock, WallClock};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use serde_json::json;

use super::batch::{exit_code, for_each_literal, for_each_match};
use super::freshness;
use crate::args::{LsArgs, RmArgs, SortKey, TestArgs};
use crate::connect::Connection;
use crate::output::{self, Output, printable};
use crate::path_args::{fs_path, fs_paths};

/// The maximum number of directory entries in one query that asks the block nodes how much of each
/// file is cached.
const MAX_ENTRIES_PER_BATCH: usize = 256;
/// The maximum number of directories whose times a listing fetches concurrently.
const MAX_CONCURRENT_TIMES: usize = 64;

/// The options that control what a listing includes and how it is formatted.
#[derive(Debug, Clone, Copy, Default)]
struct ListingStyle {
    long: bool,
    human: bool,
    recursive: bool,
    stale_ok: bool,
}

/// Runs `fs list PATH`, which behaves like `fs ls`.
pub(crate) async fn list(
    fs: &Client,
    out: &mut Output,
    path: &OsStr,
    long: bool,
) -> Result<u8, FsError> {
    let style = ListingStyle {
        long,
        ..ListingStyle::default()
    };
    ls_path(fs, out, &fs_path(path)?, style, None).await?;
    Ok(0)
}

/// Runs `fs ls`. Entries are streamed unless they must be sorted by size or time.
pub(crate) async fn ls(fs: &Client, out: &mut Output, args: LsArgs) -> Result<u8, FsError> {
    let style = ListingStyle {
        long: args.long,
        human: args.human,
        recursive: args.recursive,
        stale_ok: args.stale_ok,
    };
    let sort = match (args.time, args.size) {
        (true, _) => Some(SortKey::Time),
        (_, true) => Some(SortKey::Size),
        (false, false) => args.sort,
    };
    let list = async |path| ls_path(fs, out, &path, style, sort).await;
    for_each_match(fs, &args.paths, list).await
}

async fn ls_path(
    fs: &Client,
    out: &mut Output,
    path: &FsPath,
    style: ListingStyle,
    sort: Option<SortKey>,
) -> Result<(), FsError> {
    let options = ListOptions::new()
        .recursive(style.recursive)
        .freshness(freshness(style.stale_ok));
    let mut entries: BoxStream<'_, _> = fs.list(path, options);
    let uses_times = style.long || out.is_json() || sort == Some(SortKey::Time);
    if uses_times && !style.stale_ok {
        let resolved = entries.map_ok(|entry| fs.resolve_time(entry));
        entries = resolved.try_buffered(MAX_CONCURRENT_TIMES).boxed();
    }
    // Entries already arrive in name order.
    if let Some(key) = sort.filter(|key| *key != SortKey::Name) {
        let (rows, order) = sorted(fs, out.is_json(), path, entries, style, key).await?;
        let mut sorted_rows = order.into_iter().map(|(_, begin)| &rows[begin..]);
        return sorted_rows
            .try_for_each(|row| out.line(row.split('\n').next().unwrap_or_default()));
    }
    if !out.is_json() && !style.long {
        return show_names(out, path, entries).await;
    }
    // Print entries in batches as they arrive, and flush early, so that the first lines appear
    // immediately even for a large directory.
    let mut batches = entries.ready_chunks(MAX_ENTRIES_PER_BATCH);
    let mut shown = 0u64;
    while let Some(batch) = batches.next().await {
        let count = batch.len();
        let batch = batch.into_iter().collect::<Result<Vec<_>, _>>();
        out.lines(rows(fs, out.is_json(), path, &batch?, style).await?)?;
        if (shown + count as u64).ilog2() > shown.max(1).ilog2() || shown == 0 {
            out.flush()?;
        }
        shown += count as u64;
    }
    Ok(())
}

/// Prints only the name of each entry. The first lines are flushed immediately, even for a large
/// directory.
async fn show_names(
    out: &mut Output,
    base: &FsPath,
    mut entries: BoxStream<'_, Result<FileStatus, FsError>>,
) -> Result<(), FsError> {
    let mut shown = 0u64;
    while let Some(status) = entries.try_next().await? {
        out.name(&status, Some(base))?;
        shown += 1;
        if shown.is_power_of_two() {
            out.flush()?;
        }
    }
    Ok(())
}

/// Formats a sorted directory listing. Returns one string with all rows, and a vector with each
/// row's sort key and offset in that string. The vector is sorted largest or newest first. Using
/// one string minimizes memory for directories with millions of entries.
async fn sorted(
    fs: &Client,
    json: bool,
    base: &FsPath,
    entries: BoxStream<'_, Result<FileStatus, FsError>>,
    style: ListingStyle,
    key: SortKey,
) -> Result<(String, Vec<(Reverse<i64>, usize)>), FsError> {
    let mut batches = entries.ready_chunks(MAX_ENTRIES_PER_BATCH);
    let mut text = String::new();
    let mut order = Vec::new();
    while let Some(batch) = batches.next().await {
        let batch = batch.into_iter().collect::<Result<Vec<_>, _>>()?;
        let rows = rows(fs, json, base, &batch, style).await?;
        for (status, row) in batch.iter().zip(rows) {
            let key = match key {
                SortKey::Name => 0,
                SortKey::Size => i64::try_from(status.size).unwrap_or(i64::MAX),
                SortKey::Time => status.modified.millis(),
            };
            order.push((Reverse(key), text.len()));
            text.push_str(&row);
            text.push('\n');
        }
    }
    // Ties are broken by offset, which preserves name order.
    order.sort_unstable();
    Ok((text, order))
}

async fn rows(
    fs: &Client,
    json: bool,
    base: &FsPath,
    entries: &[FileStatus],
    style: ListingStyle,
) -> Result<Vec<String>, FsError> {
    let cached = if json || style.long {
        fs.cached_bytes(entries).await?
    } else {
        vec![None; entries.len()]
    };
    let rows = entries.iter().zip(cached);
    Ok(rows
        .map(|(status, cached)| {
            if json {
                output::entry_json(status, cached).to_string()
            } else {
                row(base, status, cached, style)
            }
        })
        .collect())
}

fn row(base: &FsPath, status: &FileStatus, cached: Option<u64>, style: ListingStyle) -> String {
    if !style.long {
        return output::display_name(status, Some(base));
    }
    let name = output::display_name(status, Some(base));
    let target = status.target.as_deref().map(printable);
    let link_suffix = target.map_or(String::new(), |target| format!(" -> {target}"));
    let or_dash = |text: &str| {
        if text.is_empty() {
            "-".to_owned()
        } else {
            printable(text)
        }
    };
    format!(
        "{} {:<8} {:<8} {:>12} {} {:>4} {name}{link_suffix}",
        output::mode(status),
        or_dash(&status.owner),
        or_dash(&status.group),
        output::size(status.size, style.human),
        output::local_time(status.modified),
        output::percent(cached, status.size),
    )
}

/// Runs `fs stat`, which prints all metadata of each path.
pub(crate) async fn stat(
    fs: &Client,
    out: &mut Output,
    paths: &[OsString],
    stale_ok: bool,
) -> Result<u8, FsError> {
    let show = async |path| {
        let options = StatOptions::new().freshness(freshness(stale_ok));
        let status = fs.stat(&path, options.resolve_time(true)).await?;
        let cached = fs.cached_bytes(std::slice::from_ref(&status)).await?;
        let value = output::entry_json(&status, cached.first().copied().flatten());
        if out.is_json() {
            return out.object(&value);
        }
        for (key, value) in value.as_object().into_iter().flatten() {
            let text = match value {
                serde_json::Value::String(text) => printable(text),
                serde_json::Value::Null => "-".to_owned(),
                other => other.to_string(),
            };
            out.line(&format!("{key}: {text}"))?;
        }
        Ok(())
    };
    for_each_match(fs, paths, show).await
}

/// Runs `fs free`, which evicts the cached blocks of each path.
pub(crate) async fn free(
    connection: &Connection,
    out: &mut Output,
    paths: &[OsString],
) -> Result<u8, FsError> {
    let fs = connection.fs();
    let is_admin = fs.whoami().await?.admin;
    // Other users cannot evict pinned data, and their query would be audited as a denial.
    let pins = if is_admin {
        fs.pins().await?
    } else {
        Vec::new()
    };
    let free = async |path: FsPath| {
        // A node that is down would serve its blocks again after a restart.
        let is_discard = is_admin && fs.stat(&path, StatOptions::new()).await?.mount_point;
        let mut down_nodes = 0;
        if is_discard {
            let nodes = Admin::new(connection.config())?.nodes().await?.nodes;
            down_nodes = nodes.iter().filter(|node| node.state() == "down").count() as u64;
        }
        let freed = fs.free(&path).await?;
        if is_discard && down_nodes + freed.unreachable > 0 {
            let message = format!(
                "its cached data was discarded, except on {} that did not respond; run this command \
                 again when all nodes are up or removed (see: arustio admin node list)",
                output::counted(down_nodes + freed.unreachable, "block node")
            );
            return Err(FsError::on(ErrorKind::Unavailable, &path, message));
        }
        for pinned in pins.iter().map(|status| &status.pin.path) {
            if freed.files > 0 && (pinned.starts_with(&path) || path.starts_with(pinned)) {
                eprintln!(
                    "warning: evicted data of the pin on {}; the pin stays, so load the data again \
                     with `arustio fs load`, or remove the pin with `arustio fs unpin`",
                    printable(pinned.as_str())
                );
            }
        }
        if freed.unreachable > 0 {
            eprintln!(
                "warning: {} did not respond and may still cache blocks of {}",
                output::counted(freed.unreachable, "block node"),
                printable(path.as_str())
            );
        }
        if out.is_json() {
            out.object(&json!({
                "path": path.as_str(),
                "files": freed.files,
                "bytes": freed.bytes,
                "unreachable_nodes": freed.unreachable,
            }))
        } else {
            let name = printable(path.as_str());
            out.line(&format!(
                "{name}: freed {} from {}",
                output::size(freed.bytes, true),
                output::counted(freed.files, "file")
            ))
        }
    };
    for_each_match(fs, paths, free).await
}

/// Runs `fs mkdir`, which creates each directory.
pub(crate) async fn mkdir(fs: &Client, paths: &[OsString], parents: bool) -> Result<u8, FsError> {
    let create = async |path: FsPath| {
        let options = MkdirOptions::new().parents(parents).exist_ok(parents);
        fs.mkdir(&path, options).await.map(drop)
    };
    for_each_literal(paths, create).await
}

/// Runs `fs touch`, which creates an empty file or updates the modification time of an existing
/// path.
pub(crate) async fn touch(fs: &Client, paths: &[OsString]) -> Result<u8, FsError> {
    let touch = async |path: FsPath| {
        let created = match fs.create_with(&path, CreateOptions::default()).await {
            Ok(writer) => writer.commit().await.map(drop),
            Err(error) => Err(error),
        };
        match created {
            Err(error) if exists(&error) => {
                let change = AttributeChange {
                    modified: Some(SystemClock.now()),
                    ..AttributeChange::default()
                };
                fs.set_attributes(&path, change).await
            }
            created => created,
        }
    };
    for_each_literal(paths, touch).await
}

fn exists(error: &FsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AlreadyExists | ErrorKind::IsADirectory
    )
}

/// Runs `fs test`, which returns exit code 0 if the path exists and meets the selected condition
/// (it is a `directory`, is a `file`, or is `empty`), and 1 otherwise.
pub(crate) async fn test(fs: &Client, args: TestArgs) -> Result<u8, FsError> {
    let path = fs_path(&args.path)?;
    let status = match fs.stat(&path, StatOptions::default()).await {
        Ok(status) => status,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(1),
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Ok(1),
        Err(error) => return Err(error),
    };
    let holds = if args.directory {
        status.is_dir()
    } else if args.file {
        !status.is_dir()
    } else if args.empty && status.is_dir() {
        let mut entries = fs.list(&path, ListOptions::default());
        entries.try_next().await?.is_none()
    } else if args.empty {
        status.size == 0
    } else {
        true
    };
    Ok(u8::from(!holds))
}

/// Runs `fs rm`. With `force`, paths that do not exist are ignored.
pub(crate) async fn rm(fs: &Client, args: RmArgs) -> Result<u8, FsError> {
    let options = DeleteOptions::new()
        .recursive(args.recursive)
        .arustio_only(args.arustio_only);
    let is_missing = |error: &FsError| args.force && error.kind() == ErrorKind::NotFound;
    let mut rejected = TreeSummary::default();
    let mut paths = Vec::new();
    for arg in &args.paths {
        match fs_paths(fs, arg).await {
            Ok(found) => paths.extend(found),
            Err(error) if is_missing(&error) => {}
            Err(error) => rejected.record_failure(error.during("remove")),
        }
    }
    let runner = TreeRunner::new(fs, None, &|_| {});
    let mut summary = runner.remove(paths, &options, args.force).await;
    summary.add_failures(rejected);
    exit_code(summary)
}
