//! Meters the work of one command or query, and stops it at a limit.
//!
//! Work is counted in *units*, each about the cost of reading one small record. The count depends
//! only on the records that a request accesses, and not on any cache, so every member stops a command
//! at the same point. The constants here are therefore rules of the state machine, like its `limits`.

use std::cell::Cell;

use arustio_types::ErrorKind;
use arustio_types::meta::{Outcome, Rejection};

use crate::error::StateMachineError;

/// The cost of reading a record, by its key or in a scan.
pub(super) const READ_UNITS: usize = 1;
/// The cost of writing or deleting a record, which includes updating the state hash.
pub(super) const WRITE_UNITS: usize = 2;
/// The cost of starting a scan.
pub(super) const SEEK_UNITS: usize = 4;
/// The number of key and value bytes that cost one more unit.
const BYTES_PER_UNIT: usize = 256;
/// The work after which a request that can be continued returns a partial result. The rest of the
/// full budget covers the entry that it is processing, which can be a directory to survey.
const STEP_UNITS: usize = 50_000;

/// The limit on the work of one command or query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkBudget {
    /// Enough for an operation on a single path of ordinary depth, or a page of 1,000 entries.
    Small,
    /// Enough for the largest requests that the client library sends.
    Full,
}

impl WorkBudget {
    /// Returns the limit in units. An access to a record costs at least one.
    pub const fn units(self) -> usize {
        match self {
            Self::Small => 2_200,
            Self::Full => 250_000,
        }
    }

    /// Returns the outcome of a command that has exceeded this budget and changed nothing. That of
    /// the small budget is not recorded, so the leader can propose the request again.
    pub fn exceeded(self) -> Outcome {
        let kind = match self {
            Self::Small => ErrorKind::Unavailable,
            Self::Full => ErrorKind::InvalidArgument,
        };
        Outcome::Rejected(Rejection::new(
            kind,
            StateMachineError::WorkLimit.to_string(),
        ))
    }
}

/// The work that a request has done so far. The default meter has no limit.
#[derive(Debug, Default)]
pub(super) struct WorkMeter {
    budget: Option<WorkBudget>,
    spent_units: Cell<usize>,
}

impl WorkMeter {
    pub(super) fn new(budget: Option<WorkBudget>) -> Self {
        Self {
            budget,
            spent_units: Cell::new(0),
        }
    }

    /// Counts an access that costs `units` and involves `bytes` of keys and values.
    pub(super) fn add(&self, units: usize, bytes: usize) {
        let cost = units + bytes / BYTES_PER_UNIT;
        self.spent_units
            .set(self.spent_units.get().saturating_add(cost));
    }

    /// Counts an access like [`Self::add`], and fails if the budget is exceeded.
    pub(super) fn charge(&self, units: usize, bytes: usize) -> Result<(), StateMachineError> {
        self.add(units, bytes);
        match self.budget {
            Some(budget) if self.spent_units.get() > budget.units() => {
                Err(StateMachineError::WorkLimit)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn is_step_complete(&self) -> bool {
        self.spent_units.get() >= STEP_UNITS
    }
}
