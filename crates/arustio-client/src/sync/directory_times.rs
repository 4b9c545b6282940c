//! Fetches the time of a directory that is known only as a common prefix of a listing.
//!
//! That takes one `LIST` for its first key, and the namespace stores the result for all clients. Only
//! a caller that returns the time to an application requests it.

use std::sync::Arc;

use arustio_client_core::error::Result;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::cached::CachedMetadata;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::meta::store_access::RefreshScope;
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{LogIndex, Timestamp};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::delegate::SyncDelegator;
use super::merge::{Merger, SyncDir};
use super::outage::{OutageDetector, StoreNeed};
use super::probe::probe_prefix;

/// The time that is recorded if the store lists no object, so that it is not requested again. The
/// state machine lowers it to the current time.
const NO_OBJECT_TIME: Timestamp = Timestamp::from_millis(i64::MAX);

/// Replaces the discovery time of a directory with the time of its first object.
#[derive(Debug)]
pub(crate) struct DirectoryTimes {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) cached: Arc<CachedMetadata>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) delegator: Arc<SyncDelegator>,
    pub(super) outages: Arc<OutageDetector>,
}

impl DirectoryTimes {
    /// Sets the time of `status` if it is unknown. After a failure it stays unknown, because the paths
    /// of cached files have to resolve during an outage.
    pub(crate) async fn resolve(&self, status: &mut FileStatus) {
        if !status.time_unknown {
            return;
        }
        let fetch = self.query_or_fetch(status);
        match self.cached.unless_offline(fetch, || Some(None)).await {
            Ok(Some(time)) => {
                status.modified = time;
                status.time_unknown = false;
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "cannot fetch the time of a directory"),
        }
    }

    /// Returns the time of `dir`, and fetches it unless another caller has done so.
    fn query_or_fetch<'a>(
        &'a self,
        dir: &'a FileStatus,
    ) -> BoxFuture<'a, Result<Option<Timestamp>>> {
        Box::pin(async move {
            let known = self.query(dir).await?;
            let Some(mount) = dir.mount.filter(|_| known.is_none()) else {
                return Ok(known);
            };
            let mounted = self.mounts.mounted(mount).await?;
            if mounted.is_reader() {
                let scope = RefreshScope::Headers;
                self.delegator.delegate(mount, &dir.path, scope).await?;
            } else {
                let fetch = || self.fetch(&mounted, dir).boxed();
                self.outages
                    .unless_outage(mount, &dir.path, StoreNeed::Listings, fetch)
                    .await?;
            }
            self.query(dir).await
        })
    }

    /// Returns the time that the namespace has for `dir`, if it is known.
    async fn query(&self, dir: &FileStatus) -> Result<Option<Timestamp>> {
        Ok(match self.metadata.query_stat(&dir.path).await? {
            QueryResponse::Status(it) if it.id == dir.id && !it.time_unknown => Some(it.modified),
            _ => None,
        })
    }

    /// Lists the first key of `dir`, and records its time in the namespace.
    async fn fetch(&self, mounted: &OpenedMount, dir: &FileStatus) -> Result<()> {
        let (Some(parent), Some(name)) = (dir.path.parent(), dir.path.name()) else {
            return Ok(());
        };
        let Some(inode) = self.merger.parent_inode(dir, &parent).await? else {
            return Ok(());
        };
        let prefix = mounted.directory_key(&dir.path)?;
        let found = probe_prefix(&*mounted.ufs, prefix.as_str()).await;
        let found = found.map_err(|error| self.mounts.ufs_failed(mounted, &dir.path, error))?;
        let entry = MergeEntry {
            name: name.to_owned(),
            kind: MergeKind::Directory {
                marker: None,
                marker_deleted: false,
                modified: Some(found.and_then(|it| it.modified).unwrap_or(NO_OBJECT_TIME)),
            },
        };
        // A merge without a key range changes no entry, so it needs no log index.
        let parent = SyncDir::new(parent, inode, mounted.id(), LogIndex::default());
        self.merger
            .merge(&parent, KeyRange::none(), vec![entry])
            .await?;
        Ok(())
    }
}
