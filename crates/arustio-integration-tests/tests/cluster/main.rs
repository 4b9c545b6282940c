//! Tests of a metadata cluster whose servers run as real processes, which the tests kill, pause,
//! wipe and replace.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod clients;
mod faults;
mod group;
mod launcher;
mod state;
