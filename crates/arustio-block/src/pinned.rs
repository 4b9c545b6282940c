//! The set of contents whose blocks an operator has pinned.
//!
//! Their blocks are called *protected* in this crate, because a *pinned* block is one that a reader
//! or a writer holds briefly.

use std::fmt;
use std::sync::Arc;

use arustio_types::{BlockKey, BlockSize, ContentId};

/// An immutable set of contents whose blocks are protected from eviction, each for one block size.
/// It takes 16 bytes per content, and is cheap to clone.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PinnedContents(Arc<Vec<ContentId>>);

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
        Self(Arc::new(contents))
    }

    /// Returns whether the set includes the block `key`.
    pub fn contains(&self, key: BlockKey) -> bool {
        let id = Self::id_of(key.content, key.size);
        self.0.binary_search(&id).is_ok()
    }

    /// Returns the IDs in ascending order.
    pub fn as_slice(&self) -> &[ContentId] {
        &self.0
    }
}

impl fmt::Debug for PinnedContents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PinnedContents({} IDs)", self.0.len())
    }
}

/// Returns how many bytes of a tier can be protected. Pins are admitted only up to a lower share,
/// but a node receives more pinned blocks when another one fails, and must still cache other data.
pub(crate) fn max_protected_bytes(capacity: u64) -> u64 {
    capacity - capacity / 10
}
