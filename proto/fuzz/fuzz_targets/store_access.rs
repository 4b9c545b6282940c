//! Fuzz target for `arustio_proto::fuzz::store_access`, which defines the checked invariants.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| arustio_proto::fuzz::store_access(bytes));
