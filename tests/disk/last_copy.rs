//! Tests that damage never destroys the last good copy of the data, and that an operator can return to that copy.

mod campaign;
mod refusal;
mod total_loss;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use model::{ExportItem, ExportReader};

use crate::bundles::setup::Agent;
use crate::support::{
    Api, Cluster, CommandOutput, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, random_bytes,
    run, run_cli, wait_until,
};

const KEY_COUNT: u64 = 60;

type Values = BTreeMap<String, Vec<u8>>;

/// Every tenth value is too large to be stored inline.
fn value(number: u64) -> Vec<u8> {
    random_bytes(number, if number % 10 == 9 { 40_000 } else { 2_000 })
}

fn fill(api: Api) -> Values {
    let values: Values = (0..KEY_COUNT).map(|number| (format!("key/{number:02}"), value(number))).collect();
    api.put("deleted", "v");
    values.iter().for_each(|(key, value)| drop(api.put(key, value.clone())));
    api.delete("deleted");
    values
}

/// Returns the files by their relative paths. A journal is sparse, and only its start is read.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |file: walkdir::DirEntry| {
        let len = file.metadata().unwrap().len() as usize;
        let mut bytes =
            vec![0; if file.path().extension() == Some("jnl".as_ref()) { len.min(12 << 20) } else { len }];
        fs::File::open(file.path()).unwrap().read_exact_at(&mut bytes, 0).unwrap();
        (file.path().strip_prefix(dir).unwrap().to_owned(), bytes)
    };
    walkdir::WalkDir::new(dir)
        .into_iter()
        .flatten()
        .filter(|file| file.file_type().is_file())
        .map(read)
        .collect()
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    fs::File::options().write(true).open(path).unwrap().write_all_at(bytes, offset as u64).unwrap();
}

/// Flips a bit in every copy of the value of `key/30`.
fn damage_one_value(dir: &Path) {
    let (needle, mut count) = (&value(30)[..16], 0);
    for (path, bytes) in read_files(dir) {
        for (offset, _) in
            bytes.windows(needle.len()).enumerate().take(4 << 20).filter(|(_, window)| window == &needle)
        {
            overwrite(&dir.join(&path), offset, &[needle[0] ^ 1]);
            count += 1;
        }
    }
    assert!(count > 0, "no file contains the value");
}

fn salvage(dir: &Path, export: &Path) -> CommandOutput {
    run(mangrove().args(["salvage", "--json"]).args([dir, export]), WAIT_TIMEOUT)
}

/// Returns `None` if the export is incomplete.
fn decode_export(bytes: &[u8]) -> Option<Values> {
    let (mut reader, mut values) = (ExportReader::default(), Values::new());
    for chunk in bytes.chunks(64 << 10) {
        reader.feed(chunk);
        while let Some(item) = reader.read().ok()? {
            if let ExportItem::Entry(exported) = item {
                let [sibling] = exported.entry.siblings() else {
                    panic!("{} has several values", exported.key)
                };
                assert!(
                    values.insert(exported.key.to_string(), sibling.value().to_vec()).is_none(),
                    "a key appears twice"
                );
            }
        }
    }
    reader.finish().ok().map(|_| values)
}

fn read_export(path: &Path) -> Values {
    decode_export(&fs::read(path).unwrap()).unwrap()
}

#[track_caller]
fn wait_readiness(api: Api, text: &str) {
    wait_until(format!("{text:?} in /readyz"), WAIT_TIMEOUT, || {
        let readiness = api.fetch("/readyz")?.text();
        readiness.contains(text).then_some(()).ok_or(readiness)
    });
}

fn start_member_and_follower(engine: &str, follower_flags: &[&str]) -> (Cluster, Values) {
    let mut cluster = Cluster::start(1, &[FAST_REPAIR, &["--followers-max=2", "--engine", engine]].concat());
    cluster.add_follower(
        "f1",
        &[0],
        &[&["--follow-heartbeat=500ms", "--engine", engine], follower_flags].concat(),
    );
    cluster.nodes[1].start_and_wait();
    let values = fill(cluster.api(0));
    cluster.wait_equal_roots();
    (cluster, values)
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn loss_reaches_neither_followers_nor_backups_until_it_is_accepted() {
    for engine in ["sled", "fjall"] {
        let (mut cluster, values) = start_member_and_follower(engine, &[]);
        let (member, follower, backups) =
            (cluster.api(0), cluster.api(1), cluster.temp_dir().join("backups"));
        fs::create_dir(&backups).unwrap();
        let back_up = || {
            let output = run_cli(member, &["export", backups.to_str().unwrap(), "--keep=1"]);
            (output.code(), fs::read_dir(&backups).unwrap().count())
        };
        assert_eq!(back_up(), (Some(0), 1));
        cluster.nodes[0].stop();
        damage_one_value(&cluster.nodes[0].data_dir);
        cluster.nodes[0].start();
        wait_readiness(member, "data-lost");
        cluster.nodes[0].kill9();
        cluster.nodes[0].start();
        wait_readiness(member, "data-lost");
        assert_eq!(member.metric(r#"mangrove_warning{type="data-lost"}"#), 1.0);
        wait_readiness(follower, "has lost data");
        assert_eq!(back_up(), (Some(1), 1));
        assert_eq!(follower.try_put("forwarded", "v").unwrap().status, 503);

        let agent = Agent::new(cluster.temp_dir(), "new-agent", &cluster.nodes[0].url());
        assert!(agent.run_once().expect_code(1).stderr.contains("data-lost"));

        cluster.add_node("n2", FAST_REPAIR).start();
        wait_readiness(cluster.api(2), "not ready to admit");
        cluster.nodes[2].kill9();

        let rescued = cluster.temp_dir().join("rescued");
        run_cli(follower, &["export", rescued.to_str().unwrap()]).expect_code(3);
        assert!(read_export(&rescued) == values);
        run_cli(member, &["import", rescued.to_str().unwrap(), "--restore", "--delete-added", "--yes"])
            .expect_code(0);
        run_cli(member, &["accept-loss"]).expect_code(2);
        run_cli(member, &["accept-loss", "--yes"]).expect_code(0);
        assert!(!member.fetch("/readyz").unwrap().text().contains("data-lost"));
        cluster.wait_equal_roots();
        assert!(follower.list_keys("").iter().eq(values.keys()));
        assert_eq!(back_up(), (Some(0), 1));
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn offline_follower_keeps_its_damaged_copy_until_it_has_a_new_one() {
    for (engine, is_linked) in [("sled", false), ("fjall", false), ("fjall", true)] {
        let (mut cluster, values) = start_member_and_follower(engine, &[]);
        cluster.nodes.iter_mut().for_each(|node| node.stop());
        let (mut copy, export) =
            (cluster.nodes[1].data_dir.join("replica.damaged"), cluster.temp_dir().join("export"));
        damage_one_value(&cluster.nodes[1].data_dir);
        // With only a damaged table, the follower would serve the other keys.
        if engine == "fjall" {
            fs::write(cluster.nodes[1].data_dir.join("replicas/1/keyspaces/1/current"), "damaged").unwrap();
        }
        if is_linked {
            let (link, target) =
                (cluster.nodes[1].data_dir.join("replicas"), cluster.temp_dir().join("elsewhere"));
            fs::rename(&link, &target).unwrap();
            std::os::unix::fs::symlink(&target, link).unwrap();
            copy = target.join("replica.damaged");
        }
        cluster.nodes[1].start();
        wait_readiness(cluster.api(1), "initial sync");
        salvage(&copy, &export).expect_code(3);
        let saved = read_export(&export);
        assert!(
            saved.len() >= 40 && saved.iter().all(|(key, value)| values.get(key) == Some(value)),
            "{:?}",
            saved.keys()
        );
        cluster.nodes[0].start_and_wait();
        wait_until("the copy is removed", WAIT_TIMEOUT, || {
            (!copy.exists()).then_some(()).ok_or(String::new())
        });
        cluster.wait_equal_roots();
    }
}

#[test]
fn salvage_leaves_the_directory_unchanged_and_names_missing_keys() {
    for engine in ["sled", "fjall"] {
        let mut cluster = Cluster::start(1, &["--engine", engine]);
        let (mut values, dir) = (fill(cluster.api(0)), cluster.nodes[0].data_dir.clone());
        let [intact, damaged] = ["intact", "damaged"].map(|name| cluster.temp_dir().join(name));
        assert_fails(salvage(&dir, &intact), 2, "is running");
        cluster.nodes[0].stop();
        cluster.nodes[0].start_and_wait();
        for key in ["logged/1", "logged/2", "logged/3"] {
            cluster.api(0).put(key, "v");
            values.insert(key.into(), "v".into());
        }
        cluster.nodes[0].kill9();
        salvage(&dir, &intact).expect_code(0);
        assert!(read_export(&intact) == values);
        assert_fails(salvage(&dir, &intact), 2, "exists");
        assert_fails(salvage(&dir, &dir.join("export")), 2, "outside");

        damage_one_value(&dir);
        let (files, summary) = (read_files(&dir), parse_json(&salvage(&dir, &damaged).expect_code(3)));
        assert!(read_files(&dir) == files, "the directory has changed");
        let missing = summary["missing"]["keys"].as_array().unwrap();
        assert!(missing.contains(&"key/30".into()) && missing.len() <= 20, "{summary}");
        values.retain(|key, _| !missing.contains(&key.as_str().into()));
        assert!(read_export(&damaged) == values, "{summary}");
    }
}

#[test]
fn follower_exports_although_it_is_too_stale_for_reads() {
    let (mut cluster, values) = start_member_and_follower("fjall", &["--staleness-max=3s"]);
    cluster.nodes[0].kill9();
    wait_readiness(cluster.api(1), "staleness_max");
    let export = cluster.temp_dir().join("export");
    let summary =
        parse_json(&run_cli(cluster.api(1), &["export", export.to_str().unwrap(), "--json"]).expect_code(3));
    assert!(summary["warning"].is_string() && summary["complete_until"].is_string(), "{summary}");
    assert!(read_export(&export) == values);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn export_prefers_the_majority_and_otherwise_warns() {
    let cluster = Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills"]].concat());
    cluster.wait_in_sync(jiff::Timestamp::now());
    cluster.api(0).isolate("5m");
    let written_at = jiff::Timestamp::now();
    cluster.api(1).put("key?w=quorum", "v");
    let export = |endpoints: String, code| {
        let mut command = mangrove();
        command.args(["export", "--json", "--endpoint", &endpoints]).arg(cluster.temp_dir().join("export"));
        parse_json(&run(&mut command, WAIT_TIMEOUT).expect_code(code))
    };
    let cut_off = export(cluster.nodes[0].url(), 3);
    assert!(cut_off["complete_until"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap() <= written_at);
    assert_eq!(export(format!("{},{}", cluster.nodes[0].url(), cluster.nodes[1].url()), 0)["keys"], 1);
}
