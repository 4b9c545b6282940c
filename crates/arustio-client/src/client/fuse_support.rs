//! Implements [`FuseSupport`] for [`Client`].

use arustio_types::meta::FileStatus;
use arustio_types::{ContentId, FsPath, MountId, UfsKey};
use async_trait::async_trait;

use super::Client;
use crate::error::Result;
use crate::fs::MountControl as _;
use crate::fs::fuse_support::{FailedPublishes, FuseSupport};

#[async_trait]
impl FuseSupport for Client {
    fn pending_moves(&self) -> usize {
        self.services.effects.moves.count()
    }

    async fn wait_for_moves(&self, directory: &FsPath) -> Result<()> {
        let moved = self.query(directory, |it, directory| async move {
            it.effects.wait_for_moves(&directory).await
        });
        moved
            .await
            .map_err(|error| error.at(directory).during("finish the renames into"))
    }

    async fn is_written_directly(&self, file: &FileStatus) -> Result<bool> {
        let mounts = self.mounts().await?;
        let mount = mounts.iter().find(|mount| Some(mount.id) == file.mount);
        let Some((mount, source)) = mount.zip(file.source.as_ref()) else {
            return Ok(false);
        };
        let identity = self.call(|it| async move { it.metadata.identity().await });
        // A writer chooses a random content id. A sync derives it from the object that it has found.
        let derived = ContentId::derived(
            identity.await?.incarnation,
            mount.id,
            mount.generation,
            &UfsKey::new(file.path.relative_to(&mount.spec.path).unwrap_or_default()),
            &source.version.identity,
            file.size,
        );
        Ok(file.content_id() == Some(derived))
    }

    async fn can_be_pruned(&self, mount: MountId, has_marker: bool) -> Result<bool> {
        let mounts = self.mounts().await?;
        let mount = mounts.iter().find(|entry| entry.id == mount);
        Ok(mount.is_some_and(|mount| !has_marker || mount.spec.has_real_directories()))
    }

    fn report_failed_publishes(&self, failed: Option<FailedPublishes>) {
        self.services.reporter.set_failed_publishes(failed);
    }
}
