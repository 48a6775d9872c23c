//! Tests how `mangrove import` treats compressed, foreign and invalid files. `tests/repo/docs/migration.rs` runs the programs
//! that write such files.

use std::fs;
use std::io::Write;
use std::process::Command;

use serde_json::{Value, json};

use crate::cli::export_import::synthetic_export;
use crate::cli::file_formats::encodings;
use crate::support::{
    Cluster, CommandOutput, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, run, run_cli,
};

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
fn migration_names_every_key_that_it_leaves_out() {
    let cluster = Cluster::start(1, &[]);
    cluster.api(0).put("taken", "mine");
    let long_keys = Vec::from_iter((0..1_002).map(|number| format!("{}{number}.", "k".repeat(1_024))));
    let keys = Vec::from_iter(long_keys.iter().map(String::as_str).chain(["taken"]));
    let output = run_on(&cluster, consul_export(&keys).to_string(), &["import"]).expect_code(1);
    let report = parse_json(&output);
    assert_eq!(report["skipped"], json!([{"key": "taken", "reason": "newer"}]));
    assert_eq!(report["refused"][999]["key"], long_keys[999]);
    assert!(long_keys[1_000..].iter().all(|key| output.stderr.contains(key)), "{}", output.stderr);
}

#[test]
fn records_need_only_their_keys() {
    let cluster = Cluster::start(1, &[]);
    let consul = r#"[{"key": "a", "value": "MQ=="}, {"KEY": "b", "vAlue": "MR==", "flags": null, "note": [1]},
        {"key": "c"}, {"key": "x", "key": "d", "value": null}]"#;
    let etcd = r#"{"kvs": [{"key": "ZQ==", "value": null, "lease": "0"}], "more": null}"#;
    for dump in [consul, etcd, r#"{"kvs": null}"#] {
        assert_eq!(parse_json(&run_on(&cluster, dump, &["import"]).expect_code(0))["not_kept"], json!({}));
    }
    assert_eq!(
        ["a", "b", "c", "d", "e"].map(|key| cluster.api(0).get_text(key).unwrap()),
        ["1", "1", "", "", ""]
    );
    assert_fails(run_on(&cluster, r#"[{"key": "a"}]"#, &["import", "--restore", "--yes"]), 2, "no values");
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
        (b"\xff\xfe[\0]", "line 1 is not valid UTF-16LE"),
        (b"\xff\xfe[\0\0\xd8]\0", "line 1 is not valid UTF-16LE"),
        (&[gzip(b"[]"), vec![0, 0, 1]].concat(), "data follows the padding"),
        // This frame has the window of `zstd --long=31`.
        (b"\x28\xb5\x2f\xfd\0\xa8\x11\0\0[]", "decompress it first, with zstd -d --long=31"),
        (b"a\n1\n", "-w json"),
        (br#"[{"name": "a", "value": "text"}]"#, "missing field `key`"),
        (br#"[{"op": "put", "key": "a", "value": "text"}]"#, "mangrove batch"),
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

#[test]
fn reads_the_consul_api_and_utf16_and_padded_gzip() {
    let (cluster, folders) = (Cluster::start(1, &[]), ["le", "be", "gzip"]);
    let [little, big, plain] = folders.map(|folder| {
        let records = json!([
            {"LockIndex": 0, "Key": format!("{folder}/"), "Flags": 0, "Value": null, "Namespace": "default"},
            {"Key": format!("{folder}/é🌳"), "Flags": 1, "Value": "b25l\n".repeat(2_000), "Session": "adf4238a"},
            {"key": format!("{folder}/k"), "flags": 0, "value": "", "namespace": "shop", "partition": "eu"},
        ]);
        format!("\u{feff}{records:#}")
    });
    let files = [
        little.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        zstd(&Vec::from_iter(big.encode_utf16().flat_map(u16::to_be_bytes))),
        [gzip(plain.as_bytes()), vec![0; 10_240]].concat(),
    ];
    for (folder, bytes) in folders.into_iter().zip(files) {
        let report = parse_json(&run_on(&cluster, bytes, &["import"]).expect_code(0));
        assert_eq!(report["brought"], 3);
        for loss in ["flags", "session", "namespace", "partition"] {
            assert_eq!(report["not_kept"][loss]["count"], 1, "{report}");
        }
        assert_eq!(
            cluster.api(0).get_text(&format!("{folder}/%C3%A9%F0%9F%8C%B3")),
            Some("one".repeat(2_000))
        );
    }
}

/// Returns `text` in each form in which a file may be saved, with the name of that form.
fn saved_forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let mut forms = encodings(text);
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    forms.push(("gzip", gzip(text.as_bytes())));
    forms.push(("UTF-16 in Zstandard", zstd(&utf16)));
    forms
}

#[test]
fn import_and_batch_read_and_refuse_the_same_forms() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let file = cluster.temp_dir().join("saved.json");
    let path = file.to_str().unwrap();
    for (command, template, error_code) in [
        (
            &["import", "--restore", "--yes"][..],
            "[\n{\"key\": \"KEY\", \"flags\": 0, \"value\": \"MQ==\"}\n]\n",
            1,
        ),
        (&["batch"], "\n{\"op\": \"put\", \"key\": \"KEY\", \"text\": \"1\"}\n", 2),
        (&["batch"], "[\n{\"op\": \"put\", \"key\": \"KEY\", \"text\": \"1\"}\n]\n", 2),
    ] {
        // A replacement character that the file really contains is valid text.
        for (form, bytes) in saved_forms(&template.replace("KEY", "é🌳\u{fffd}")) {
            fs::write(&file, bytes).unwrap();
            run_cli(api, &[command, &[path]].concat()).expect_code(0);
            let key = "%C3%A9%F0%9F%8C%B3%EF%BF%BD";
            assert_eq!(api.get_text(key).as_deref(), Some("1"), "{command:?}: {form}");
            api.put(key, "2");
        }
        let text = template.replace("KEY", "caf?");
        let latin1: Vec<u8> = text.bytes().map(|byte| if byte == b'?' { 0xe9 } else { byte }).collect();
        let without_bom: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let units = text.encode_utf16().map(|unit| if unit == u16::from(b'?') { 0xd800 } else { unit });
        let lone_surrogate: Vec<u8> = [0xfeff].into_iter().chain(units).flat_map(u16::to_le_bytes).collect();
        for (bytes, cause) in [
            (latin1, "line 2 is not valid UTF-8"),
            (lone_surrogate, "line 2 is not valid UTF-16LE"),
            (without_bom, "may be UTF-16"),
        ] {
            fs::write(&file, bytes).unwrap();
            let output = run_cli(api, &[command, &[path]].concat());
            assert!(output.stderr.contains(path), "{}", output.stderr);
            assert_fails(output, error_code, cause);
        }
    }
    assert_eq!(api.list_keys("").len(), 1);
}

#[test]
fn import_without_a_matching_key_gives_a_hint() {
    let cluster = Cluster::start(1, &[]);
    let stderr =
        |bytes: &[u8], prefix| run_on(&cluster, bytes, &["import", "--prefix", prefix]).expect_code(0).stderr;
    let dump = consul_export(&["/a", "/config/b", "/z"]).to_string().into_bytes();
    assert!(!stderr(&dump, "/config/").contains("warning"));
    for bytes in [&dump[..], &cluster.api(0).fetch("/v1/export").unwrap().body] {
        assert!(stderr(bytes, "config/").contains("starts with config/; it has keys such as /config/b"));
    }
    assert!(stderr(br#"{"header": {}}"#, "").contains("etcdctl get needs --prefix"));
}

#[test]
fn incomplete_etcd_dump_empties_no_value_and_is_no_success() {
    let cluster = Cluster::start(1, &[]);
    let (api, restore) = (cluster.api(0), ["import", "--restore", "--yes"]);
    // The keys are `a` and `b`.
    let keys_only = r#"{"kvs": [{"key": "YQ=="}, {"key": "Yg=="}]}"#;
    api.put("a", "mine");
    assert_fails(run_on(&cluster, keys_only, &restore), 2, "--keys-only");
    let (mut piped, input) = (mangrove(), fs::File::open(cluster.temp_dir().join("input")).unwrap());
    piped.args(restore).args(["-", "--endpoint", &cluster.nodes[0].url()]).stdin(input);
    assert_fails(run(&mut piped, WAIT_TIMEOUT), 2, "--keys-only");
    assert_eq!([api.get_text("a"), api.get_text("b")], [Some("mine".to_owned()), None]);

    // One value shows that the other is really empty.
    let limited = r#"{"kvs": [{"key": "YQ=="}, {"key": "Yg==", "value": "MQ=="}], "more": true}"#;
    assert_eq!(parse_json(&run_on(&cluster, limited, &restore).expect_code(3))["partial"], true);
    assert_eq!(["a", "b"].map(|key| api.get_text(key).unwrap()), ["", "1"]);
    run_on(&cluster, limited, &["import"]).expect_code(0);
    // Keys without values are restored if that replaces nothing.
    run_on(&cluster, r#"{"kvs": [{"key": "YQ=="}, {"key": "Yw=="}]}"#, &restore).expect_code(0);
    assert_eq!(api.list_keys(""), ["a", "b", "c"]);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn dump_with_large_values_is_imported_in_256_mib() {
    let cluster = Cluster::start(1, &["--value-bytes-max", "16MiB"]);
    let (file, value) = (cluster.temp_dir().join("input"), "AAAA".repeat((14 << 20) / 3));
    let records = (0..12).map(|key| format!(r#"{{"key": "{key}", "flags": 0, "value": "{value}"}}"#));
    fs::write(&file, format!("[{}]", Vec::from_iter(records).join(","))).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -d 262144 && exec "$0" "$@""#, env!("CARGO_BIN_EXE_mangrove"), "import"]);
    run(command.arg(file).args(["--endpoint", &cluster.nodes[0].url()]), 10 * WAIT_TIMEOUT).expect_code(0);
    assert_eq!(cluster.api(0).list_keys("").len(), 12);
}
