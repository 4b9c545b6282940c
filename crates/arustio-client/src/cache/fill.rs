//! Sending blocks to nodes in the background.
//!
//! Bounded by bytes, and never in anybody's way: a block that does not fit is dropped
//! and counted. A reader is as fast as it would be without a cache (R4), a writer's
//! object is in the store whatever becomes of its blocks.
//!
//! A reader that has a lease sends its bytes the same way. Others may wait for them
//! ([`FillDemand`]): then it waits for room itself, and what cannot be sent even so ends the
//! lease, so that they wait no longer.
//!
//! Nodes are also told which blocks nobody will read again ([`Filler::retire`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::cluster::NodeInfo;
use arustio_types::{Checksum, EvictionHint, NodeId};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::fill_demand::FillDemand;
use super::selection::NodeSelector;
use crate::block::{
    BlockClient, BlockExtent, BlockLease, BlockSelector, BlockStored, LeaseWord, NodeError,
    NodeWrite,
};
use crate::budget::Budget;
use crate::config::ReadConfig;
use crate::metadata::MetadataClient;
use crate::tasks::ClientTasks;

/// Blocks that wait to be told of at most; a node refuses to look at more of them at once.
const MOST_RETIRED: u64 = 1_000_000;
/// How long one block may take at least; more than a read, since nobody waits.
const FILL_DEADLINE: Duration = Duration::from_secs(10);

/// A lease of this client, at the node that gave it.
#[derive(Debug)]
pub(crate) struct Lease {
    filler: Filler,
    node: NodeInfo,
    pub(crate) id: u64,
    /// How long it lasts without a byte or a renewal.
    pub(crate) lasts: Duration,
    /// The node has ended it, or was told to.
    over: AtomicBool,
}

impl Lease {
    /// Sends bytes under it when there is room for them. False: they were dropped, and the lease
    /// is over, since nobody will bring them.
    pub(crate) async fn fill(self: &Arc<Self>, write: NodeWrite, crowd: &Arc<FillDemand>) -> bool {
        if self.over.load(Ordering::Relaxed) {
            return false;
        }
        let (room, patience) = (&self.filler.room, crowd.patience(self.lasts));
        let Some(permit) = room.take_within(write.len(), patience).await else {
            self.say(LeaseWord::GiveUp);
            return false;
        };
        let (lease, crowd) = (Arc::clone(self), Arc::clone(crowd));
        self.filler.tasks.lingering(async move {
            lease.bring(write, &crowd).await;
            drop(permit);
        });
        true
    }

    /// Says something about it in the background; if that ends it, at most once.
    pub(crate) fn say(self: &Arc<Self>, word: LeaseWord) {
        let over = if word == LeaseWord::Renew {
            self.over.load(Ordering::Relaxed)
        } else {
            self.end()
        };
        // Without a runtime nobody can be told: the node finds out by itself.
        if over || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let lease = Arc::clone(self);
        self.filler.tasks.lingering(async move {
            let Filler {
                blocks, deadline, ..
            } = &lease.filler;
            match blocks.lease(&lease.node, lease.id, word, *deadline).await {
                Ok(true) => {}
                Ok(false) => drop(lease.end()),
                Err(error) => tracing::debug!(%error, "a lease ends by itself"),
            }
        });
    }

    /// Whether it was over before.
    fn end(&self) -> bool {
        self.over.swap(true, Ordering::Relaxed)
    }

    async fn bring(self: &Arc<Self>, write: NodeWrite, crowd: &FillDemand) {
        let (filler, node) = (&self.filler, &self.node);
        let copy = (filler.replicas > 1).then(|| write.clone());
        let filled = filler.blocks.fill(node, self.id, write, filler.deadline);
        let filled = filled.await;
        if let Ok(filled) = &filled {
            crowd.heard(filled.awaited);
        }
        match filler.answered(node, filled.map(|filled| filled.stored)) {
            Some(BlockStored::Stored | BlockStored::AlreadyPresent) => {}
            // The node has ended it.
            Some(BlockStored::Rejected(_) | BlockStored::Late) => drop(self.end()),
            None => self.say(LeaseWord::GiveUp),
        }
        if let Some(copy) = copy {
            filler.give_all(copy, Some(node.id)).await;
        }
    }
}

/// Blocks that nobody is expected to read again, and of which nodes were not told yet.
#[derive(Debug, Default)]
struct Retired {
    waiting: Vec<BlockExtent>,
    blocks: u64,
    /// A task tells of them.
    telling: bool,
}

/// Sends blocks, at most so many bytes at once.
#[derive(Debug, Clone)]
pub(crate) struct Filler {
    metadata: Arc<dyn MetadataClient>,
    blocks: Arc<dyn BlockClient>,
    owners: Arc<NodeSelector>,
    /// For bytes on their way.
    room: Budget,
    retired: Arc<Mutex<Retired>>,
    tasks: ClientTasks,
    replicas: usize,
    deadline: Duration,
    enabled: bool,
}

impl Filler {
    pub(crate) fn new(
        metadata: Arc<dyn MetadataClient>,
        blocks: Arc<dyn BlockClient>,
        owners: Arc<NodeSelector>,
        tasks: ClientTasks,
        read: &ReadConfig,
    ) -> Self {
        Self {
            metadata,
            blocks,
            owners,
            room: Budget::new(read.fill_buffer.get()),
            retired: Arc::default(),
            tasks,
            replicas: read.replicas,
            deadline: FILL_DEADLINE.max(read.node_timeout),
            enabled: read.cache,
        }
    }

    /// Whether blocks are sent at all.
    pub(crate) fn enabled(&self) -> bool {
        self.enabled
    }

    /// Offers bytes of a block. `None`: dropped. Otherwise the answer says later whether
    /// a node took them.
    pub(crate) fn offer(&self, write: NodeWrite) -> Option<oneshot::Receiver<bool>> {
        if !self.enabled || write.is_empty() {
            return None;
        }
        let permit = self.room.take(write.len())?;
        let (answer, answered) = oneshot::channel();
        let filler = self.clone();
        self.tasks.lingering(async move {
            let taken = filler.give_all(write, None).await;
            drop(permit);
            // The reader or writer may have gone on.
            let _ = answer.send(taken);
        });
        Some(answered)
    }

    /// Takes a lease that a node has given.
    pub(crate) fn lease(&self, node: &NodeInfo, given: &BlockLease) -> Arc<Lease> {
        Arc::new(Lease {
            filler: self.clone(),
            node: node.clone(),
            id: given.lease,
            lasts: given.lasts,
            over: AtomicBool::new(false),
        })
    }

    /// Makes every node forget; the number of nodes that could not be asked.
    pub(crate) async fn remove(&self, selector: BlockSelector, deadline: Duration) -> u64 {
        let Ok(view) = self.metadata.cluster_view().await else {
            return 0;
        };
        let mut unreachable = 0;
        for node in &view.nodes {
            if let Err(error) = self.blocks.remove(node, selector, deadline).await {
                tracing::debug!(%error, "blocks stay until they are evicted");
                unreachable += 1;
            }
        }
        unreachable
    }

    /// Makes every node forget, in the background, once there are answers to what was offered
    /// before.
    pub(crate) fn forget(
        &self,
        selector: BlockSelector,
        before: impl IntoIterator<Item = oneshot::Receiver<bool>>,
    ) {
        if !self.enabled {
            return;
        }
        let (filler, before) = (self.clone(), join_all(before));
        self.tasks.lingering(async move {
            before.await;
            filler.remove(selector, filler.deadline).await;
        });
    }

    /// Tells nodes in the background that the file of these blocks was removed or replaced. It is
    /// advice: where it cannot be told, or there is too much of it, blocks go in their turn.
    pub(crate) fn retire(&self, files: impl IntoIterator<Item = BlockExtent>) {
        if !self.enabled {
            return;
        }
        let mut retired = self.retired.lock();
        for file in files {
            if file.blocks > 0 && retired.blocks.saturating_add(file.blocks) <= MOST_RETIRED {
                retired.blocks += file.blocks;
                retired.waiting.push(file);
            }
        }
        if retired.waiting.is_empty() || std::mem::replace(&mut retired.telling, true) {
            return;
        }
        drop(retired);
        let filler = self.clone();
        self.tasks
            .lingering(async move { while filler.tell_retired().await {} });
    }

    /// What has gathered meanwhile is told together. False: nothing has.
    async fn tell_retired(&self) -> bool {
        let files = {
            let mut retired = self.retired.lock();
            retired.blocks = 0;
            retired.telling = !retired.waiting.is_empty();
            std::mem::take(&mut retired.waiting)
        };
        if files.is_empty() {
            return false;
        }
        if let Ok(view) = self.metadata.cluster_view().await {
            let unwanted = Some(EvictionHint::Unwanted);
            let told = view
                .nodes
                .iter()
                .map(|node| self.blocks.cached(node, &files, unwanted, self.deadline));
            for error in join_all(told).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "blocks that nobody will read go in their turn");
            }
        }
        true
    }

    /// Gives bytes to all nodes that own their block but one. True: some node took them.
    async fn give_all(&self, write: NodeWrite, but: Option<NodeId>) -> bool {
        let Ok(view) = self.metadata.cluster_view().await else {
            return false;
        };
        let owners = self
            .owners
            .takers(&view, &write.key, self.replicas, Instant::now());
        let others = owners.into_iter().filter(|node| Some(node.id) != but);
        let sent = others.map(|node| self.give(node, write.clone()));
        join_all(sent).await.contains(&true)
    }

    async fn give(&self, node: &NodeInfo, write: NodeWrite) -> bool {
        let stored = self.blocks.write(node, write, self.deadline).await;
        let stored = self.answered(node, stored);
        stored.is_some_and(|stored| !matches!(stored, BlockStored::Rejected(_)))
    }

    /// What a node did, if it did answer.
    fn answered(
        &self,
        node: &NodeInfo,
        stored: Result<BlockStored, NodeError>,
    ) -> Option<BlockStored> {
        match stored {
            Ok(stored) => {
                self.owners.succeeded(node.id);
                Some(stored)
            }
            Err(error) => {
                tracing::debug!(%error, "a block was not cached");
                self.owners.failed(node.id, Instant::now());
                None
            }
        }
    }
}

/// The checksum of pieces, in order.
pub(crate) fn checksum(pieces: &[Bytes]) -> Checksum {
    let crc = pieces
        .iter()
        .fold(0, |crc, piece| crc32c::crc32c_append(crc, piece));
    Checksum(crc)
}
