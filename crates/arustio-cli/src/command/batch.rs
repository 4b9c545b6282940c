//! Helpers for commands that take several paths. They continue after a failure and list the
//! failures at the end.

use std::ffi::OsString;

use arustio_client::{Client, FsError, FsPath};
use arustio_tree::TreeSummary;

use crate::output::{Output, error_line, printable};
use crate::path_args::{fs_path, fs_paths};

/// The exit code of a command that succeeded for only some of its paths.
pub const EXIT_PARTIAL_FAILURE: u8 = 11;

/// Expands wildcards in the path arguments, runs `work` on each path and returns the exit code.
pub(crate) async fn for_each_match(
    fs: &Client,
    args: &[OsString],
    work: impl AsyncFnMut(FsPath) -> Result<(), FsError>,
) -> Result<u8, FsError> {
    let (paths, summary) = expand_args(fs, args, "").await;
    for_each_path(paths, summary, work).await
}

/// Expands wildcards in the path arguments. Returns the resulting paths and a summary that records
/// each invalid argument as a failure of `operation`.
pub(crate) async fn expand_args(
    fs: &Client,
    args: &[OsString],
    operation: &'static str,
) -> (Vec<FsPath>, TreeSummary) {
    let mut rejected = TreeSummary::default();
    let mut paths = Vec::new();
    for arg in args {
        match fs_paths(fs, arg).await {
            Ok(found) => paths.extend(found),
            Err(error) => rejected.record_failure(error.during(operation)),
        }
    }
    (paths, rejected)
}

/// Runs `work` on each path argument without expanding wildcards, for commands whose paths need not
/// exist.
pub(crate) async fn for_each_literal(
    args: &[OsString],
    work: impl AsyncFnMut(FsPath) -> Result<(), FsError>,
) -> Result<u8, FsError> {
    let paths = args.iter().map(|arg| fs_path(arg));
    let paths = paths.collect::<Result<_, _>>()?;
    for_each_path(paths, TreeSummary::default(), work).await
}

async fn for_each_path(
    paths: Vec<FsPath>,
    mut summary: TreeSummary,
    mut work: impl AsyncFnMut(FsPath) -> Result<(), FsError>,
) -> Result<u8, FsError> {
    for path in paths {
        match work(path).await {
            Ok(()) => summary.done += 1,
            // Stdout was closed, so there is no point in continuing.
            Err(error) if error.message() == Output::CLOSED => return Err(error),
            Err(error) => summary.record_failure(error),
        }
    }
    exit_code(summary)
}

/// Prints the failures in `summary` and returns the exit code. If the command had just one item and
/// that item failed, returns the item's error instead, so that the command exits with that error's
/// code.
pub(crate) fn exit_code(mut summary: TreeSummary) -> Result<u8, FsError> {
    let done = summary.done + summary.unchanged + summary.removed;
    if summary.failed == 0 {
        return Ok(0);
    }
    if summary.failed == 1 && done == 0 && summary.failures.len() == 1 {
        return Err(summary.failures.remove(0));
    }
    for error in &summary.failures {
        eprintln!("{}", printable(&error_line(error)));
    }
    let unlisted = summary.failed - summary.failures.len() as u64;
    let more = match unlisted {
        0 => String::new(),
        unlisted => format!(" ({unlisted} not listed)"),
    };
    let rest = if summary.aborted {
        "; the rest were skipped after repeated failures"
    } else {
        ""
    };
    let failed = summary.failed_entries();
    if failed > 0 {
        eprintln!("{failed} of {} failed{more}{rest}", done + failed);
    }
    Ok(match (done, summary.failures.first()) {
        (0, Some(first)) => first.exit_code(),
        _ => EXIT_PARTIAL_FAILURE,
    })
}
