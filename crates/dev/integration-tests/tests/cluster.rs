//! Tests of a metadata cluster whose servers run as real processes, which the tests kill, pause,
//! wipe and replace.

mod clients;
mod faults;
mod group;
mod launcher;
mod state;
