//! Fuzzes the reader of history files with arbitrary input.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    test_support::fuzz::history::fuzz_file(data);
});
