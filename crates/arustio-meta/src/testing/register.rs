//! A minimal state machine that exposes lost or duplicated commands.
//!
//! The state is a set of lists of numbers. A command appends a number to a list, and its outcome is
//! the list's new length. Outcomes of session requests are recorded permanently, so a retry returns
//! the original outcome. The lists are stored in the `inodes` family of a state engine.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use arustio_types::meta::RequestContext;
use xxhash_rust::xxh3::Xxh3;

use crate::engine::{Durability, Family, KvEngine, Overlay, Scan};
use crate::state_machine::{
    Applied, FeatureLevel, Growth, LogEntry, LogPosition, ReplicatedTime, StateMachine,
    StateMachineError,
};

const APPLIED_KEY: &[u8] = b"applied";
const MEMBERS_KEY: &[u8] = b"members";

/// A command that appends a number to one of the lists of a [`Register`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Append {
    /// ID of the list to append to.
    pub list: u8,
    /// The number to append.
    pub number: u64,
}

/// A test state machine that stores lists of numbers in a state engine.
#[derive(Debug)]
pub struct Register {
    engine: Arc<dyn KvEngine>,
    applied: Applied,
    supported_level: FeatureLevel,
}

impl Register {
    /// Opens the register stored in `engine`. Fails if the applied position cannot be read.
    pub fn open(engine: Arc<dyn KvEngine>) -> Result<Self, StateMachineError> {
        let applied = read_applied(engine.as_ref())?;
        Ok(Self {
            engine,
            applied,
            supported_level: FeatureLevel::FIRST,
        })
    }

    /// Simulates an upgrade to a release that supports `supported_level`, a version of the rules
    /// for applying entries. From level 2 on, numbers are multiplied by 10 before they are
    /// appended.
    pub fn upgrade(&mut self, supported_level: FeatureLevel) {
        self.supported_level = supported_level;
    }
}

impl StateMachine for Register {
    type Command = Append;
    type Outcome = u64;
    type Query = u8;
    type Answer = Vec<u64>;

    fn encode(context: &RequestContext, command: &Append) -> Vec<u8> {
        let mut bytes = vec![command.list];
        bytes.extend_from_slice(&command.number.to_be_bytes());
        bytes.extend_from_slice(&context.id.session.get().to_be_bytes());
        bytes.extend_from_slice(&context.id.sequence.to_be_bytes());
        bytes
    }

    fn growth(&self, _: &RequestContext, _: &Append) -> Growth {
        Growth::New
    }

    fn apply(&mut self, entries: &[LogEntry<'_>]) -> Result<Vec<Option<u64>>, StateMachineError> {
        let mut overlay = Overlay::new(self.engine.as_ref());
        let mut outcomes = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.level > self.supported_level {
                return Err(StateMachineError::UnsupportedFormat {
                    what: "an entry",
                    found: entry.level.get(),
                    supported: self.supported_level.get(),
                });
            }
            let factor = if entry.level > FeatureLevel::FIRST {
                10
            } else {
                1
            };
            let outcome = match entry.payload {
                [] => None,
                payload => Some(append(&mut overlay, payload, factor)?),
            };
            outcomes.push(outcome);
            if let Some(members) = entry.members {
                overlay.put(Family::Meta, MEMBERS_KEY, members.to_vec());
            }
        }
        if let Some(last) = entries.last() {
            self.applied = Applied {
                position: last.position,
                time: last.time.max(self.applied.time),
            };
            let numbers = [
                self.applied.position.index.get(),
                self.applied.position.term,
                self.applied.time.millis(),
            ];
            overlay.put(Family::Meta, APPLIED_KEY, encode_list(&numbers));
        }
        self.engine
            .write(overlay.into_batch(), Durability::Buffered)?;
        Ok(outcomes)
    }

    fn applied(&self) -> Applied {
        self.applied
    }

    fn query(&self, list: u8) -> Result<Vec<u64>, StateMachineError> {
        let value = self.engine.get(Family::Inodes, &[list])?;
        decode_list(&value.unwrap_or_default())
    }

    fn sync_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send> {
        let engine = Arc::clone(&self.engine);
        Box::new(move || Ok(engine.make_durable()?))
    }

    fn members(&self) -> Result<Option<Vec<u8>>, StateMachineError> {
        Ok(self.engine.get(Family::Meta, MEMBERS_KEY)?)
    }

    fn hash(&self) -> Option<u128> {
        let mut hash = Xxh3::new();
        let hashed = self
            .engine
            .scan(Family::Inodes, Scan::all(), &mut |list, numbers| {
                hash.update(list);
                hash.update(numbers);
                ControlFlow::Continue(())
            });
        hashed.ok().map(|()| hash.digest128())
    }

    fn flush_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send> {
        let engine = Arc::clone(&self.engine);
        Box::new(move || Ok(engine.flush()?))
    }

    fn snapshot(&self, into: &Path) -> Result<Applied, StateMachineError> {
        self.engine.checkpoint(into)?;
        Ok(self.applied)
    }

    fn install(&mut self, from: &Path) -> Result<Applied, StateMachineError> {
        self.engine.restore(from)?;
        self.applied = read_applied(self.engine.as_ref())?;
        Ok(self.applied)
    }
}

fn append(
    overlay: &mut Overlay<'_>,
    payload: &[u8],
    factor: u64,
) -> Result<u64, StateMachineError> {
    let (&[list], rest) = payload.split_first_chunk().ok_or_else(corruption_error)?;
    let (number, request) = rest.split_first_chunk::<8>().ok_or_else(corruption_error)?;
    let number = u64::from_be_bytes(*number).wrapping_mul(factor);
    if request.ends_with(&[0; 8]) {
        return append_number(overlay, list, number);
    }
    if let Some(outcome) = overlay.get(Family::Sessions, request)? {
        let recorded = decode_list(&outcome)?;
        return recorded.first().copied().ok_or_else(corruption_error);
    }
    let outcome = append_number(overlay, list, number)?;
    overlay.put(Family::Sessions, request, encode_list(&[outcome]));
    Ok(outcome)
}

fn append_number(
    overlay: &mut Overlay<'_>,
    list: u8,
    number: u64,
) -> Result<u64, StateMachineError> {
    let mut value = overlay.get(Family::Inodes, &[list])?.unwrap_or_default();
    value.extend_from_slice(&number.to_be_bytes());
    let length = value.len() as u64 / 8;
    overlay.put(Family::Inodes, [list], value);
    Ok(length)
}

fn read_applied(engine: &dyn KvEngine) -> Result<Applied, StateMachineError> {
    let Some(bytes) = engine.get(Family::Meta, APPLIED_KEY)? else {
        return Ok(Applied::default());
    };
    match decode_list(&bytes)?.as_slice() {
        [index, term, time] => Ok(Applied {
            position: LogPosition::new(*index, *term),
            time: ReplicatedTime::from_millis(*time),
        }),
        _ => Err(corruption_error()),
    }
}

fn encode_list(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|n| n.to_be_bytes()).collect()
}

fn decode_list(bytes: &[u8]) -> Result<Vec<u64>, StateMachineError> {
    let (numbers, rest) = bytes.as_chunks::<8>();
    if !rest.is_empty() {
        return Err(corruption_error());
    }
    Ok(numbers.iter().map(|n| u64::from_be_bytes(*n)).collect())
}

fn corruption_error() -> StateMachineError {
    StateMachineError::Corrupt {
        what: "a register",
        detail: "invalid length".to_owned(),
    }
}
