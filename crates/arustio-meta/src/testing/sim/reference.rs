//! The reference replica, which never crashes. It applies each entry as soon as any member does, so
//! it has the full committed log and every outcome. The members' states and the object store are
//! checked against it.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::{ClusterId, Incarnation};

use super::invariants::{Checked, InvariantViolation};
use super::observed::{AppliedEntry, ObservedEntry};
use crate::consensus::MemberIdentity;
use crate::engine::{EngineKind, MemEngine};
use crate::error::StateMachineError;
use crate::namespace::Namespace;
use crate::namespace::limits::Limits;
use crate::state_machine::{LogEntry, StateMachine as _};
use crate::testing::Mutation;

/// Index of the first entry in a new group's log.
const FIRST_INDEX: u64 = 2;
const COMMITTED: &str = "committed entries are never lost";

#[derive(Debug)]
pub(super) struct ReferenceReplica {
    pub(super) namespace: Namespace,
    records: Vec<AppliedEntry>,
    /// Entries that cannot be applied yet because an earlier entry is missing, by index.
    out_of_order: BTreeMap<u64, ObservedEntry>,
    deferred_hashes: BTreeMap<u64, u128>,
}

pub(super) fn identity(member: u64) -> MemberIdentity {
    MemberIdentity {
        cluster: ClusterId::new(7),
        incarnation: Incarnation::new(1),
        member: arustio_types::NodeId::new(member),
    }
}

/// Opens a namespace on `engine`, optionally with an injected bug. The namespace supports two
/// feature levels (versions of the rules for applying commands), and a run switches to the second
/// once all members report that they support it.
pub(super) fn open(
    engine: Arc<dyn crate::engine::KvEngine>,
    mutation: Option<Mutation>,
) -> Result<Namespace, StateMachineError> {
    let MemberIdentity {
        cluster,
        incarnation,
        ..
    } = identity(0);
    let namespace = Namespace::open(engine, cluster, incarnation)?.with_mutation(mutation);
    Ok(namespace.with_limits_by_level(vec![Limits::SERVER, Limits::TINY]))
}

impl ReferenceReplica {
    pub(super) fn new(mutation: Option<Mutation>) -> Self {
        let engine = Arc::new(MemEngine::new(EngineKind::State));
        let namespace = open(engine, mutation).expect("an in-memory engine does not fail");
        Self {
            namespace,
            records: Vec::new(),
            out_of_order: BTreeMap::new(),
            deferred_hashes: BTreeMap::new(),
        }
    }

    /// Returns the index of the first entry that has not been applied.
    fn next_index(&self) -> u64 {
        FIRST_INDEX + self.records.len() as u64
    }

    pub(super) fn record(&self, index: u64) -> Option<&AppliedEntry> {
        let offset = usize::try_from(index.checked_sub(FIRST_INDEX)?).ok()?;
        self.records.get(offset)
    }

    /// Passes a log entry that a member is applying to the reference replica, a copy of the state
    /// that never crashes and is used to check the members. Returns the range of log indexes that
    /// the reference replica applied as a result. Fails if a different entry was already seen at
    /// the same index.
    pub(super) fn observe(&mut self, observed: ObservedEntry) -> Checked<std::ops::Range<u64>> {
        let index = observed.position.index.get();
        let from = self.next_index();
        let known = self.record(index).map(|record| &record.observed);
        if let Some(known) = known.or_else(|| self.out_of_order.get(&index)) {
            return check_same_entry(known, &observed).map(|()| from..from);
        }
        self.out_of_order.insert(index, observed);
        while let Some(observed) = self.out_of_order.remove(&self.next_index()) {
            self.apply(observed)?;
        }
        Ok(from..self.next_index())
    }

    fn apply(&mut self, observed: ObservedEntry) -> Checked<()> {
        let entry = LogEntry {
            position: observed.position,
            time: observed.time,
            payload: &observed.payload,
            level: observed.level,
            members: observed.members.as_deref(),
        };
        let index = observed.position.index.get();
        let to_violation = |error: StateMachineError| {
            InvariantViolation::new("entries can be applied", format!("entry {index}: {error}"))
        };
        let outcome = self
            .namespace
            .apply(&[entry])
            .map_err(to_violation)?
            .pop()
            .flatten();
        let hash = self.namespace.state_hash().get();
        self.records.push(AppliedEntry {
            observed,
            outcome,
            hash,
        });
        match self.deferred_hashes.remove(&index) {
            Some(actual) => check_same_hash(index, hash, actual),
            None => Ok(()),
        }
    }

    /// Checks a member's state hash after applying `index` against that of the reference replica,
    /// an extra copy of the state that never crashes. Defers the check if the reference has not
    /// reached `index` yet.
    pub(super) fn compare(&mut self, index: u64, hash: u128) -> Checked<()> {
        if index < FIRST_INDEX {
            return Ok(());
        }
        match self.record(index) {
            Some(record) => check_same_hash(index, record.hash, hash),
            None => {
                self.deferred_hashes.insert(index, hash);
                Ok(())
            }
        }
    }
}

fn check_same_entry(known: &ObservedEntry, observed: &ObservedEntry) -> Checked<()> {
    let parts = |observed: &ObservedEntry| {
        let ObservedEntry {
            position,
            time,
            payload,
            level,
            members,
            member: _,
        } = observed.clone();
        (position, time, payload, level, members)
    };
    if parts(known) == parts(observed) {
        return Ok(());
    }
    let detail = format!(
        "entry {} differs between members: term {} on member {}, term {} on member {}",
        observed.position.index,
        known.position.term,
        known.member,
        observed.position.term,
        observed.member
    );
    Err(InvariantViolation::new(COMMITTED, detail))
}

fn check_same_hash(index: u64, expected: u128, actual: u128) -> Checked<()> {
    if expected == actual {
        Ok(())
    } else {
        Err(InvariantViolation::new(
            "replicas have equal states",
            format!("after entry {index}: {expected:032x} and {actual:032x}"),
        ))
    }
}
