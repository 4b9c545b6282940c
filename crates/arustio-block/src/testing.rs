//! Test doubles and the conformance suite, for tests of this crate and its dependents (feature
//! `testing`).
//!
//! All randomness comes from a seed that the caller provides, and nothing here sleeps.

pub mod conformance;
mod faulty_disk;
mod mem_disk;

pub use crate::disk::fuzz::blocks as fuzz_blocks;
pub use faulty_disk::{FaultyDisk, Stall};
pub use mem_disk::MemDisk;

use arustio_types::{BlockKey, BlockSize, ByteSize, ContentId};
use bytes::Bytes;

use crate::config::{BlockConfig, CheckedBlockConfig, MachineResources};
use crate::store::{Part, Parts};

/// Returns `len` deterministic pseudorandom bytes of the test content `content`, from offset
/// `start`. The bytes differ for each content and offset.
pub fn content_bytes(content: ContentId, start: u64, len: u64) -> Bytes {
    let mut rng = SeededRng::new(content.get() as u64);
    let salt = rng.next();
    // Generate eight bytes at a time. Byte by byte, this would dominate the run time of unoptimized
    // tests.
    let mut bytes = Vec::new();
    for at in start / 8..(start + len).div_ceil(8) {
        let mixed = (at ^ salt).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        bytes.extend_from_slice(&(mixed ^ (mixed >> 29)).to_le_bytes());
    }
    let skipped = (start % 8) as usize;
    Bytes::from(bytes).slice(skipped..skipped + len as usize)
}

impl Parts {
    /// Concatenates the parts. Returns `None` if there are none, or if there is a gap between them.
    pub fn contiguous(self) -> Option<Bytes> {
        let are_adjacent = |pair: &[Part]| pair[0].range.end == pair[1].range.start;
        let whole = !self.is_empty() && self.parts.windows(2).all(are_adjacent);
        let slices: Vec<&[u8]> = self.parts.iter().map(|part| &part.bytes[..]).collect();
        whole.then(|| slices.concat().into())
    }
}

/// Returns `exhaustive` if `ARUSTIO_EXHAUSTIVE` is 1, and otherwise `quick`.
#[cfg(test)]
pub(crate) fn test_size<T>(quick: T, exhaustive: T) -> T {
    let is_exhaustive = std::env::var_os("ARUSTIO_EXHAUSTIVE").is_some_and(|value| value == "1");
    if is_exhaustive { exhaustive } else { quick }
}

/// Returns a block key with the smallest block size.
pub fn small_key(content: u64, index: u64) -> BlockKey {
    BlockKey {
        content: ContentId::new(u128::from(content)),
        size: BlockSize::MIN,
        index,
    }
}

/// Returns validated test settings with the given capacities in bytes. The free space reserve,
/// write suspension and scrubbing are disabled.
pub fn config(memory: u64, disk: u64) -> CheckedBlockConfig {
    checked(memory, disk, true)
}

/// Returns the settings of [`config`], with memfds disabled.
pub fn heap_config(memory: u64, disk: u64) -> CheckedBlockConfig {
    checked(memory, disk, false)
}

fn checked(memory: u64, disk: u64, memfd: bool) -> CheckedBlockConfig {
    let mut config = BlockConfig::default();
    config.memory.capacity = Some(ByteSize(memory));
    config.memory.memfd = memfd;
    config.disk.capacity = Some(ByteSize(disk));
    config.disk.min_free = ByteSize(0);
    config.disk.scrub_bandwidth = ByteSize(0);
    config.disk.retry_after = std::time::Duration::ZERO;
    let machine = MachineResources {
        memory: ByteSize(0),
        disk_free: ByteSize(0),
        previous_disk_capacity: None,
        descriptors: 1024,
    };
    config
        .validate(&machine)
        .expect("the test settings are valid")
}

/// A deterministic pseudorandom number generator (SplitMix64).
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next pseudorandom number.
    #[expect(
        clippy::should_implement_trait,
        reason = "the generator never ends, so `Iterator::next` would add a needless `Option`"
    )]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a pseudorandom number in `0..bound`. `bound` must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    /// Returns `true` with a probability of `percent` percent.
    pub fn gen_bool_percent(&mut self, percent: u8) -> bool {
        self.below(100) < u64::from(percent)
    }
}
