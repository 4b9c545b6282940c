//! Queries the block nodes for how much of a file each one has cached.

use arustio_client_core::error::{FsError, Result};
use arustio_types::ErrorKind;
use arustio_types::cluster::NodeInfo;
use arustio_types::meta::FileStatus;
use futures::future::join_all;

use super::{BlockCache, usage};
use crate::location::{FileLocation, NodeShare};

impl BlockCache {
    /// Returns the nodes that own and cache the blocks of a file. Fails for a directory.
    pub async fn location(&self, status: FileStatus) -> Result<FileLocation> {
        let Some(content) = status.content_id() else {
            let message = "it is a directory; specify a file";
            return Err(FsError::on(ErrorKind::IsADirectory, &status.path, message));
        };
        let view = self.view().await?;
        let may_read = self.may_read(content.mount()).await;
        let extents: Vec<_> = usage::extent(&status)
            .filter(|_| may_read)
            .into_iter()
            .collect();
        let timeout = self.config.node_timeout;
        let share = |node: &NodeInfo| {
            let node = node.clone();
            let extents = &extents;
            async move {
                let result = self.nodes.cached_bytes(&node, extents, None, timeout).await;
                let cached = result.ok().and_then(|counts| counts.first().copied());
                NodeShare {
                    node,
                    owned_blocks: 0,
                    cached_bytes: cached,
                }
            }
        };
        let mut location = FileLocation {
            nodes: join_all(view.nodes.iter().map(share)).await,
            status,
            view,
            content,
        };
        location.count_owned_blocks();
        Ok(location)
    }
}
