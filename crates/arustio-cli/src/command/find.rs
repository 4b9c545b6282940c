//! `find`: streams the paths at and under a directory.

use std::ffi::OsStr;

use arustio_client::{Client, FileSystem as _, FsError, ListOptions, StatOptions};
use arustio_tree::pattern::NamePattern;
use arustio_types::meta::status::FileStatus;
use futures::TryStreamExt;

use crate::args::FindKind;
use crate::output::{self, Output, printable};
use crate::path_args::fs_path;

/// The conditions that an entry must meet to be printed.
struct FindFilter {
    name: Option<NamePattern>,
    kind: Option<FindKind>,
}

/// Runs `fs find`, which prints each path whose last component matches `name` and whose type
/// matches `kind`.
pub(crate) async fn find(
    fs: &Client,
    out: &mut Output,
    path: &OsStr,
    name: Option<&str>,
    kind: Option<FindKind>,
) -> Result<u8, FsError> {
    let path = fs_path(path)?;
    let name = name.map(NamePattern::new).transpose()?;
    let filter = FindFilter { name, kind };
    let top = fs.stat(&path, StatOptions::default()).await?;
    print_if_matching(out, &top, &filter)?;
    if !top.is_dir() {
        return Ok(0);
    }
    let options = ListOptions::new().recursive(true);
    let mut entries = fs.list(&path, options);
    while let Some(entry) = entries.try_next().await? {
        print_if_matching(out, &entry, &filter)?;
    }
    Ok(0)
}

fn print_if_matching(
    out: &mut Output,
    entry: &FileStatus,
    filter: &FindFilter,
) -> Result<(), FsError> {
    let name = entry.path.name().unwrap_or_default();
    let has_name = filter.name.as_ref().is_none_or(|one| one.matches(name));
    let has_kind = match filter.kind {
        None => true,
        Some(FindKind::File) => !entry.is_dir() && !entry.is_link(),
        Some(FindKind::Directory) => entry.is_dir(),
        Some(FindKind::Link) => entry.is_link(),
    };
    if !has_name || !has_kind {
        return Ok(());
    }
    let object = output::entry_json(entry, None);
    out.result(&object, &printable(entry.path.as_str()))
}
