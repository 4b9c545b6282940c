//! Proves that a path is free, so that a new file can be written to it (L3).
//!
//! A store rejects the creation of a key that already exists, so a write does not need to check its
//! own key. But no store rejects an object `a` when there are objects under `a/`. That prefix is
//! known to be empty if a sync has covered the name within `sync.interval`, or if an ancestor
//! was found missing, as is the case throughout a tree that this client creates. Otherwise one
//! `LIST` request for a single key checks it, so writing one file never requires listing ten
//! million entries. Objects that others put under the prefix after the check hide the file, but its
//! data is kept (U3).

use arustio_types::FsPath;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::command::Proof;
use arustio_types::meta::query::Absent;
use arustio_types::meta::status::is_within;
use arustio_types::meta::sync::{LookupKind, SyncLookup, SyncTarget};

use super::probe::probe_prefix;
use super::tree::is_not_found;
use super::{EntryCheck, HeaderCheck, UfsSync};
use crate::error::Result;

impl UfsSync {
    /// Returns proofs (evidence from a sync) that the store has nothing at `path`, so that a file
    /// can be created there. If the result is empty, the command that creates the file requests a
    /// sync itself.
    pub(crate) async fn prove_free(&self, path: &FsPath) -> Result<Vec<Proof>> {
        // The command itself detects whether the namespace has gained the entry since.
        if let Some(absent) = self.new_paths.take_missing(path)
            && self.is_known_free(path, &absent).await == Some(true)
        {
            let path = path.clone();
            let seen = absent.position;
            return Ok(vec![Proof { path, seen }]);
        }
        // Leave it to the command to report any problem with the path.
        let Ok(QueryResponse::Absent(absent)) = self.metadata.query_stat(path).await else {
            return Ok(Vec::new());
        };
        let missing = absent.dir.join(&absent.name)?;
        match self.is_free(path, &missing, &absent).await {
            Ok(true) => {}
            Err(error) if !is_not_found(&error) => return Err(error),
            // `NotFound` means that the parent directory was removed concurrently.
            _ => return Ok(Vec::new()),
        }
        // Other clients may create the parent directories concurrently, so prove every missing
        // component.
        let paths = path.ancestors().into_iter().chain([path.clone()]);
        let proof = |path| Proof {
            path,
            seen: absent.position,
        };
        let paths = paths.filter(|path| path.starts_with(&missing));
        Ok(paths.map(proof).collect())
    }

    /// Returns whether recent syncs show that the store has nothing at `path`. `absent` is the
    /// namespace's response that the path does not exist. Returns `None` if that response is no
    /// longer usable, for example because its mount was removed.
    async fn is_known_free(&self, path: &FsPath, absent: &Absent) -> Option<bool> {
        let mounted = self.mounts.mounted(absent.mount?).await.ok()?;
        let max_age = super::max_age_of_absence(absent);
        self.new_paths.record_created_in(mounted.id(), &absent.dir);
        Some(is_within(absent.age, max_age) || self.new_paths.is_free(mounted.id(), path, max_age))
    }

    async fn is_free(&self, path: &FsPath, missing: &FsPath, absent: &Absent) -> Result<bool> {
        let Some(mount) = absent.mount else {
            return Ok(false);
        };
        let mounted = self.mounts.mounted_for_write(mount).await?;
        mounted.check_key_len(path)?;
        let prefix = mounted.directory_key(missing)?;
        let max_age = super::max_age_of_absence(absent);
        let is_known = || self.new_paths.is_free(mount, missing, max_age);
        if is_within(absent.age, max_age) || is_known() {
            return Ok(true);
        }
        // Many files of a new tree arrive here concurrently, and one check serves them all.
        let _guard = self.new_paths.path_lock(missing).lock().await;
        if is_known() {
            return Ok(true);
        }
        if missing != path {
            // An object may have the name of the missing directory, and no precondition would
            // detect that.
            return Ok(self.prove_name(&absent.dir, &absent.name).await?.is_some());
        }
        let lookup = SyncLookup {
            unloaded_since: absent.unloaded_since,
            ..self.lookup(&mounted, path, LookupKind::Missing, max_age)
        };
        let target = SyncTarget::entry(absent.dir_inode, &absent.name);
        let check = EntryCheck::new(max_age, HeaderCheck::Skip);
        let Some(lock) = self
            .lock_or_list_neighbors(&mounted, target, &lookup, check, 1)
            .await?
        else {
            // The command fails if that sync has added an entry.
            return Ok(true);
        };
        // Do not cache this: the key itself was not checked, and no precondition protects it if it
        // is later used as a directory.
        let (below, ()) =
            tokio::join!(probe_prefix(&*mounted.ufs, prefix.as_str()), lock.release());
        let below = below.map_err(|error| self.mounts.ufs_failed(&mounted, path, error))?;
        Ok(below.is_none())
    }
}
