//! Fuzzes the HTTP router with arbitrary requests.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| test_support::fuzz::http::fuzz_request(data));
