//! Fuzz target for `arustio_ufs::s3::fuzz_sts_response`, which defines the checked invariants.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| arustio_ufs::s3::fuzz_sts_response(bytes));
