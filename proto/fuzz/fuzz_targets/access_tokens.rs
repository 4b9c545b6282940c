//! Fuzz target for `arustio_auth::access_token::fuzz`, which defines the checked invariants.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| arustio_auth::access_token::fuzz(bytes));
