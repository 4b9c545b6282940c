//! Copies the permission bits of directories.
//!
//! A local directory is created with its mode before any file is written into it, so private data
//! is never exposed. It stays accessible to its owner until the copy ends. A directory in the
//! namespace is created implicitly by its files and gets its mode at the end.
//!
//! An existing directory keeps its mode, unless it is in the namespace and has the default mode.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use arustio_types::ErrorKind;
use arustio_types::meta::command::AttributeChange;
use futures::stream;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};

use super::local::{local_error, make_directory};
use super::names::NameList;
use super::place::{Place, TreeEntry, TreeKind, is_below};
use super::{FileDone, TreeRunner, TreeSummary};
use crate::error::Result;
use crate::fs::StatOptions;

/// The mode that the namespace gives a directory unless another one is set.
const DEFAULT_MODE: u32 = 0o755;
const OWNER_BITS: u32 = 0o700;

/// The directory modes of one copy or mirror.
#[derive(Debug)]
pub(super) struct DirectoryModes<'a> {
    target: &'a Place,
    follow_links: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Ancestors of the current entry that were not created yet, with their modes.
    pending: Vec<(String, u32)>,
    /// The last directory that is a link or a file in the target. Nothing below it is changed.
    skipped: Option<String>,
    /// The directories that get their mode at the end, by mode. Modes that keep the owner from
    /// entering a directory sort last.
    deferred: BTreeMap<(bool, u32), NameList>,
}

impl<'a> DirectoryModes<'a> {
    pub(super) fn new(target: &'a Place, follow_links: bool) -> Self {
        Self {
            target,
            follow_links,
            state: Mutex::default(),
        }
    }

    /// Records an entry of the source, in walk order. `name` is its path relative to the target.
    /// With `lazy`, a directory is created only once a file below it is recorded.
    pub(super) fn visit(&self, name: &str, entry: &TreeEntry, lazy: bool) -> Result<()> {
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
            let is_deferred = match self.target.join(&dir)? {
                Place::Namespace(_) => mode != DEFAULT_MODE,
                Place::Local(path) => {
                    let follow = self.follow_links || dir.is_empty();
                    let Some(unlocked) = create_local(&path, mode, follow)? else {
                        state.skipped = Some(dir);
                        continue;
                    };
                    unlocked
                }
            };
            if is_deferred {
                let names = state.deferred.entry((mode & 0o100 == 0, mode));
                names.or_default().push(&dir, TreeKind::Directory);
            }
        }
        Ok(())
    }

    /// Applies the deferred modes, and adds failures to `summary`.
    pub(super) async fn finish(self, runner: &TreeRunner<'_>, summary: &mut TreeSummary) {
        let mut applied = TreeSummary::default();
        let target = self.target;
        for ((_, mode), names) in self.state.into_inner().deferred {
            let apply = |name: String| async move {
                match set_mode(runner, &target.join(&name)?, mode).await {
                    // None of its files was copied, which is reported separately.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    result => result?,
                }
                Ok(FileDone::default())
            };
            runner
                .each(
                    stream::iter(names.directories().map(Ok)),
                    &mut applied,
                    apply,
                )
                .await;
            if names.left_out() > 0 {
                let message = format!(
                    "{} directories did not get mode {mode:o} because there are too many; use chmod",
                    names.left_out()
                );
                applied.fail(super::plan::refused(ErrorKind::NoSpace, target, message));
            }
        }
        summary.add_failures(applied);
    }
}

/// Creates a local directory unless it exists. Returns whether its owner has temporary permissions,
/// or `None` if something else is at `path`, which the steps that write there report.
fn create_local(path: &Path, mode: u32, follow_links: bool) -> Result<Option<bool>> {
    let failed = |error| local_error("create", path, &error);
    if path
        .parent()
        .is_some_and(|parent| make_directory(parent).is_err())
    {
        return Ok(None);
    }
    let is_restricted = mode & OWNER_BITS != OWNER_BITS;
    if DirBuilder::new().mode(OWNER_BITS).create(path).is_ok() {
        change_local(path, |old| old & !0o777 | mode | OWNER_BITS).map_err(failed)?;
        return Ok(Some(is_restricted));
    }
    let found = match follow_links {
        true => fs::metadata(path),
        false => fs::symlink_metadata(path),
    };
    // A read-only directory from an earlier copy must accept updates.
    Ok(found.ok().filter(fs::Metadata::is_dir).map(|found| {
        is_restricted
            && found.mode() & 0o777 == mode
            && change_local(path, |old| old | OWNER_BITS).is_ok()
    }))
}

fn change_local(path: &Path, change: impl FnOnce(u32) -> u32) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let mode = change(dir.metadata()?.mode() & 0o7777);
    dir.set_permissions(Permissions::from_mode(mode))
}

async fn set_mode(runner: &TreeRunner<'_>, place: &Place, mode: u32) -> Result<()> {
    match place {
        Place::Local(path) => change_local(path, |old| old & (mode | !OWNER_BITS))
            .map_err(|error| local_error("change", path, &error)),
        Place::Namespace(path) => {
            let status = runner.fs.stat(path, StatOptions::default()).await?;
            if !status.is_dir() || status.mount_point || status.mode != DEFAULT_MODE {
                return Ok(());
            }
            let change = AttributeChange {
                mode: Some(mode),
                ..AttributeChange::default()
            };
            runner.fs.set_attributes(path, change).await
        }
    }
}
