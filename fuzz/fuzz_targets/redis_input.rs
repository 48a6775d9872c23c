//! Fuzzes the parser of the Redis port with arbitrary input.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    test_support::fuzz::redis::fuzz_input(data);
});
