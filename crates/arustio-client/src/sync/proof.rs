//! Proves that a path is free, so that a new file can be written to it (L3).
//!
//! A store rejects the creation of a key that already exists, so a write does not need to check its
//! own key. But no store rejects an object `a` when there are objects under `a/`. That prefix is
//! known to be empty if a sync has covered the name within `sync.interval`, or if an ancestor
//! was found missing, as is the case throughout a tree that this client creates. Otherwise one
//! `LIST` request for a single key checks it, so writing one file never requires listing ten
//! million entries. Objects that others put under the prefix after the check hide the file, but its
//! data is kept (U3).
//!
//! A write that may replace a file must not fail because of an object that the namespace lacks, so it
//! also sends a `HEAD` for its own key. An S3 endpoint gets runs of unrelated requests, so its `LIST`
//! also returns the keys that follow (ADR 0117). Unknown parent directories share one `LIST`, in
//! [`free_parents`](super::free_parents).

use arustio_types::meta::QueryResponse;
use arustio_types::meta::command::{CreateMode, Proof};
use arustio_types::meta::query::Absent;
use arustio_types::meta::status::is_within;
use arustio_types::meta::sync::{LookupKind, SyncLookup, SyncTarget};
use arustio_types::{FsPath, MountId};
use tokio::time::Instant;

use super::free_parents::{WindowCheck, WindowFinding};
use super::new_paths::CheckStart;
use super::probe::probe_prefix;
use super::scan_credit::ScanCredit;
use super::tree::is_not_found;
use super::{EntryCheck, HeaderCheck, SyncOutcome, UfsSync};
use crate::error::Result;
use crate::mounts::OpenedMount;

impl UfsSync {
    /// Returns proofs (evidence from a sync) that the store has nothing at `path`, so that a file
    /// can be created there. Also returns its mount. With `None`, the command that creates the file
    /// requests a sync itself. `parents` is whether that command creates missing directories.
    pub(crate) async fn prove_free(
        &self,
        path: &FsPath,
        mode: CreateMode,
        parents: bool,
    ) -> Result<Option<(MountId, Vec<Proof>)>> {
        // The command itself detects whether the namespace has gained the entry since.
        if mode == CreateMode::Exclusive
            && let Some(absent) = self.new_paths.take_missing(path)
            && self.is_known_free(path, &absent).await == Some(true)
        {
            let path = path.clone();
            let seen = absent.position;
            return Ok(absent.mount.zip(Some(vec![Proof { path, seen }])));
        }
        let absent = match self.find_free(path, mode, parents).await {
            Ok(Some(absent)) => absent,
            Err(error) if !is_not_found(&error) => return Err(error),
            // `NotFound` means that the parent directory was removed concurrently.
            _ => return Ok(None),
        };
        let missing = absent.dir.join(&absent.name)?;
        // Other clients may create the parent directories concurrently, so prove every missing
        // component.
        let paths = path.ancestors().into_iter().chain([path.clone()]);
        let proof = |path| Proof {
            path,
            seen: absent.position,
        };
        let paths = paths.filter(|path| path.starts_with(&missing));
        Ok(absent
            .mount
            .map(|mount| (mount, paths.map(proof).collect())))
    }

    /// Returns whether recent syncs show that the store has nothing at `path`. `absent` is the
    /// namespace's response that the path does not exist. Returns `None` if that response is no
    /// longer usable, for example because its mount was removed.
    async fn is_known_free(&self, path: &FsPath, absent: &Absent) -> Option<bool> {
        let mounted = self.mounts.mounted(absent.mount?).await.ok()?;
        self.new_paths.record_created_in(mounted.id(), &absent.dir);
        Some(self.free_since(mounted.id(), path, absent).is_some())
    }

    /// Returns when a sync showed that the store has nothing at `missing`, if that is recent enough.
    fn free_since(&self, mount: MountId, missing: &FsPath, absent: &Absent) -> Option<CheckStart> {
        let max_age = super::max_age_of_absence(absent);
        let age = absent.age.filter(|_| is_within(absent.age, max_age));
        let synced_at = age.and_then(|age| Instant::now().checked_sub(age));
        let seen = absent.position;
        let synced = synced_at.map(|at| CheckStart { at, seen });
        synced.or_else(|| self.new_paths.free_since(mount, missing, max_age))
    }

    /// Syncs the missing components of `path` until it finds one that the store lacks too, and returns
    /// the namespace's response for that. Returns `None` if there is none.
    async fn find_free(
        &self,
        path: &FsPath,
        mode: CreateMode,
        parents: bool,
    ) -> Result<Option<Absent>> {
        let started = Instant::now();
        let mut synced_depth = None;
        let mut listings = 0;
        loop {
            // Leave it to the command to report any problem with the path.
            let Ok(QueryResponse::Absent(absent)) = self.metadata.query_stat(path).await else {
                return Ok(None);
            };
            let Some(mount) = absent.mount else {
                return Ok(None);
            };
            let mounted = self.mounts.mounted_for_write(mount).await?;
            mounted.check_key_len(path)?;
            let missing = absent.dir.join(&absent.name)?;
            // A window is valid for an interval, and can add a directory that only a sync removes.
            let max_age = absent.interval.max_age().filter(|age| !age.is_zero());
            let max_age = max_age.filter(|_| parents && mounted.ufs.capabilities().lists_trees);
            let window_check = max_age.map(|max_age| WindowCheck {
                sync: self,
                mounted: &mounted,
                path,
                missing: &missing,
                absent: &absent,
                max_age,
            });
            let mut guard = None;
            if self.free_since(mount, &missing, &absent).is_none() {
                // Many files of a new tree arrive here concurrently, and one check serves them all.
                let shared = window_check.as_ref().map(WindowCheck::shared_path);
                let shared = shared.transpose()?.unwrap_or_else(|| missing.clone());
                guard = Some(self.new_paths.path_lock(&shared).lock().await);
            }
            if let Some(since) = self.free_since(mount, &missing, &absent) {
                if synced_depth.is_none() {
                    self.missing_name_credit.earn(ScanCredit::FOR_AVOIDED_CHECK);
                } else if missing != *path {
                    self.new_paths.record_empty(mount, &missing, since);
                }
                drop(guard);
                if mode == CreateMode::Overwrite {
                    if self.has_new_object(&mounted, path, &absent).await? {
                        return Ok(None);
                    }
                    self.new_paths.record_empty(mount, path, since);
                }
                return Ok(Some(absent));
            }
            if synced_depth.replace(missing.depth()) >= Some(missing.depth()) {
                return Ok(None);
            }
            let finding = match &window_check {
                Some(check) => Box::pin(check.run(&mut listings, &mut guard)).await?,
                None => WindowFinding::Undecided,
            };
            match finding {
                WindowFinding::Free(window) => {
                    let listed = CheckStart {
                        at: window.listed_at,
                        seen: window.seen,
                    };
                    if missing != *path {
                        (self.new_paths).record_empty(mount, &missing, listed);
                    }
                    drop(guard);
                    let may_exist = window.has_key(&mounted.file_key(path)?) != Some(false);
                    if may_exist || window.listed_at < started {
                        if mode == CreateMode::Exclusive {
                            return Ok(Some(absent));
                        }
                        if self.has_new_object(&mounted, path, &absent).await? {
                            return Ok(None);
                        }
                    }
                    self.new_paths.record_empty(mount, path, listed);
                    return Ok(Some(absent));
                }
                WindowFinding::Synced => continue,
                WindowFinding::Undecided => {}
            }
            if !self.is_s3_endpoint && mode == CreateMode::Exclusive && missing == *path {
                let is_free = self.is_prefix_free(&mounted, path, &absent).await?;
                return Ok(is_free.then_some(absent));
            }
            // This checks the key too. An object may have the name of a missing directory, and no
            // precondition would detect that.
            let outcome = self.sync_with_following_keys(&mounted, &absent).await?;
            if outcome == SyncOutcome::Unchanged {
                return Ok(Some(absent));
            }
        }
    }

    /// Returns whether the store has an object at `path`, and adds it to the namespace.
    async fn has_new_object(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        absent: &Absent,
    ) -> Result<bool> {
        let found = mounted.ufs.head(&mounted.file_key(path)?).await;
        let found = found.map_err(|error| self.mounts.ufs_failed(mounted, path, error))?;
        let Some(object) = found else {
            return Ok(false);
        };
        self.add_object(mounted, path, absent, absent.position, object)
            .await?;
        Ok(true)
    }

    /// Returns whether the store has no keys under `path`, whose parent is in the namespace.
    async fn is_prefix_free(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        absent: &Absent,
    ) -> Result<bool> {
        let prefix = mounted.directory_key(path)?;
        let max_age = super::max_age_of_absence(absent);
        let lookup = SyncLookup {
            unloaded_since: absent.unloaded_since,
            ..self.lookup(mounted, path, LookupKind::Missing, max_age)
        };
        let target = SyncTarget::entry(absent.dir_inode, &absent.name);
        let check = EntryCheck::new(max_age, HeaderCheck::Skip);
        let Some(lock) = self
            .lock_or_list_neighbors(mounted, target, &lookup, check, 1)
            .await?
        else {
            // The command fails if that sync has added an entry.
            return Ok(true);
        };
        // Do not cache this: the key itself was not checked, and no precondition protects it if it
        // is later used as a directory.
        let (below, ()) =
            tokio::join!(probe_prefix(&*mounted.ufs, prefix.as_str()), lock.release());
        let below = below.map_err(|error| self.mounts.ufs_failed(mounted, path, error))?;
        Ok(below.is_none())
    }
}
