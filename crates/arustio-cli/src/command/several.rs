//! Commands about several things: they go on past what fails, and say at the end what was not done.

use std::ffi::OsString;

use arustio_client::tree::TreeSummary;
use arustio_client::{FileSystem, FsError, FsPath};

use crate::local::{fs_path, fs_paths};
use crate::output::{Output, printable};

/// Exit code of a command that did only a part of what it was asked for.
pub(crate) const PARTLY_DONE: u8 = 11;

/// Does something for each of the names that were typed; patterns stand for the names that match.
pub(crate) async fn each(
    fs: &dyn FileSystem,
    typed: &[OsString],
    work: impl AsyncFnMut(FsPath) -> Result<(), FsError>,
) -> Result<u8, FsError> {
    let (paths, summary) = named(fs, typed, "").await;
    each_path(paths, summary, work).await
}

/// The names that were typed, and what is wrong with the others, which `operation` is not done for.
pub(crate) async fn named(
    fs: &dyn FileSystem,
    typed: &[OsString],
    operation: &'static str,
) -> (Vec<FsPath>, TreeSummary) {
    let mut refused = TreeSummary::default();
    let mut paths = Vec::new();
    for typed in typed {
        match fs_paths(fs, typed).await {
            Ok(found) => paths.extend(found),
            Err(error) => refused.record_failure(error.during(operation)),
        }
    }
    (paths, refused)
}

/// The same for names that need not exist, and so are no patterns.
pub(crate) async fn each_typed(
    typed: &[OsString],
    work: impl AsyncFnMut(FsPath) -> Result<(), FsError>,
) -> Result<u8, FsError> {
    let paths = typed.iter().map(|typed| fs_path(typed));
    let paths = paths.collect::<Result<_, _>>()?;
    each_path(paths, TreeSummary::default(), work).await
}

async fn each_path(
    paths: Vec<FsPath>,
    mut summary: TreeSummary,
    mut work: impl AsyncFnMut(FsPath) -> Result<(), FsError>,
) -> Result<u8, FsError> {
    for path in paths {
        match work(path).await {
            Ok(()) => summary.done += 1,
            // Nobody reads the output any more.
            Err(error) if error.message() == Output::CLOSED => return Err(error),
            Err(error) => summary.record_failure(error),
        }
    }
    exit_code(summary)
}

/// Names what was not done. A single thing that failed is the error of the command, with its own exit code.
pub(crate) fn exit_code(mut summary: TreeSummary) -> Result<u8, FsError> {
    let done = summary.done + summary.unchanged + summary.removed;
    if summary.failed == 0 {
        return Ok(0);
    }
    if summary.failed == 1 && done == 0 && summary.failures.len() == 1 {
        return Err(summary.failures.remove(0));
    }
    for error in &summary.failures {
        eprintln!("error[{}]: {}", error.kind(), printable(&error.to_string()));
    }
    let unnamed = summary.failed - summary.failures.len() as u64;
    let more = match unnamed {
        0 => String::new(),
        unnamed => format!(", {unnamed} of which are not named here"),
    };
    let rest = match summary.aborted {
        true => "; the rest was left, since nothing succeeded any more",
        false => "",
    };
    let all = done + summary.failed;
    eprintln!("{} of {all} were not done{more}{rest}", summary.failed);
    Ok(match (done, summary.failures.first()) {
        (0, Some(first)) => first.exit_code(),
        _ => PARTLY_DONE,
    })
}
