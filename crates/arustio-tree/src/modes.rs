//! Copies the group and other permission bits of directories.
//!
//! A local directory is created with its mode, less the umask, before any file is written into it, so
//! private data is never exposed. A directory in the namespace is created implicitly by its files and
//! is restricted at the end. The owner always keeps full access, so that a later run can update it.
//!
//! An existing directory keeps its mode, unless it is in the namespace and has the default mode.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use arustio_client::{Freshness, Result, StatOptions};
use arustio_types::ErrorKind;
use arustio_types::meta::command::AttributeChange;
use futures::stream;
use parking_lot::Mutex;

use crate::entry::{TreeEntry, TreeKind, is_below};
use crate::local::create_directory;
use crate::name_list::NameList;
use crate::place::TreePath;
use crate::{JobOutcome, TreeRunner, TreeSummary};

/// The mode that the namespace gives a directory unless another one is set.
const DEFAULT_MODE: u32 = 0o755;
const OWNER_BITS: u32 = 0o700;

/// Gives the directories that one copy or mirror creates the permission bits of their sources.
#[derive(Debug)]
pub(crate) struct DirectoryModes<'a> {
    target: &'a TreePath,
    follow_links: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Ancestors of the current entry that were not created yet, with their modes.
    pending: Vec<(String, u32)>,
    /// The most recent source directory for which the target has a link or a file instead. No
    /// permission bits are set below that path.
    skipped: Option<String>,
    /// The target directories in the namespace whose permission bits are set at the end of the
    /// copy, grouped by those bits.
    deferred: BTreeMap<u32, NameList>,
}

impl<'a> DirectoryModes<'a> {
    pub(crate) fn new(target: &'a TreePath, follow_links: bool) -> Self {
        Self {
            target,
            follow_links,
            state: Mutex::default(),
        }
    }

    /// Records an entry of the source, in walk order. `name` is its path relative to the target.
    /// With `lazy`, a directory is created only once a file below it is recorded.
    pub(crate) fn visit(&self, name: &str, entry: &TreeEntry, lazy: bool) -> Result<()> {
        let state = &mut *self.state.lock();
        while state
            .pending
            .pop_if(|(dir, _)| !is_below(name, dir))
            .is_some()
        {}
        if entry.kind == TreeKind::Directory {
            state.pending.push((name.to_owned(), entry.mode));
            if lazy {
                return Ok(());
            }
        }
        for (dir, mode) in std::mem::take(&mut state.pending) {
            if state
                .skipped
                .as_ref()
                .is_some_and(|top| is_below(&dir, top))
            {
                continue;
            }
            let mode = mode | OWNER_BITS;
            match self.target.join(&dir)? {
                TreePath::Namespace(_) if mode & DEFAULT_MODE == DEFAULT_MODE => {}
                TreePath::Namespace(_) => {
                    let names = state.deferred.entry(mode & DEFAULT_MODE);
                    names.or_default().push(&dir, TreeKind::Directory);
                }
                TreePath::Local(path) => {
                    if !create_local(&path, mode, self.follow_links || dir.is_empty()) {
                        state.skipped = Some(dir);
                    }
                }
            }
        }
        Ok(())
    }

    /// Sets the permission bits of the directories for which that was deferred to the end of the
    /// copy, and adds failures to `summary`.
    pub(crate) async fn finish(self, runner: &TreeRunner<'_>, summary: &mut TreeSummary) {
        let mut applied = TreeSummary::default();
        let target = self.target;
        for (mode, names) in self.state.into_inner().deferred {
            let apply = |name: String| async move {
                match set_mode(runner, &target.join(&name)?, mode).await {
                    // None of its files was copied, which is reported separately.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    result => result?,
                }
                Ok(JobOutcome::default())
            };
            runner
                .run_jobs(
                    stream::iter(names.directories().map(Ok)),
                    &mut applied,
                    apply,
                )
                .await;
            if names.omitted() > 0 {
                let message = format!(
                    "{} directories did not get mode {mode:o} because there are too many; use chmod",
                    names.omitted()
                );
                applied.record_failure(super::plan::copy_error(
                    ErrorKind::NoSpace,
                    target,
                    message,
                ));
            }
        }
        summary.add_failures(applied);
    }
}

/// Creates a local directory unless it exists, and returns whether `path` is now a directory. No
/// error is returned, because copying files into `path` will fail and report the problem.
fn create_local(path: &Path, mode: u32, follow_links: bool) -> bool {
    if path
        .parent()
        .is_some_and(|parent| create_directory(parent).is_err())
    {
        return false;
    }
    let find = || {
        if follow_links {
            fs::metadata(path)
        } else {
            fs::symlink_metadata(path)
        }
    };
    DirBuilder::new().mode(mode).create(path).is_ok()
        || find().is_ok_and(|metadata| metadata.is_dir())
}

async fn set_mode(runner: &TreeRunner<'_>, place: &TreePath, mode: u32) -> Result<()> {
    let TreePath::Namespace(path) = place else {
        return Ok(());
    };
    let status = runner
        .fs
        .stat(path, StatOptions::new().freshness(Freshness::Strict))
        .await?;
    if !status.is_dir() || status.mount_point || status.mode != DEFAULT_MODE {
        return Ok(());
    }
    let change = AttributeChange {
        mode: Some(mode),
        ..AttributeChange::default()
    };
    runner.fs.set_attributes(path, change).await
}
