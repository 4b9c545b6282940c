//! Top-k selection, for listing a directory in sorted order with bounded memory.
//!
//! File systems return directory entries unsorted, and a directory may have more entries than fit
//! in memory. A sorted listing therefore keeps only the smallest names that it has not returned
//! yet, and rereads the directory when it has consumed them.

/// Maximum number of entry names that a sorted listing buffers for a directory and all its
/// ancestors together.
const MAX_BUFFERED_NAMES: usize = 250_000;
/// The number of entry names that a sorted listing may always buffer per directory, even if the
/// directory's ancestors have used up the shared limit.
const MIN_NAMES_PER_DIRECTORY: usize = 1_000;

/// Collects the smallest items of a sequence, up to a fixed capacity.
#[derive(Debug)]
pub struct SmallestItems<T> {
    items: Vec<T>,
    capacity: usize,
    is_complete: bool,
}

impl<T: Ord> SmallestItems<T> {
    /// Creates a collector for the entry names of one directory in a recursive listing.
    /// `ancestor_names` is the number of names that are already buffered for the directory's
    /// ancestors. The capacity is half of what remains of `MAX_BUFFERED_NAMES`, but at least 1,000.
    pub fn for_nested_directory(ancestor_names: usize) -> Self {
        Self::with_capacity(
            (MAX_BUFFERED_NAMES.saturating_sub(ancestor_names) / 2).max(MIN_NAMES_PER_DIRECTORY),
        )
    }

    /// Creates a collector for the `capacity` smallest items. It temporarily buffers up to twice as
    /// many.
    pub fn with_capacity(capacity: usize) -> Self {
        Self {
            items: Vec::new(),
            capacity: capacity.max(1),
            is_complete: true,
        }
    }

    /// Adds `item`. It is discarded later if it is not among the smallest.
    pub fn push(&mut self, item: T) {
        self.items.push(item);
        if self.items.len() > 2 * self.capacity {
            self.items.select_nth_unstable(self.capacity);
            self.items.truncate(self.capacity);
            self.is_complete = false;
        }
    }

    /// Returns the smallest items in descending order, so that `pop` yields them in ascending
    /// order. The flag is `true` if no item was discarded.
    pub fn into_stack(mut self) -> (Vec<T>, bool) {
        self.items.sort_unstable_by(|one, other| other.cmp(one));
        let excess = self.items.len().saturating_sub(self.capacity);
        self.items.drain(..excess);
        (self.items, self.is_complete && excess == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_passes_yield_all_items_in_order_with_bounded_memory() {
        for (count, capacity) in [(0_usize, 3), (3, 3), (4, 3), (1_000, 7), (100_000, 1_000)] {
            let mut seen = Vec::new();
            let mut rounds = 0;
            loop {
                let last_seen = seen.last().copied();
                let mut smallest = SmallestItems::with_capacity(capacity);
                for number in 0..count {
                    let number = number * 7_919 % count;
                    if last_seen.is_none_or(|last_seen| number > last_seen) {
                        smallest.push(number);
                        assert!(smallest.items.len() <= 2 * capacity);
                    }
                }
                let (mut stack, is_complete) = smallest.into_stack();
                seen.extend(std::iter::from_fn(|| stack.pop()));
                rounds += 1;
                if is_complete {
                    break;
                }
            }
            assert!(
                seen.iter().copied().eq(0..count),
                "{count} items, capacity {capacity}"
            );
            assert_eq!(
                rounds,
                count.div_ceil(capacity).max(1),
                "{count} items, capacity {capacity}"
            );
        }
    }
}
