//! Checks all unknown directories of a new file with one listing (L3, ADR 0117).
//!
//! Any key under a directory proves that it and all of its ancestors are directories. A
//! [`KeyWindow`] over the first unknown one therefore usually decides every level, and also the
//! next files of the same tree. If it ends before the file, a second one starts at the file.
//!
//! A window does not show the keys before its start. A directory in which it starts and finds no key
//! gets a `HEAD`, which rules out a file of that name. It is then added as unlisted, so that its next
//! use checks the store.
//!
//! If an S3 endpoint gets no page for a file in a known directory, a window over the file's own name
//! replaces a `HEAD` and a `LIST`.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::query::Absent;
use arustio_types::meta::sync::{SyncCompletion, SyncTarget};
use arustio_types::{FsPath, LogIndex, UfsKey};
use tokio::sync::MutexGuard;

use super::key_window::KeyWindow;
use super::probe::ProbeResult;
use super::{EntryCheck, HeaderCheck, UfsSync};
use crate::error::Result;
use crate::mounts::OpenedMount;

/// The maximum number of listings for one file, after which each level is synced by itself.
const MAX_LISTINGS: usize = 3;

/// What a window shows about the first missing component of a path.
#[derive(Debug)]
pub(super) enum WindowFinding {
    /// The store has nothing under it, and no object with its name unless it is the file itself.
    Free(Arc<KeyWindow>),
    /// The namespace may have gained it, so the caller must query again.
    Synced,
    /// It needs a sync of its own.
    Undecided,
}

/// The check of one new file, through all levels of its path.
#[derive(Debug)]
pub(super) struct WindowCheck<'a> {
    pub(super) sync: &'a UfsSync,
    pub(super) mounted: &'a OpenedMount,
    pub(super) path: &'a FsPath,
    /// The first missing component of `path`, and the namespace's response for it.
    pub(super) missing: &'a FsPath,
    pub(super) absent: &'a Absent,
    /// How long a window stays valid.
    pub(super) max_age: Duration,
}

impl WindowCheck<'_> {
    /// Returns the path whose lock lets concurrent checks share their next listing.
    pub(super) fn shared_path(&self) -> Result<FsPath> {
        let dir = self.mounted.directory_key(self.missing)?;
        let restarted = self.cached().filter(|it| it.should_restart_for(&dir));
        Ok(restarted.map_or_else(|| self.missing.clone(), |window| window.root.clone()))
    }

    /// Checks the missing component. `listings` counts those of all levels. `guard` is the lock of
    /// [`shared_path`](Self::shared_path), which is released if others cannot use the result.
    pub(super) async fn run(
        &self,
        listings: &mut usize,
        guard: &mut Option<MutexGuard<'_, ()>>,
    ) -> Result<WindowFinding> {
        let dir = self.mounted.directory_key(self.missing)?;
        let mut window = self.cached();
        if let Some(short) = window.take_if(|it| *listings == 0 && it.should_restart_for(&dir)) {
            *listings += 1;
            let from = self.mounted.directory_key(&short.root)?;
            window = self.list(&short.root, from, self.absent.position).await?;
        }
        if let Some(window) = window.filter(|window| window.reaches(&dir)) {
            return self.decide(window, guard).await;
        }
        if (self.is_file() && !self.sync.is_s3_endpoint) || *listings >= MAX_LISTINGS {
            return Ok(WindowFinding::Undecided);
        }
        *listings += 1;
        self.list_and_decide(*listings == 1, guard).await
    }

    /// Returns whether the namespace has all parents of the file.
    fn is_file(&self) -> bool {
        self.missing == self.path
    }

    fn cached(&self) -> Option<Arc<KeyWindow>> {
        (self.sync.new_paths).window_over(self.mounted.id(), self.missing, self.max_age)
    }

    /// Lists a new window under the leader's lock, unless the leader assigns a page instead.
    async fn list_and_decide(
        &self,
        is_first: bool,
        guard: &mut Option<MutexGuard<'_, ()>>,
    ) -> Result<WindowFinding> {
        let Self { sync, absent, .. } = *self;
        // A window serves only one new subdirectory, so a run of them needs the leader's pages.
        let repeats =
            || (sync.new_paths).repeats_check_in(self.mounted.id(), &absent.dir, self.max_age);
        let is_run = is_first && sync.is_s3_endpoint && (self.is_file() || repeats());
        let credit = &sync.missing_name_credit;
        let has_spent = is_first && credit.try_spend();
        let mut lookup = sync.lookup_in_run(self.mounted, absent)?;
        lookup.walk_depth.take_if(|_| !is_run);
        lookup.unit.take_if(|_| !has_spent);
        let target = SyncTarget::entry(absent.dir_inode, &absent.name);
        let check = EntryCheck::new(self.max_age, HeaderCheck::Skip);
        let lock = sync.lock_or_list_neighbors(self.mounted, target, &lookup, check, 1);
        let Some(lock) = lock.await? else {
            return Ok(WindowFinding::Synced);
        };
        if has_spent {
            credit.refund();
        } else {
            credit.earn(1);
        }
        let from = self.window_start(is_first)?;
        let Some(window) = self.list(self.missing, from, lock.seen).await? else {
            lock.release().await;
            return Ok(WindowFinding::Undecided);
        };
        let has_keys = window.has_keys_under(&self.mounted.directory_key(self.missing)?);
        let has_object = window.has_key(&self.mounted.file_key(self.missing)?) == Some(true);
        let finding = self.decide(window, guard).await?;
        let is_decided = has_keys.is_some() && !matches!(finding, WindowFinding::Undecided);
        let completion = SyncCompletion {
            complete: is_decided && !has_object,
            found_directory: has_keys == Some(true),
            ..SyncCompletion::default()
        };
        lock.release_with(completion).await;
        Ok(finding)
    }

    /// Returns the key at which a window over the missing component starts.
    fn window_start(&self, is_first: bool) -> Result<UfsKey> {
        if !is_first || self.is_file() {
            return self.mounted.file_key(self.path);
        }
        // Only a whole window proves that a directory is new, which a file system relies on (W3).
        if !self.sync.is_s3_endpoint {
            return self.mounted.directory_key(self.missing);
        }
        // The missing component needs a `HEAD` anyway, so the window can skip to the next one.
        let mut upward = std::iter::successors(Some(self.path.clone()), FsPath::parent);
        let next = upward.find(|path| path.depth() == self.missing.depth() + 1);
        self.mounted.file_key(next.as_ref().unwrap_or(self.path))
    }

    /// Lists a window, and caches it if it can serve other files. Returns `None` if the store rejects
    /// the listing.
    async fn list(
        &self,
        root: &FsPath,
        from: UfsKey,
        seen: LogIndex,
    ) -> Result<Option<Arc<KeyWindow>>> {
        let Self { sync, mounted, .. } = *self;
        // Without the slash, the listing also shows the file's own key.
        let is_shared = root != self.path;
        let prefix = if is_shared {
            mounted.directory_key(root)?
        } else {
            mounted.file_key(root)?
        };
        match KeyWindow::list(&*mounted.ufs, root.clone(), prefix, from, seen).await {
            Ok(window) => {
                let window = Arc::new(window);
                if is_shared {
                    sync.new_paths.record_window(mounted.id(), &window);
                }
                Ok(Some(window))
            }
            Err(error) if error.is_transient() => Err(sync.mounts.ufs_failed(mounted, root, error)),
            Err(_) => Ok(None),
        }
    }

    async fn decide(
        &self,
        window: Arc<KeyWindow>,
        guard: &mut Option<MutexGuard<'_, ()>>,
    ) -> Result<WindowFinding> {
        let dir = self.mounted.directory_key(self.missing)?;
        let is_file = self.is_file();
        let seen = match window.has_keys_under(&dir) {
            Some(false) if is_file || self.lacks_object(&window).await? => {
                return Ok(WindowFinding::Free(window));
            }
            Some(true) if !is_file => window.seen,
            None if !is_file && window.reaches(&dir) => {
                *guard = None;
                if !self.lacks_object(&window).await? {
                    return Ok(WindowFinding::Undecided);
                }
                self.absent.position
            }
            _ => return Ok(WindowFinding::Undecided),
        };
        *guard = None;
        let directory = ProbeResult::Directory(None);
        let added = (self.sync).add_entry(self.mounted, self.absent, seen, &directory);
        added.await.map(|_| WindowFinding::Synced)
    }

    /// Returns whether the store certainly has no object with the name of the missing component.
    async fn lacks_object(&self, window: &KeyWindow) -> Result<bool> {
        let Self { sync, mounted, .. } = *self;
        let key = mounted.file_key(self.missing)?;
        if let Some(has_key) = window.has_key(&key) {
            return Ok(!has_key);
        }
        match mounted.ufs.head(&key).await {
            Err(error) if error.is_transient() => {
                Err(sync.mounts.ufs_failed(mounted, self.missing, error))
            }
            found => Ok(matches!(found, Ok(None))),
        }
    }
}
