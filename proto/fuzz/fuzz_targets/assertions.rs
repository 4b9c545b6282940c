//! Fuzz target for `arustio_auth::assertion::fuzz`, which defines the checked invariants.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| arustio_auth::assertion::fuzz(bytes));
