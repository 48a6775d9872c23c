//! Tests that an import restores missing data, but does not undo later writes or deletes unless asked to.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::support::{
    Api, ChildGuard, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, copy_dir, listen, mangrove,
    operator_token, parse_json, run, run_cli, run_cli_with_token, start_proxy, start_with_access_tokens,
    wait_until,
};
use bytes::Bytes;
use hyper::Method;
use model::{
    ClusterId, Context, Dot, Entry, Expiry, ExportHeader, ExportWriter, Hlc, Key, Sibling, WriterId,
};
use serde_json::Value;

const EXPORT: &[(&str, &str)] = &[("content-type", "application/vnd.mangrove.export")];

/// Runs a command with `--json`, asserts its exit code, and parses its output.
#[track_caller]
fn run_cli_json(api: Api, code: i32, arguments: &[&str]) -> Value {
    parse_json(&run_cli(api, &[arguments, &["--json"]].concat()).expect_code(code))
}

#[track_caller]
fn export(api: Api, to: &Path) -> Value {
    run_cli_json(api, 0, &["export", to.to_str().unwrap()])
}

#[track_caller]
fn import(api: Api, from: &Path, extra_args: &[&str]) -> Value {
    run_cli_json(api, 0, &[&["import", from.to_str().unwrap()], extra_args].concat())
}

/// Returns the numbers of values that were written, already present, skipped as replaced, and skipped as
/// deleted.
fn import_counts(outcome: &Value) -> (u64, u64, u64, u64) {
    let count = |name: &str| outcome[name].as_u64().unwrap();
    (count("brought") + count("brought_back"), count("there"), count("newer"), count("deleted"))
}

/// Waits until every member has collected all of its tombstones.
fn wait_tombstones_collected(cluster: &Cluster) {
    for api in cluster.apis() {
        wait_until("all tombstones are collected", 2 * WAIT_TIMEOUT, || {
            let gc_status = api.fetch("/v1/cluster")?.json()["forgetting"].clone();
            if gc_status["waiting"]["tombstones"] == 0 { Ok(()) } else { Err(gc_status.to_string()) }
        });
    }
}

/// Writes two sibling values to a key.
fn put_siblings(api: Api, key: &str) {
    api.put(key, "one");
    let target = format!("/v1/kv/{key}?add=true");
    assert!(api.send(Method::PUT, &target, &[("content-type", "text/x")], "two").unwrap().is_success());
}

fn number_after(text: &str, label: &str) -> usize {
    let rest = text.split(label).nth(1).unwrap_or_else(|| panic!("no {label} in {text}"));
    rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap()
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn import_restores_deleted_keys_only_with_bring_back() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let (api1, api2, file) = (cluster.api(0), cluster.api(1), cluster.temp_dir().join("export"));
    (0..60).for_each(|number| drop(api1.put(&format!("k/{number:02}"), format!("value {number}"))));
    put_siblings(api1, "both");
    cluster.wait_equal_roots();
    let export_report = export(api2, &file);
    assert_eq!(
        (&export_report["keys"], &export_report["cluster"]),
        (&61.into(), &api1.view().unwrap().cluster.unwrap().into())
    );
    let path = file.to_str().unwrap();
    let comparison = run_cli_json(api1, 0, &["export", "--verify", path]);
    assert_eq!(
        (&comparison["equal"], &comparison["by_root"], &comparison["keys"]),
        (&true.into(), &true.into(), &61.into())
    );
    assert_eq!(import_counts(&import(api1, &file, &[])), (0, 62, 0, 0));

    (0..10).for_each(|number| drop(api1.delete(&format!("k/{number:02}"))));
    (10..15).for_each(|number| drop(api2.put(&format!("k/{number:02}"), "newer")));
    api1.put("added", "since");
    cluster.wait_equal_roots();
    // Tombstone collection also changes the root, so retry if it ran during the import.
    let (before, after) = wait_until("an import runs between tombstone collections", WAIT_TIMEOUT, || {
        let before = api2.view()?;
        assert_eq!(import_counts(&import(api2, &file, &[])), (0, 47, 5, 10));
        cluster.wait_equal_roots();
        let after = api2.view()?;
        (before.tombstones == after.tombstones)
            .then_some((before.root, after.root))
            .ok_or("tombstones were collected".into())
    });
    assert_eq!(after, before, "the import must not write anything");
    // The deletes must still be respected after their tombstones have been collected.
    wait_tombstones_collected(&cluster);
    let comparison = run_cli_json(api2, 1, &["export", "--verify", path]);
    for (name, count) in [("newer", 5), ("deleted", 10), ("missing", 0), ("keys", 61), ("keys_now", 52)] {
        assert_eq!(comparison[name], count, "{comparison}");
    }
    let root = cluster.wait_equal_roots();
    assert_eq!(import_counts(&import(api1, &file, &[])), (0, 47, 5, 10));
    assert_eq!(cluster.wait_equal_roots(), root);
    cluster.assert_everywhere("k/00", None);

    // `--bring-back` reports the number of deleted values and requires confirmation.
    let bring_back_args = ["import", path, "--bring-back"];
    assert_fails(run_cli(api1, &bring_back_args), 2, "10 values deleted since the export");
    cluster.assert_everywhere("k/00", None);
    assert_eq!(import_counts(&import(api1, &file, &["--bring-back", "--dry-run"])), (10, 47, 5, 0));
    cluster.assert_everywhere("k/00", None);
    assert_eq!(import_counts(&import(api1, &file, &["--bring-back", "--yes"])), (10, 47, 5, 0));
    cluster.wait_everywhere("k/00", Some("value 0"));
    cluster.wait_everywhere("k/10", Some("newer"));
    assert_eq!(api1.siblings("k/10").values.len(), 1, "a replaced value must not return");
    let root = cluster.wait_equal_roots();
    assert_eq!(import_counts(&import(api1, &file, &["--bring-back", "--yes"])), (0, 57, 5, 0));
    assert_eq!(cluster.wait_equal_roots(), root);
}

/// Returns a key's siblings, without the fields that are specific to one cluster.
fn portable_siblings(api: Api, key: &str) -> Value {
    let mut document = api.fetch(&format!("/v1/kv/{key}?siblings=true")).unwrap().json();
    let siblings = document["siblings"].as_array_mut().unwrap();
    for sibling in siblings.iter_mut() {
        ["etag", "dot", "time"].iter().for_each(|name| drop(sibling.as_object_mut().unwrap().remove(*name)));
    }
    siblings.sort_by_key(Value::to_string);
    document
}

#[test]
fn export_restores_all_data_into_new_cluster() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let (api1, api2, file) = (cluster.api(0), cluster.api(1), cluster.temp_dir().join("export"));
    put_siblings(api1, "both");
    api1.put("a%00%2F..%FF", vec![0, 255]);
    api1.put("empty", "");
    assert!(api1.send(Method::PUT, "/v1/kv/session?ttl=1h", &[], "x").unwrap().is_success());
    api1.put("deleted", "x");
    api1.delete("deleted");
    (0..300).for_each(|number| drop(api1.put(&format!("k/{number:03}"), format!("value {number}"))));
    cluster.wait_equal_roots();
    let keys = api1.list_keys("");
    // Write this value last, so that it has not expired when the export is taken.
    assert!(api2.send(Method::PUT, "/v1/kv/soon?ttl=10s", &[], "x").unwrap().is_success());
    export(api2, &file);
    let before: Vec<Value> = keys.iter().map(|key| portable_siblings(api1, key)).collect();

    let old_cluster_id = api1.view().unwrap().cluster;
    cluster.nodes.iter_mut().for_each(crate::support::Node::kill9);
    cluster.nodes.iter().for_each(crate::support::Node::wipe);
    let seeds = std::mem::take(&mut cluster.nodes[0].seeds);
    cluster.nodes[0].start_and_wait();
    cluster.nodes[0].seeds = seeds;
    cluster.start_all();
    assert_ne!(api1.view().unwrap().cluster, old_cluster_id);
    api1.put("k/000", "written before the import");
    let path = file.to_str().unwrap();
    wait_until("the short-lived value has expired", WAIT_TIMEOUT, || {
        let dry_run = run_cli_json(api1, 0, &["import", path, "--dry-run"]);
        if dry_run["expired"] == 1 { Ok(()) } else { Err(dry_run.to_string()) }
    });
    assert_eq!(import_counts(&import(api1, &file, &[])), (304, 0, 1, 0));
    let root = cluster.wait_equal_roots();
    assert_eq!(api2.list_keys(""), keys);
    for (key, before) in keys.iter().zip(&before).filter(|(key, _)| *key != "k/000") {
        assert_eq!(portable_siblings(api2, key), *before);
    }
    cluster.assert_everywhere("k/000", Some("written before the import"));
    assert_eq!(import_counts(&import(api1, &file, &[])), (0, 304, 1, 0));
    assert_eq!(cluster.wait_equal_roots(), root, "a second import must change nothing");
    let comparison = run_cli_json(api2, 1, &["export", "--verify", path]);
    assert_eq!((&comparison["newer"], &comparison["missing"]), (&1.into(), &0.into()), "{comparison}");
    api1.put("k/000", "value 0");
    cluster.wait_equal_roots();
    let comparison = run_cli(api2, &["export", "--verify", path]).expect_code(0).stdout_text();
    assert!(comparison.contains("holds everything in the export"), "{comparison}");
}

/// A single-node cluster is restored from an old backup. The import restores the keys that were lost, but not
/// a key that is deleted afterwards.
#[test]
fn import_restores_lost_keys_but_not_later_deletes() {
    let mut cluster = Cluster::start(1, &["--forget-deletes", "off"]);
    let (api, file) = (cluster.api(0), cluster.temp_dir().join("export"));
    let (dir, backup) = (cluster.nodes[0].data_dir.clone(), cluster.temp_dir().join("old"));
    api.put("early", "1");
    cluster.nodes[0].stop();
    copy_dir(&dir, &backup);
    cluster.nodes[0].start_and_wait();
    (0..20).for_each(|number| drop(api.put(&format!("late/{number}"), "2")));
    export(api, &file);
    cluster.nodes[0].stop();
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&backup, &dir);
    cluster.nodes[0].start_and_wait();
    assert_eq!(api.list_keys(""), ["early"]);
    let comparison = run_cli_json(api, 1, &["export", "--verify", file.to_str().unwrap()]);
    assert_eq!(comparison["missing"], 20, "{comparison}");
    assert_eq!(import_counts(&import(api, &file, &[])), (20, 1, 0, 0));
    assert_eq!(api.list_keys("late/").len(), 20);
    api.delete("late/7");
    assert_eq!(import_counts(&import(api, &file, &[])), (0, 20, 0, 1));
    assert_eq!(api.get_text("late/7"), None);
}

/// Builds an export from another cluster, with `count` values of `bytes` bytes each.
pub fn synthetic_export(count: u64, bytes: usize) -> Vec<u8> {
    let mut out = Vec::new();
    let header = ExportHeader { cluster: ClusterId([5; 16]), started_ms: 0, prefix: Vec::new() };
    let mut writer = ExportWriter::start(&header, &mut out);
    for number in 0..count {
        let (dot, mut entry) = (Dot { hlc: Hlc::new(number + 1, 0), writer: WriterId(1) }, Entry::default());
        let value = Bytes::from(format!("{number:0>bytes$}"));
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
        writer.write_entry(&Key::new(format!("m/{number:06}")).unwrap(), &entry, &[0; 16], &mut out);
    }
    writer.finish(&[0; 16], &[], &mut out);
    out
}

#[test]
fn import_resumes_after_lost_and_inserted_bytes() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, file) = (cluster.api(0), cluster.temp_dir().join("export"));
    let mut bytes = synthetic_export(100, 1_000);
    bytes.splice(80_000..80_000, [7; 3_000]);
    bytes.drain(50_000..50_001);
    bytes.drain(20_000..20_512);
    fs::write(&file, bytes).unwrap();
    let path = file.to_str().unwrap();
    let mut output = run_cli(api, &["import", path]);
    for damage_offset in [20_000, 49_488, 79_487] {
        let error = output.expect_code(1).stderr;
        let [start, next] = ["damaged at byte ", "--from "].map(|label| number_after(&error, label));
        assert!(start <= damage_offset && damage_offset <= next, "{error}");
        output = run_cli(api, &["import", path, "--from", &next.to_string()]);
    }
    output.expect_code(0);
    assert!((96..=97).contains(&api.list_keys("").len()));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn import_stops_at_damaged_entry_and_can_resume() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, file) = (cluster.api(0), cluster.temp_dir().join("export"));
    let intact = synthetic_export(2_500, 10);
    let mut damaged = intact.clone();
    let corrupt_offset = intact.len() / 2;
    damaged[corrupt_offset] ^= 1;
    fs::write(&file, &damaged).unwrap();
    let path = file.to_str().unwrap();
    let output = run_cli(api, &["import", path]).expect_code(1);
    let error_line = output.stderr.lines().last().unwrap().to_owned();
    let [offset, next, imported_count] =
        ["at byte ", "--from ", "Progress so far: "].map(|label| number_after(&error_line, label));
    assert!(offset <= corrupt_offset && corrupt_offset < next, "{error_line}");
    assert_eq!(api.list_keys("").len(), imported_count, "{error_line}");
    let resumed = run_cli_json(api, 0, &["import", path, "--from", &next.to_string()]);
    assert_eq!(import_counts(&resumed), (2_499 - imported_count as u64, 0, 0, 0));
    assert_eq!(api.list_keys("").len(), 2_499);
    // A lost sector spans many entries, including their lengths.
    damaged[corrupt_offset..corrupt_offset + 4_096].fill(0);
    fs::write(&file, &damaged).unwrap();
    let next = number_after(&run_cli(api, &["import", path]).expect_code(1).stderr, "--from ");
    assert!((4_090..4_300).contains(&(next - corrupt_offset)), "{next}");
    let resumed = run_cli_json(api, 0, &["import", path, "--from", &next.to_string()]);
    assert!(resumed["entries"].as_u64().unwrap() > 1_150, "{resumed}");
    assert_fails(run_cli(api, &["import", path, "--from", "77"]), 1, "no complete entry starts at byte 77");
    let (mut damaged_end, extended) = (intact.clone(), [&intact[..], b"\n"].concat());
    // The trailer has 49 bytes, and stays intact.
    damaged_end[intact.len() - 1_000..intact.len() - 49].fill(0);
    for (bytes, expected) in [
        (&intact[..intact.len() - 30], "cut short"),
        (b"", "cut short"),
        (b"{}", "not an export"),
        (&damaged_end[..], "look for another copy"),
        (&extended[..], "the export itself is complete"),
    ] {
        fs::write(&file, bytes).unwrap();
        let output = run_cli(api, &["import", path]).expect_code(1);
        // A slow import prints its progress first.
        let errors = output.stderr.lines().skip_while(|line| line.starts_with(|c: char| c.is_ascii_digit()));
        assert!(errors.count() == 1 && output.stderr.contains(expected), "{}", output.stderr);
    }
    assert_fails(run_cli(api, &["import", "/nowhere"]), 2, "/nowhere");
    assert_fails(run_cli(api, &["import", cluster.temp_dir().to_str().unwrap()]), 2, "--dir");
    assert_fails(run_cli(api, &["export", "/nowhere/file"]), 2, "/nowhere");
}

#[test]
fn import_fills_each_request_without_exceeding_a_mebibyte() {
    for (count, value_bytes, requests) in [(4_000, 10, 1.0), (18, 60_000, 2.0)] {
        let cluster = Cluster::start(1, FAST_REPAIR);
        let (api, file) = (cluster.api(0), cluster.temp_dir().join("export"));
        fs::write(&file, synthetic_export(count, value_bytes)).unwrap();
        run_cli(api, &["import", file.to_str().unwrap()]).expect_code(0);
        assert_eq!(api.view().unwrap().keys, count);
        assert_eq!(api.metric(r#"mangrove_http_requests_total{call="import",status="2xx"}"#), requests);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn distant_import_overlaps_its_requests_and_resumes_at_the_first_that_failed() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let (api, file, address) =
        (cluster.api(0), cluster.temp_dir().join("export"), cluster.ports.next_address());
    let link = start_proxy(address, api.address, /* limits_responses */ true);
    link.delay_ms.store(320, Ordering::SeqCst);
    let export = synthetic_export(450, 60_000);
    fs::write(&file, &export).unwrap();
    let mut command = mangrove();
    command.args(["import", "-", "--restore", "--yes", "--endpoint", &address.to_string()]);
    let mut child = ChildGuard(command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let (mut stdin, (first_half, second_half)) =
        (child.0.stdin.take().unwrap(), export.split_at(export.len() / 2));
    stdin.write_all(first_half).unwrap();
    assert!(link.connection_count.load(Ordering::SeqCst) >= 3);
    assert_eq!(cluster.nodes[0].log().matches("an admin's act").count(), 1);

    // A restore does not repeat a request whose response is lost.
    link.break_after_bytes.store(1, Ordering::SeqCst);
    assert!(stdin.write_all(second_half).is_err(), "the import must stop before the end of its input");
    let error = std::io::read_to_string(child.0.stderr.take().unwrap()).unwrap();
    assert_eq!(child.0.wait().unwrap().code(), Some(1), "{error}");
    let resumed = import(api, &file, &["--from", &number_after(&error, "--from ").to_string()]);
    let skipped_count = 450 - resumed["entries"].as_u64().unwrap();
    assert!(
        (1..=number_after(&error, "Progress so far: ") as u64).contains(&skipped_count),
        "{resumed} after {error}"
    );
    assert_eq!(import_counts(&import(api, &file, &[])), (0, 450, 0, 0));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn import_continues_after_node_restart() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let (api, file) = (cluster.api(0), cluster.temp_dir().join("export"));
    fs::write(&file, synthetic_export(20_000, 100)).unwrap();
    let mut command = mangrove();
    command.arg("import").arg(&file).args(["--endpoint", &api.address.to_string()]);
    let mut child = ChildGuard(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    wait_until("the import is partly done", WAIT_TIMEOUT, || {
        let keys = api.view()?.keys;
        if keys > 2_000 { Ok(()) } else { Err(keys.to_string()) }
    });
    cluster.nodes[0].kill9();
    assert!(child.0.try_wait().unwrap().is_none(), "the import finished before the kill");
    cluster.nodes[0].start_and_wait();
    let exit_status = wait_until("the import finishes", 2 * WAIT_TIMEOUT, || {
        child.0.try_wait().unwrap().ok_or_else(String::new)
    });
    assert!(exit_status.success());
    assert_eq!(api.view().unwrap().keys, 20_000);
    assert_eq!(
        import_counts(&import(api, &file, &[])),
        (0, 20_000, 0, 0),
        "no value may be missing or duplicated"
    );
}

/// An entry that claims to be from this cluster must be authenticated, because forged dots could overwrite
/// values that no client has read.
#[test]
fn import_rejects_forged_entries_of_own_cluster() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    api.put("k", "v");
    let cluster_id: ClusterId = api.view().unwrap().cluster.unwrap().parse().unwrap();
    let mut forged = Vec::new();
    let header = ExportHeader { cluster: cluster_id, started_ms: 0, prefix: Vec::new() };
    let mut writer = ExportWriter::start(&header, &mut forged);
    writer.write_entry(&Key::new("k").unwrap(), &Entry::default(), &[0; 16], &mut forged);
    writer.finish(&[0; 16], &[], &mut forged);
    let response = api.send(Method::POST, "/v1/import", EXPORT, forged).unwrap();
    assert_eq!((response.status, response.json()["refused"].as_array().unwrap().len()), (200, 1));
    // The node's own export is accepted through the same HTTP endpoint.
    let export = api.fetch("/v1/export?prefix=k").unwrap();
    api.delete("k");
    let imported = api.send(Method::POST, "/v1/import", EXPORT, export.body.clone()).unwrap().json();
    assert_eq!(import_counts(&imported), (0, 0, 0, 1));
    let restored = api.send(Method::POST, "/v1/import?bring_back=true", EXPORT, export.body).unwrap().json();
    assert_eq!((import_counts(&restored), api.get_text("k").as_deref()), ((1, 0, 0, 0), Some("v")));
}

/// Runs a command and returns its peak resident memory in KiB.
fn peak_kib(api: Api, arguments: &[&str]) -> u64 {
    let endpoint = format!("http://{}", api.address);
    let mut command = mangrove();
    command.args(arguments).args(["--endpoint", &endpoint]).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = ChildGuard(command.spawn().unwrap());
    let started_at = Instant::now();
    let (status_path, mut peak) = (format!("/proc/{}/status", child.0.id()), 0);
    let exit_status = wait_until("the command exits", 4 * WAIT_TIMEOUT, || {
        let status_text = fs::read_to_string(&status_path).unwrap_or_default();
        let line = status_text.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        peak = peak.max(line.and_then(|line| line.trim().strip_suffix(" kB")?.parse().ok()).unwrap_or(0));
        child.0.try_wait().unwrap().ok_or_else(|| format!("{peak} KiB"))
    });
    assert!(exit_status.success(), "{arguments:?}");
    println!("{} took {:.1?}", arguments[0], started_at.elapsed());
    peak
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn export_and_import_use_bounded_memory() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, file, copy) =
        (cluster.api(0), cluster.temp_dir().join("export"), cluster.temp_dir().join("copy"));
    fs::write(&file, synthetic_export(30_000, 4_000)).unwrap();
    let (from, to) = (file.to_str().unwrap(), copy.to_str().unwrap());
    let peaks = [peak_kib(api, &["import", from]), peak_kib(api, &["export", to])];
    println!("120 MB in and out: {peaks:?} KiB");
    // The import sent more than 100 requests, but must not log an audit line for each of them.
    let log = cluster.nodes[0].log();
    let audit_lines =
        log.lines().filter(|line| line.contains("an admin's act") && line.contains("/v1/import")).count();
    assert!((1..20).contains(&audit_lines), "{audit_lines} lines");
    assert!(peaks.iter().all(|peak| (1..64 * 1024).contains(peak)), "{peaks:?} KiB");
    assert_eq!(api.view().unwrap().keys, 30_000);
    let comparison = run_cli_json(api, 0, &["export", "--verify", to]);
    assert_eq!((&comparison["by_root"], &comparison["keys"]), (&true.into(), &30_000.into()));
    // Export to stdout and import from stdin.
    let output = run(
        mangrove().args(["export", "-", "--prefix", "m/0000", "--endpoint", &api.address.to_string()]),
        WAIT_TIMEOUT,
    );
    fs::write(&copy, output.expect_code(0).stdout).unwrap();
    let input = fs::File::open(&copy).unwrap();
    let mut command = mangrove();
    command.args(["import", "-", "--json", "--endpoint", &api.address.to_string()]).stdin(input);
    assert_eq!(import_counts(&parse_json(&run(&mut command, WAIT_TIMEOUT).expect_code(0))), (0, 100, 0, 0));
}

#[test]
fn export_with_keep_deletes_only_its_oldest_files_and_only_after_success() {
    let mut cluster = Cluster::start(1, &[]);
    let (api, dir) = (cluster.api(0), cluster.temp_dir().join("exports"));
    let arguments = ["export", dir.to_str().unwrap(), "--keep", "2"];
    api.put("k", "v");
    assert_fails(run_cli(api, &arguments), 2, "needs an existing directory");

    fs::create_dir(&dir).unwrap();
    let names = || -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(&dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    };
    // A wrong clock has named the last two exports.
    for name in ["2020-01-01T030000Z", "2998-01-01T030000Z", "2999-01-01T030000Z", "before-upgrade"] {
        fs::write(dir.join(format!("{name}.mangrove")), "").unwrap();
    }
    let summary = run_cli_json(api, 0, &arguments);
    let file = Path::new(summary["file"].as_str().unwrap());
    let expected = [
        file.file_name().unwrap().to_str().unwrap(),
        "2999-01-01T030000Z.mangrove",
        "before-upgrade.mangrove",
    ];
    assert_eq!(names(), expected);
    run_cli(api, &["export", "--verify", file.to_str().unwrap()]).expect_code(0);

    cluster.nodes[0].stop();
    run_cli(api, &["export", dir.to_str().unwrap(), "--keep", "1"]).expect_code(1);
    assert_eq!(names(), expected);
}

#[test]
fn export_that_lacks_writes_exits_with_3_and_displaces_no_complete_one() {
    let mut cluster =
        Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills", "--followers-max=1"]].concat());
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    let dir = tempfile::tempdir().unwrap();
    let export = |index, code| {
        let summary =
            run_cli_json(cluster.api(index), code, &["export", dir.path().to_str().unwrap(), "--keep=2"]);
        (summary["keys"].as_u64().unwrap(), Path::new(summary["file"].as_str().unwrap()).to_owned())
    };
    cluster.api(1).put("old", "v");
    let (keys, first) = export(follower, 0);
    assert_eq!(keys, 1);

    // The member has not noticed the cut yet.
    cluster.api(0).isolate("5m");
    cluster.api(1).put("new?w=quorum", "v");
    let (_, displaced) = export(0, 3);
    export(0, 3);
    let (keys, incomplete) = export(0, 3);
    assert!(first.exists() && !displaced.exists() && fs::read_dir(&dir).unwrap().count() == 3);
    assert!(keys == 1 && incomplete.to_str().unwrap().ends_with(".incomplete.mangrove"));
    let files = cluster.temp_dir().join("files");
    run_cli(cluster.api(0), &["export", "--dir", files.to_str().unwrap()]).expect_code(3);
    assert!(
        files.join("old").exists()
            && !run_cli(cluster.api(0), &["export", "-"]).expect_code(3).stdout.is_empty()
    );

    assert_eq!(export(1, 0).0, 2);
    assert!(first.exists() && incomplete.exists());
    export(1, 0);
    export(1, 0);
    assert!(!first.exists() && !incomplete.exists());
}

/// Forwards each request to the server that `choose` returns for the request's head.
fn start_load_balancer(address: SocketAddr, mut choose: impl FnMut(&str) -> SocketAddr + Send + 'static) {
    let listener = listen(address);
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let mut request = BufReader::new(client.try_clone().unwrap());
            let lines = request.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head: String = lines.map(|line| line + "\r\n").collect();
            let mut server = TcpStream::connect(choose(&head)).unwrap();
            write!(server, "{head}connection: close\r\n\r\n").unwrap();
            let mut upload = server.try_clone().unwrap();
            std::thread::spawn(move || std::io::copy(&mut request, &mut upload));
            std::thread::spawn(move || std::io::copy(&mut server, &mut client));
        }
    });
}

#[test]
fn export_to_directory_takes_no_page_from_a_member_that_lacks_writes() {
    let mut cluster = Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills"]].concat());
    let (address, files) = (cluster.ports.next_address(), cluster.temp_dir().join("files"));
    let (healthy, isolated) = (cluster.api(0), cluster.api(2));
    isolated.isolate("5m");
    healthy.put("new?w=quorum", "v");
    fs::create_dir(&files).unwrap();
    fs::write(files.join("new"), "v").unwrap();
    fs::write(files.join("surplus"), "v").unwrap();
    let mut page_servers = [isolated.address; 2].into_iter();
    start_load_balancer(address, move |head| {
        if head.contains("values=true") {
            page_servers.next().unwrap_or(healthy.address)
        } else {
            healthy.address
        }
    });
    let mut command = mangrove();
    command.args(["export", "--dir", "--delete", "--yes", "--endpoint", &address.to_string()]).arg(&files);
    run(&mut command, WAIT_TIMEOUT).expect_code(0);
    assert!(files.join("new").exists() && !files.join("surplus").exists());
}

#[test]
fn export_to_directory_needs_no_export_slot() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    let (api, address, files) =
        (cluster.api(0), cluster.ports.next_address(), cluster.temp_dir().join("files"));
    api.put("k", "v");
    let (sender, heads) = std::sync::mpsc::channel();
    start_load_balancer(address, move |head| {
        sender.send(head.to_owned()).unwrap();
        api.address
    });
    let mut command = mangrove();
    command.args(["export", "--dir", "--endpoint", &address.to_string()]).arg(&files);
    run(&mut command, WAIT_TIMEOUT).expect_code(0);
    assert!(files.join("k").exists());
    assert_eq!(heads.try_iter().find(|head| head.contains("/v1/export")), None);
}

#[test]
fn exports_in_quick_succession_are_all_kept() {
    let (cluster, dir) = (Cluster::start(1, &[]), tempfile::tempdir().unwrap());
    for _ in 0..3 {
        run_cli(cluster.api(0), &["export", dir.path().to_str().unwrap(), "--keep", "5"]).expect_code(0);
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
}

#[test]
fn access_tokens_do_not_count_as_keys() {
    let (cluster, secret) = start_with_access_tokens(1);
    let (operator, file) = (operator_token(&secret), cluster.temp_dir().join("export"));
    let path = file.to_str().unwrap();
    let expect = |arguments: &[&str], code, expected: &str| {
        let text = run_cli_with_token(&operator, cluster.api(0), arguments).expect_code(code).stdout_text();
        assert!(text.contains(expected), "{text}");
    };
    expect(&["put", "a", "1"], 0, "");
    expect(&["token", "new", "first"], 0, "");
    expect(&["export", path], 0, "exported 1 key and 1 access token,");
    expect(&["import", path], 0, "1 access token skipped");
    expect(&["token", "new", "second"], 0, "");
    expect(&["export", "--verify", path], 0, "everything in the export: 1 key");
    expect(&["put", "b", "1"], 0, "");
    expect(&["export", "--verify", path], 1, "now has 2 keys");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn read_token_exports_its_keys_but_no_access_tokens() {
    let (cluster, secret) = start_with_access_tokens(1);
    let (api, operator) = (cluster.api(0), operator_token(&secret));
    let admin =
        |arguments: &[&str]| run_cli_with_token(&operator, api, arguments).expect_code(0).stdout_text();
    admin(&["put", "p/a", "1"]);
    admin(&["put", "q/a", "1"]);
    let (some, all) =
        (admin(&["token", "new", "some", "--read", "p/"]), admin(&["token", "new", "all", "--read"]));
    let file = cluster.temp_dir().join("export");
    let path = file.to_str().unwrap();
    let export =
        |token: &str, prefix| run_cli_with_token(token, api, &["export", path, "--json", "--prefix", prefix]);
    assert_fails(export(&some, ""), 1, "may read only");
    for (token, prefix, keys) in [(&some, "p/", 1), (&all, "%00mangrove/", 0), (&all, "", 2)] {
        let summary = parse_json(&export(token, prefix).expect_code(0));
        assert!(summary["keys"] == keys && summary["tokens"] == 0, "{summary}");
        admin(&["export", "--verify", path]);
    }

    // These values exceed all buffers, so an export that nobody reads keeps its slot.
    fs::write(&file, synthetic_export(600, 60_000)).unwrap();
    admin(&["import", path]);
    let start_export = |expected: &str| {
        let (mut stream, mut status) = (crate::support::connect(api.address), [0; 12]);
        let (host, token) = (api.address, all.trim());
        write!(stream, "GET /v1/export HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n")
            .unwrap();
        stream.read_exact(&mut status).unwrap();
        assert!(status.ends_with(expected.as_bytes()), "{}", status.escape_ascii());
        stream
    };
    let _stalled = ["200", "200", "503"].map(start_export);
    export(&some, "p/").expect_code(0);
    export(&operator, "p/").expect_code(0);
}
