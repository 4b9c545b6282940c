//! Follows symbolic links for the callers that request it.
//!
//! Every step is an ordinary lookup with the caller's identity, and none leaves the mount of the
//! first link. A user who can write a link therefore cannot make another user read a different mount.

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::{Freshness, StatOptions};
use arustio_types::meta::FileStatus;
use arustio_types::{ErrorKind, FsPath, MountId};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::PathLookup;
use crate::sync::found::{FoundEntry, Wanted};
use crate::sync::outage::StoreNeed;

/// The maximum number of links that one lookup follows. It equals the limit of Linux.
const MAX_LINKS: usize = 40;

/// Returns whether following links could change the result of a lookup that did not follow them.
pub(crate) fn may_involve_link(result: Result<&FileStatus, &FsError>) -> bool {
    match result {
        Ok(status) => status.is_link(),
        Err(error) => error.kind() == ErrorKind::NotADirectory,
    }
}

impl PathLookup {
    /// Looks up `path`, which is or is under an entry that is not a directory, and follows the
    /// links in it.
    pub(crate) fn follow_links<'a>(
        &'a self,
        path: &'a FsPath,
        options: &StatOptions,
    ) -> BoxFuture<'a, Result<FoundEntry>> {
        let mut options = options.clone().resolve_link(true).defer_to_read(false);
        options.defers_check = false;
        Box::pin(async move {
            // The components that are left, with the next one last.
            let mut names = Vec::new();
            let mut found = self.find_leaf(path, &options, &mut names).await?;
            let Some(mount) = found.status.mount else {
                return self.find_entry(path, &options, Wanted::Any).await;
            };
            let mut links = 0;
            loop {
                let entry = &found.status;
                let dir = if let Some(target) = &entry.target {
                    links += 1;
                    if links > MAX_LINKS {
                        return Err(FsError::link_loop(path));
                    }
                    let (dir, rest) = self.start_of_target(path, entry, target, mount).await?;
                    let components = rest.rsplit('/').filter(|name| !matches!(*name, "" | "."));
                    names.extend(components.map(str::to_owned));
                    dir
                } else if names.is_empty() {
                    return Ok(found);
                } else if entry.is_dir() {
                    entry.path.clone()
                } else {
                    let message = "it is a file, so no path under it exists";
                    return Err(FsError::on(ErrorKind::NotADirectory, &entry.path, message));
                };
                let next = match names.pop().as_deref() {
                    None => dir,
                    Some("..") if dir == self.mount_point(mount).await? => {
                        return Err(leaves_mount(path));
                    }
                    Some("..") => dir.parent().ok_or_else(|| leaves_mount(path))?,
                    Some(name) => dir.join(name)?,
                };
                found = self.find_entry(&next, &options, Wanted::Any).await?;
                if found.status.mount != Some(mount) {
                    return Err(leaves_mount(path));
                }
            }
        })
    }

    /// Returns whether `file`, which was known only from a listing, is a symbolic link. That takes
    /// no store request if any client has read it from the store. During an outage it counts as a
    /// regular file, so that cached data stays readable.
    pub(crate) async fn turns_out_to_be_link(&self, file: &FileStatus) -> Result<bool> {
        let Some(mount) = file.mount else {
            return Ok(false);
        };
        let options = StatOptions::new()
            .freshness(Freshness::Recent)
            .resolve_link(true);
        let stat = || self.find_entry(&file.path, &options, Wanted::Any).boxed();
        match self
            .outages
            .unless_outage(mount, &file.path, StoreNeed::Objects, stat)
            .await
        {
            Ok(found) => Ok(found.is_some_and(|found| found.status.is_link())),
            Err(error) if error.is_outage() || is_not_found(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the entry at `path`, or the file above it. Pushes the components under that file.
    async fn find_leaf(
        &self,
        path: &FsPath,
        options: &StatOptions,
        names: &mut Vec<String>,
    ) -> Result<FoundEntry> {
        let mut path = path.clone();
        loop {
            match (
                self.find_entry(&path, options, Wanted::Any).await,
                path.parent(),
            ) {
                (Err(error), Some(parent)) if error.kind() == ErrorKind::NotADirectory => {
                    names.extend(path.name().map(str::to_owned));
                    path = parent;
                }
                (found, _) => return found,
            }
        }
    }

    /// Returns the directory in which the `target` of `link` starts, and the target relative to it.
    /// An absolute target is a path in the namespace. Errors name `requested`.
    async fn start_of_target<'t>(
        &self,
        requested: &FsPath,
        link: &FileStatus,
        target: &'t str,
        mount: MountId,
    ) -> Result<(FsPath, &'t str)> {
        if !target.starts_with('/') {
            return Ok((link.path.parent().unwrap_or_else(FsPath::root), target));
        }
        let top = self.mount_point(mount).await?;
        let rest = target.strip_prefix(top.as_str().trim_end_matches('/'));
        let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with('/'));
        Ok((top, rest.ok_or_else(|| leaves_mount(requested))?))
    }

    async fn mount_point(&self, mount: MountId) -> Result<FsPath> {
        Ok(self.mounts.mounted(mount).await?.entry.spec.path.clone())
    }
}

fn leaves_mount(path: &FsPath) -> FsError {
    let message = "a symbolic link leads out of its mount, and is not followed; use the path of \
                   its target instead";
    FsError::on(ErrorKind::PermissionDenied, path, message)
}
