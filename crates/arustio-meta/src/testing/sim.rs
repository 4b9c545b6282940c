//! Deterministic simulation of a Raft group, its clients and an object store.
//!
//! Members run synchronously on disks that lose unsynced writes in a crash. The network drops,
//! duplicates and reorders messages. Clients retry, and their requests to the object store can
//! still execute after the client has died.
//!
//! ```text
//!  clients --requests--> members (real Raft and namespace code) --> reference replica
//!     |                     ^ messages, snapshots, faults, membership changes   |
//!     +--- requests ---> store <---------------- checked against ---------------+
//! ```
//!
//! All events go through one queue in virtual time, and all randomness comes from one seed. The
//! same seed therefore yields the same [`Report::trace`], and a failure can be replayed with a full
//! event log. Faults are injected until the run has done enough work (at least 1,000 steps, 100
//! calls and 10 faults). Then they stop and the system must recover: a leader is elected, all
//! members catch up, every request gets a response, all pending operations complete, and the
//! namespace matches the store. Invariants are checked after every step, and client histories at
//! the end.
//!
//! With [`Setup::caching`], the clients instead read through the real directory cache while a writer
//! changes what they have cached (see `scenario`), and each read is checked when it returns.
//!
//! Deliberately not simulated: the transport's wire format, RocksDB, large directory moves, syncs of
//! key ranges, `names.ttl`, and stores that ignore preconditions.

mod client;
mod event_queue;
pub mod faults;
mod histories;
mod invariants;
mod lease_clock;
mod lease_server;
mod network;
mod observed;
mod port;
mod profile;
mod reference;
mod scenario;
mod server;
mod store;
mod world;

#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

pub use faults::SimFaultCounts;
pub use invariants::InvariantViolation;

use crate::testing::Mutation;
use profile::Profile;
use world::World;

/// Minimum number of client calls recorded in histories per seed.
pub const MIN_CALLS: u64 = 100;
/// Minimum number of scheduled faults per seed.
pub const MIN_FAULTS: u64 = 10;

/// Parameters of a simulation run.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// Number of initial members, 3 or 5. `None` means 3 for even seeds and 5 for odd seeds.
    pub peers: Option<u8>,
    /// Minimum number of steps before fault injection stops.
    pub steps: u64,
    /// A deliberate bug to inject, to verify that an invariant check catches it.
    pub mutation: Option<Mutation>,
    /// Whether to run the workload of caching clients and read leases instead of the default one.
    pub caching: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            peers: None,
            steps: 1_500,
            mutation: None,
            caching: false,
        }
    }
}

/// Statistics of a simulation run that passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// A hash of the run's execution. The same seed always yields the same hash.
    pub trace: u64,
    /// Number of events processed.
    pub steps: u64,
    /// Number of operations that clients performed.
    pub operations: u64,
    /// Number of client calls recorded in histories for the linearizability check.
    pub calls: u64,
    /// Number of those calls that a client served from its cache.
    pub cache_hits: u64,
    /// Number of histories recorded for the linearizability check.
    pub histories: u64,
    /// Number of histories whose linearizability check reached its search limit.
    pub undecided: u64,
    /// Number of log entries that the group committed.
    pub entries: u64,
    /// Number of injected faults of each kind.
    pub faults: SimFaultCounts,
    /// Duration of the run in virtual time.
    pub virtual_time: Duration,
}

/// A simulation run that violated an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedSeed {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// Whether the run used [`Setup::caching`].
    pub caching: bool,
    /// Number of steps executed when the violation was detected.
    pub step: u64,
    /// The violation that was detected.
    pub violation: InvariantViolation,
}

impl fmt::Display for FailedSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seed,
            step,
            violation,
            caching,
        } = self;
        let workload = if *caching { " (caching)" } else { "" };
        write!(f, "seed {seed}{workload}, step {step}: {violation}")
    }
}

/// Runs the simulation for one seed. Fails at the first invariant violation.
pub fn run(seed: u64, setup: Setup) -> Result<Report, Box<FailedSeed>> {
    run_world(World::new(seed, setup, None), seed)
}

/// Runs the simulation like [`run`], and passes a line describing each event to `logger`.
pub fn run_traced(
    seed: u64,
    setup: Setup,
    logger: &mut dyn FnMut(&str),
) -> Result<Report, Box<FailedSeed>> {
    run_world(World::new(seed, setup, Some(logger)), seed)
}

fn run_world(mut world: World<'_>, seed: u64) -> Result<Report, Box<FailedSeed>> {
    world.run_to_completion().map_err(|violation| {
        Box::new(FailedSeed {
            seed,
            caching: world.is_caching(),
            step: world.steps(),
            violation,
        })
    })
}
