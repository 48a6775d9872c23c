//! Tests how `mangrove import` treats compressed, foreign and invalid files. `docs/migration.rs` runs the programs
//! that write such files.

use std::fs;
use std::io::Write;

use serde_json::{Value, json};

use crate::export_import::synthetic_export;
use crate::support::{Cluster, CommandOutput, assert_fails, parse_json, run_cli};

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn zstd(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).unwrap()
}

/// Runs a command with `--json` on a file that contains `bytes`.
fn run_on(cluster: &Cluster, bytes: impl AsRef<[u8]>, arguments: &[&str]) -> CommandOutput {
    let file = cluster.temp_dir().join("input");
    fs::write(&file, bytes).unwrap();
    run_cli(cluster.api(0), &[arguments, &["--json", file.to_str().unwrap()]].concat())
}

/// Returns a Consul export in which each key has the value `1`.
fn consul_export(keys: &[&str]) -> Value {
    keys.iter().map(|key| json!({"key": key, "flags": 0, "value": "MQ=="})).collect()
}

#[test]
fn compressed_exports_are_imported_verified_and_resumed() {
    let (cluster, export) = (Cluster::start(1, &[]), synthetic_export(100, 10));
    let (start, end) = export.split_at(3);
    for compress in [gzip, zstd] {
        let whole = compress(&export);
        for bytes in [&whole, &[compress(start), compress(end)].concat(), &gzip(&whole)] {
            assert_eq!(parse_json(&run_on(&cluster, bytes, &["import"]).expect_code(0))["entries"], 100);
        }
        run_on(&cluster, &whole, &["export", "--verify"]).expect_code(0);
        run_on(&cluster, &whole[..whole.len() - 1], &["import"]).expect_code(1);

        // This byte is in the first entry.
        let mut damaged = export.clone();
        damaged[70] ^= 1;
        let error = run_on(&cluster, compress(&damaged), &["import"]).expect_code(1).stderr;
        let offset = error.split("--from ").nth(1).unwrap().split('.').next().unwrap();
        let resumed = run_on(&cluster, compress(&damaged), &["import", "--from", offset]);
        assert_eq!(parse_json(&resumed.expect_code(0))["entries"], 99);
    }
}

#[test]
fn dump_replaces_and_deletes_only_on_request() {
    let cluster = Cluster::start(1, &[]);
    let (api, dump) = (cluster.api(0), consul_export(&["p/a", "p/b", "q"]));
    ["other", "p/a", "p/added"].iter().for_each(|key| drop(api.put(key, "mine")));
    let edited = format!("\u{feff}\n{dump:#}\n").replace('\n', "\r\n").into_bytes();
    for bytes in [dump.to_string().into_bytes(), gzip(&edited), zstd(&edited), edited] {
        let report = parse_json(&run_on(&cluster, bytes, &["import", "--dry-run"]).expect_code(0));
        assert!(report["brought"] == 2 && report["newer"] == 1, "{report}");
    }
    run_on(&cluster, dump.to_string(), &["import", "--prefix", "p/"]).expect_code(0);
    assert_eq!(["p/a", "p/b"].map(|key| api.get_text(key).unwrap()), ["mine", "1"]);
    let restore = ["import", "--restore", "--delete-added", "--yes", "--prefix", "p/"];
    assert_fails(run_on(&cluster, dump.to_string(), &restore[..4]), 2, "needs --prefix");
    for unrelated in ["[]", r#"{"header": {}}"#, &consul_export(&["/p/a"]).to_string()] {
        assert_fails(run_on(&cluster, unrelated, &restore), 2, "has no key that starts with p/");
    }
    // This is the key `p/a` without its value. The user must learn that before confirming.
    let unconfirmed = run_on(&cluster, r#"{"kvs": [{"key": "cC9h"}]}"#, &restore[..2]).expect_code(2);
    assert!(unconfirmed.stderr.contains("--keys-only"), "{}", unconfirmed.stderr);
    assert_eq!(api.get_text("p/a").unwrap(), "mine");
    run_on(&cluster, dump.to_string(), &restore).expect_code(0);
    assert_eq!(api.get_text("p/a").unwrap(), "1");
    assert_eq!(api.list_keys(""), ["other", "p/a", "p/b"]);
}

#[test]
fn preview_and_import_refuse_the_same_records() {
    let cluster = Cluster::start(1, &[]);
    let mut dump = consul_export(&["large", "", &"k".repeat(1_025), "\0mangrove/token/a", "good"]);
    dump[0]["value"] = "A".repeat(2 << 20).into();
    for arguments in [&["import", "--dry-run"][..], &["import"]] {
        let report = parse_json(&run_on(&cluster, dump.to_string(), arguments).expect_code(1));
        assert!(report["brought"] == 1 && report["refused_entries"] == 4, "{report}");
    }
    assert_eq!(cluster.api(0).list_keys(""), ["good"]);
}

#[test]
fn unusable_files_are_explained_and_write_nothing() {
    let (cluster, dump) = (Cluster::start(1, &[]), consul_export(&["a"; 1_500]).to_string());
    let mut altered = gzip(dump.as_bytes());
    let value_offset = altered.windows(4).position(|bytes| bytes == b"MQ==").unwrap();
    altered[value_offset] = b'N';
    for (bytes, expected) in [
        (&altered[..], "checksum"),
        (&dump.as_bytes()[..dump.len() - 1], "is cut short"),
        (b"\xff\xfe[\0]\0", "UTF-16"),
        (b"a\n1\n", "-w json"),
        (br#"[{"key": "a", "value": "text"}]"#, "missing field `flags`"),
        (br#"{"kvs": [{"key": "YQ=="}, {"key": "a b"}]}"#, "invalid base64 at line 1"),
        (br#"{"op": "get", "key": "a"}"#, "mangrove batch"),
        (b"MGVEXPT2", "newer release"),
        (b"\xfd7zXZ\0", "xz"),
        (&gzip(b"REDIS0011"), "docs/build/migration.md#redis"),
    ] {
        let output = run_on(&cluster, bytes, &["import"]);
        assert!(!output.stderr.contains("damaged"), "{}", output.stderr);
        assert_fails(output, 1, expected);
    }
    assert_fails(run_on(&cluster, &dump, &["export", "--verify"]), 2, "import --dry-run");
    assert!(cluster.api(0).list_keys("").is_empty());
}
