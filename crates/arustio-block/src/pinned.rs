//! The set of contents whose blocks an operator has pinned.
//!
//! Their blocks are called *protected* in this crate, because a *pinned* block is one that a reader
//! or a writer holds briefly.

use std::fmt;
use std::sync::Arc;

use arustio_types::ContentId;

/// An immutable set of content IDs whose blocks are protected from eviction. It takes 16 bytes per
/// ID, and is cheap to clone.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PinnedContents(Arc<Vec<ContentId>>);

impl PinnedContents {
    /// Creates a set from IDs in any order.
    pub fn new(mut contents: Vec<ContentId>) -> Self {
        contents.sort_unstable();
        contents.dedup();
        contents.shrink_to_fit();
        Self(Arc::new(contents))
    }

    /// Returns whether `content` is in the set.
    pub fn contains(&self, content: ContentId) -> bool {
        self.0.binary_search(&content).is_ok()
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
