//! The steps that a server takes around each command and query, in the order that its soft state
//! requires.
//!
//! That state is the [sync table](crate::sync_table) and the [read leases](crate::lease_table). Nothing
//! here does I/O, so the gRPC service and the simulation run the same code.

mod sync_locks;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::access::{Access, Permissions};
use arustio_types::meta::command::Principal;
use arustio_types::meta::merge::MergedLookup;
use arustio_types::meta::{Command, Outcome, Query, QueryResponse};
use arustio_types::{FsPath, MountId, Timestamp};

use crate::error::StateMachineError;
use crate::lease_table::ReadLeaseTable;
use crate::mutation::{Mutation, Mutations};
use crate::namespace::{LeaderContext, Namespace};
use crate::state_machine::StateMachine as _;
use crate::store::{RaftRole, StoreStatus};
use crate::sync_table::{SyncLimits, SyncTable, SyncTime};
pub use sync_locks::CheckedLock;

/// The soft state of one metadata server. It is in use while that server is the leader.
#[derive(derive_more::Debug)]
#[debug("LeaderState {{ .. }}")]
pub struct LeaderState {
    syncs: SyncTable,
    leases: Arc<ReadLeaseTable>,
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    mutations: Mutations,
}

/// How long a response has to wait, so that no client can then serve a cached result that
/// contradicts it. That is at most the duration of a read lease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use = "the response is linearizable only after this delay"]
pub struct Hold {
    /// The delay for every response.
    pub(crate) all: Duration,
    /// The delay for the mounts that the caller can see.
    pub(crate) visible: Duration,
}

impl Hold {
    /// Returns the delay.
    pub fn duration(self) -> Duration {
        self.all.max(self.visible)
    }
}

/// What [`LeaderState::after_apply`] needs to know about a command.
#[derive(Debug)]
pub struct PendingProposal {
    principal: Principal,
    /// The known file that a merge checks.
    checked_file: Option<(MountId, FsPath)>,
    lookup: Option<MergedLookup>,
}

impl PendingProposal {
    /// Describes a command that changes no soft state, such as one that is rejected before it is
    /// proposed.
    pub fn new(principal: Principal) -> Self {
        Self {
            principal,
            checked_file: None,
            lookup: None,
        }
    }
}

/// The guarantee of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    /// It may be outdated, so its response is not held.
    Stale,
    /// Its response is held.
    Held,
    /// It is held too, and has been confirmed as linearizable, so it can get a lease.
    Leased,
}

/// The start of a read.
#[derive(Debug, Clone, Copy)]
pub struct QueryStart {
    mode: ReadMode,
    leader_term: Option<u64>,
    at: Duration,
}

impl LeaderState {
    /// Creates an empty state. `clock` is monotonic, and `seed` differs between processes.
    pub fn new(clock: impl Fn() -> Duration + Clone + Send + Sync + 'static, seed: u64) -> Self {
        Self {
            syncs: SyncTable::new(SyncLimits::default(), seed),
            leases: Arc::new(ReadLeaseTable::new(clock.clone())),
            clock: Box::new(clock),
            mutations: Mutations::default(),
        }
    }

    /// Injects a bug, or none for `None`.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn with_mutation(self, mutation: Option<Mutation>) -> Self {
        let mutations = Mutations::new(mutation);
        Self { mutations, ..self }
    }

    /// Returns the table to which the namespace has to [report its changes](Namespace::with_leases).
    pub fn leases(&self) -> Arc<ReadLeaseTable> {
        Arc::clone(&self.leases)
    }

    /// Expires the listings that `command` outdates by adding a name, before any read can see that
    /// name. Fails only if the state cannot be read.
    pub fn before_propose(
        &self,
        state: &Namespace,
        principal: &Principal,
        command: &Command,
    ) -> Result<PendingProposal, StateMachineError> {
        let mut proposal = PendingProposal::new(principal.clone());
        let Command::Merge(merge) = command else {
            return Ok(proposal);
        };
        if state.discovers_name(principal, merge)? {
            let (applied, now) = (state.applied().position.index, (self.clock)());
            (self.syncs).record_discovery(merge.mount, &merge.dir, merge.ticket, applied, now);
            if !self.mutations.has(Mutation::DiscoveryKeepsEpoch) {
                self.leases.record_discovery(merge.dir_inode);
            }
        }
        proposal.checked_file = merge.checked_file().map(|path| (merge.mount, path));
        proposal.lookup.clone_from(&merge.lookup);
        Ok(proposal)
    }

    /// Records what a merge has found, adds the status of its lookup to `outcome`, and returns the
    /// hold of the response. `wall` is the current time.
    pub fn after_apply(
        &self,
        state: &Namespace,
        status: &StoreStatus,
        proposal: PendingProposal,
        outcome: &mut Outcome,
        wall: Timestamp,
    ) -> Hold {
        let principal = &proposal.principal;
        if let Outcome::Merged(report) = outcome {
            let now = self.time(wall);
            let has_changed = report.changed + report.removed > 0;
            if let Some((mount, path)) = proposal.checked_file.filter(|_| has_changed) {
                self.syncs.record_replacement(mount, &path, now.elapsed);
            }
            if let Some(lookup) = proposal.lookup.filter(|_| report.is_applied()) {
                report.status = self
                    .finish_lookup(state, principal, lookup, now)
                    .map(Box::new);
            }
        }
        self.hold(state, leader_term(status), principal)
    }

    /// Starts a read. Call it once the state is as current as the read requires, and before reading it.
    pub fn before_query(&self, status: &StoreStatus, mode: ReadMode) -> QueryStart {
        let at = (self.clock)();
        self.syncs.enter_term(status.term, status.applied, at);
        QueryStart {
            mode,
            leader_term: leader_term(status),
            at,
        }
    }

    /// Adds leases and the ages of syncs to the `responses` that `queries` have had on `state`, and
    /// returns them with their hold. Fails only if the state cannot be read.
    pub fn after_query(
        &self,
        state: &Namespace,
        start: QueryStart,
        principal: &Principal,
        queries: &[Query],
        responses: Vec<QueryResponse>,
    ) -> Result<(Vec<QueryResponse>, Hold), StateMachineError> {
        let granting_term = start.leader_term.filter(|_| start.mode == ReadMode::Leased);
        let complete = |(query, mut response)| {
            let now = (self.clock)();
            if let Some(term) = granting_term {
                let leader = LeaderContext {
                    term,
                    syncs: &self.syncs,
                    queried_at: start.at,
                    now,
                };
                response = state.grant_lease(principal, query, response, leader)?;
            }
            self.syncs.add_ages(&mut response, start.at, now);
            Ok(response)
        };
        let responses = queries.iter().zip(responses).map(complete);
        let responses = responses.collect::<Result<_, StateMachineError>>()?;
        let hold = match start.mode {
            ReadMode::Stale => Hold::default(),
            ReadMode::Held | ReadMode::Leased => self.hold(state, start.leader_term, principal),
        };
        Ok((responses, hold))
    }

    /// Counts an open of `path` toward bulk use. The caller has checked the user's grant on `mount`.
    pub fn record_open(&self, mount: MountId, path: &FsPath) {
        self.syncs.record_open(mount, path, (self.clock)());
    }

    fn hold(&self, state: &Namespace, leader_term: Option<u64>, principal: &Principal) -> Hold {
        let holds = self.leases.holds(leader_term);
        let mut visible = Duration::ZERO;
        if !holds.mounts.is_empty() {
            let permissions = state.permissions(principal).unwrap_or(Permissions::Admin);
            let mounts = holds.mounts.into_iter();
            let mounts = mounts.filter(|(mount, _)| permissions.allows(*mount, Access::Read));
            visible = mounts.map(|(_, delay)| delay).max().unwrap_or_default();
        }
        let all = holds.all;
        Hold { all, visible }
    }

    fn time(&self, wall: Timestamp) -> SyncTime {
        let elapsed = (self.clock)();
        SyncTime { elapsed, wall }
    }
}

fn leader_term(status: &StoreStatus) -> Option<u64> {
    (status.role == RaftRole::Leader).then_some(status.term)
}
