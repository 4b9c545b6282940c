//! A hash of the whole state, updated incrementally with every write.
//!
//! It is the wrapping sum of the hashes of all records, so the order of insertion does not matter
//! and a change costs one subtraction and one addition. Replicas that have applied the same entries
//! have the same hash. A mismatch reveals a bug long before a client would notice it. Request
//! outcomes are excluded, because they contain messages that any release may reword.

use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_128;

use super::txn::Read;
use crate::engine::overlay::Change;
use crate::engine::{Batch, EngineKind, Family, KvEngine, Scan, key};
use crate::error::StateMachineError;

/// The format version of the stored hash.
const FORMAT_VERSION: u8 = 2;

/// An order-independent hash of the records in the metadata state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, derive_more::Display)]
#[display("{_0:032x}")]
pub struct StateHash(u128);

impl StateHash {
    /// Returns the hash as an integer.
    pub const fn get(self) -> u128 {
        self.0
    }

    pub(crate) const fn from_raw(raw: u128) -> Self {
        Self(raw)
    }

    /// Returns the hash stored in `engine`. Computes it if none is stored.
    pub(crate) fn load(engine: &dyn KvEngine) -> Read<Self> {
        let Some(bytes) = engine.get(Family::Meta, key::STATE_HASH)? else {
            return Ok(Self::compute(engine)?.0);
        };
        let (format, raw) = bytes.split_first().unzip();
        match raw.and_then(|raw| raw.try_into().ok()) {
            Some(raw) if format == Some(&FORMAT_VERSION) => Ok(Self(u128::from_be_bytes(raw))),
            _ => Err(StateMachineError::Corrupt {
                what: "the state hash",
                detail: "it has an unexpected length or format".to_owned(),
            }),
        }
    }

    /// Computes the hash by scanning all of `engine`. Returns it with the total number of records.
    pub(crate) fn compute(engine: &dyn KvEngine) -> Read<(Self, u64)> {
        let mut hash = Self::default();
        let mut records = 0;
        for family in EngineKind::State.families() {
            engine.scan(*family, Scan::all(), &mut |record_key, value| {
                records += 1;
                if Self::is_hashed(*family, record_key) {
                    hash.add(*family, record_key, value);
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok((hash, records))
    }

    pub(crate) fn store(self, batch: &mut Batch) {
        let value = [&[FORMAT_VERSION][..], &self.0.to_be_bytes()].concat();
        batch.put(Family::Meta, key::STATE_HASH, value);
    }

    /// Returns a write batch that applies `changes`, and the hash of the resulting state.
    pub(crate) fn apply_changes(self, changes: Vec<Change>) -> (Batch, Self) {
        let mut hash = self;
        let mut batch = Batch::new();
        for change in changes {
            let family = change.family;
            let record_key = change.key;
            let is_hashed = Self::is_hashed(family, &record_key);
            if let Some(old) = change.old.as_ref().filter(|_| is_hashed) {
                hash.remove(family, &record_key, old);
            }
            if let Some(new) = change.new.as_ref().filter(|_| is_hashed) {
                hash.add(family, &record_key, new);
            }
            batch.set(family, record_key, change.new);
        }
        (batch, hash)
    }

    /// Adds a record to the hash.
    pub(crate) fn add(&mut self, family: Family, record_key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_add(hash_record(family, record_key, value));
    }

    fn remove(&mut self, family: Family, record_key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_sub(hash_record(family, record_key, value));
    }

    /// Returns `true` if a record is part of the hash. The applied position, the hash itself and
    /// request outcomes are not.
    pub(crate) fn is_hashed(family: Family, record_key: &[u8]) -> bool {
        match family {
            Family::Meta => record_key != key::APPLIED && record_key != key::STATE_HASH,
            Family::Sessions => !key::is_outcome(record_key),
            _ => true,
        }
    }
}

fn hash_record(family: Family, record_key: &[u8], value: &[u8]) -> u128 {
    // Hash one contiguous buffer: records are short, so setting up a streaming hasher would cost
    // more than the copy.
    let mut record = Vec::with_capacity(32 + record_key.len() + value.len());
    for part in [family.name().as_bytes(), record_key] {
        record.extend_from_slice(&(part.len() as u64).to_be_bytes());
        record.extend_from_slice(part);
    }
    record.extend_from_slice(value);
    xxh3_128(&record)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arustio_types::{ClusterId, Incarnation, SessionId};

    use super::*;
    use crate::engine::{Durability, MemEngine};
    use crate::namespace::Namespace;

    #[test]
    fn outcomes_are_not_hashed() {
        let engine = Arc::new(MemEngine::new(EngineKind::State));
        let open = || {
            Namespace::open(
                Arc::<MemEngine>::clone(&engine),
                ClusterId::new(1),
                Incarnation::new(1),
            )
        };
        let hash = open().unwrap().state_hash();
        let mut batch = Batch::new();
        let outcome = key::outcome(SessionId::new(1), 1);
        batch.put(
            Family::Sessions,
            outcome,
            *b"no such file, as we say it today",
        );
        batch.delete(Family::Meta, key::STATE_HASH);
        engine.write(batch, Durability::Buffered).unwrap();
        assert_eq!(open().unwrap().state_hash(), hash);
        assert_eq!(StateHash::compute(&*engine).unwrap().0, hash);
        let mut batch = Batch::new();
        batch.put(
            Family::Sessions,
            key::session(SessionId::new(1)),
            *b"another state",
        );
        engine.write(batch, Durability::Buffered).unwrap();
        assert_ne!(StateHash::compute(&*engine).unwrap().0, hash);
    }
}
