//! Stops an application from destroying a version that it has missed because of a stale read.
//!
//! Reads can be as old as `sync.interval` or `names.ttl`, while a delete or a replacement applies to
//! the version that the store has now. `mv` to another file system would copy the old bytes and
//! delete the new ones.

use arustio_client::{ErrorKind, FsError};
use arustio_types::FsPath;
use arustio_types::meta::{FileStatus, Guard};

use super::{LinkCheck, Namespace, Recency};
use crate::inode::Entry;
use crate::read_log::{Destruction, LastRead, changed_since_read};

impl Namespace {
    /// Runs `request`, which deletes or replaces the file at `entry`, unless this mount's last read
    /// of it was stale. `path` and `guards` are those of [`Self::at`].
    pub(crate) async fn unless_read_is_stale<T, F>(
        &self,
        entry: &Entry,
        operation: Destruction,
        path: &FsPath,
        guards: Vec<Guard>,
        request: impl Fn(Vec<Guard>) -> F,
    ) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let Some(read) = self.reads.get_unless_repeated(&entry.key(), operation) else {
            return request(guards).await;
        };
        // An append keeps the file id, so the guard does not detect it.
        if read.may_be_outdated {
            let options = Recency::Known.options(guards.clone());
            match self.fs.stat(path, options).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                current => self.reject_if_stale(entry, operation, read, &current?)?,
            }
        }
        let retry = self.retry();
        let mut id = read.id;
        loop {
            // The request checks the store, so the guard fails for any newer version.
            let mut with_version = guards.clone();
            with_version.push(Guard {
                path: path.clone(),
                id,
            });
            let error = match request(with_version).await {
                Err(error) if error.kind() == ErrorKind::Moved => error,
                result => return result,
            };
            let options = Recency::Known.options(guards.clone());
            let current = match self.fs.stat(path, options).await {
                Err(error) if error.kind() == ErrorKind::NotFound => return request(guards).await,
                current => current?,
            };
            self.reject_if_stale(entry, operation, read, &current)?;
            if current.id == id || retry.is_expired() {
                return Err(error);
            }
            id = current.id;
        }
    }

    /// Fails a truncation if this mount's last read of `entry` was stale. Otherwise returns that read,
    /// if there is one, in which case this has checked the store.
    pub(crate) async fn check_last_read(&self, entry: &Entry) -> Result<Option<LastRead>, FsError> {
        let operation = Destruction::Truncate;
        let Some(read) = self.reads.get_unless_repeated(&entry.key(), operation) else {
            return Ok(None);
        };
        if let Some(current) = self.stat(entry, true).await? {
            self.reject_if_stale(entry, operation, read, &current)?;
        }
        Ok(Some(read))
    }

    /// Applies this mount's last read of `from` to `to`, if that read was stale or cannot be checked.
    /// Editors rename a file to a backup, write it again, and then delete the backup. Call this right
    /// after the rename, which has checked the store.
    pub(crate) async fn move_stale_read(&self, from: &Entry, to: &Entry) {
        let mut stale = self.reads.get(&from.key());
        if let Some(read) = stale
            && let Ok(current) = self.stat_with(to, Recency::Known, LinkCheck::Skip).await
            && !current.is_some_and(|current| read.is_stale(&current, self.host.now()))
        {
            stale = None;
        }
        self.reads.record_rename(&from.key(), &to.key(), stale);
    }

    fn reject_if_stale(
        &self,
        entry: &Entry,
        operation: Destruction,
        read: LastRead,
        current: &FileStatus,
    ) -> Result<(), FsError> {
        if !read.is_stale(current, self.host.now()) {
            return Ok(());
        }
        self.reads.record_rejection(&entry.key(), operation);
        Err(changed_since_read().at(&current.path))
    }
}
