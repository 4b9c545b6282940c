//! A wrapper around the namespace state machine that records every applied entry and its outcome,
//! in order, for the invariant checks.

use std::path::Path;
use std::sync::Arc;

use arustio_types::NodeId;
use arustio_types::meta::{Command, Outcome, Query, QueryResponse, RequestContext};
use parking_lot::Mutex;

use crate::namespace::Namespace;
use crate::state_machine::{
    Applied, FeatureLevel, Growth, LogEntry, LogPosition, ReplicatedTime, StateMachine,
    StateMachineError,
};

/// Something that a replica did, recorded for the invariant checks.
#[derive(Debug, Clone)]
pub(super) enum Observation {
    /// The replica is about to apply this entry.
    LogEntry(ObservedEntry),
    /// The replica applied an entry with this outcome.
    Outcome {
        member: NodeId,
        index: u64,
        outcome: Option<Box<Outcome>>,
    },
    /// The replica's position and state hash after applying a batch of entries.
    State { applied: Applied, hash: u128 },
    /// The replica replaced its state with a snapshot.
    Installed { member: NodeId, applied: Applied },
}

/// A committed entry, as passed to one member's state machine.
#[derive(Debug, Clone)]
pub(super) struct ObservedEntry {
    pub(super) member: NodeId,
    pub(super) position: LogPosition,
    pub(super) time: ReplicatedTime,
    pub(super) payload: Vec<u8>,
    pub(super) level: FeatureLevel,
    pub(super) members: Option<Vec<u8>>,
}

/// A committed entry, its outcome and the state hash after applying it.
#[derive(Debug)]
pub(super) struct AppliedEntry {
    pub(super) observed: ObservedEntry,
    pub(super) outcome: Option<Outcome>,
    pub(super) hash: u128,
}

pub(super) type Observations = Arc<Mutex<Vec<Observation>>>;

#[derive(Debug)]
pub(super) struct ObservedNamespace {
    pub(super) namespace: Namespace,
    id: NodeId,
    observations: Observations,
}

impl ObservedNamespace {
    pub(super) fn new(namespace: Namespace, id: NodeId, observations: Observations) -> Self {
        Self {
            namespace,
            id,
            observations,
        }
    }
}

impl StateMachine for ObservedNamespace {
    type Command = Command;
    type Outcome = Outcome;
    type Query = Query;
    type Answer = QueryResponse;

    fn encode(context: &RequestContext, command: &Command) -> Vec<u8> {
        Namespace::encode(context, command)
    }

    fn growth(&self, context: &RequestContext, command: &Command) -> Growth {
        self.namespace.growth(context, command)
    }

    fn apply(
        &mut self,
        entries: &[LogEntry<'_>],
    ) -> Result<Vec<Option<Outcome>>, StateMachineError> {
        for entry in entries {
            self.observations
                .lock()
                .push(Observation::LogEntry(ObservedEntry {
                    member: self.id,
                    position: entry.position,
                    time: entry.time,
                    payload: entry.payload.to_vec(),
                    level: entry.level,
                    members: entry.members.map(<[u8]>::to_vec),
                }));
        }
        let outcomes = self.namespace.apply(entries)?;
        let mut observations = self.observations.lock();
        for (entry, outcome) in entries.iter().zip(&outcomes) {
            observations.push(Observation::Outcome {
                member: self.id,
                index: entry.position.index.get(),
                outcome: outcome.clone().map(Box::new),
            });
        }
        observations.push(Observation::State {
            applied: self.namespace.applied(),
            hash: self.namespace.state_hash().get(),
        });
        Ok(outcomes)
    }

    fn applied(&self) -> Applied {
        self.namespace.applied()
    }

    fn query(&self, query: Query) -> Result<QueryResponse, StateMachineError> {
        self.namespace.query(query)
    }

    fn sync_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send> {
        self.namespace.sync_job()
    }

    fn members(&self) -> Result<Option<Vec<u8>>, StateMachineError> {
        self.namespace.members()
    }

    fn hash(&self) -> Option<u128> {
        self.namespace.hash()
    }

    fn flush_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send> {
        self.namespace.flush_job()
    }

    fn snapshot(&self, into: &Path) -> Result<Applied, StateMachineError> {
        self.namespace.snapshot(into)
    }

    fn install(&mut self, from: &Path) -> Result<Applied, StateMachineError> {
        let applied = self.namespace.install(from)?;
        let observation = Observation::Installed {
            member: self.id,
            applied,
        };
        self.observations.lock().push(observation);
        Ok(applied)
    }
}
