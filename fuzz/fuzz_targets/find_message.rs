//! Fuzzes the diff search with a peer's messages.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| test_support::fuzz::diff::find_message(data));
