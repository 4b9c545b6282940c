//! Fuzz target for `arustio_block::testing::fuzz_blocks`, which defines the checked invariants.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| arustio_block::testing::fuzz_blocks(bytes));
