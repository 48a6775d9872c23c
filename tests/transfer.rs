//! Exports and imports with real nodes: what comes back, and what must not.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use crate::support::{
    Api, Cluster, Killed, QUICK, SOON, ask, copy_folder, fails, json, mangrove, run, until,
};
use bytes::Bytes;
use hyper::Method;
use model::{
    ClusterId, Context, Dot, Entry, Expiry, ExportHeader, ExportWriter, Hlc, Key, Sibling, WriterId,
};
use serde_json::Value;

const EXPORT: &[(&str, &str)] = &[("content-type", "application/vnd.mangrove.export")];

/// Runs a command of which the answer is one JSON document.
#[track_caller]
fn told(api: Api, code: i32, arguments: &[&str]) -> Value {
    json(&ask(api, &[arguments, &["--json"]].concat()).expect(code))
}

#[track_caller]
fn export(api: Api, to: &Path) -> Value {
    told(api, 0, &["export", to.to_str().unwrap()])
}

#[track_caller]
fn import(api: Api, from: &Path, more: &[&str]) -> Value {
    told(api, 0, &[&["import", from.to_str().unwrap()], more].concat())
}

/// (written, there already, left out as replaced, left out as deleted)
fn became(outcome: &Value) -> (u64, u64, u64, u64) {
    let count = |name: &str| outcome[name].as_u64().unwrap();
    (count("brought") + count("brought_back"), count("there"), count("newer"), count("deleted"))
}

/// Until every member knows every delete, and no tree has one any more.
fn wait_forgotten(cluster: &Cluster) {
    for api in cluster.apis() {
        until("the watermark has passed", 2 * SOON, || {
            let told = api.fetch("/v1/cluster")?.json()["forgetting"].clone();
            if told["waiting"]["tombstones"] == 0 { Ok(()) } else { Err(told.to_string()) }
        });
    }
}

/// Two values that know nothing of each other.
fn put_siblings(api: Api, key: &str) {
    api.put(key, "one");
    let target = format!("/v1/kv/{key}?add=true");
    assert!(api.send(Method::PUT, &target, &[("content-type", "text/x")], "two").unwrap().is_success());
}

#[test]
fn what_was_deleted_since_an_export_comes_back_only_when_asked_for() {
    let cluster = Cluster::start(3, QUICK);
    let (one, two, file) = (cluster.api(0), cluster.api(1), cluster.home().join("export"));
    (0..60).for_each(|number| drop(one.put(&format!("k/{number:02}"), format!("value {number}"))));
    put_siblings(one, "both");
    cluster.wait_equal_roots();
    let made = export(two, &file);
    assert_eq!((&made["keys"], &made["cluster"]), (&61.into(), &one.view().unwrap().cluster.unwrap().into()));
    let path = file.to_str().unwrap();
    let same = told(one, 0, &["export", "--verify", path]);
    assert_eq!((&same["equal"], &same["by_root"], &same["keys"]), (&true.into(), &true.into(), &61.into()));
    assert_eq!(became(&import(one, &file, &[])), (0, 62, 0, 0));

    (0..10).for_each(|number| drop(one.delete(&format!("k/{number:02}"))));
    (10..15).for_each(|number| drop(two.put(&format!("k/{number:02}"), "newer")));
    one.put("added", "since");
    cluster.wait_equal_roots();
    // The root also changes when tombstones leave the tree.
    let (before, after) = until("an import while no delete is forgotten", SOON, || {
        let before = two.view()?;
        assert_eq!(became(&import(two, &file, &[])), (0, 47, 5, 10));
        cluster.wait_equal_roots();
        let after = two.view()?;
        (before.tombstones == after.tombstones).then_some((before.root, after.root)).ok_or("one was".into())
    });
    assert_eq!(after, before, "nothing was written");
    // No tree knows of the deletes any more.
    wait_forgotten(&cluster);
    let changed = told(two, 1, &["export", "--verify", path]);
    for (name, count) in [("newer", 5), ("deleted", 10), ("missing", 0), ("keys", 61), ("keys_now", 52)] {
        assert_eq!(changed[name], count, "{changed}");
    }
    let root = cluster.wait_equal_roots();
    assert_eq!(became(&import(one, &file, &[])), (0, 47, 5, 10));
    assert_eq!(cluster.wait_equal_roots(), root);
    cluster.assert_everywhere("k/00", None);

    // Asked for, and shown how many first.
    let asked = ["import", path, "--bring-back"];
    fails(ask(one, &asked), 2, "10 values whose keys were deleted");
    cluster.assert_everywhere("k/00", None);
    assert_eq!(became(&import(one, &file, &["--bring-back", "--dry-run"])), (10, 47, 5, 0));
    cluster.assert_everywhere("k/00", None);
    assert_eq!(became(&import(one, &file, &["--bring-back", "--yes"])), (10, 47, 5, 0));
    cluster.wait_everywhere("k/00", Some("value 0"));
    cluster.wait_everywhere("k/10", Some("newer"));
    assert_eq!(one.siblings("k/10").values.len(), 1, "what was replaced stays replaced");
    let root = cluster.wait_equal_roots();
    assert_eq!(became(&import(one, &file, &["--bring-back", "--yes"])), (0, 57, 5, 0));
    assert_eq!(cluster.wait_equal_roots(), root);
}

/// What a GET with all siblings shows, but for what belongs to one cluster.
fn shown(api: Api, key: &str) -> Value {
    let mut shown = api.fetch(&format!("/v1/kv/{key}?siblings=true")).unwrap().json();
    let siblings = shown["siblings"].as_array_mut().unwrap();
    for sibling in siblings.iter_mut() {
        ["etag", "dot", "time"].iter().for_each(|name| drop(sibling.as_object_mut().unwrap().remove(*name)));
    }
    siblings.sort_by_key(Value::to_string);
    shown
}

#[test]
fn a_new_cluster_gets_all_of_an_export_after_every_disk_was_lost() {
    let mut cluster = Cluster::start(3, QUICK);
    let (one, two, file) = (cluster.api(0), cluster.api(1), cluster.home().join("export"));
    put_siblings(one, "both");
    one.put("a%00%2F..%FF", vec![0, 255]);
    one.put("empty", "");
    assert!(one.send(Method::PUT, "/v1/kv/session?ttl=1h", &[], "x").unwrap().is_success());
    one.put("deleted", "x");
    one.delete("deleted");
    (0..300).for_each(|number| drop(one.put(&format!("k/{number:03}"), format!("value {number}"))));
    cluster.wait_equal_roots();
    let keys = one.keys("");
    // Last, so that it is there when the export is made.
    assert!(two.send(Method::PUT, "/v1/kv/soon?ttl=5s", &[], "x").unwrap().is_success());
    export(two, &file);
    let before: Vec<Value> = keys.iter().map(|key| shown(one, key)).collect();

    let old = one.view().unwrap().cluster;
    cluster.nodes.iter_mut().for_each(crate::support::Node::kill9);
    cluster.nodes.iter().for_each(crate::support::Node::wipe);
    let seeds = std::mem::take(&mut cluster.nodes[0].seeds);
    cluster.nodes[0].start_ready();
    cluster.nodes[0].seeds = seeds;
    cluster.start_all();
    assert_ne!(one.view().unwrap().cluster, old);
    one.put("k/000", "written before the import");
    let path = file.to_str().unwrap();
    until("the short-lived value has expired", SOON, || {
        let left = told(one, 0, &["import", path, "--dry-run"]);
        if left["expired"] == 1 { Ok(()) } else { Err(left.to_string()) }
    });
    assert_eq!(became(&import(one, &file, &[])), (304, 0, 1, 0));
    let root = cluster.wait_equal_roots();
    assert_eq!(two.keys(""), keys);
    for (key, before) in keys.iter().zip(&before).filter(|(key, _)| *key != "k/000") {
        assert_eq!(shown(two, key), *before);
    }
    cluster.assert_everywhere("k/000", Some("written before the import"));
    assert_eq!(became(&import(one, &file, &[])), (0, 304, 1, 0));
    assert_eq!(cluster.wait_equal_roots(), root, "importing twice changes nothing");
    let compared = told(two, 1, &["export", "--verify", path]);
    assert_eq!((&compared["newer"], &compared["missing"]), (&1.into(), &0.into()), "{compared}");
    one.put("k/000", "value 0");
    cluster.wait_equal_roots();
    let compared = ask(two, &["export", "--verify", path]).expect(0).text();
    assert!(compared.contains("holds all that the export has"), "{compared}");
}

/// The one disk of a cluster is put back to an old state: what it lacks comes from the export, as often as it is lost.
#[test]
fn what_a_cluster_has_lost_comes_back_and_can_be_deleted_for_good() {
    let mut cluster = Cluster::start(1, &["--forget-deletes", "off"]);
    let (api, file) = (cluster.api(0), cluster.home().join("export"));
    let (dir, old) = (cluster.nodes[0].data_dir.clone(), cluster.home().join("old"));
    api.put("early", "1");
    cluster.nodes[0].stop();
    copy_folder(&dir, &old);
    cluster.nodes[0].start_ready();
    (0..20).for_each(|number| drop(api.put(&format!("late/{number}"), "2")));
    export(api, &file);
    cluster.nodes[0].stop();
    fs::remove_dir_all(&dir).unwrap();
    copy_folder(&old, &dir);
    cluster.nodes[0].start_ready();
    assert_eq!(api.keys(""), ["early"]);
    let missing = told(api, 1, &["export", "--verify", file.to_str().unwrap()]);
    assert_eq!(missing["missing"], 20, "{missing}");
    assert_eq!(became(&import(api, &file, &[])), (20, 1, 0, 0));
    assert_eq!(api.keys("late/").len(), 20);
    api.delete("late/7");
    assert_eq!(became(&import(api, &file, &[])), (0, 20, 0, 1));
    assert_eq!(api.text("late/7"), None);
}

/// An export of another cluster, with `count` values of `bytes` each.
fn made_up(count: u64, bytes: usize) -> Vec<u8> {
    let mut out = Vec::new();
    let head = ExportHeader { cluster: ClusterId([5; 16]), started_ms: 0, prefix: Vec::new() };
    let mut writer = ExportWriter::start(&head, &mut out);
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
fn an_import_stops_at_a_damaged_entry_and_goes_on_from_there() {
    let cluster = Cluster::start(1, QUICK);
    let (api, file) = (cluster.api(0), cluster.home().join("export"));
    let whole = made_up(2_500, 10);
    let mut damaged = whole.clone();
    let at = whole.len() / 2;
    damaged[at] ^= 1;
    fs::write(&file, &damaged).unwrap();
    let path = file.to_str().unwrap();
    let ran = ask(api, &["import", path]).expect(1);
    let stopped = ran.stderr.lines().last().unwrap().to_owned();
    let number = |before: &str| -> usize {
        let rest = stopped.split(before).nth(1).unwrap_or_else(|| panic!("no {before} in {stopped}"));
        rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap()
    };
    let (offset, next, done) = (number("at byte "), number("--from "), number("Until there: "));
    assert!(offset <= at && at < next, "{stopped}");
    assert_eq!(api.keys("").len(), done, "{stopped}");
    let rest = told(api, 0, &["import", path, "--from", &next.to_string()]);
    assert_eq!(became(&rest), (2_499 - done as u64, 0, 0, 0));
    assert_eq!(api.keys("").len(), 2_499);
    fails(ask(api, &["import", path, "--from", "77"]), 1, "at byte 77");
    for (bytes, says) in [(&whole[..whole.len() - 30], "cut short"), (b"", "cut short"), (b"{}", "no export")]
    {
        fs::write(&file, bytes).unwrap();
        let ran = ask(api, &["import", path]).expect(1);
        assert!(ran.stderr.lines().count() == 1 && ran.stderr.contains(says), "{}", ran.stderr);
    }
    fails(ask(api, &["import", "/nowhere"]), 2, "/nowhere");
    fails(ask(api, &["import", cluster.home().to_str().unwrap()]), 2, "--dir");
    fails(ask(api, &["export", "/nowhere/file"]), 2, "/nowhere");
}

#[test]
fn an_import_goes_on_when_its_node_is_killed_and_started_again() {
    let mut cluster = Cluster::start(1, QUICK);
    let (api, file) = (cluster.api(0), cluster.home().join("export"));
    fs::write(&file, made_up(20_000, 100)).unwrap();
    let mut command = mangrove();
    command.arg("import").arg(&file).args(["--endpoint", &api.address.to_string()]);
    let mut child = Killed(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    until("some of it is written", SOON, || {
        let keys = api.view()?.keys;
        if keys > 2_000 { Ok(()) } else { Err(keys.to_string()) }
    });
    cluster.nodes[0].kill9();
    assert!(child.0.try_wait().unwrap().is_none(), "it was done before");
    cluster.nodes[0].start_ready();
    let ended = until("the import ends", 2 * SOON, || child.0.try_wait().unwrap().ok_or_else(String::new));
    assert!(ended.success());
    assert_eq!(api.view().unwrap().keys, 20_000);
    assert_eq!(became(&import(api, &file, &[])), (0, 20_000, 0, 0), "nothing is missing or stands twice");
}

/// Who says that an entry is of this cluster must show it: made-up dots could hide values that nobody has seen.
#[test]
fn an_entry_that_this_cluster_never_wrote_is_refused_in_its_name() {
    let cluster = Cluster::start(1, QUICK);
    let api = cluster.api(0);
    api.put("k", "v");
    let ours: ClusterId = api.view().unwrap().cluster.unwrap().parse().unwrap();
    let mut forged = Vec::new();
    let head = ExportHeader { cluster: ours, started_ms: 0, prefix: Vec::new() };
    let mut writer = ExportWriter::start(&head, &mut forged);
    writer.write_entry(&Key::new("k").unwrap(), &Entry::default(), &[0; 16], &mut forged);
    writer.finish(&[0; 16], &[], &mut forged);
    let answer = api.send(Method::POST, "/v1/import", EXPORT, forged).unwrap();
    assert_eq!((answer.status, answer.json()["refused"].as_array().unwrap().len()), (200, 1));
    // What the node itself gave out is taken by plain HTTP, too.
    let export = api.fetch("/v1/export?prefix=k").unwrap();
    api.delete("k");
    let imported = api.send(Method::POST, "/v1/import", EXPORT, export.body.clone()).unwrap().json();
    assert_eq!(became(&imported), (0, 0, 0, 1));
    let back = api.send(Method::POST, "/v1/import?bring_back=true", EXPORT, export.body).unwrap().json();
    assert_eq!((became(&back), api.text("k").as_deref()), ((1, 0, 0, 0), Some("v")));
}

/// Runs a command and gives its greatest memory, in KiB.
fn peak_kib(api: Api, arguments: &[&str]) -> u64 {
    let endpoint = format!("http://{}", api.address);
    let mut command = mangrove();
    command.args(arguments).args(["--endpoint", &endpoint]).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = Killed(command.spawn().unwrap());
    let began = Instant::now();
    let (status, mut peak) = (format!("/proc/{}/status", child.0.id()), 0);
    let ended = until("the command ends", 4 * SOON, || {
        let now = fs::read_to_string(&status).unwrap_or_default();
        let line = now.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        peak = peak.max(line.and_then(|line| line.trim().strip_suffix(" kB")?.parse().ok()).unwrap_or(0));
        child.0.try_wait().unwrap().ok_or_else(|| format!("{peak} KiB"))
    });
    assert!(ended.success(), "{arguments:?}");
    println!("{} took {:.1?}", arguments[0], began.elapsed());
    peak
}

#[test]
fn tens_of_thousands_of_keys_pass_in_little_memory() {
    let cluster = Cluster::start(1, QUICK);
    let (api, file, copy) = (cluster.api(0), cluster.home().join("export"), cluster.home().join("copy"));
    fs::write(&file, made_up(30_000, 4_000)).unwrap();
    let (from, to) = (file.to_str().unwrap(), copy.to_str().unwrap());
    let peaks = [peak_kib(api, &["import", from]), peak_kib(api, &["export", to])];
    println!("120 MB in and out: {peaks:?} KiB");
    // It came in more than a hundred parts, and was one act.
    let log = cluster.nodes[0].log();
    let acts =
        log.lines().filter(|line| line.contains("an admin's act") && line.contains("/v1/import")).count();
    assert!((1..20).contains(&acts), "{acts} lines");
    assert!(peaks.iter().all(|peak| (1..64 * 1024).contains(peak)), "{peaks:?} KiB");
    assert_eq!(api.view().unwrap().keys, 30_000);
    let same = told(api, 0, &["export", "--verify", to]);
    assert_eq!((&same["by_root"], &same["keys"]), (&true.into(), &30_000.into()));
    // By stdout and stdin.
    let ran = run(
        mangrove().args(["export", "-", "--prefix", "m/0000", "--endpoint", &api.address.to_string()]),
        SOON,
    );
    fs::write(&copy, ran.expect(0).stdout).unwrap();
    let input = fs::File::open(&copy).unwrap();
    let mut command = mangrove();
    command.args(["import", "-", "--json", "--endpoint", &api.address.to_string()]).stdin(input);
    assert_eq!(became(&json(&run(&mut command, SOON).expect(0))), (0, 100, 0, 0));
}
