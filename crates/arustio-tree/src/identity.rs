//! Detects that a side of a mirror was replaced, or that its mounts changed, during the run.
//!
//! A mirror finds the extra entries by path, and deletes them by path much later. If either side
//! has become something else in between, those paths say nothing about what should be deleted.

use arustio_client::{FileSystem, Freshness, MountControl, Result, StatOptions};
use arustio_types::{ErrorKind, FileId, MountId};
use futures::{TryStreamExt as _, stream};

use crate::entry::{Scope, TreeKind};
use crate::name_list::NameList;
use crate::overlap::{Location, MountSnapshot};
use crate::pattern::Filter;
use crate::place::TreePath;
use crate::plan::copy_error;

/// The number of source directories that are looked up concurrently before the deletions.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// What the path of a source or target refers to at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SideIdentity {
    place: TreePath,
    scope: Scope,
    /// The ID of the top directory, if it is in the namespace and exists.
    top: Option<FileId>,
    /// The namespace's mounts above and below the top directory.
    mounts: Vec<MountId>,
    /// The locations of the top directory, and of the namespace's mounts that the walk enters.
    locations: Vec<Location>,
}

impl SideIdentity {
    /// Returns the current identity of `place`, which is walked with `scope`. Fails with
    /// `InvalidArgument` if it contains a mount of the operating system that `filter` does not exclude.
    pub(crate) async fn read(
        fs: &dyn FileSystem,
        mounts: &MountSnapshot,
        place: &TreePath,
        scope: Scope,
        filter: &Filter,
    ) -> Result<Self> {
        mounts.reject_mounts_below(place, "", filter)?;
        let mut identity = Self {
            place: place.clone(),
            scope,
            top: None,
            mounts: mounts.stores.serving(place),
            locations: vec![mounts.locate(place)?],
        };
        let TreePath::Namespace(top) = place else {
            return Ok(identity);
        };
        identity.top = match fs
            .stat(top, StatOptions::new().freshness(Freshness::Strict))
            .await
        {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            status => Some(status?.id),
        };
        let nested = mounts.stores.nested(place).into_iter();
        for path in nested.filter(|_| scope != Scope::SameMount) {
            let prefix = path.relative_to(top).unwrap_or_default();
            let nested = TreePath::Namespace(path.clone());
            mounts.reject_mounts_below(&nested, prefix, filter)?;
            identity.locations.push(mounts.locate(&nested)?);
        }
        Ok(identity)
    }
}

/// Fails with `Conflict` if a side changed during the run. `sides` holds the identities of the source
/// and the target at the start. `dirs_with_extra` lists the directories of the source `from` whose
/// copies have extra entries.
pub(crate) async fn check_unchanged(
    fs: &dyn FileSystem,
    mounts: &dyn MountControl,
    from: &TreePath,
    sides: &[SideIdentity],
    dirs_with_extra: &NameList,
    filter: &Filter,
) -> Result<()> {
    // A listing skips a directory that disappears, so that all of its copy looks extra.
    let check_exists = |dir: String| async move {
        let dir = from.join(&dir)?;
        let message = "it was renamed or deleted during the run; run the command again";
        match dir.stat(fs).await? {
            Some(entry) if entry.kind == TreeKind::Directory => Ok(()),
            _ => Err(copy_error(ErrorKind::Conflict, &dir, message)),
        }
    };
    stream::iter(dirs_with_extra.iter().map(|(dir, _)| Ok(dir)))
        .try_for_each_concurrent(MAX_CONCURRENT_CHECKS, check_exists)
        .await?;
    let mounts = MountSnapshot::load(mounts).await?;
    for before in sides {
        match SideIdentity::read(fs, &mounts, &before.place, before.scope, filter).await {
            Ok(now) if now == *before => {}
            Err(error) if error.kind() != ErrorKind::InvalidArgument => return Err(error),
            _ => {
                let message = "it was replaced or its mounts changed during the run; check it, and \
                               run the command again";
                return Err(copy_error(ErrorKind::Conflict, &before.place, message));
            }
        }
    }
    Ok(())
}
