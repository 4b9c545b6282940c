//! Determines the target path of each source of a copy or rename.
//!
//! The rules are those of `cp`. Sources go into the target if it is an existing directory or has a
//! trailing slash, and several sources require a directory. This is decided before any data is
//! copied.
//!
//! A source is rejected if it does not exist, if it is a directory and `recursive` is not set, if
//! it would be copied into itself (including through a mount), or if it has the same target as an
//! earlier source. Each source is checked only when it is reached, because a pattern may expand to
//! millions of them.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use arustio_client::{FsError, Result};
use arustio_types::ErrorKind;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};

use crate::TreeRunner;
use crate::entry::{TreeEntry, TreeKind};
use crate::place::{StoreLocator, TreePath, copy_into_itself_error};

/// The destination of a copy or rename.
#[derive(Debug, Clone)]
pub struct TreeTarget {
    /// The path of the target file or directory.
    pub place: TreePath,
    /// Whether the target is a directory even if it does not exist yet, as a trailing slash
    /// indicates.
    pub is_directory: bool,
}

/// A source together with its resolved target path.
#[derive(Debug)]
pub(crate) struct PlannedCopy {
    /// The source file, or the top directory of the source tree.
    pub(crate) from: TreePath,
    /// Whether a sync has just shown that all keys under the source are valid paths.
    pub(crate) has_valid_keys: bool,
    /// The path that the source is copied or renamed to.
    pub(crate) to: TreePath,
    /// The metadata of the source at the time of planning.
    pub(crate) source: TreeEntry,
}

/// The decisions that apply to all sources of one copy or rename.
struct Plan<'a> {
    runner: &'a TreeRunner<'a>,
    target: &'a TreePath,
    /// Whether the target is a directory that the sources go into.
    into_directory: bool,
    /// `true` if there is a single source and the target does not exist. As with `cp -r`, a source
    /// directory is then copied to the target path itself, not to a subdirectory of it.
    rename_tree: bool,
    recursive: bool,
    stores: StoreLocator,
}

impl TreeRunner<'_> {
    /// Returns a stream with the target of each source, in source order. A source that cannot be
    /// copied yields an error item. An error from this function itself applies to all sources.
    pub(crate) async fn plan<'p>(
        &'p self,
        sources: Vec<TreePath>,
        target: &'p TreeTarget,
        recursive: bool,
    ) -> Result<BoxStream<'p, Result<PlannedCopy>>> {
        let place = &target.place;
        let existing = place.stat(self.fs).await?.map(|entry| entry.kind);
        let into_directory = match existing {
            Some(TreeKind::Directory) => true,
            None if target.is_directory => true,
            Some(_) if target.is_directory || sources.len() > 1 => {
                let message =
                    "it is not a directory, but several sources or a trailing slash require one";
                return Err(copy_error(ErrorKind::NotADirectory, place, message));
            }
            None if sources.len() > 1 => {
                let message = "several sources require a target directory, and it does not \
                               exist; add a trailing slash to create it";
                return Err(copy_error(ErrorKind::NotADirectory, place, message));
            }
            Some(_) | None => false,
        };
        let plan = Arc::new(Plan {
            runner: self,
            target: place,
            into_directory,
            rename_tree: existing.is_none() && sources.len() == 1,
            recursive,
            stores: StoreLocator::load(self.mounts).await?,
        });
        let planned = stream::iter(sources).map(move |from| {
            let plan = Arc::clone(&plan);
            async move { plan.plan_source(from).await }
        });
        let mut used_targets = HashSet::new();
        let reject_duplicate = move |planned: Result<PlannedCopy>| {
            let planned = planned?;
            if !used_targets.insert(fingerprint(&planned.to)) {
                let to = &planned.to;
                let message = format!("another source of this command has the same target, {to}");
                return Err(copy_error(ErrorKind::AlreadyExists, &planned.from, message));
            }
            Ok(planned)
        };
        Ok(planned
            .buffered(self.concurrency)
            .map(reject_duplicate)
            .boxed())
    }
}

impl Plan<'_> {
    async fn plan_source(&self, from: TreePath) -> Result<PlannedCopy> {
        let source = match self.runner.preserved_link(&from)? {
            None => from.stat(self.runner.fs).await?,
            link => link,
        };
        let Some(source) = source else {
            let message = "no such file or directory";
            return Err(copy_error(ErrorKind::NotFound, &from, message));
        };
        let is_tree = source.kind == TreeKind::Directory;
        if is_tree && !self.recursive {
            let message = "it is a directory; copy it recursively (library: `recursive`, CLI: -r)";
            return Err(copy_error(ErrorKind::IsADirectory, &from, message));
        }
        let to = if self.into_directory && !(is_tree && self.rename_tree) {
            self.target.join(&from.name()?)?
        } else {
            self.target.clone()
        };
        // The target that the user specified may be a link. A link inside it is rejected, because
        // an earlier copy may have created it.
        if is_tree && to != *self.target && self.runner.preserved_link(&to)?.is_some() {
            let message =
                "it is a symbolic link, and writing through links is not allowed; remove it first";
            return Err(copy_error(ErrorKind::NotADirectory, &to, message));
        }
        let is_in = |inner, outer| self.stores.contains(outer, inner);
        if is_in(&to, &from) && (is_tree || is_in(&from, &to)) {
            return Err(copy_into_itself_error(&from, &to));
        }
        Ok(PlannedCopy {
            from,
            has_valid_keys: false,
            to,
            source,
        })
    }
}

/// Returns a 128-bit hash of a path, so that duplicate targets can be detected without storing the
/// paths.
fn fingerprint(place: &TreePath) -> (u64, u64) {
    let half = |salt: u8| {
        let mut hasher = DefaultHasher::new();
        (salt, place).hash(&mut hasher);
        hasher.finish()
    };
    (half(0), half(1))
}

pub(crate) fn copy_error(kind: ErrorKind, place: &TreePath, message: impl Into<String>) -> FsError {
    FsError::new(kind, message)
        .during("copy")
        .at_text(&place.to_string())
}
