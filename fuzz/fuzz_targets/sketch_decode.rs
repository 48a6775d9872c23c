//! Fuzzes the sketch decoder with arbitrary cells.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| test_support::fuzz::diff::sketch_decode(data));
