//! Implements [`FuseSupport`] for [`Client`].

use std::sync::atomic::Ordering;

use arustio_client_core::error::Result;
use arustio_client_core::telemetry::timing;
use arustio_meta_client::unexpected;
use arustio_types::meta::lock::{HeldLock, LockKey, LockMode, LockState};
use arustio_types::meta::{Consistency, FileStatus, Query, QueryResponse};
use arustio_types::{FileId, FsPath, MountId, Timestamp};
use arustio_ufs::UfsListOptions;
use async_trait::async_trait;
use futures::TryStreamExt as _;
use tracing::Instrument as _;

use super::{Client, ErrorContext as _};
use crate::control::MountControl as _;
use crate::control::fuse_support::{FailedPublishes, FuseSupport, LockGrant, WalkVisit};

#[async_trait]
impl FuseSupport for Client {
    async fn cluster_identity(&self) -> Result<String> {
        let identity = self
            .call(|it| async move { it.metadata.identity().await })
            .await?;
        Ok(format!(
            "{}/{}",
            identity.cluster,
            identity.incarnation.get()
        ))
    }

    fn pending_moves(&self) -> usize {
        self.services.effects.moves.count()
    }

    async fn refresh_pending_moves(&self) -> Result<()> {
        self.call(|it| async move { it.effects.moves.update_moves().await.map(drop) })
            .await
    }

    async fn wait_for_moves(&self, directory: &FsPath) -> Result<()> {
        let moved = self.query(directory, |it, directory| async move {
            let _phase = timing::store();
            it.effects.moves.wait_for(&directory).await
        });
        let moved = moved.instrument(timing::operation("finish_renames", directory));
        moved.await.context("finish the renames into", directory)
    }

    async fn can_be_pruned(&self, mount: MountId, has_marker: bool) -> Result<bool> {
        let mounts = self.mounts().await?;
        let mount = mounts.iter().find(|entry| entry.id == mount);
        Ok(mount.is_some_and(|mount| !has_marker || mount.spec.has_real_directories()))
    }

    async fn directory_id(&self, path: &FsPath) -> Result<Option<FileId>> {
        self.query(path, |it, path| async move {
            it.sync.lookup.cached.directory_id(&path).await
        })
        .await
    }

    fn record_open(&self, file: &FileStatus) {
        self.services.sync.lookup.opens.record(file);
    }

    fn visit(&self, walker: u64) -> Option<WalkVisit> {
        self.services.namespace.lister.walks.visit(walker)
    }

    fn offline_directories(&self) -> u64 {
        let lookup = &self.services.sync.lookup;
        lookup.offline_directories.load(Ordering::SeqCst)
    }

    fn progress(&self, path: &FsPath) -> u64 {
        self.services.mounts.progress(path)
    }

    async fn lock(&self, key: LockKey, path: &FsPath, mode: LockMode) -> Result<Option<LockGrant>> {
        let span = timing::operation("lock", path);
        let path = path.clone();
        self.call(|it| async move { it.sessions.lock(key, path, mode).await })
            .instrument(span)
            .await
    }

    async fn unlock(&self, key: LockKey, keep: Option<LockMode>) -> Result<()> {
        self.call(|it| async move { it.sessions.unlock(key, keep).await })
            .instrument(timing::operation("unlock", &FsPath::root()))
            .await
    }

    async fn wait_for_lock(&self, key: LockKey, mode: LockMode) -> Result<()> {
        self.call(|it| async move { it.sessions.wait_for_lock(key, mode).await })
            .await
    }

    async fn test_lock(&self, key: LockKey) -> Result<LockState> {
        self.call(|it| async move { it.sessions.test_lock(key).await })
            .instrument(timing::operation("test_lock", &FsPath::root()))
            .await
    }

    async fn store_time(&self, file: &FileStatus) -> Result<Option<Timestamp>> {
        let Some(mount) = file.mount else {
            return Ok(None);
        };
        let path = file.path.clone();
        let list = self.call(|it| async move {
            let mounts = &it.mounts;
            let mounted = mounts.mounted_for_write(mount).await?;
            let prefix = format!("{}/", mounted.file_key(&path)?);
            let options = UfsListOptions {
                limit: Some(1),
                ..UfsListOptions::all(&prefix)
            };
            let page = mounted.ufs.list(options).try_next().await;
            let page = page.map_err(|error| mounts.ufs_failed(&mounted, &path, error))?;
            Ok(page.and_then(|page| page.store_time))
        });
        list.await
    }

    async fn locks(&self) -> Result<Vec<HeldLock>> {
        let list = self.call(|it| async move {
            let mut locks = Vec::new();
            let mut next = Some(Vec::new());
            while let Some(cursor) = next {
                let query = Query::Locks { cursor };
                let page = match it
                    .metadata
                    .checked_query(query, Consistency::Linearizable)
                    .await?
                {
                    QueryResponse::Locks(page) => page,
                    other => return Err(unexpected("listing locks", &other)),
                };
                locks.extend(page.locks);
                next = page.next;
            }
            Ok(locks)
        });
        list.await
    }

    fn report_failed_publishes(&self, failed: Option<FailedPublishes>) {
        self.services.reporter.set_failed_publishes(failed);
    }
}
