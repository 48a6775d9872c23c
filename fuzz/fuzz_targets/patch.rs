//! Fuzzes the reader of patches with arbitrary input.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    test_support::fuzz::patch::fuzz_patch(data);
});
