//! Names that are free, for writes (L3).
//!
//! A store refuses an object whose key it has already, so that a write needs no look at its own key. What no
//! store refuses is an object `a` beside others below `a/`. That nothing lies there is known where the
//! directory was listed within `sync.interval`, or where something above it was found missing, as everything
//! in a tree that this client makes. Elsewhere one `LIST` of a single name tells it: nobody lists ten million
//! names to write one file. What others put there after the look hides the file, which keeps its bytes (U3).

use arustio_types::FsPath;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::command::Proof;
use arustio_types::meta::query::Absent;

use super::UfsSync;
use super::probe::first_below;
use crate::error::Result;

impl UfsSync {
    /// Proves that a file can be made at a path. Without a proof the command asks for a look of its own.
    pub(crate) async fn prove_free(&self, path: &FsPath) -> Result<Vec<Proof>> {
        // Whether the namespace has got the name since, the command sees for itself.
        if let Some(absent) = self.freshness.take_missing(path)
            && self.is_known_free(path, &absent).await == Some(true)
        {
            let (path, seen) = (path.clone(), absent.position);
            return Ok(vec![Proof { path, seen }]);
        }
        // What is wrong with the path the command says.
        let Ok(QueryResponse::Absent(absent)) = self.metadata.ask_stat(path).await else {
            return Ok(Vec::new());
        };
        let missing = absent.dir.join(&absent.name)?;
        if !self.is_free(path, &missing, &absent).await? {
            return Ok(Vec::new());
        }
        // Others may make the directories on the way meanwhile: what lies below them is missing, too.
        let below = path.ancestors().into_iter().chain([path.clone()]);
        let proof = |path| Proof {
            path,
            seen: absent.position,
        };
        let below = below.filter(|path| path.starts_with(&missing));
        Ok(below.map(proof).collect())
    }

    /// `None` where the answer is of no use any more, as when its mount has gone.
    async fn is_known_free(&self, path: &FsPath, absent: &Absent) -> Option<bool> {
        let mounted = self.mounts.mounted(absent.mount?).await.ok()?;
        let key = mounted.file_key(path).ok()?;
        let max_age = self.may_be_missing_for(absent, path).await.ok()?;
        self.freshness.note_made(mounted.id(), key.as_str());
        Some(self.freshness.is_free(mounted.id(), key.as_str(), max_age))
    }

    async fn is_free(&self, path: &FsPath, missing: &FsPath, absent: &Absent) -> Result<bool> {
        let Some(mount) = absent.mount else {
            return Ok(false);
        };
        let mounted = self.mounts.mounted(mount).await?;
        mounted.check_key_len(path)?;
        let (key, prefix) = (mounted.file_key(missing)?, mounted.directory_key(missing)?);
        let max_age = self.may_be_missing_for(absent, missing).await?;
        let is_known = || self.freshness.is_free(mount, key.as_str(), max_age);
        if is_known() {
            return Ok(true);
        }
        // Many files of a new tree come here at once, and one look is enough for all of them.
        let _turn = self.freshness.one_at_a_time(key.as_str()).lock().await;
        if is_known() {
            return Ok(true);
        }
        if missing != path {
            // The name of a directory may be that of an object, which no condition refuses.
            return Ok(self.prove_name(&absent.dir, &absent.name).await?.is_some());
        }
        let (dir, inode) = (&absent.dir, absent.dir_inode);
        let listed = self.look_at_all(&mounted, dir, inode, max_age).await?;
        if listed.is_some() {
            return Ok(is_known());
        }
        // Not remembered: the key itself was not looked at, and as that of a directory nothing guards it.
        let below = first_below(&*mounted.ufs, prefix.as_str()).await;
        let below = below.map_err(|error| self.mounts.ufs_failed(&mounted, path, error))?;
        Ok(below.is_none())
    }
}
