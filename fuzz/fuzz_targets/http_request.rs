//! Any request of a client: see `fuzzed`.
#![no_main]

#[path = "../../crates/http/tests/api/support/mod.rs"]
#[allow(dead_code)]
mod support;

libfuzzer_sys::fuzz_target!(|data: &[u8]| support::fuzzed::fuzz_request(data));
