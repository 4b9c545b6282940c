//! Fuzz target for `arustio_meta::testing::fuzz::records`, which defines the checked invariants.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| arustio_meta::testing::fuzz::records(bytes));
