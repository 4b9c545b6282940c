//! The metadata that a loader's client sees: its own node, and the mounts and URLs in its orders.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_meta_client::{ClusterIdentity, CommandReply, IssuedBlockToken, MetadataClient};
use arustio_proto::loader::LoaderContext;
use arustio_types::access::Permissions;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::store_access::{PresignedRead, StoreAccessMode};
use arustio_types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Command, Consistency, FileStatus, Query, QueryResponse, RequestContext};
use arustio_types::{ErrorKind, Identity, MountId, NodeId, Source, UfsKey};
use async_trait::async_trait;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// The number of mounts and of URLs that are retained, far more than there are running jobs.
const MAX_ORDERS: NonZeroUsize = NonZeroUsize::new(8192).unwrap();
/// How long a job waits for a heartbeat that includes a node, which its client may have seen first.
const VIEW_WAIT: Duration = Duration::from_secs(3);

/// A [`MetadataClient`] that sends no requests. Its locks are never held together.
#[derive(derive_more::Debug)]
#[debug("OrderedMetadata {{ .. }}")]
pub(super) struct OrderedMetadata {
    context: watch::Receiver<LoaderContext>,
    /// The node's address on its own host, where the advertised one may not be reachable.
    frames: String,
    /// The latest view of the cluster, and the view with only this node that was derived from it.
    own_view: Mutex<Option<[Arc<ClusterView>; 2]>>,
    mounts: Mutex<LruCache<MountId, MountEntry>>,
    urls: Mutex<LruCache<(MountId, UfsKey, Identity), String>>,
}

impl OrderedMetadata {
    pub(super) fn new(context: watch::Receiver<LoaderContext>, frames: String) -> Self {
        Self {
            context,
            frames,
            own_view: Mutex::default(),
            mounts: Mutex::new(LruCache::sparse(MAX_ORDERS)),
            urls: Mutex::new(LruCache::sparse(MAX_ORDERS)),
        }
    }

    /// Retains the contents of an order. Returns whether they change a known mount.
    pub(super) fn add_order(&self, mount: &MountEntry, file: &FileStatus, url: String) -> bool {
        if let Some(source) = file.source.clone() {
            self.urls
                .lock()
                .put((mount.id, source.key, source.version.identity), url);
        }
        let mut mounts = self.mounts.lock();
        mounts.get(&mount.id) != Some(mount) && mounts.put(mount.id, mount.clone()).is_some()
    }

    pub(super) async fn own_node(&self) -> Result<NodeInfo> {
        let mut node = self.find_node(None).await?;
        node.data.frames = Some(self.frames.clone());
        Ok(node)
    }

    pub(super) async fn node(&self, id: NodeId) -> Result<NodeInfo> {
        self.find_node(Some(id)).await
    }

    /// Returns the live node `id`, or with `None` the loader's own.
    async fn find_node(&self, id: Option<NodeId>) -> Result<NodeInfo> {
        let mut found = None;
        let mut context = self.context.clone();
        let find = |context: &LoaderContext| {
            let id = id.unwrap_or(context.node);
            found = context
                .view
                .nodes
                .iter()
                .find(|node| node.id == id)
                .cloned();
            found.is_some()
        };
        let _ = timeout(VIEW_WAIT, context.wait_for(find)).await;
        let message = "a block node is not in the cluster view; see: arustio admin node list";
        found.ok_or_else(|| FsError::new(ErrorKind::Unavailable, message))
    }
}

#[async_trait]
impl MetadataClient for OrderedMetadata {
    async fn identity(&self) -> Result<ClusterIdentity> {
        Ok(ClusterIdentity::default())
    }

    async fn propose(&self, _: &RequestContext, _: &Command) -> Result<CommandReply> {
        Err(outside_order())
    }

    async fn query(&self, query: Query, _: Consistency) -> Result<QueryResponse> {
        let Query::OpenMount { mount } = query else {
            return Err(outside_order());
        };
        let entry = self.mounts.lock().get(&mount).cloned();
        Ok(QueryResponse::OpenedMount {
            entry: entry.ok_or_else(outside_order)?,
            secrets: SecretOptions::default(),
            mode: StoreAccessMode::Reader,
        })
    }

    async fn acquire_sync_lock(&self, _: SyncRequest) -> Result<SyncLockResult> {
        Err(outside_order())
    }

    async fn release_sync_lock(&self, _: SyncTarget, _: u64, _: SyncCompletion) -> Result<()> {
        Err(outside_order())
    }

    async fn sign_read(&self, mount: MountId, source: Source) -> Result<PresignedRead> {
        let object = (mount, source.key, source.version.identity);
        let url = self.urls.lock().get(&object).cloned();
        Ok(PresignedRead {
            url: url.ok_or_else(outside_order)?,
            // Each read uses the URL of the latest order.
            valid_for: Duration::ZERO,
        })
    }

    /// Returns a view in which the loader's node owns every block.
    async fn cluster_view(&self) -> Result<Arc<ClusterView>> {
        let cluster = Arc::clone(&self.context.borrow().view);
        if let Some([source, view]) = &*self.own_view.lock()
            && Arc::ptr_eq(source, &cluster)
        {
            return Ok(Arc::clone(view));
        }
        let own = NodeInfo {
            weight: 1,
            draining: false,
            ..self.own_node().await?
        };
        let view = Arc::new(ClusterView {
            epoch: 0,
            nodes: vec![own],
        });
        *self.own_view.lock() = Some([cluster, Arc::clone(&view)]);
        Ok(view)
    }

    async fn block_token(&self) -> Result<IssuedBlockToken> {
        let token = self.context.borrow().token.clone();
        Ok(IssuedBlockToken {
            secret: token.token,
            permissions: Permissions::Admin,
            // The token is as old as the last heartbeat.
            lifetime: Duration::from_millis(token.lifetime_millis / 2),
        })
    }
}

/// Returns the error for a request that no order covers. The client sends one only to find an object
/// that has changed, which is left to the sender of the order.
fn outside_order() -> FsError {
    let message = "a file has changed in its store since it was listed; load it again";
    FsError::new(ErrorKind::Conflict, message)
}
