//! Tests of a node whose data directory is restored from an old backup.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::{Api, Cluster, WAIT_TIMEOUT, copy_dir, quarantined_keys, wait_until};
use serde_json::Value;

const FLAGS: &[&str] = &["--repair-interval", "200ms", "--forget-deletes", "on"];

fn gc_status(api: Api) -> Result<Value, String> {
    Ok(api.fetch("/v1/cluster")?.json()["forgetting"].clone())
}

/// Waits until every member's watermark has passed the current time and all tombstones have been collected.
/// The watermark is the time up to which every member has every write.
fn wait_tombstones_collected(cluster: &Cluster) {
    let now = jiff::Timestamp::now();
    // The watermark of an idle cluster stops after the last write, so a new write is needed.
    cluster.api(0).put("marker", "");
    cluster.api(0).delete("marker");
    for api in cluster.apis() {
        wait_until("the watermark has passed", 2 * WAIT_TIMEOUT, || {
            let status = gc_status(api)?;
            let watermark =
                status["watermark"].as_str().and_then(|watermark| watermark.parse::<jiff::Timestamp>().ok());
            let is_past =
                watermark.is_some_and(|watermark| watermark > now) && status["waiting"]["tombstones"] == 0;
            if is_past { Ok(()) } else { Err(status.to_string()) }
        });
    }
}

/// Reads `keys` from a node continuously while `action` runs. Returns the status codes of the responses.
fn status_codes_during(api: Api, keys: &[String], action: impl FnOnce()) -> BTreeSet<u16> {
    let done = AtomicBool::new(false);
    let read = || {
        let mut codes = BTreeSet::new();
        for key in keys.iter().cycle().take_while(|_| !done.load(Ordering::Relaxed)) {
            match api.fetch(&format!("/v1/kv/{key}")) {
                Ok(response) => drop(codes.insert(response.status)),
                Err(_) => std::thread::sleep(Duration::from_millis(2)),
            }
        }
        codes
    };
    std::thread::scope(|scope| {
        let reader = scope.spawn(read);
        let stop_reader = test_support::set_on_drop::SetOnDrop(&done);
        action();
        drop(stop_reader);
        reader.join().unwrap()
    })
}

/// Backs up n3, deletes keys through n1, and then restores n3 from the backup. Returns the cluster, the
/// deleted keys, and the status codes that n3 returned for those keys while it recovered.
fn restore_old_backup(
    flags: &[&str],
    before_restore: impl Fn(&Cluster),
) -> (Cluster, Vec<String>, BTreeSet<u16>) {
    let mut cluster = Cluster::start_for_faults(3, flags);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    let deleted_keys: Vec<String> = (0..20).map(|number| format!("gone/{number:02}")).collect();
    deleted_keys.iter().for_each(|key| drop(api1.put(key, "deleted since")));
    api1.put("kept", "old");
    cluster.wait_equal_roots();
    wait_tombstones_collected(&cluster);
    let (dir, backup) = (cluster.nodes[2].data_dir.clone(), cluster.temp_dir().join("backup"));
    cluster.nodes[2].stop();
    copy_dir(&dir, &backup);
    cluster.start_all();
    deleted_keys.iter().for_each(|key| drop(api1.delete(key)));
    let context = api1.get("kept").header("mangrove-context").unwrap().to_owned();
    api1.put_with_context("kept", "new", &context);
    for number in 0..2_000 {
        api1.put(&format!("later/{number:04}"), "x".repeat(1_000));
    }
    cluster.wait_equal_roots();
    wait_tombstones_collected(&cluster);
    before_restore(&cluster);

    cluster.nodes[2].kill9();
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&backup, &dir);
    let codes = status_codes_during(api3, &deleted_keys, || {
        cluster.nodes[2].start();
        let log_contains = |text: &str| cluster.nodes[2].log().contains(text);
        wait_until("n3 detects that it was restored", WAIT_TIMEOUT, || {
            if log_contains("as after restoring a backup") {
                Ok(())
            } else {
                Err("not logged yet".to_owned())
            }
        });
        cluster.nodes[2].wait_ready();
    });
    (cluster, deleted_keys, codes)
}

/// Asserts that no node returns a deleted key, and that every node has the writes made after the backup.
fn assert_recovered(cluster: &Cluster, deleted_keys: &[String]) {
    cluster.wait_everywhere("kept", Some("new"));
    cluster.wait_equal_roots();
    wait_tombstones_collected(cluster);
    for key in deleted_keys {
        cluster.wait_everywhere(key, None);
    }
    assert!(cluster.apis().into_iter().all(|api| api.list_keys("").len() == 2_001));
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn restored_old_backup_is_detected_and_repaired() {
    let (cluster, deleted_keys, codes) = restore_old_backup(FLAGS, |_| {});
    // n3 cannot detect the restore until it contacts a peer. It then responds with 503 until it has caught
    // up.
    assert!(codes.contains(&503), "{codes:?}");
    assert_recovered(&cluster, &deleted_keys);
}

/// Once the tombstones are purged from every disk, only the watermark shows that the restored keys were
/// deleted. The test has to wait for the six-minute grace period.
#[test]
#[ignore = "takes seven minutes: .ci/run long runs it"]
fn restored_keys_with_purged_tombstones_are_quarantined() {
    let mut flags = FLAGS.to_vec();
    flags.extend(["--forget-grace", "6m"]);
    let (cluster, deleted_keys, codes) = restore_old_backup(&flags, |cluster| {
        for api in cluster.apis() {
            wait_until("the tombstones are purged", Duration::from_secs(480), || {
                let backlog = gc_status(api)?["waiting"].clone();
                if backlog["purged"] == 0 { Ok(()) } else { Err(backlog.to_string()) }
            });
        }
    });
    assert!(codes.contains(&503), "{codes:?}");
    assert_recovered(&cluster, &deleted_keys);
    let status = gc_status(cluster.api(2)).unwrap();
    assert_eq!(status["quarantined"], 20, "{status}");
    assert_eq!(quarantined_keys(&cluster.nodes[2].data_dir), deleted_keys.into_iter().collect());
}
