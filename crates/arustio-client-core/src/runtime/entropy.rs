//! The client's source of randomness. Ids, nonces and jitter all come from one RNG, which tests can
//! seed.

use std::time::Duration;

use arustio_types::{ContentId, WriteId};
use parking_lot::Mutex;
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt, SeedableRng};

/// A thread-safe random number generator.
#[derive(Debug)]
pub struct Entropy(Mutex<StdRng>);

impl Entropy {
    /// Creates an RNG seeded by the operating system.
    ///
    /// # Panics
    ///
    /// Panics if the operating system provides no randomness.
    pub fn from_os() -> Self {
        // `rand::make_rng` would give all forked children of a process the same seed.
        let rng = StdRng::try_from_rng(&mut SysRng);
        Self(Mutex::new(
            rng.expect("the operating system provides no randomness"),
        ))
    }

    /// Creates a deterministic RNG from `seed`.
    pub fn from_seed(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }

    /// Returns 128 random bits.
    pub fn bits(&self) -> u128 {
        self.0.lock().random()
    }

    /// Returns a new random write id, which identifies one write of a file.
    pub fn write_id(&self) -> WriteId {
        WriteId::new(self.bits())
    }

    /// Returns a new random content id, which identifies the bytes of one version of a file in the
    /// cache.
    pub fn content_id(&self) -> ContentId {
        ContentId::for_write(self.bits())
    }

    /// Returns a random duration between 50% and 100% of `wait`.
    pub fn jitter(&self, wait: Duration) -> Duration {
        wait.mul_f64(self.0.lock().random_range(0.5..1.0))
    }
}
