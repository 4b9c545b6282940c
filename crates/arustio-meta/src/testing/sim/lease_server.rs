//! Connects a simulated server to the real [`LeaderState`], and injects the bugs that skip a hold.

use std::time::Duration;

use arustio_proto::convert;
use arustio_types::Timestamp;
use arustio_types::meta::command::Principal;
use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Outcome, Query, QueryResponse};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::lease_clock::{LeaseClock, LeaseTime};
use super::port::LockRequest;
use crate::error::StateMachineError;
use crate::leader::{Hold, LeaderState, PendingProposal, ReadMode};
use crate::lease_table::LEASE_WITH_DRIFT;
use crate::mutation::{Mutation, Mutations};
use crate::namespace::Namespace;
use crate::state_machine::StateMachine as _;
use crate::store::{RaftRole, StoreStatus};

/// The soft state of one server process. Its methods return holds in true time.
#[derive(Debug)]
pub(super) struct LeaseServer {
    pub(super) leader: LeaderState,
    clock: LeaseClock,
    /// The term of the last applied entry, and when the first entry of that term was applied.
    applied_term: (u64, Duration),
    mutations: Mutations,
}

impl LeaseServer {
    pub(super) fn new(time: &LeaseTime, seed: u64, mutation: Option<Mutation>) -> Self {
        let clock = LeaseClock::start(time, &mut StdRng::seed_from_u64(seed));
        let leader_clock = clock.clone();
        Self {
            leader: LeaderState::new(move || leader_clock.now(), seed).with_mutation(mutation),
            clock,
            applied_term: (0, Duration::ZERO),
            mutations: Mutations::new(mutation),
        }
    }

    /// Records the state after a round of Raft work.
    pub(super) fn record_round(&mut self, state: &Namespace) {
        let term = state.applied().position.term;
        if term != self.applied_term.0 {
            self.applied_term = (term, self.clock.now());
        }
    }

    /// Runs a linearizable query whose read index has been applied.
    pub(super) fn query(
        &self,
        state: &Namespace,
        status: &StoreStatus,
        principal: &Principal,
        query: &Query,
    ) -> Result<(QueryResponse, Duration), StateMachineError> {
        let start = self.leader.before_query(status, ReadMode::Leased);
        let responses = vec![state.query_as(principal, query)?];
        let queries = std::slice::from_ref(query);
        let (mut responses, hold) =
            (self.leader).after_query(state, start, principal, queries, responses)?;
        let hold = self.true_hold(hold, status, Mutation::SkipReaderHold);
        Ok((responses.remove(0).into_visible(), hold))
    }

    pub(super) fn before_propose(
        &self,
        state: &Namespace,
        payload: &[u8],
    ) -> Option<PendingProposal> {
        let (context, command) = convert::decode_entry(payload).ok()?;
        self.leader
            .before_propose(state, &context.principal, &command)
            .ok()
    }

    pub(super) fn after_apply(
        &self,
        state: &Namespace,
        status: &StoreStatus,
        proposal: PendingProposal,
        outcome: &mut Outcome,
    ) -> Duration {
        let hold =
            (self.leader).after_apply(state, status, proposal, outcome, Timestamp::default());
        self.true_hold(hold, status, Mutation::SkipWriterHold)
    }

    /// Acquires or releases a sync lock. Returns `None` after a release, and on a follower.
    pub(super) fn lock(
        &self,
        state: &Namespace,
        status: &StoreStatus,
        request: &LockRequest,
    ) -> Option<SyncLockResult> {
        let (leader, principal, wall) = (&self.leader, &Principal::default(), Timestamp::default());
        match request {
            LockRequest::Acquire(dir) if status.role == RaftRole::Leader => {
                let mut request =
                    SyncRequest::new(SyncTarget::directory(*dir), Some(Duration::ZERO));
                let checked =
                    leader.acquire_sync_lock(state, status, principal, &mut request, wall);
                checked.ok()?.result.ok()
            }
            LockRequest::Acquire(_) => None,
            LockRequest::Release(ticket, completion) => {
                leader
                    .release_sync_lock(state, principal, *ticket, completion, wall)
                    .ok()?;
                None
            }
        }
    }

    /// Converts `hold` to true time. The mutation `skipping` removes its part for single mounts.
    fn true_hold(&self, mut hold: Hold, status: &StoreStatus, skipping: Mutation) -> Duration {
        let (term, since) = self.applied_term;
        let skipping_all = if status.role != RaftRole::Leader {
            Mutation::SkipFollowerHold
        } else if status.term != term || self.clock.now() < since + LEASE_WITH_DRIFT {
            Mutation::SkipNewLeaderHold
        } else {
            Mutation::SkipRevocationHold
        };
        if self.mutations.has(skipping) {
            hold.visible = Duration::ZERO;
        }
        if self.mutations.has(skipping_all) {
            hold.all = Duration::ZERO;
        }
        self.clock.true_duration(hold.duration())
    }
}
