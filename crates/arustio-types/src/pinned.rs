//! The set of contents whose blocks an operator has pinned.
//!
//! Their blocks are called *protected* in `arustio-block`, because a *pinned* block is one that a reader
//! or a writer holds briefly.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{BlockKey, BlockSelector, BlockSize, ContentId, NodeId, placement};

/// An immutable set of contents whose blocks are protected from eviction, each for one block size.
/// It takes 16 bytes per content, and is cheap to clone.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("PinnedContents({} IDs)", self.ids.len())]
pub struct PinnedContents {
    ids: Arc<Vec<ContentId>>,
    /// The set includes only the blocks of which this node is the primary owner.
    placement: Arc<NodePlacement>,
    /// If set, the set also includes the blocks of which this node was the primary owner here.
    previous: Option<Arc<NodePlacement>>,
}

/// The inputs from which a node determines the blocks of which it is the primary owner.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodePlacement {
    /// The ID of this node.
    pub node: NodeId,
    /// The weight of each node that receives new blocks.
    pub weights: BTreeMap<NodeId, u32>,
}

impl NodePlacement {
    /// Returns whether no other node ranks higher for the block `key`. A node without a weight,
    /// such as a draining one, may have the only copy of a block, so it counts as the owner of all.
    fn is_primary_owner(&self, key: BlockKey) -> bool {
        let score = |(node, weight): (&NodeId, &u32)| {
            placement::score(node.get(), f64::from(*weight), &key)
        };
        let own = self.weights.get_key_value(&self.node).map(score);
        own.is_none_or(|own| self.weights.iter().all(|other| score(other) <= own))
    }
}

impl PinnedContents {
    /// Returns the ID that stands for the blocks of `content` with the block size `size`.
    ///
    /// A content can be cached once for each block size, but a pin reserves space for one copy.
    pub fn id_of(content: ContentId, size: BlockSize) -> ContentId {
        // The multiplier spreads the sizes, so that similar content IDs do not collide.
        ContentId::new(content.get() ^ (u128::from(size.log2()) * 0x9e37_79b9_7f4a_7c15))
    }

    /// Creates a set from results of [`id_of`](Self::id_of), in any order.
    pub fn new(mut contents: Vec<ContentId>) -> Self {
        contents.sort_unstable();
        contents.dedup();
        contents.shrink_to_fit();
        Self {
            ids: Arc::new(contents),
            placement: Arc::default(),
            previous: None,
        }
    }

    /// Returns the subset of the blocks of which the node in `placement` is the primary owner.
    pub fn primary_copies(&self, placement: &Arc<NodePlacement>) -> Self {
        Self {
            ids: Arc::clone(&self.ids),
            placement: Arc::clone(placement),
            previous: None,
        }
    }

    /// Adds the blocks that the node owned in `previous`, which may not have moved yet.
    #[must_use]
    pub fn and_previous_copies(mut self, previous: NodePlacement) -> Self {
        let was_owner = previous.weights.contains_key(&previous.node);
        self.previous = was_owner.then(|| Arc::new(previous));
        self
    }

    /// Returns whether the set includes the block `key`.
    pub fn contains(&self, key: BlockKey) -> bool {
        let id = Self::id_of(key.content, key.size);
        let mut placements = std::iter::once(&self.placement).chain(&self.previous);
        self.ids.binary_search(&id).is_ok() && placements.any(|it| it.is_primary_owner(key))
    }

    /// Returns whether `selector` can select a block of the set, whether or not it is cached.
    pub fn overlaps(&self, selector: BlockSelector) -> bool {
        match selector {
            BlockSelector::Block(key) => self.contains(key),
            BlockSelector::Content(content) => (BlockSize::MIN.log2()..=BlockSize::MAX.log2())
                .filter_map(BlockSize::from_log2)
                .any(|size| self.ids.binary_search(&Self::id_of(content, size)).is_ok()),
            // The mount is in the highest bits of an ID, which `id_of` leaves unchanged.
            BlockSelector::Mount(mount) => self
                .ids
                .binary_search_by_key(&mount, |id| id.mount())
                .is_ok(),
        }
    }

    /// Returns the IDs in ascending order.
    pub fn as_slice(&self) -> &[ContentId] {
        &self.ids
    }
}
