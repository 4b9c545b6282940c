//! Verbs about names: listings, directories, moves, removals.

use std::cmp::Reverse;
use std::ffi::{OsStr, OsString};

use arustio_client::tree::{TreeRunner, TreeSummary};
use arustio_client::{
    CreateOptions, DeleteOptions, FileSystem, FsError, ListOptions, MkdirOptions, StatOptions,
};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::status::FileStatus;
use arustio_types::{ErrorKind, FsPath, SystemClock, WallClock};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use serde_json::json;

use super::several::{each, each_typed, exit_code};
use crate::args::{LsArgs, SortKey};
use crate::local::{fs_path, fs_paths};
use crate::output::{self, Output, printable};

/// Entries that are looked up in the cache at a time.
const TOGETHER: usize = 256;

/// How one listing looks.
#[derive(Debug, Clone, Copy, Default)]
struct Look {
    long: bool,
    human: bool,
    recursive: bool,
    stale_ok: bool,
}

/// `list PATH`: like `ls`.
pub(crate) async fn list(
    fs: &dyn FileSystem,
    out: &mut Output,
    path: &OsStr,
    long: bool,
) -> Result<u8, FsError> {
    let look = Look {
        long,
        ..Look::default()
    };
    ls_path(fs, out, &fs_path(path)?, look, None).await?;
    Ok(0)
}

/// `ls`, streaming unless an order is asked for.
pub(crate) async fn ls(fs: &dyn FileSystem, out: &mut Output, args: LsArgs) -> Result<u8, FsError> {
    let look = Look {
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
    let list = async |path| ls_path(fs, out, &path, look, sort).await;
    each(fs, &args.paths, list).await
}

async fn ls_path(
    fs: &dyn FileSystem,
    out: &mut Output,
    path: &FsPath,
    look: Look,
    sort: Option<SortKey>,
) -> Result<(), FsError> {
    let options = ListOptions {
        recursive: look.recursive,
        stale_ok: look.stale_ok,
        ..ListOptions::default()
    };
    let entries = fs.list(path, options);
    // They come by name.
    if let Some(key) = sort.filter(|key| *key != SortKey::Name) {
        let (rows, order) = sorted(fs, out.is_json(), path, entries, look, key).await?;
        let mut begins = order.into_iter().map(|(_, begin)| &rows[begin..]);
        return begins.try_for_each(|row| out.line(row.split('\n').next().unwrap_or_default()));
    }
    if !out.is_json() && !look.long {
        return show_names(out, path, entries).await;
    }
    // What came together is shown together; the first lines are seen at once, however
    // large the directory is.
    let mut together = entries.ready_chunks(TOGETHER);
    let mut shown = 0u64;
    while let Some(came) = together.next().await {
        let count = came.len();
        let came = came.into_iter().collect::<Result<Vec<_>, _>>();
        show_all(fs, out, path, &came?, look).await?;
        if (shown + count as u64).ilog2() > shown.max(1).ilog2() || shown == 0 {
            out.flush()?;
        }
        shown += count as u64;
    }
    Ok(())
}

/// Shows nothing but names, one by one; the first lines are seen at once, however large
/// the directory is.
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

/// Shows entries, with what of them is cached where that is shown.
async fn show_all(
    fs: &dyn FileSystem,
    out: &mut Output,
    base: &FsPath,
    entries: &[FileStatus],
    look: Look,
) -> Result<(), FsError> {
    let rows = rows(fs, out.is_json(), base, entries, look).await?;
    rows.iter().try_for_each(|row| out.line(row))
}

/// All rows in one text, and where each begins: the largest or the newest first. Of a million names as
/// little as can be is kept.
async fn sorted(
    fs: &dyn FileSystem,
    json: bool,
    base: &FsPath,
    entries: BoxStream<'_, Result<FileStatus, FsError>>,
    look: Look,
    key: SortKey,
) -> Result<(String, Vec<(Reverse<i64>, usize)>), FsError> {
    let mut together = entries.ready_chunks(TOGETHER);
    let (mut text, mut order) = (String::new(), Vec::new());
    while let Some(came) = together.next().await {
        let came = came.into_iter().collect::<Result<Vec<_>, _>>()?;
        let rows = rows(fs, json, base, &came, look).await?;
        for (status, row) in came.iter().zip(rows) {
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
    // What is equal stays in the order of names.
    order.sort_unstable();
    Ok((text, order))
}

async fn rows(
    fs: &dyn FileSystem,
    json: bool,
    base: &FsPath,
    entries: &[FileStatus],
    look: Look,
) -> Result<Vec<String>, FsError> {
    let cached = match json || look.long {
        true => fs.cached_bytes(entries).await?,
        false => vec![None; entries.len()],
    };
    let rows = entries.iter().zip(cached);
    Ok(rows
        .map(|(status, cached)| match json {
            true => output::entry_json(status, cached).to_string(),
            false => row(base, status, cached, look),
        })
        .collect())
}

fn row(base: &FsPath, status: &FileStatus, cached: Option<u64>, look: Look) -> String {
    if !look.long {
        return output::shown_name(status, Some(base));
    }
    let name = output::shown_name(status, Some(base));
    let target = status.target.as_deref().map(printable);
    let leads = target.map_or(String::new(), |target| format!(" -> {target}"));
    let or_dash = |text: &str| {
        if text.is_empty() {
            "-".to_owned()
        } else {
            printable(text)
        }
    };
    format!(
        "{} {:<8} {:<8} {:>12} {:<15} {} {:>4} {name}{leads}",
        output::mode(status),
        or_dash(&status.owner),
        or_dash(&status.group),
        output::size(status.size, look.human),
        status.persistence.name(),
        output::local_time(status.modified),
        output::percent(cached, status.size),
    )
}

/// Everything known.
pub(crate) async fn stat(
    fs: &dyn FileSystem,
    out: &mut Output,
    paths: &[OsString],
    stale_ok: bool,
) -> Result<u8, FsError> {
    let show = async |path| {
        let status = fs
            .stat(
                &path,
                StatOptions {
                    stale_ok,
                    ..StatOptions::default()
                },
            )
            .await?;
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
    each(fs, paths, show).await
}

/// Forgets cached blocks.
pub(crate) async fn free(
    fs: &dyn FileSystem,
    out: &mut Output,
    paths: &[OsString],
) -> Result<u8, FsError> {
    let free = async |path: FsPath| {
        let freed = fs.free(&path).await?;
        if freed.unreachable > 0 {
            eprintln!(
                "warning: {} block nodes did not answer and may keep blocks of {}",
                freed.unreachable,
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
                "{name}: {} of {} freed",
                output::size(freed.bytes, true),
                output::counted(freed.files, "file")
            ))
        }
    };
    each(fs, paths, free).await
}

/// Makes directories.
pub(crate) async fn mkdir(
    fs: &dyn FileSystem,
    paths: &[OsString],
    parents: bool,
) -> Result<u8, FsError> {
    let make = async |path: FsPath| {
        let options = MkdirOptions {
            parents,
            exist_ok: parents,
            ..MkdirOptions::default()
        };
        fs.mkdir(&path, options).await.map(drop)
    };
    each_typed(paths, make).await
}

/// Makes an empty file, or sets the time of one that exists.
pub(crate) async fn touch(fs: &dyn FileSystem, paths: &[OsString]) -> Result<u8, FsError> {
    let touch = async |path: FsPath| {
        let created = match fs.create(&path, CreateOptions::default()).await {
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
    each_typed(paths, touch).await
}

fn exists(error: &FsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AlreadyExists | ErrorKind::IsADirectory
    )
}

/// Exit 0 when the name is what was asked, 1 when it is not.
pub(crate) async fn test(
    fs: &dyn FileSystem,
    path: &OsStr,
    directory: bool,
    file: bool,
    empty: bool,
) -> Result<u8, FsError> {
    let path = fs_path(path)?;
    let status = match fs.stat(&path, StatOptions::default()).await {
        Ok(status) => status,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(1),
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Ok(1),
        Err(error) => return Err(error),
    };
    let holds = if directory {
        status.is_dir()
    } else if file {
        !status.is_dir()
    } else if empty && status.is_dir() {
        let mut entries = fs.list(&path, ListOptions::default());
        entries.try_next().await?.is_none()
    } else if empty {
        status.size == 0
    } else {
        true
    };
    Ok(u8::from(!holds))
}

/// Removes. With `force` it is no error that something is not there.
pub(crate) async fn rm(
    fs: &dyn FileSystem,
    typed: &[OsString],
    options: DeleteOptions,
    force: bool,
) -> Result<u8, FsError> {
    let is_missing = |error: &FsError| force && error.kind() == ErrorKind::NotFound;
    let mut refused = TreeSummary::default();
    let mut paths = Vec::new();
    for typed in typed {
        match fs_paths(fs, typed).await {
            Ok(found) => paths.extend(found),
            Err(error) if is_missing(&error) => {}
            Err(error) => refused.record_failure(error.during("remove")),
        }
    }
    let runner = TreeRunner::new(fs, None, &|_| {});
    let mut summary = runner.remove(paths, &options, force).await;
    summary.add_failures(refused);
    exit_code(summary)
}
