//! Fuzzes the reader of the commit log with arbitrary input.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    test_support::fuzz::commit_log::fuzz_segment(data);
});
