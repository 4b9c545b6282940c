//! Tests of a metadata cluster whose servers run as real processes, which the tests kill, pause,
//! wipe and replace.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "helpers of tests fail as tests do, and clippy excuses only the tests"
)]

mod clients;
mod faults;
mod group;
mod launcher;
mod state;
