//! Fuzzes the decoders of everything that a node reads from peers, clients and its disk.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| test_support::fuzz::decoders::decoders(data));
