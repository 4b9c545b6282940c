//! The scan-resistant S3-FIFO eviction policy, weighted by bytes.
//!
//! The algorithm is from J. Yang, Y. Zhang, Z. Qiu, Y. Yue and R. Vinayak, *FIFO queues are all you
//! need for cache eviction* (SOSP 2023). Most blocks that enter a cache are never read again before
//! they are evicted, so a new block starts in a small probationary queue:
//!
//! ```text
//!            new                     used again
//!   insert --------> small (10%) ----------------> main (90%) <--+ used since last pass:
//!      |                 | not used                  |  |        | requeued, and use
//!      |                 v                           |  +--------+ count decremented
//!      |               ghost (fingerprints)          v
//!      +-- ghost hit --> main                     evicted
//! ```
//!
//! A use only increments a counter, which saturates at 3, so it is very cheap under the tier's
//! lock. Each pass through the main queue decrements the counter.
//!
//! This implementation differs from the paper as follows:
//!
//! - Queues are measured in bytes.
//! - The small queue's share is relative to the cached bytes instead of a capacity, because the
//!   disk tier may have to stay below its capacity when other applications need the space.
//! - There are as many ghosts as keys.
//! - An additional queue holds demoted keys, which are not expected to be read again. They are
//!   evicted first, but a demoted key that is read moves to the main queue.
//! - Another queue holds protected keys. They are evicted only while they exceed a limit, and hints
//!   do not apply to them.

use super::ghosts::Ghosts;
use super::list::QueueSet;
use super::{KeyFingerprint, Slot};

const SMALL: u8 = 0;
const MAIN: u8 = 1;
const DEMOTED: u8 = 2;
const PROTECTED: u8 = 3;
/// Sets the target size of S3-FIFO's small queue, which receives new keys. The target is the total
/// size of all entries divided by this number.
const SMALL_QUEUE_DIVISOR: u64 = 10;
/// Number of uses that a key needs to be promoted from S3-FIFO's small (probationary) queue to its
/// main queue.
const MIN_USES_FOR_PROMOTION: u8 = 1;
/// The value at which a key's use count saturates. It fits in two bits.
const MAX_USES: u8 = 3;

/// The S3-FIFO eviction policy, which first evicts keys that were not used after their insertion.
///
/// # Contract
/// - The caller passes only valid slots, does not insert a key that is already present, and
///   serializes all calls.
/// - A pinned slot is never evicted. Pins are counted, up to 65,535.
/// - [`weight`](Self::weight) is the sum over all slots, including pinned ones.
/// - Every call takes constant time, apart from memory growth. `pop_victim` takes amortized
///   constant time, and does not reexamine a slot that it skipped because it was pinned.
#[derive(Debug, Default)]
pub struct S3Fifo {
    queues: QueueSet,
    ghosts: Ghosts,
    /// The total weight above which protected keys are evicted, in bytes.
    max_protected: u64,
}

impl S3Fifo {
    /// Returns the queue and the slot of the next eviction candidate, or `None` if there is no
    /// unpinned key.
    fn candidate(&mut self) -> Option<(u8, Slot)> {
        if let Some(slot) = self.queues.oldest(DEMOTED) {
            return Some((DEMOTED, slot));
        }
        // The newest go first, so that keys beyond the limit cannot displace those that fit in it.
        if self.protected_weight() > self.max_protected
            && let Some(slot) = self.queues.newest(PROTECTED)
        {
            return Some((PROTECTED, slot));
        }
        let small = self.queues.weight_of(SMALL);
        let main = self.queues.weight_of(MAIN);
        let first = if small * SMALL_QUEUE_DIVISOR >= small + main {
            SMALL
        } else {
            MAIN
        };
        // The weights may include pinned entries that are not parked yet, so either queue may have
        // no candidate.
        for queue in [first, SMALL + MAIN - first] {
            if let Some(slot) = self.queues.oldest(queue) {
                return Some((queue, slot));
            }
        }
        None
    }

    /// Formats the queues for tests, oldest key first, with one `*` per use.
    #[cfg(test)]
    pub(super) fn dump(&self) -> String {
        let queue = |queue| {
            let name = |node: &super::list::Node| {
                format!(" {}{}", node.fingerprint.0, "*".repeat(node.uses.into()))
            };
            self.queues
                .walk(queue)
                .into_iter()
                .map(name)
                .collect::<String>()
        };
        let ghosts = self.ghosts.walk(self.queues.key_count());
        let ghosts: String = ghosts
            .iter()
            .map(|fingerprint| format!(" {}", fingerprint.0))
            .collect();
        format!(
            "small{} | main{} | ghost{ghosts}",
            queue(SMALL),
            queue(MAIN)
        )
    }
}

impl S3Fifo {
    /// Inserts a key that weighs `weight` bytes and returns its slot. A recently evicted key goes
    /// directly to the main queue.
    pub fn insert(&mut self, fingerprint: KeyFingerprint, weight: u64) -> Slot {
        let is_ghost = self.ghosts.take(fingerprint, self.queues.key_count());
        let queue = if is_ghost { MAIN } else { SMALL };
        self.queues.insert(fingerprint, weight, queue)
    }

    /// Records a use of the key.
    pub fn touch(&mut self, slot: Slot) {
        let node = self.queues.node(slot);
        node.uses = (node.uses + 1).min(MAX_USES);
        if node.queue == DEMOTED {
            self.queues.move_to_back(slot, MAIN);
        }
    }

    /// Gives the key the maximum use count, so that it is retained as long as the hottest keys. It
    /// moves directly to the main queue, because normal promotion from the small queue would reset
    /// the count.
    pub fn promote(&mut self, slot: Slot) {
        if self.queues.node(slot).queue == PROTECTED {
            return;
        }
        self.queues.node(slot).uses = MAX_USES;
        self.queues.move_to_back(slot, MAIN);
    }

    /// Marks the key for early eviction: it is evicted before all unmarked keys, unless it is used
    /// again first.
    pub fn demote(&mut self, slot: Slot) {
        if self.queues.node(slot).queue == PROTECTED {
            return;
        }
        self.queues.node(slot).uses = 0;
        self.queues.move_to_back(slot, DEMOTED);
    }

    /// Starts or stops protecting the key from eviction. When its protection ends, it is treated
    /// like a new key.
    pub fn set_protected(&mut self, slot: Slot, is_protected: bool) {
        let node = self.queues.node(slot);
        if is_protected != (node.queue == PROTECTED) {
            node.uses = 0;
            let queue = if is_protected { PROTECTED } else { SMALL };
            self.queues.move_to_back(slot, queue);
        }
    }

    /// Sets the total weight, in bytes, above which the newest protected keys are evicted.
    pub fn set_max_protected(&mut self, weight: u64) {
        self.max_protected = weight;
    }

    /// Returns the total weight of the protected keys, in bytes.
    pub fn protected_weight(&self) -> u64 {
        self.queues.weight_of(PROTECTED)
    }

    /// Sets the key's weight, in bytes.
    pub fn set_weight(&mut self, slot: Slot, weight: u64) {
        self.queues.set_weight(slot, weight);
    }

    /// Removes a key, even if it is pinned, without recording it as evicted.
    pub fn remove(&mut self, slot: Slot) {
        self.queues.remove(slot);
    }

    /// Removes the next key to evict and returns its slot and weight. Returns `None` if every key
    /// is pinned or protected.
    pub fn pop_victim(&mut self) -> Option<(Slot, u64)> {
        loop {
            let (queue, slot) = self.candidate()?;
            let node = self.queues.node(slot);
            let fingerprint = node.fingerprint;
            if queue == SMALL && node.uses >= MIN_USES_FOR_PROMOTION {
                node.uses = 0;
            } else if queue == MAIN && node.uses > 0 {
                node.uses -= 1;
            } else {
                let weight = self.queues.remove(slot);
                if queue == SMALL {
                    self.ghosts.add(fingerprint, self.queues.key_count());
                }
                return Some((slot, weight));
            }
            self.queues.move_to_back(slot, MAIN);
        }
    }

    /// Protects the key from eviction until a matching call to [`unpin`](Self::unpin).
    pub fn pin(&mut self, slot: Slot) {
        self.queues.pin(slot);
    }

    /// Releases one pin on the key.
    pub fn unpin(&mut self, slot: Slot) {
        self.queues.unpin(slot);
    }

    /// Returns the total weight of all keys, in bytes.
    pub fn weight(&self) -> u64 {
        self.queues.weight()
    }

    /// Returns the total weight of the pinned keys, in bytes.
    pub fn pinned_weight(&self) -> u64 {
        self.queues.pinned()
    }

    /// Returns the memory used by the policy itself, in bytes.
    pub fn memory(&self) -> u64 {
        self.queues.memory() + self.ghosts.memory()
    }

    /// Returns whether the key was recently evicted from S3-FIFO's small (probationary) queue,
    /// according to the ghost queue, which remembers such keys.
    pub fn was_recently_evicted(&self, fingerprint: KeyFingerprint) -> bool {
        self.ghosts.contains(fingerprint, self.queues.key_count())
    }
}
