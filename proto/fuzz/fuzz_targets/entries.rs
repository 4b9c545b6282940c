//! Fuzz target for `arustio_proto::fuzz::entries`, which defines the checked invariants.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| arustio_proto::fuzz::entries(bytes));
