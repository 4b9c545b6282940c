//! Operations on directory entries: lookup, create, rename and delete.
//!
//! The inode table changes only after the namespace has accepted a change, and under the name's lock.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{
    CreateOptions, DeleteOptions, ErrorKind, FsError, MkdirOptions, ObjectsMove, RenameOptions,
};
use arustio_types::FsPath;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, Guard};
use rustix::io::Errno;

use crate::attributes::{Kind, Permissions};
use crate::contents::Contents;
use crate::errno::{self, Result};
use crate::inode::{Entry, Inode, InodeTable, Observed, ROOT};
use crate::locks::NameLocks;
use crate::namespace::{IfPruned, LinkCheck, Namespace, Recency};
use crate::publish::Publisher;
use crate::read_log::Destruction;
use crate::recovery::Recovery;
use crate::staging::Removal;

/// How long a rename waits for a dead writer of one of its names. The kernel locks both parent
/// directories during the call, and delays every other rename between directories of the mount.
const RENAME_BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// The FUSE operations on directory entries, such as lookup, `mkdir`, `unlink` and `rename`.
#[derive(Debug)]
pub(crate) struct Entries {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) recovery: Recovery,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) locks: Arc<NameLocks>,
    pub(crate) contents: Arc<Contents>,
    pub(crate) publisher: Arc<Publisher>,
}

impl Entries {
    /// Returns the inode at `entry` with one more kernel reference, or `ENOENT`.
    pub(crate) async fn lookup(&self, entry: &Entry) -> Result<Arc<Inode>> {
        self.lookup_with(entry, Recency::Current, LinkCheck::UnlessOutage)
            .await
    }

    /// Looks up `entry` like [`lookup`](Self::lookup), with the given recency and check for a link.
    pub(crate) async fn lookup_with(
        &self,
        entry: &Entry,
        recency: Recency,
        check: LinkCheck,
    ) -> Result<Arc<Inode>> {
        self.recovery.wait_for(entry).await;
        let mut is_repeated = false;
        loop {
            // This comes before the lock, which a publish holds during its whole upload.
            if let Some(inode) = self.inodes.find_unpublished(entry) {
                let refreshed = self.refresh(&inode).await;
                refreshed.inspect_err(|_| self.inodes.forget(inode.number, 1))?;
                return Ok(inode);
            }
            let _name = self.locks.shared(entry.key()).await;
            let observed = Observed::now();
            let offline_before = self.namespace.support.offline_directories();
            let status = self
                .namespace
                .stat_with(entry, recency, check)
                .await
                .map_err(errno::log)?;
            if !is_repeated && self.restore_if_written(entry, status.as_ref()).await? {
                is_repeated = true;
                continue;
            }
            if let Some(file) = self.publisher.unsaved.get(entry)
                && self.publisher.unsaved.revalidate(&file).await?
                && status.is_none()
            {
                let id = self.publisher.new_id();
                return Ok(self.inodes.placeholder(entry, id, file.permissions));
            }
            let Some(status) = status else {
                self.inodes.observe_missing(entry, observed);
                return self.inodes.find_unpublished(entry).ok_or(Errno::NOENT);
            };
            if let Some(inode) = self.inodes.observe(entry, Arc::new(status), observed) {
                if inode.kind == Kind::Directory {
                    let offline_after = self.namespace.support.offline_directories();
                    inode.set_unconfirmed(offline_after != offline_before);
                }
                return Ok(inode);
            }
        }
    }

    /// Returns whether `directory`, which this mount knows at `entry`, is still there. Returns
    /// `false` if only a lookup can determine that, or if its attributes have expired.
    pub(crate) async fn confirm_directory(&self, entry: &Entry, directory: &Inode) -> bool {
        if !directory.is_recently_found() || self.inodes.is_expired(directory) {
            return false;
        }
        let _name = self.locks.shared(entry.key()).await;
        let (parent_path, parent_id) = entry.parent.location();
        let Ok(path) = parent_path.join(&entry.name) else {
            return false;
        };
        for (path, id) in [(path, directory.id()), (parent_path, parent_id)] {
            // The lookup retries after an error, and reports it.
            let current = self.namespace.support.directory_id(&path).await;
            if current.ok().flatten() != Some(id) {
                return false;
            }
        }
        true
    }

    /// Restores the directory that this mount knows at `entry`, if it is not the `found` one and
    /// files are being written in it, so that they stay reachable. Returns whether it still exists.
    async fn restore_if_written(&self, entry: &Entry, found: Option<&FileStatus>) -> Result<bool> {
        let is_affected = |known: &Arc<Inode>| {
            known.kind == Kind::Directory
                && found.is_none_or(|found| found.id != known.id())
                && self.inodes.has_unpublished_below(known)
        };
        let Some(directory) = self.inodes.find(entry).filter(is_affected) else {
            return Ok(false);
        };
        match self.namespace.locate(&directory, IfPruned::Create).await {
            Ok(()) => Ok(true),
            Err(error) if error.is_outage() => Err(errno::log(error)),
            Err(_) => Ok(false),
        }
    }

    /// Checks that a file is still current if the kernel has opened it without a lookup, or after
    /// one under `names.ttl`. `ESTALE` makes the kernel look the name up and retry.
    pub(crate) async fn validate(&self, inode: &Arc<Inode>, for_writing: bool) -> Result<()> {
        self.namespace.wait_for_lease(inode).await?;
        if inode.has_lost_lock() {
            self.inodes.detach(inode);
            return Err(Errno::STALE);
        }
        if inode.is_detached() && !inode.is_open() {
            self.inodes.outdated(inode);
            return Err(Errno::STALE);
        }
        let has_hard_links = |file: &FileStatus| {
            (file.source.as_ref()).is_some_and(|it| it.version.has_hard_links())
        };
        let needs_refresh = for_writing
            && !inode.is_unpublished()
            && inode.version().is_some_and(|file| has_hard_links(&file));
        let may_be_outdated =
            inode.is_entry_cached() || for_writing && inode.settings().allows_stale_lookups;
        let Some(entry) = inode.entry().filter(|_| needs_refresh || may_be_outdated) else {
            return (!inode.has_stale_entry()).then_some(()).ok_or(Errno::STALE);
        };
        if needs_refresh {
            // A change of another link gives the file a new version, which would fail `close`.
            self.namespace
                .stat(&entry, true)
                .await
                .map_err(errno::log)?;
        }
        let recency = if for_writing {
            Recency::Current
        } else {
            Recency::WithinTtl
        };
        match self
            .lookup_with(&entry, recency, LinkCheck::UnlessOutage)
            .await
        {
            Ok(found) => {
                self.inodes.forget(found.number, 1);
                if Arc::ptr_eq(&found, inode) {
                    return Ok(());
                }
            }
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
        }
        self.inodes.outdated(inode);
        Err(Errno::STALE)
    }

    /// Fails with `ESTALE` if a file that a lookup has not checked is a symbolic link. The kernel
    /// then repeats the lookup and follows the link.
    pub(crate) async fn verify_regular_file(&self, inode: &Arc<Inode>) -> Result<()> {
        if !inode.may_be_link() {
            return Ok(());
        }
        let _name = inode.lock_shared(&self.locks).await;
        let Some(entry) = inode.entry() else {
            return inode.is_open().then_some(()).ok_or(Errno::STALE);
        };
        let observed = Observed::now();
        let status = self.namespace.stat(&entry, false).await;
        let is_same_file = |status: &FileStatus| status.id == inode.id() && !status.is_link();
        let Some(status) = status.map_err(errno::log)?.filter(is_same_file) else {
            self.inodes.outdated(inode);
            return Err(Errno::STALE);
        };
        self.inodes.refresh(inode, status, observed);
        Ok(())
    }

    /// Refreshes the attributes of an inode if they have expired. If another host has replaced the
    /// file, an open file keeps its old attributes, and the call fails with `ESTALE` for a file
    /// that is not open.
    pub(crate) async fn refresh(&self, inode: &Arc<Inode>) -> Result<()> {
        let is_fresh = !inode.attribute_ttl().is_zero() && !self.inodes.is_expired(inode);
        if is_fresh || inode.is_unlinked() {
            return Ok(());
        }
        if inode.kind == Kind::Directory {
            return self.refresh_directory(inode).await;
        }
        let is_in_use = || inode.is_open() || inode.is_unpublished();
        let mut is_current = inode.is_placeholder() && self.inodes.is_current(inode);
        if !inode.is_detached() && inode.version().is_some() {
            let _name = if inode.is_unpublished() {
                None
            } else {
                inode.lock_shared(&self.locks).await
            };
            let Some(entry) = inode.entry() else {
                return Ok(());
            };
            let observed = Observed::now();
            let recency = if inode.io().writers > 0 || inode.is_unpublished() {
                Recency::Current
            } else {
                Recency::WithinTtl
            };
            let stat = self
                .namespace
                .stat_with(&entry, recency, LinkCheck::UnlessOutage);
            is_current = match stat.await {
                Ok(status) => status.is_some_and(|s| self.inodes.refresh(inode, s, observed)),
                Err(error) if error.kind() == ErrorKind::Moved => false,
                Err(error) => return Err(errno::log(error)),
            };
        }
        if is_current || is_in_use() {
            inode.renew();
            return Ok(());
        }
        self.inodes.outdated(inode);
        Err(Errno::STALE)
    }

    async fn refresh_directory(&self, directory: &Inode) -> Result<()> {
        let observed = Observed::now();
        match self
            .namespace
            .stat_directory(directory, Recency::WithinTtl)
            .await
        {
            Ok(status) => {
                self.inodes.refresh(directory, status, observed);
            }
            // A pruned or deleted directory keeps its attributes.
            Err(error) if error.kind() == ErrorKind::NotFound => directory.renew(),
            Err(error) if error.kind() == ErrorKind::Moved && directory.placement().is_deleted => {
                directory.renew();
            }
            Err(error) => return Err(errno::log(error)),
        }
        Ok(())
    }

    /// Waits until the store reflects this mount's renames into or below `directory`.
    pub(crate) async fn wait_for_moves(&self, directory: &Inode) -> Result<()> {
        let support = &self.namespace.support;
        if support.pending_moves() == 0 {
            return Ok(());
        }
        let mut path = FsPath::root();
        if directory.number != ROOT {
            match self.namespace.locate(directory, IfPruned::Fail).await {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                located => located.map_err(errno::log)?,
            }
            path = directory.location().0;
        }
        support.wait_for_moves(&path).await.map_err(errno::log)
    }

    /// Fails with `EROFS` unless files can be created in `directory`.
    pub(crate) async fn check_writable(&self, directory: &Inode) -> Result<()> {
        let settings = directory.settings();
        if !settings.confirmed || !settings.writable {
            self.refresh_directory(directory).await?;
        }
        directory
            .settings()
            .writable
            .then_some(())
            .ok_or(Errno::ROFS)
    }

    /// Creates a directory, and returns it with one kernel reference.
    pub(crate) async fn mkdir(
        &self,
        entry: &Entry,
        permissions: Permissions,
    ) -> Result<Arc<Inode>> {
        let attributes = self.initial_attributes(entry, permissions, Kind::Directory);
        let mkdir = |path: FsPath, guards| {
            let mut options = MkdirOptions::new()
                .attributes(attributes.clone())
                .guards(guards);
            options.after_lookup = true;
            async move { self.namespace.fs.mkdir(&path, options).await }
        };
        let directory = self.add(entry, mkdir).await?;
        directory.record_marker();
        Ok(directory)
    }

    /// Creates a symbolic link, and returns it with one kernel reference.
    pub(crate) async fn symlink(
        &self,
        entry: &Entry,
        target: &str,
        permissions: Permissions,
    ) -> Result<Arc<Inode>> {
        self.check_writable(&entry.parent).await?;
        let attributes = AttributeChange {
            mode: None,
            ..self.initial_attributes(entry, permissions, Kind::Symlink)
        };
        let symlink = |path: FsPath, guards| {
            let options = CreateOptions::new()
                .attributes(attributes.clone())
                .guards(guards);
            async move { self.namespace.fs.symlink_with(target, &path, options).await }
        };
        self.add(entry, symlink).await
    }

    fn initial_attributes(&self, entry: &Entry, own: Permissions, kind: Kind) -> AttributeChange {
        let parent = entry.parent.attributes().permissions;
        own.inherit(parent, kind).to_change(&self.inodes.owners)
    }

    /// Creates `entry` with `request`, and returns its inode with one kernel reference.
    pub(super) async fn add<F>(
        &self,
        entry: &Entry,
        request: impl Fn(FsPath, Vec<Guard>) -> F,
    ) -> Result<Arc<Inode>>
    where
        F: Future<Output = Result<FileStatus, FsError>>,
    {
        let _name = self.locks.exclusive(entry.key()).await;
        if self.inodes.find(entry).is_some_and(|i| i.is_unpublished()) {
            return Err(Errno::EXIST);
        }
        let checked = |path, guards| {
            let request = request(path, guards);
            async move {
                entry.check_not_abandoned()?;
                request.await
            }
        };
        let status = self.namespace.at_new(entry, checked).await;
        entry.parent.expire();
        let status = Arc::new(status.map_err(errno::log)?);
        loop {
            if let Some(inode) = self
                .inodes
                .observe(entry, Arc::clone(&status), Observed::now())
            {
                return Ok(inode);
            }
        }
    }

    /// Deletes a file. Its open handles keep working.
    pub(crate) async fn unlink(&self, entry: &Entry) -> Result<()> {
        self.inodes.invalidate_alias(entry).await;
        let _removal = self.start_removal(entry);
        let _name = self.locks.exclusive(entry.key()).await;
        let inode = self.inodes.find(entry);
        if let Some(inode) = &inode {
            self.contents.preserve(inode).await;
        }
        let deleted = self.delete(entry, None).await;
        let is_local = inode
            .as_ref()
            .is_some_and(|inode| inode.is_unpublished() || inode.is_placeholder());
        match deleted {
            Err(Errno::NOENT) if is_local => {}
            deleted => deleted?,
        }
        self.record_deleted(entry, inode.as_deref());
        Ok(())
    }

    /// Cancels the upload of the file at `entry`, which would hold the name's lock until its end.
    fn start_removal(&self, entry: &Entry) -> Option<Removal> {
        Some(self.inodes.find(entry)?.staging()?.start_removal())
    }

    /// Deletes an empty directory.
    pub(crate) async fn rmdir(&self, entry: &Entry) -> Result<()> {
        let _name = self.locks.exclusive(entry.key()).await;
        let inode = self
            .inodes
            .find(entry)
            .filter(|i| i.kind == Kind::Directory);
        let inode = inode.ok_or(Errno::STALE)?;
        self.check_no_unpublished_files(&inode)?;
        self.delete(entry, Some(&inode)).await?;
        self.record_deleted(entry, None);
        Ok(())
    }

    /// Deletes a directory entry from the namespace. If `directory` is given, the entry is deleted
    /// only if it still refers to that directory.
    async fn delete(&self, entry: &Entry, directory: Option<&Inode>) -> Result<()> {
        let delete = |path: FsPath, mut guards: Vec<Guard>| async move {
            entry.check_not_abandoned()?;
            guards.extend(directory.map(|directory| Guard {
                path: path.clone(),
                id: directory.id(),
            }));
            let _paused = match directory {
                Some(_) => None,
                None => Some(self.publisher.pause_uploads(&path).await?),
            };
            let request = |guards| {
                let mut options = DeleteOptions::new().guards(guards).keep_parent(true);
                options.after_lookup = directory.is_none();
                self.namespace.fs.delete(&path, options)
            };
            self.namespace
                .unless_read_is_stale(entry, Destruction::Delete, &path, guards, request)
                .await
        };
        let deleted = self.namespace.at(entry, delete).await;
        entry.parent.expire();
        deleted.map(drop).map_err(errno::log)
    }

    fn record_deleted(&self, entry: &Entry, inode: Option<&Inode>) {
        self.inodes.unlinked(entry);
        self.publisher.unsaved.remove(entry);
        self.namespace.reads.remove(&entry.key());
        if let Some(inode) = inode {
            self.contents.cache.evict(inode.version().as_deref());
        }
    }

    fn check_no_unpublished_files(&self, directory: &Inode) -> Result<()> {
        let is_empty = self.inodes.unpublished_names(directory).is_empty();
        is_empty.then_some(()).ok_or(Errno::NOTEMPTY)
    }

    /// Renames an entry. Returns when its objects have moved, unless both paths have
    /// `write.type=ASYNC_THROUGH`.
    pub(crate) async fn rename(&self, from: &Entry, to: &Entry, replace: bool) -> Result<()> {
        self.publisher.check_running()?;
        let mut keys = [from.key(), to.key()];
        if keys[0] == keys[1] {
            return Ok(());
        }
        self.inodes.invalidate_alias(from).await;
        self.inodes.invalidate_alias(to).await;
        if let Some(directory) = self
            .inodes
            .find(from)
            .filter(|it| it.kind == Kind::Directory)
        {
            self.publisher.wait_for_released(&directory).await;
        }
        let removal = replace.then(|| self.start_removal(to));
        keys.sort();
        let [first, second] = keys;
        let names = (
            self.locks.exclusive(first).await,
            self.locks.exclusive(second).await,
        );
        let source = self.inodes.find(from);
        let renamed = self.rename_locked(from, to, source.as_ref(), replace).await;
        from.parent.expire();
        to.parent.expire();
        drop((names, removal));
        if let Some(source) = &source {
            self.publisher.invalidate_stale_pages(source).await;
            if source.kind == Kind::Directory {
                self.publisher.restore_reservations().await;
            }
        }
        renamed
    }

    async fn rename_locked(
        &self,
        from: &Entry,
        to: &Entry,
        source: Option<&Arc<Inode>>,
        replace: bool,
    ) -> Result<()> {
        let target = self.inodes.find(to);
        let target_directory = target.as_deref().filter(|t| t.kind == Kind::Directory);
        if !replace
            && target
                .as_ref()
                .is_some_and(|target| target.is_unpublished())
        {
            return Err(Errno::EXIST);
        }
        if let Some(directory) = target_directory {
            self.check_no_unpublished_files(directory)?;
        }
        // An application that renames a file before closing it expects the new name to have its data.
        if let Some(source) = source {
            self.publisher.publish_locked(source).await?;
        }
        self.publisher.unsaved.check_file(from, "rename").await?;
        if let Some(target) = target.as_deref().filter(|_| replace) {
            self.contents.preserve(target).await;
        }
        let directory = source.filter(|source| source.kind == Kind::Directory);
        let rename = |[old, new]: [FsPath; 2], mut guards: Vec<Guard>| async move {
            from.check_not_abandoned()?;
            // The kernel moves its cached directory, so it must be the one that has this name now.
            guards.extend(directory.map(|directory| Guard {
                path: old.clone(),
                id: directory.id(),
            }));
            let _source_paused = self.publisher.pause_uploads(&old).await?;
            let _target_paused = self.publisher.pause_uploads(&new).await?;
            if let Some(directory) = directory {
                self.publisher.unsaved.check_directory(directory).await?;
            }
            let send = |guards, replace| {
                let mut options = RenameOptions::new()
                    .replace(replace)
                    .guards(guards)
                    .keep_parent(true)
                    .objects(ObjectsMove::ByClient)
                    .follow_write_type(true)
                    .busy_timeout(RENAME_BUSY_TIMEOUT);
                options.after_lookup = directory.is_none();
                self.namespace.fs.rename_with(&old, &new, options)
            };
            let fence = &self.publisher.fence;
            let request =
                |guards| fence.rename(replace, directory.is_none(), move |it| send(guards, it));
            if replace {
                self.namespace
                    .unless_read_is_stale(to, Destruction::RenameOver, &new, guards, request)
                    .await?;
            } else {
                request(guards).await?;
            }
            Ok(new)
        };
        let send = || self.namespace.at_all([from, to], IfPruned::Create, rename);
        let mut renamed = send().await;
        // The namespace does not replace directories, so delete an empty one first.
        let exists = |error: &FsError| error.kind() == ErrorKind::AlreadyExists;
        if replace && target_directory.is_some() && renamed.as_ref().is_err_and(exists) {
            self.delete(to, target_directory).await?;
            renamed = send().await;
        }
        let path = renamed.map_err(|error| match error.kind() {
            // The names are in different mounts. `mv` then copies the file and deletes the source.
            ErrorKind::Unsupported => Errno::XDEV,
            _ => errno::log(error),
        })?;
        self.inodes.renamed(from, to, path);
        self.publisher.unsaved.remove(to);
        self.namespace.move_stale_read(from, to).await;
        if let Some(target) = target {
            self.contents.cache.evict(target.version().as_deref());
        }
        Ok(())
    }
}
