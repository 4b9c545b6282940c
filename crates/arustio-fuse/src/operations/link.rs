//! `link` as an atomic, exclusive copy.
//!
//! An object has one key, so the new name is an independent file. The source's size and mode must not
//! matter, because installers such as uv fall back to copying only if their first link fails.

use std::sync::Arc;

use arustio_client::{FileCopyOptions, Freshness, StatOptions};
use arustio_types::meta::FileStatus;
use arustio_types::{FsPath, MountId};
use rustix::io::Errno;

use crate::attributes::Kind;
use crate::errno::{self, Result};
use crate::file::Scope;
use crate::inode::{Entry, Inode};
use crate::namespace::Recency;
use crate::operations::entries::Entries;

impl Entries {
    /// Copies `source` to `to`, which must not exist, and returns the copy with one kernel reference.
    ///
    /// A large file is copied in parts, each of which restarts the timeout of the request.
    ///
    /// Fails with `ESTALE` if the source is replaced or its object moves. Nothing was created in that
    /// case, and the kernel retries the call.
    pub(crate) async fn link(&self, source: &Arc<Inode>, to: &Entry) -> Result<Arc<Inode>> {
        self.publisher.check_running()?;
        self.check_writable(&to.parent).await?;
        let from = source.entry().ok_or(Errno::NOENT)?;
        if from.parent.id() != to.parent.id()
            && self.mount_of(&from.parent).await? != self.mount_of(&to.parent).await?
        {
            return Err(Errno::XDEV);
        }
        if is_git_clone(&from.display(), &to.display()) {
            return Err(Errno::PERM);
        }
        self.publisher.publish(source, Scope::All).await?;
        self.publisher.unsaved.check_file(&from, "link").await?;
        let version = Arc::new(self.stat_for_copy(&from).await?);
        from.check_not_abandoned().map_err(errno::log)?;
        if version.id != source.id() || Kind::of(&version) != source.kind {
            return Err(Errno::STALE);
        }
        let version = &version;
        let copy = |path: FsPath, guards| async move {
            let options = FileCopyOptions::new()
                .version(Arc::clone(version))
                .keep_modified(true)
                .keep_owner(true)
                .guards(guards);
            let copied = self.namespace.fs.copy_with(&version.path, &path, options);
            copied.await.map(|copied| copied.status)
        };
        self.add(to, copy).await
    }

    /// Returns the mount that contains the entries of `directory`.
    async fn mount_of(&self, directory: &Inode) -> Result<Option<MountId>> {
        if let Some(mount) = directory.placement().mount {
            return Ok(Some(mount));
        }
        let status = self
            .namespace
            .stat_directory(directory, Recency::Current)
            .await;
        Ok(status.map_err(errno::log)?.mount)
    }

    /// Returns the version of `entry` that is in the store. The application usually deletes that file
    /// next, so a copy of a cached version could lose data.
    async fn stat_for_copy(&self, entry: &Entry) -> Result<FileStatus> {
        let stat = |path: FsPath, guards| async move {
            let options = StatOptions::new()
                .guards(guards)
                .freshness(Freshness::Refresh)
                .resolve_headers(true);
            self.namespace.fs.stat(&path, options).await
        };
        let request = || self.namespace.at(entry, stat);
        let status = self.namespace.retry().run(request).await;
        status.map_err(errno::log)
    }
}

/// Returns whether the paths name the same file in two Git object databases.
///
/// `git clone` aborts if a link succeeds but has another inode number. After `EPERM`, the error of a
/// file system without hard links, it copies the files itself.
fn is_git_clone(from: &str, to: &str) -> bool {
    git_object_path(from).is_some_and(|path| git_object_path(to) == Some(path))
}

/// Returns the end of `path` that is inside a Git object database. Other directories are named
/// `objects` too, so this also checks the name of the subdirectory.
fn git_object_path(path: &str) -> Option<&str> {
    let (_, object_path) = path.rsplit_once("/objects/")?;
    let (directory, _) = object_path.split_once('/')?;
    let is_hash_prefix = directory.len() == 2 && directory.bytes().all(|it| it.is_ascii_hexdigit());
    (is_hash_prefix || matches!(directory, "info" | "pack")).then_some(object_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_an_object_database_are_taken_for_a_git_clone() {
        let is_clone =
            |name| is_git_clone(&format!("/a/objects/{name}"), &format!("/b/objects/{name}"));
        for name in ["0f/12ab", "pack/pack-1.idx", "info/commit-graphs/chain"] {
            assert!(is_clone(name), "{name}");
        }
        for name in ["base.py", "submodule/base.py", "v4/base.py"] {
            assert!(!is_clone(name), "{name}");
        }
        assert!(!is_git_clone("/a/objects/0f/tmp", "/a/objects/0f/12ab"));
    }
}
