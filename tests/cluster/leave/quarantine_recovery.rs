//! Tests that one command recovers every kind of write that only an evicted member had.

use std::time::Duration;

use hyper::Method;
use jiff::Timestamp;
use serde_json::Value;

use super::{FLAGS, wait_quarantine_scan};
use crate::support::{
    Api, Cluster, WAIT_TIMEOUT, parse_json, run_cli, run_quarantine, wait_status_text, wait_until,
};

/// Sends each request, which has the form `METHOD KEY?QUERY [BODY]`.
#[track_caller]
fn send(api: Api, requests: &[&str]) {
    for request in requests {
        let mut words = request.split(' ');
        let (method, target): (Method, _) = (words.next().unwrap().parse().unwrap(), words.next().unwrap());
        let body = words.next().unwrap_or_default();
        wait_until(request, WAIT_TIMEOUT, || {
            let response =
                api.send(method.clone(), &format!("/v1/kv/{target}"), &[], body.to_owned()).unwrap();
            if response.is_success() { Ok(()) } else { Err(response.text()) }
        });
    }
}

/// Asserts the results of reads. `-` stands for 404.
#[track_caller]
fn assert_reads(api: Api, expected: &[(&str, &str)]) {
    let read = |target: &str| match api.fetch(&format!("/v1/kv/{target}")).unwrap() {
        response if response.status == 404 => "-".to_owned(),
        response => response.text(),
    };
    let wrong: Vec<_> = expected
        .iter()
        .map(|(target, value)| (target, value, read(target)))
        .filter(|(_, value, actual)| *value != actual)
        .collect();
    assert!(wrong.is_empty(), "these reads have (expected, actual) results: {wrong:?}");
}

/// An idle cluster's watermark stops at the first step after its last write, so one more write must follow the present.
fn wait_watermark_passes_now(api: Api) {
    let now = Timestamp::now();
    api.put("later", "v");
    wait_watermark_passes(api, now);
}

fn wait_watermark_passes(api: Api, written_at: Timestamp) {
    wait_until("the watermark passes the writes", WAIT_TIMEOUT, || {
        let watermark = api.fetch("/v1/cluster")?.json()["forgetting"]["watermark"].clone();
        let time = watermark.as_str().and_then(|text| text.parse::<Timestamp>().ok());
        if time > Some(written_at) { Ok(()) } else { Err(watermark.to_string()) }
    });
}

const BEFORE_THE_PARTITION: &[&str] = &[
    "PUT login valid",
    "PUT rewritten old",
    "PUT replaced old",
    "PATCH hits?incr=50",
    "PATCH reset?incr=7",
    "PATCH zeroed?incr=7",
    "PUT hash?field=removed 1",
    "PUT hash?field=both 1",
    "PUT hash?field=dropped 1",
    "PUT set?element=removed",
    "PUT set?element=kept",
    "PUT extended?ttl=1h v",
    "PUT limited v",
    "PUT contested?ttl=1h v",
    "PATCH prolonged?incr=1",
    "PUT recreated?field=old 1",
    "PATCH recreated?ttl=1h",
];
const AT_THE_EVICTED_MEMBER: &[&str] = &[
    "DELETE login",
    "DELETE rewritten",
    "PUT replaced new",
    "PATCH hits?incr=3",
    "PATCH new?incr=4",
    "DELETE reset",
    "PATCH zeroed?incr=5",
    "DELETE hash?field=removed",
    "PUT hash?field=added 2",
    "PUT hash?field=both early",
    "DELETE set?element=removed",
    "PUT set?element=added",
    "PATCH extended?ttl=none",
    "PATCH limited?ttl=2h",
    "PATCH contested?ttl=none",
    "PATCH prolonged?incr=2",
    "DELETE recreated",
    "PUT recreated?field=new 1",
    "PUT conflict early",
    "PATCH conflict?ttl=1h",
];
const AFTER_THE_EVICTION: &[&str] = &[
    "PUT rewritten later",
    "PATCH hits?incr=1000",
    "PATCH reset?incr=1",
    "PUT zeroed 0",
    "PUT hash?field=both later",
    "DELETE hash?field=dropped",
    "PUT set?element=later",
    "PATCH contested?ttl=3h",
    "PATCH prolonged?ttl=3h",
    "PUT recreated?field=later 1",
    "PUT conflict later",
];
const RECOVERED: &[(&str, &str)] = &[
    ("login", "-"),
    ("rewritten", "later"),
    ("replaced", "new"),
    ("hits", "1153"),
    ("new", "4"),
    ("reset", "1"),
    ("zeroed", "0"),
    ("hash?field=removed", "-"),
    ("hash?field=added", "2"),
    ("hash?field=both", "later"),
    ("hash?field=dropped", "-"),
    ("set?element=removed", "-"),
    ("set?element=added", "added"),
    ("set?element=kept", "kept"),
    ("set?element=later", "later"),
    ("prolonged", "3"),
    ("recreated?field=old", "-"),
    ("recreated?field=new", "1"),
    ("recreated?field=later", "1"),
];

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn import_applies_every_kind_of_write_once_and_keeps_later_writes() {
    let mut cluster = Cluster::start_for_faults(3, FLAGS);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    send(api1, &["PATCH hits?incr=100", "PATCH reset?incr=20"]);
    send(api3, BEFORE_THE_PARTITION);
    // The node then knows that the others have these writes.
    wait_watermark_passes_now(api3);
    api3.isolate("5m");
    send(api3, AT_THE_EVICTED_MEMBER);
    let written_at = Timestamp::now();
    cluster.nodes[2].kill9();
    run_cli(api1, &["evict", "n3", "--force", "--yes"]).expect_code(0);
    // From then on, the contexts of new writes cover those of the evicted member.
    wait_watermark_passes(api1, written_at);
    send(api1, AFTER_THE_EVICTION);
    cluster.nodes[2].start();
    wait_quarantine_scan(api3);
    wait_status_text(api3, &["in quarantine"]);
    cluster.nodes[2].stop();

    let data_dir = cluster.nodes[2].data_dir.clone();
    let listing = parse_json(&run_quarantine(&["list", "--json"], &data_dir).expect_code(0));
    let is_delete = |row: &Value| row["key"] == "login" && row["change"] == "delete";
    assert!(listing.as_array().unwrap().iter().any(is_delete), "{listing}");
    let import = |api, flag| {
        let arguments = ["quarantine", "import", data_dir.to_str().unwrap(), "--json", flag];
        parse_json(&run_cli(api, &arguments).expect_code(0))
    };
    let (root, planned) = (cluster.wait_equal_roots(), import(api1, "--dry-run"));
    assert_eq!(cluster.wait_equal_roots(), root);
    assert_eq!(import(api1, "--yes"), planned);
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        assert_reads(api, RECOVERED);
        assert_eq!(api.siblings("replaced").values.len(), 1);
        let has_ttl = |key| api.get(key).header("mangrove-expires").is_some();
        assert_eq!(["extended", "limited", "contested"].map(has_ttl), [false, true, true]);
        assert_eq!(["prolonged", "recreated"].map(has_ttl), [true, false]);
        let conflict = api.fetch("/v1/kv/conflict?siblings=true").unwrap().json();
        let permanent =
            conflict["siblings"].as_array().unwrap().iter().filter(|row| row["expires"].is_null());
        assert_eq!(permanent.count(), 1, "the recovered TTL must not reach the later value: {conflict}");
    }

    // The receipts protect what clients remove after the import.
    send(api1, &["DELETE hash?field=added", "DELETE new"]);
    assert_eq!(import(api1, "--yes")["brought"], 0);
    send(api1, &["PUT hash?field=added 2", "PATCH new?incr=4"]);
    let receipts = data_dir.join("imported-from-quarantine");
    std::fs::write(&receipts, std::fs::read_to_string(&receipts).unwrap().replacen('7', "6", 1)).unwrap();
    let refusal =
        run_cli(api1, &["quarantine", "import", data_dir.to_str().unwrap(), "--yes"]).expect_code(2);
    assert!(refusal.stderr.contains("imported-from-quarantine is damaged in line"), "{}", refusal.stderr);
    // Without them, nothing is counted twice either.
    std::fs::remove_file(receipts).unwrap();
    cluster.wait_equal_roots();
    let repeated = import(cluster.api(1), "--yes");
    assert_eq!(repeated["brought"], 0, "{repeated}");
    assert_reads(cluster.api(1), RECOVERED);
}

#[test]
fn bring_back_completes_values_that_expired_despite_an_extension() {
    let mut cluster = Cluster::start_for_faults(3, FLAGS);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    send(api1, &["PUT hash?field=old 1", "PATCH hits?incr=10"]);
    wait_watermark_passes_now(api3);
    send(api1, &["PATCH hash?ttl=10s&w=all", "PATCH hits?ttl=10s&w=all"]);
    api3.isolate("5m");
    send(api3, &["PATCH hash?ttl=1h", "PATCH hits?ttl=1h", "PUT hash?field=new 2", "PATCH hits?incr=5"]);
    cluster.nodes[2].kill9();
    run_cli(api1, &["evict", "n3", "--force", "--yes"]).expect_code(0);
    cluster.wait_everywhere("hits", None);
    wait_watermark_passes(api1, Timestamp::now() + Duration::from_secs(2));
    cluster.nodes[2].start();
    wait_quarantine_scan(api3);
    cluster.nodes[2].stop();

    let import = |flags: &[&str]| {
        let arguments =
            ["quarantine", "import", cluster.nodes[2].data_dir.to_str().unwrap(), "--json", "--yes"];
        parse_json(&run_cli(api1, &[&arguments, flags].concat()).expect_code(0))
    };
    let report = import(&[]);
    assert_eq!(report["superseded"], 2, "{report}");
    assert_reads(api1, &[("hash?field=old", "-"), ("hash?field=new", "2"), ("hits", "5")]);
    import(&["--bring-back"]);
    assert_reads(api1, &[("hash?field=old", "1"), ("hash?field=new", "2"), ("hits", "15")]);
    assert!(["hash", "hits"].iter().all(|key| api1.get(key).header("mangrove-expires").is_some()));
    let report = import(&["--bring-back"]);
    assert_eq!((&report["brought"], &report["superseded"]), (&0.into(), &0.into()), "{report}");
}
