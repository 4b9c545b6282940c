//! Implements [`FuseSupport`] for [`Client`].

use arustio_types::{FsPath, MountId};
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

    async fn can_be_pruned(&self, mount: MountId, has_marker: bool) -> Result<bool> {
        let mounts = self.mounts().await?;
        let mount = mounts.iter().find(|entry| entry.id == mount);
        Ok(mount.is_some_and(|mount| !has_marker || mount.spec.has_real_directories()))
    }

    fn report_failed_publishes(&self, failed: Option<FailedPublishes>) {
        self.services.reporter.set_failed_publishes(failed);
    }
}
