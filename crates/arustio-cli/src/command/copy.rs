//! `cp`, `copy-from-local`, `copy-to-local`, `mirror` and `mv`: run the tree operations of
//! `arustio_tree` and print their progress and results.

mod progress;

use std::ffi::OsStr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Instant;

use arustio_client::{Client, FsError, ObjectsMove, RenameOptions};
use arustio_tree::copy::CopyOptions;
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::pattern::Filter;
use arustio_tree::place::TreePath;
use arustio_tree::plan::TreeTarget;
use arustio_tree::{TreeEvent, TreeRunner, TreeSummary};
use serde_json::json;

use self::progress::{CopyProgress, show_moved};
use super::batch::{exit_code, expand_args};
use crate::args::{CopyArgs, Global, MirrorArgs, MvArgs};
use crate::command::contents::format_read_sources;
use crate::output::{Output, counted, printable, size};
use crate::path_args::{fs_paths, means_directory, parse_location, suggest_local_prefix};
use crate::progress::Progress;

/// The file argument that means stdin or stdout.
const DASH: &str = "-";

/// Which side of a copy is on the local file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// The `cp` command: source and destination are both Arustio paths, unless a path starts with
    /// `local:`.
    Inside,
    /// The `copy-from-local` command: the sources are on the local file system.
    FromLocal,
    /// The `copy-to-local` command: the destination is on the local file system.
    ToLocal,
}

impl Direction {
    async fn sources(self, fs: &Client, arg: &OsStr) -> Result<Vec<TreePath>, FsError> {
        match self {
            Self::FromLocal if arg == DASH => Ok(vec![TreePath::Local("/dev/stdin".into())]),
            Self::FromLocal => Ok(vec![TreePath::Local(PathBuf::from(arg))]),
            Self::Inside if matches!(parse_location(arg), Ok(TreePath::Local(_))) => {
                Ok(vec![parse_location(arg)?])
            }
            Self::Inside | Self::ToLocal => {
                let paths = fs_paths(fs, arg).await?;
                Ok(paths.into_iter().map(TreePath::Namespace).collect())
            }
        }
    }

    fn target(self, arg: &OsStr) -> Result<TreeTarget, FsError> {
        let place = match self {
            Self::ToLocal if arg == DASH => TreePath::Local("/dev/stdout".into()),
            Self::ToLocal => TreePath::Local(PathBuf::from(arg)),
            Self::Inside | Self::FromLocal => parse_location(arg)?,
        };
        let is_directory = means_directory(arg);
        Ok(TreeTarget {
            place,
            is_directory,
        })
    }
}

/// Runs `cp`, `copy-from-local` or `copy-to-local`, depending on `direction`.
pub(crate) async fn copy(
    fs: &Client,
    out: &mut Output,
    global: &Global,
    args: CopyArgs,
    direction: Direction,
) -> Result<u8, FsError> {
    let started = Instant::now();
    let target = direction.target(&args.to)?;
    let mut summary = TreeSummary::default();
    let mut sources = Vec::new();
    for arg in &args.from {
        match direction.sources(fs, arg).await {
            Ok(found) => sources.extend(found),
            Err(error) => summary.record_failure(error.during("copy")),
        }
    }
    let progress = CopyProgress::new(global.quiet || global.json, "copying");
    let on_event = |event: TreeEvent<'_>| match event {
        TreeEvent::Copied { to, bytes, read } if args.verbose => {
            let from = format_read_sources(bytes, read);
            progress
                .bar
                .print_line(&format!("{}: {from}", printable(to)));
        }
        _ => progress.record(event),
    };
    let runner = TreeRunner::new(fs, threads(args.threads), &on_event).keep_links(args.links);
    let options = CopyOptions::new()
        .recursive(args.recursive)
        .overwrite(args.force);
    let measured = progress.sources_to_measure(&sources);
    let copy = Box::pin(runner.copy(sources, &target, options, &mut summary));
    let copied = progress
        .run(&runner, &measured, &Filter::default(), copy)
        .await;
    let advise = |error| match direction {
        Direction::Inside => suggest_local_prefix(error, &args.from, &args.to),
        Direction::FromLocal | Direction::ToLocal => error,
    };
    copied.map_err(advise)?;
    summary.failures = summary.failures.drain(..).map(advise).collect();
    if out.is_json() {
        out.object(&totals(&summary, started))?;
    }
    exit_code(summary)
}

fn threads(given: Option<u16>) -> Option<NonZeroUsize> {
    given.and_then(|threads| NonZeroUsize::new(threads.into()))
}

fn totals(summary: &TreeSummary, started: Instant) -> serde_json::Value {
    json!({
        "files": summary.done,
        "bytes": summary.bytes,
        "seconds": started.elapsed().as_secs_f64(),
        "cache_bytes": summary.read.cache_bytes,
        "ufs_bytes": summary.read.ufs_bytes,
        "ufs_requests": summary.read.ufs_requests,
        "unchanged": summary.unchanged,
        "removed": summary.removed,
        "not_removed": summary.not_removed,
        // Scripts test this field for success, so a run that only skipped its deletions reports 1.
        "failed": summary.failed_entries().max(summary.failed.min(1)),
        "peak_memory_bytes": crate::process::resource_usage().peak_rss,
    })
}

/// Runs `fs mirror`, which updates the destination tree to match the source.
pub(crate) async fn mirror(
    fs: &Client,
    out: &mut Output,
    global: &Global,
    args: MirrorArgs,
) -> Result<u8, FsError> {
    let started = Instant::now();
    let options = MirrorOptions::new()
        .delete(args.delete)
        .force(args.force)
        .dry_run(args.dry_run)
        .checksum(args.checksum)
        .filter(Filter::new(&args.include, &args.exclude)?);
    let progress = CopyProgress::new(global.quiet || global.json, "mirroring");
    let print_paths = args.verbose || args.dry_run;
    let on_event = |event: TreeEvent<'_>| match event {
        TreeEvent::Copied { to, .. } if print_paths => {
            progress.bar.print_line(&format!("copy {}", printable(to)))
        }
        TreeEvent::Removed(name) if print_paths => progress
            .bar
            .print_line(&format!("remove {}", printable(name))),
        _ => progress.record(event),
    };
    let runner = TreeRunner::new(fs, threads(args.threads), &on_event).keep_links(args.links);
    let from = parse_location(&args.from)?;
    let to = parse_location(&args.to)?;
    let advise = |error| suggest_local_prefix(error, std::slice::from_ref(&args.from), &args.to);
    let measured = progress.sources_to_measure(std::slice::from_ref(&from));
    let mirror = Box::pin(runner.mirror(&from, &to, &options));
    let mirrored = progress
        .run(&runner, &measured, &options.filter, mirror)
        .await;
    let mut summary = mirrored.map_err(advise)?;
    summary.failures = summary.failures.drain(..).map(advise).collect();
    if out.is_json() {
        out.object(&totals(&summary, started))?;
    } else {
        let would = if args.dry_run { "would be " } else { "" };
        out.line(&format!(
            "{} ({}) {would}copied, {} unchanged, {} {would}removed",
            counted(summary.done, "file"),
            size(summary.bytes, true),
            summary.unchanged,
            summary.removed
        ))?;
    }
    exit_code(summary)
}

/// Runs `fs mv`. If the destination is a directory, the sources are moved into it.
pub(crate) async fn mv(fs: &Client, global: &Global, args: MvArgs) -> Result<u8, FsError> {
    let objects = if args.wait {
        ObjectsMove::BeforeReturn
    } else {
        ObjectsMove::ByServer
    };
    let (sources, mut summary) = expand_args(fs, &args.from, "move").await;
    let target = Direction::Inside.target(&args.to)?;
    let progress = Progress::new(global.quiet || global.json, "moving", None);
    let options = RenameOptions::new()
        .replace(args.force)
        .parents(true)
        .objects(objects)
        .follow_write_type(true)
        .progress(show_moved(progress.clone()));
    let runner = TreeRunner::new(fs, None, &|_| {});
    let renamed = runner.rename(sources, &target, options, &mut summary).await;
    progress.finish();
    renamed?;
    if summary.objects_pending && !global.quiet {
        eprintln!(
            "moved; the objects are being moved in the store in the background (see \
                   `arustio fs pending`, or use --wait)"
        );
    }
    exit_code(summary)
}
