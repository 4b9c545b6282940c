//! `sync` and `pending`: refresh metadata from the store, and list or complete pending operations.

use std::ffi::OsStr;
use std::io::Write as _;

use arustio_client::{
    Client, ErrorKind, FileSystem as _, FsError, FsPath, HeldDecision, MountControl as _,
    PendingReport, RecoveryControl as _, StatOptions, SyncOptions,
};
use arustio_types::text::shell_quoted;
use futures::TryStreamExt;
use serde_json::json;

use super::batch::EXIT_PARTIAL_FAILURE;
use crate::output::{Output, age, printable, size};
use crate::path_args::fs_path;

/// Runs `fs sync`, which refreshes metadata from the object store. With `report`, it instead lists
/// the object keys that are not valid file paths.
pub(crate) async fn sync(
    fs: &Client,
    out: &mut Output,
    path: &OsStr,
    recursive: bool,
    report: bool,
    quiet: bool,
) -> Result<u8, FsError> {
    let path = fs_path(path)?;
    if report {
        fs.stat(&path, StatOptions::default()).await?;
        let mut findings = fs.sync_report(&path);
        let mut is_empty = true;
        while let Some(finding) = findings.try_next().await? {
            is_empty = false;
            let text = format!("{}\t{}", printable(&finding.key), finding.reason);
            out.result(
                &json!({"key": finding.key, "reason": finding.reason}),
                &text,
            )?;
        }
        if is_empty && !quiet && !out.is_json() {
            eprintln!(
                "no invalid keys in the store of {} (mounts below it were not checked)",
                printable(path.as_str())
            );
        }
        return Ok(0);
    }
    let result = fs
        .sync(&path, SyncOptions::new().recursive(recursive))
        .await?;
    if out.is_json() {
        out.object(&json!({
            "path": path.as_str(),
            "added": result.added,
            "changed": result.changed,
            "removed": result.removed,
            "directories": result.directories,
            "unusable": result.unusable,
        }))?;
        return Ok(0);
    }
    out.line(&format!(
        "{}: {} added, {} changed, {} removed",
        printable(path.as_str()),
        result.added,
        result.changed,
        result.removed
    ))?;
    if result.unusable > 0 {
        eprintln!(
            "object keys that cannot be shown as paths: {}; list them with: arustio fs sync \
             --report {}",
            result.unusable,
            shell_quoted(path)
        );
    }
    Ok(0)
}

/// Returns the error for `sync SOURCE TARGET`, which suggests `fs mirror` instead. In other tools
/// `sync` copies files, but in Arustio it only refreshes metadata.
pub(crate) fn use_mirror_error() -> FsError {
    let message = "this command takes one path and refreshes its metadata from the store; to \
                   update one directory tree to match another, use: arustio fs mirror SOURCE \
                   TARGET";
    FsError::new(ErrorKind::InvalidArgument, message).during("sync")
}

/// Runs `fs pending --settle`, which completes the pending operations that other clients abandoned,
/// or `fs pending --undo` for the path `undo`. Both also print, and then remove, the reports of
/// files that were lost during a rename.
pub(crate) async fn settle(
    fs: &Client,
    out: &mut Output,
    undo: Option<&OsStr>,
) -> Result<u8, FsError> {
    let report = match undo {
        Some(path) => fs.undo_pending(&fs_path(path)?).await?,
        None => fs.settle_pending().await?,
    };
    let code = print_report(fs, out, &report).await?;
    let is_unfinished = undo.is_some() && report.finished < report.seen;
    Ok(if is_unfinished {
        EXIT_PARTIAL_FAILURE
    } else {
        code
    })
}

/// Runs `fs pending --confirm` or `fs pending --discard` for the operations that a restore holds at
/// or under `path`.
pub(crate) async fn decide_held(
    fs: &Client,
    out: &mut Output,
    path: &OsStr,
    decision: HeldDecision,
) -> Result<u8, FsError> {
    let report = fs.decide_held(&fs_path(path)?, decision).await?;
    print_report(fs, out, &report).await
}

/// Prints `report`, dismisses its lost files, and returns the exit code for its failures.
async fn print_report(
    fs: &Client,
    out: &mut Output,
    report: &PendingReport,
) -> Result<u8, FsError> {
    let lost = report.lost.iter().map(|lost| {
        let reason = lost.last_error.as_deref().unwrap_or_default();
        format!("{}: {reason}", lost.description)
    });
    let failed: Vec<_> = report.failed.iter().cloned().chain(lost).collect();
    let mut stderr = std::io::stderr();
    let printed = (failed.iter()).try_for_each(|line| writeln!(stderr, "{}", printable(line)));
    if printed.is_ok() && !report.lost.is_empty() {
        fs.dismiss_lost_files(&report.lost).await?;
    }
    let in_progress = report.seen - report.finished - report.failed.len();
    if out.is_json() {
        out.object(&json!({
            "finished": report.finished,
            "failed": failed.len(),
            "under_way": in_progress,
            "restored": report.restored.iter().map(FsPath::as_str).collect::<Vec<_>>(),
        }))?;
    } else {
        let restored = match report.restored.len() {
            0 => String::new(),
            count => format!(", {count} restored"),
        };
        out.line(&format!(
            "{} finished, {} failed, {in_progress} in progress{restored}",
            report.finished,
            failed.len()
        ))?;
    }
    Ok(if failed.is_empty() {
        0
    } else {
        EXIT_PARTIAL_FAILURE
    })
}

/// Runs `fs pending`, which lists the pending operations.
pub(crate) async fn pending(fs: &Client, out: &mut Output) -> Result<u8, FsError> {
    for item in fs.pending().await? {
        if out.is_json() {
            let progress = item.progress.as_ref();
            out.object(&json!({
                "kind": item.kind.name(),
                "id": item.id,
                "on": item.subject,
                "what": item.description,
                "age_s": item.age.as_secs_f64(),
                "last_error": item.last_error,
                "copied_bytes": progress.map(|progress| progress.copied),
                "total_bytes": progress.map(|progress| progress.size),
            }))?;
            continue;
        }
        let error = item
            .last_error
            .map_or_else(String::new, |e| format!("  last error: {}", printable(&e)));
        let progress = item.progress.filter(|progress| progress.size > 0);
        let progress = progress.map_or_else(String::new, |progress| {
            format!(
                "  copied {} of {}",
                size(progress.copied, true),
                size(progress.size, true)
            )
        });
        out.line(&format!(
            "{} {}  {}  {}{progress}  age {}{error}",
            item.kind.name(),
            item.id,
            printable(&item.subject),
            printable(&item.description),
            age(item.age)
        ))?;
    }
    Ok(0)
}
