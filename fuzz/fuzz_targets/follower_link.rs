//! Fuzzes both ends of the connection between a follower and its upstream.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| test_support::fuzz::follower_link::follower_link(data));
