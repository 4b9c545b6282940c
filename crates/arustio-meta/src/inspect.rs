//! Offline inspection of metadata state that has no writer: a checkpoint, or the data directory of
//! a stopped server.
//!
//! [`verify`] checks every invariant, and [`dump`] prints every record. Both stream, so memory use
//! does not grow with the number of files. A [`ScanMonitor`] reports progress and can cancel a scan.

mod dump;
mod monitor;

pub use crate::namespace::{StateHash, VerifyProblem, VerifyReport, verify_engine as verify};
pub use dump::{DumpError, dump};
pub use monitor::{MonitoredEngine, ScanMonitor};

use crate::engine::{Family, KvEngine, key};
use crate::error::StateMachineError;
use crate::namespace::txn::Txn;
use crate::state_machine::Applied;

/// Returns the position and timestamp of the last Raft log entry applied to the state in `engine`.
/// Fails if that record cannot be read.
pub fn applied(engine: &dyn KvEngine) -> Result<Applied, StateMachineError> {
    let stored = Txn::new(engine).get(Family::Meta, key::APPLIED)?;
    Ok(stored.unwrap_or_default())
}
