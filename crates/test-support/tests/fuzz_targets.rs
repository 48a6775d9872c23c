//! Type-checks the fuzz targets as modules of this workspace. Checking their own workspace would compile every
//! dependency again.

#![allow(unused_attributes, reason = "`no_main` has no effect in a module")]

extern crate self as libfuzzer_sys;

macro_rules! fuzz_target {
    ($target:expr) => {
        const _: fn(&[u8]) = $target;
    };
}
use fuzz_target;

#[path = "../../../fuzz/fuzz_targets"]
mod targets {
    mod bundle_archive;
    mod bundle_record;
    mod commit_log;
    mod decoders;
    mod find_message;
    mod follower_link;
    mod history_file;
    mod http_request;
    mod patch;
    mod redis_input;
    mod sketch_decode;
}

#[test]
fn every_fuzz_target_is_type_checked() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/fuzz_targets")).unwrap() {
        let declaration = format!("mod {};", entry.unwrap().path().file_stem().unwrap().display());
        assert!(include_str!("fuzz_targets.rs").contains(&declaration), "add `{declaration}` to this file");
    }
}
