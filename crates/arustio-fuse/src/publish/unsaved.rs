//! Remembers the names whose last publish has failed.
//!
//! Many programs ignore the result of `close`, and then rename their output into place. That rename
//! must fail, because the name refers to an earlier version. So must a read, because programs copy a
//! file that they cannot rename.
//!
//! Other clients' changes are not reported to the mount. A failure therefore lists the versions that
//! lack its data, and ends when the name is found to have any other.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use arustio_client::{ErrorKind, FsError};
use arustio_types::FileId;
use arustio_types::meta::FileStatus;
use parking_lot::Mutex;

use crate::attributes::Permissions;
use crate::cache_dir::{Sequel, Superseded};
use crate::errno::{self, Result};
use crate::file::{Loss, WriteMode};
use crate::inode::{Entry, Inode};
use crate::locks::NameKey;
use crate::namespace::{Namespace, Recency};

/// A file whose data was not published.
#[derive(Debug, Clone)]
pub(crate) struct UnsavedFile {
    entry: Entry,
    directory: FileId,
    pub(crate) loss: Loss,
    pub(crate) permissions: Permissions,
    /// The directories whose `fsync` has reported the failure.
    reported_by: Arc<Mutex<HashSet<FileId>>>,
}

/// The unsaved files of a mount, by directory entry.
#[derive(Debug)]
pub(crate) struct UnsavedFiles {
    namespace: Arc<Namespace>,
    files: Mutex<BTreeMap<NameKey, Arc<UnsavedFile>>>,
    /// The failed attempts at each name whose data may be retained, the oldest first.
    attempts: Mutex<HashMap<NameKey, Vec<Superseded>>>,
}

impl UnsavedFile {
    /// Describes the local changes of `inode`. Returns `None` if it has none.
    fn of(inode: &Inode) -> Option<Self> {
        let entry = inode.entry()?;
        let loss = inode.staging()?.state().loss()?;
        Some(Self {
            directory: entry.parent.id(),
            entry,
            loss,
            permissions: inode.attributes().permissions,
            reported_by: Arc::default(),
        })
    }

    /// Returns whether the name, which now has `current`, was published or deleted since the failure.
    fn is_superseded_by(&self, current: Option<&FileStatus>) -> bool {
        current.map_or(self.loss.existed, |current| {
            current
                .content_id()
                .is_none_or(|id| !self.loss.outdated.contains(&id))
        })
    }

    /// Returns the error of an `operation` that needs this file's data.
    pub(crate) fn error(&self, operation: &str) -> FsError {
        let message = format!(
            "{operation} failed because the last data written to {} was not published; write that \
             file again, or delete it. `arustio fs cat` shows its previous version",
            self.entry.display()
        );
        FsError::new(ErrorKind::Internal, message)
    }
}

impl UnsavedFiles {
    pub(crate) fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            namespace,
            files: Mutex::default(),
            attempts: Mutex::default(),
        }
    }

    /// Records that the local changes of `inode`, if it has any, could not be published.
    pub(crate) fn insert(&self, inode: &Inode) {
        if let Some(mut file) = UnsavedFile::of(inode) {
            file.loss.needs_rewrite |= self
                .get(&file.entry)
                .is_some_and(|it| it.loss.needs_rewrite);
            let key = file.entry.key();
            self.supersede(&key, file.loss.has_all_data && !file.loss.is_append);
            if let Some(staging) = inode.staging() {
                let attempt = staging.new_attempt();
                self.attempts
                    .lock()
                    .entry(key.clone())
                    .or_default()
                    .push(attempt);
            }
            self.files.lock().insert(key, Arc::new(file));
        }
    }

    /// Records a later change to `name`. `is_complete` is whether that makes its retained data useless.
    fn supersede(&self, name: &NameKey, is_complete: bool) {
        let mut attempts = self.attempts.lock();
        if is_complete {
            let all = attempts.remove(name).into_iter().flatten();
            all.for_each(|attempt| attempt.set(Sequel::Complete));
        } else if let Some(newest) = attempts.get(name).and_then(|all| all.last()) {
            newest.set(Sequel::Partial);
        }
    }

    /// Records that this mount has published `status` at `entry` in `mode`. `is_partial` is whether
    /// that has left out earlier writes.
    pub(crate) fn published(
        &self,
        entry: &Entry,
        status: &FileStatus,
        mode: WriteMode,
        is_partial: bool,
    ) {
        let mut files = self.files.lock();
        if let Some(file) = files.remove(&entry.key())
            && (is_partial || file.loss.needs_rewrite && mode == WriteMode::Append)
        {
            let mut file = UnsavedFile::clone(&file);
            file.loss.is_readable = false;
            file.loss.existed = true;
            file.loss.outdated = status.content_id().into_iter().collect();
            files.insert(entry.key(), Arc::new(file));
        } else {
            self.supersede(&entry.key(), mode != WriteMode::Append);
        }
    }

    /// Records that this mount has replaced or deleted the file at `entry`.
    pub(crate) fn remove(&self, entry: &Entry) {
        self.files.lock().remove(&entry.key());
        self.supersede(&entry.key(), true);
    }

    /// Returns the failure at `entry`, without checking whether another client has superseded it.
    pub(crate) fn get(&self, entry: &Entry) -> Option<Arc<UnsavedFile>> {
        self.files.lock().get(&entry.key()).cloned()
    }

    /// Returns the names of the unsaved files in `directory` that have no stored version.
    pub(crate) fn new_names(&self, directory: &Inode) -> Vec<Arc<str>> {
        let first = directory.child_key("".into());
        let files = self.files.lock();
        let inside = files
            .range(&first..)
            .take_while(|(key, _)| key.0 == first.0);
        let new = inside.filter(|(_, file)| !file.loss.existed);
        new.map(|((_, name), _)| Arc::clone(name)).collect()
    }

    /// Fails `operation` with `EIO` if the file at `entry` is unsaved.
    pub(crate) async fn check_file(&self, entry: &Entry, operation: &str) -> Result<()> {
        match self.get(entry) {
            Some(file) if self.revalidate(&file).await? => Err(errno::log(file.error(operation))),
            _ => Ok(()),
        }
    }

    /// Fails if a file below `directory` is unsaved, so that the directory must not be renamed.
    pub(crate) async fn check_directory(&self, directory: &Inode) -> Result<(), FsError> {
        for file in self.below(directory) {
            if self.query(&file).await? {
                return Err(file.error("the rename of a directory"));
            }
        }
        Ok(())
    }

    /// Fails with `EIO` if a file below `directory` has become unsaved since the last call for it.
    pub(crate) async fn report_once(&self, directory: &Inode) -> Result<()> {
        let id = directory.id();
        let mut result = Ok(());
        for file in self.below(directory) {
            let is_new = file.reported_by.lock().insert(id);
            if is_new && result.is_ok() && self.revalidate(&file).await != Ok(false) {
                result = Err(errno::log(file.error("the sync of a directory")));
            }
        }
        result
    }

    /// Returns the paths of all unsaved files. Once one is confirmed or cannot be checked, the others
    /// are assumed to be unsaved too.
    pub(crate) async fn paths(&self) -> Vec<String> {
        let files: Vec<_> = self.files.lock().values().cloned().collect();
        let mut paths = Vec::new();
        for file in files {
            if !paths.is_empty() || self.query(&file).await.unwrap_or(true) {
                paths.push(file.entry.display());
            }
        }
        paths
    }

    /// Returns whether `file` is still unsaved, and drops its record otherwise.
    pub(crate) async fn revalidate(&self, file: &Arc<UnsavedFile>) -> Result<bool> {
        self.query(file).await.map_err(errno::log)
    }

    async fn query(&self, file: &Arc<UnsavedFile>) -> Result<bool, FsError> {
        let mut has_version = false;
        let is_unsaved = match self
            .namespace
            .stat_directory(&file.entry.parent, Recency::Current)
            .await
        {
            Ok(directory) if directory.id == file.directory => {
                let current = self.namespace.stat(&file.entry, false).await?;
                has_version = current.is_some();
                !file.is_superseded_by(current.as_ref())
            }
            Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Moved) => {
                return Err(error);
            }
            // The directory was deleted.
            _ => false,
        };
        let key = file.entry.key();
        let mut files = self.files.lock();
        if !is_unsaved && files.get(&key).is_some_and(|it| Arc::ptr_eq(it, file)) {
            files.remove(&key);
            // Another client's delete may have preceded the failure, and caused it.
            if has_version {
                self.supersede(&key, !file.loss.is_append);
            } else {
                self.attempts.lock().remove(&key);
            }
        }
        Ok(files.contains_key(&key))
    }

    fn below(&self, directory: &Inode) -> Vec<Arc<UnsavedFile>> {
        let mut files: Vec<_> = self.files.lock().values().cloned().collect();
        files.retain(|file| file.entry.parent.is_within(directory));
        files
    }
}
