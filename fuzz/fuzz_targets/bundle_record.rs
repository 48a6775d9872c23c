//! Fuzzes the reader of a bundle's records with arbitrary input.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    test_support::fuzz::bundle::fuzz_record(data);
});
