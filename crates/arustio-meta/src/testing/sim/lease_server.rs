//! A simulated server's side of the read leases. It mirrors the RPC layer of
//! `arustio-meta-service`, and runs the real [`ReadLeaseTable`] and [`SyncTable`].

use std::sync::Arc;
use std::time::Duration;

use arustio_proto::convert;
use arustio_types::Timestamp;
use arustio_types::access::{Access, Permissions};
use arustio_types::meta::command::Principal;
use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Command, Query, QueryResponse};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::lease_clock::{LeaseClock, LeaseTime};
use super::port::{LockRequest, PortResponse};
use crate::error::StateMachineError;
use crate::lease_table::{LEASE_WITH_DRIFT, ReadLeaseTable};
use crate::mutation::{Mutation, Mutations};
use crate::namespace::{LeaderContext, Namespace};
use crate::state_machine::StateMachine as _;
use crate::store::{RaftRole, StoreStatus};
use crate::sync_table::{SyncLimits, SyncTable, SyncTime};

/// The soft state of one server process.
#[derive(Debug)]
pub(super) struct LeaseServer {
    pub(super) leases: Arc<ReadLeaseTable>,
    syncs: SyncTable,
    clock: LeaseClock,
    /// The term in which this server is the leader.
    leader_term: Option<u64>,
    /// The term of the last applied entry, and when the first entry of that term was applied.
    applied_term: (u64, Duration),
    mutations: Mutations,
}

impl LeaseServer {
    pub(super) fn new(time: &LeaseTime, seed: u64, mutation: Option<Mutation>) -> Self {
        let clock = LeaseClock::start(time, &mut StdRng::seed_from_u64(seed));
        let table_clock = clock.clone();
        Self {
            leases: Arc::new(ReadLeaseTable::new(move || table_clock.now())),
            syncs: SyncTable::new(SyncLimits::default(), seed),
            clock,
            leader_term: None,
            applied_term: (0, Duration::ZERO),
            mutations: Mutations::new(mutation),
        }
    }

    /// Records the member's status after a round of Raft work.
    pub(super) fn record_status(&mut self, status: &StoreStatus, state: &Namespace) {
        let now = self.clock.now();
        self.leader_term = (status.role == RaftRole::Leader).then_some(status.term);
        self.syncs.enter_term(status.term, status.applied, now);
        let term = state.applied().position.term;
        if term != self.applied_term.0 {
            self.applied_term = (term, now);
        }
    }

    /// Runs a linearizable query whose read index has been applied, like `run_batched_queries`.
    pub(super) fn query(
        &self,
        state: &Namespace,
        principal: &Principal,
        query: &Query,
    ) -> Result<QueryResponse, StateMachineError> {
        let now = self.clock.now();
        let mut response = state.query_as(principal, query)?;
        if let Some(term) = self.leader_term {
            let leader = LeaderContext {
                term,
                syncs: &self.syncs,
                queried_at: now,
                now,
            };
            response = state.grant_lease(principal, query, response, leader)?;
        }
        self.syncs.add_ages(&mut response, now, now);
        Ok(response.into_visible())
    }

    /// Records the discovery of a merge that is about to be proposed, like `expire_listings`.
    pub(super) fn expire_listings(&self, state: &Namespace, payload: &[u8]) {
        if let Ok((context, Command::Merge(merge))) = convert::decode_entry(payload)
            && state.discovers_name(&context.principal, &merge).ok() == Some(true)
        {
            let (applied, now) = (state.applied().position.index, self.clock.now());
            self.syncs
                .record_discovery(merge.mount, &merge.dir, merge.ticket, applied, now);
            if !self.mutations.has(Mutation::DiscoveryKeepsEpoch) {
                self.leases.record_discovery(merge.dir_inode);
            }
        }
    }

    /// Acquires or releases a sync lock. Returns `None` after a release, and on a follower.
    pub(super) fn lock(&self, state: &Namespace, request: &LockRequest) -> Option<SyncLockResult> {
        self.leader_term?;
        let applied = state.applied().position.index;
        let now = SyncTime {
            elapsed: self.clock.now(),
            wall: Timestamp::default(),
        };
        match request {
            LockRequest::Acquire(mount, dir) => {
                let request = SyncRequest::new(SyncTarget::directory(*dir), Some(Duration::ZERO));
                Some(self.syncs.acquire(*mount, &request, applied, now))
            }
            LockRequest::Release(ticket, completion) => {
                self.syncs.finish(*ticket, completion, applied, now);
                None
            }
        }
    }

    /// Returns the true time for which `response` is held, like `hold_response`.
    pub(super) fn hold(
        &self,
        state: &Namespace,
        principal: &Principal,
        response: &PortResponse,
    ) -> Duration {
        let skipping_mutation = match response {
            PortResponse::Proposed(Ok(_)) => Mutation::SkipWriterHold,
            PortResponse::Queried(Ok(_)) => Mutation::SkipReaderHold,
            _ => return Duration::ZERO,
        };
        let mut holds = self.leases.holds(self.leader_term);
        if self.mutations.has(skipping_mutation) {
            holds.mounts.clear();
        }
        if self.mutations.has(self.mutation_of_global_hold()) {
            holds.all = Duration::ZERO;
        }
        let visible = holds.mounts.into_iter().filter(|(mount, _)| {
            let permissions = state.permissions(principal).unwrap_or(Permissions::Admin);
            permissions.allows(*mount, Access::Read)
        });
        let delay = visible.fold(holds.all, |longest, (_, delay)| longest.max(delay));
        self.clock.true_duration(delay)
    }

    /// Returns the mutation that removes the current reason for holding all responses.
    fn mutation_of_global_hold(&self) -> Mutation {
        let (term, since) = self.applied_term;
        match self.leader_term {
            None => Mutation::SkipFollowerHold,
            Some(own) if own != term || self.clock.now() < since + LEASE_WITH_DRIFT => {
                Mutation::SkipNewLeaderHold
            }
            Some(_) => Mutation::SkipRevocationHold,
        }
    }
}
