//! The eviction policy.
//!
//! [`EvictionPolicy`] only does bookkeeping. It takes no locks, does no I/O, and decides *what* to evict
//! but never *when*. It does not store keys. Instead it uses [`Slot`]s, small integers by which the
//! owner indexes its entries ([`crate::eviction_map`]), and [`KeyFingerprint`]s, by which it
//! recognizes a recently evicted key. Each key is thus stored in memory only once.

mod ghosts;
mod history;
mod list;
mod policy;

pub use policy::EvictionPolicy;

/// A handle to an entry in the eviction policy. `insert` returns it, and it stays valid until the
/// entry is removed or evicted. Free slots are reused before new ones are allocated, so the cache
/// can store its entries in a vector indexed by slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Slot(u32);

impl Slot {
    /// Returns the slot whose [`index`](Self::index) is `index`.
    pub(crate) fn at(index: usize) -> Self {
        Self(index as u32)
    }

    /// Returns the slot as an index into the owner's vector of entries.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// 32 bits of a key's hash, used to recognize recently evicted keys. A collision makes the policy
/// confuse two keys, which costs at most a cache hit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct KeyFingerprint(pub u32);

/// Appends `item`. A full vector grows by one eighth instead of doubling, which limits unused
/// capacity and keeps the memory overhead per cached block nearly constant.
pub(crate) fn push_with_small_growth<T>(items: &mut Vec<T>, item: T) {
    if items.len() == items.capacity() {
        items.reserve_exact((items.len() / 8).max(16));
    }
    items.push(item);
}

#[cfg(test)]
mod tests;
