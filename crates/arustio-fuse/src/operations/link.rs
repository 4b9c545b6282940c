//! `link` as an atomic, exclusive copy.
//!
//! An object has one key, so the new name is an independent file. `EPERM` is the error of a file system
//! without hard links, and makes applications copy or rename the file themselves.

use std::sync::Arc;

use arustio_client::{FileCopyOptions, Freshness, StatOptions};
use arustio_types::meta::FileStatus;
use arustio_types::{FsPath, MountId};
use rustix::io::Errno;

use crate::attributes::{Attributes, Kind};
use crate::errno::{self, Result};
use crate::inode::{Entry, Inode, LinkCopy};
use crate::namespace::Recency;
use crate::operations::entries::Entries;
use crate::operations::rotation::Try;
use crate::staging::state::Scope;

/// The largest file that is copied. The kernel locks the new name's directory during the copy.
const MAX_LINK_BYTES: u64 = 64 << 20;
const WRITE_BITS: u32 = 0o222;

impl Entries {
    /// Copies `source` to `to`, which must not exist, and returns the copy with one kernel reference.
    ///
    /// Fails with `ESTALE` if the source is replaced or its object moves. Nothing was created in that
    /// case, and the kernel retries the call.
    pub(crate) async fn link(
        &self,
        source: &Arc<Inode>,
        to: &Entry,
        this_try: Try,
    ) -> Result<Arc<Inode>> {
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
        check_source(&source.attributes())?;
        self.publisher.publish(source, Scope::All).await?;
        self.publisher.unsaved.check_file(&from, "link").await?;
        let version = Arc::new(self.stat_for_copy(&from).await?);
        this_try.check_path(&from).map_err(errno::log)?;
        if version.id != source.id() || Kind::of(&version) != source.kind {
            return Err(Errno::STALE);
        }
        // Another host may have appended to the file.
        check_source(&Attributes::of(&version, &self.inodes.owners))?;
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
        let added = self.add(to, this_try, copy).await?;
        let mut io = source.io();
        io.link_copy = (io.writers > 0).then_some(LinkCopy::Complete);
        Ok(added)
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

/// Fails with `EPERM` for a large or read-only file. Applications link read-only files to share them,
/// which a copy does not achieve.
fn check_source(source: &Attributes) -> Result<()> {
    let is_read_only = source.kind == Kind::File && source.permissions.mode & WRITE_BITS == 0;
    if is_read_only || source.size > MAX_LINK_BYTES {
        return Err(Errno::PERM);
    }
    Ok(())
}

/// Returns whether the paths name the same file in two Git object databases.
///
/// `git clone` aborts if a link succeeds but has another inode number. Most of its files are read-only,
/// but `info/packs` is not, and neither are those of a repository that was uploaded to the bucket.
fn is_git_clone(from: &str, to: &str) -> bool {
    let [from, to] = [from, to].map(|path| path.rsplit_once("/objects/"));
    from.zip(to).is_some_and(|((_, from), (_, to))| from == to)
}
