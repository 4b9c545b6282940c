//! Proves that a path is free, so that a new file can be written to it.
//!
//! A store rejects the creation of a key that already exists, so a write does not need to check its
//! own key. But no store rejects an object `a` when there are objects under `a/`. That prefix is
//! known to be empty if a sync has covered the name within `sync.interval`, or if an ancestor
//! was found missing, as is the case throughout a tree that this client creates. Otherwise
//! a probe checks it, so writing one file never requires listing ten
//! million entries. Objects that others put under the prefix after the check hide the file, but its
//! data is kept.
//!
//! A write that may replace a file must not fail because of an object that the namespace lacks, so it
//! always checks its own key. Each unknown parent directory is probed first.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{Result, is_not_found};
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::command::{CreateMode, Proof};
use arustio_types::meta::merge::{MAX_LOOKUP_COMPONENTS, MergedLookup};
use arustio_types::meta::query::Absent;
use arustio_types::meta::status::is_within;
use arustio_types::meta::sync::{SyncCompletion, SyncRequest, SyncTarget};
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{FsPath, MountId};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::entry::{Discovery, EntrySync, max_age_of_absence};
use super::merge::Merger;
use super::new_paths::{CheckStart, NewPaths};
use super::probe::{ProbeResult, link_target};
use super::walk::stale_tree::remove_stale_tree;

/// How long after its start a probe still counts as a part of the `mkdir` that follows it. That is
/// ample for one round trip to a store and one command.
const MAX_MKDIR_PROBE_AGE: Duration = Duration::from_secs(5);

/// Obtains the proofs of absence that a command needs to create an entry.
#[derive(Debug)]
pub(crate) struct AbsenceProver {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) new_paths: Arc<NewPaths>,
}

impl AbsenceProver {
    /// Syncs the entry `name` of `dir` with the store. If the store has nothing there, returns a
    /// proof of absence, which a command must include before the metadata service treats the path
    /// as free.
    ///
    /// Returns `None` if the entry exists. The namespace then has the entry, and a proof for a
    /// directory would wrongly claim that the directory is empty.
    pub(crate) fn prove_name<'a>(
        &'a self,
        dir: &'a FsPath,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<Proof>>> {
        Box::pin(async move {
            let (target_dir, synced) = self.merger.force_sync_name(dir, name).await?;
            if synced.needs_tree_removal {
                remove_stale_tree(&self.merger, &target_dir, name).await?;
            }
            let proof = || -> Result<Proof> {
                Ok(Proof {
                    path: dir.join(name)?,
                    seen: target_dir.seen,
                })
            };
            (synced.found == ProbeResult::Missing)
                .then(proof)
                .transpose()
        })
    }

    /// Returns proofs (evidence from a sync) that the store has nothing at `path`, so that a file
    /// can be created there. Also returns its mount. With `None`, the command that creates the file
    /// requests a sync itself. `queried` is the namespace's response for `path`, if the caller has one.
    pub(crate) async fn prove_free(
        &self,
        path: &FsPath,
        mode: CreateMode,
        queried: Option<Absent>,
    ) -> Result<Option<(MountId, Vec<Proof>)>> {
        let absent = match self.find_free(path, mode, queried).await {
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

    /// Proves like [`prove_free`](Self::prove_free), without a request, if this client has just looked
    /// up `path` and found nothing. The namespace may have gained the entry since, which only the
    /// command of an exclusive create detects.
    pub(crate) async fn prove_from_lookup(&self, path: &FsPath) -> Option<(MountId, Vec<Proof>)> {
        let absent = self.new_paths.take_missing(path)?;
        let mount = self.mounts.mounted(absent.mount?).await.ok()?.id();
        self.new_paths.record_created_in(mount, &absent.dir);
        self.free_since(mount, path, &absent)?;
        let proof = Proof {
            path: path.clone(),
            seen: absent.position,
        };
        Some((mount, vec![proof]))
    }

    /// Returns a proof that the store has nothing at or under `path`, if this client has just looked
    /// it up with a probe.
    pub(crate) fn prove_from_probe(&self, path: &FsPath) -> Option<Proof> {
        let absent = self.new_paths.take_missing(path)?;
        self.was_just_empty(absent.mount?, path).then(|| Proof {
            path: path.clone(),
            seen: absent.position,
        })
    }

    /// Reports the new directory `dir` to the leader as listed, if a probe has just found nothing
    /// under its path. A failure is only logged, because it merely causes later store requests.
    pub(crate) async fn record_empty_listing(&self, dir: &FileStatus) {
        let was_empty = |mount| self.was_just_empty(mount, &dir.path);
        if !dir.mount.is_some_and(was_empty) {
            return;
        }
        self.new_paths.record_new_dir(dir);
        let request = SyncRequest::new(SyncTarget::directory(dir.inode), Some(Duration::ZERO));
        let locks = &self.entry_sync.neighbors.locks;
        match locks.acquire_lock(request, false, None).await {
            Ok(Some(lock)) => {
                let completion = SyncCompletion {
                    complete: true,
                    ..SyncCompletion::default()
                };
                lock.release_with(completion).await;
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "failed to record a new directory as listed"),
        }
    }

    fn was_just_empty(&self, mount: MountId, path: &FsPath) -> bool {
        self.new_paths
            .was_empty(mount, path.clone(), MAX_MKDIR_PROBE_AGE)
    }

    /// Returns when a sync showed that the store has nothing at `missing`, if that is recent enough.
    fn free_since(&self, mount: MountId, missing: &FsPath, absent: &Absent) -> Option<CheckStart> {
        let max_age = max_age_of_absence(absent);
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
        mut queried: Option<Absent>,
    ) -> Result<Option<Absent>> {
        let mut synced_depth = None;
        loop {
            let absent = match queried.take() {
                Some(absent) => absent,
                None => match self.metadata.query_stat(path).await {
                    Ok(QueryResponse::Absent(absent)) => absent,
                    // Leave it to the command to report any problem with the path.
                    Ok(_) | Err(_) => return Ok(None),
                },
            };
            let Some(mount) = absent.mount else {
                return Ok(None);
            };
            let mounted = self.mounts.mounted_for_write(mount).await?;
            mounted.check_key_len(path)?;
            let missing = absent.dir.join(&absent.name)?;
            let mut guard = None;
            if self.free_since(mount, &missing, &absent).is_none() {
                // Many files of a new tree arrive here concurrently, and one check serves them all.
                guard = Some(self.new_paths.path_lock(&missing).lock().await);
            }
            if let Some(since) = self.free_since(mount, &missing, &absent) {
                if synced_depth.is_some() && missing != *path {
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
            // This checks the key too. An object may have the name of a missing directory, and no
            // precondition would detect that.
            if let Discovery::Missing = self.entry_sync.sync_missing(&absent, false).await? {
                return Ok(Some(absent));
            }
        }
    }

    /// Returns whether the store has an object at `path`, and adds it to the namespace if one merge can.
    async fn has_new_object(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        absent: &Absent,
    ) -> Result<bool> {
        let failed = |error| self.mounts.ufs_failed(mounted, path, error);
        let found = mounted.ufs.head(&mounted.file_key(path)?).await;
        let Some(object) = found.map_err(failed)? else {
            return Ok(false);
        };
        if path.depth() <= absent.dir.depth() + MAX_LOOKUP_COMPONENTS {
            let target = link_target(&*mounted.ufs, &object).await.map_err(failed)?;
            let lookup = MergedLookup {
                path: path.clone(),
                ticket: None,
            };
            let file = ProbeResult::File(object, target);
            self.merger
                .merge_lookup(mounted.id(), absent, absent.position, lookup, &file)
                .await?;
        }
        Ok(true)
    }
}
