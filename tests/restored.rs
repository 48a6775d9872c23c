//! A disk that is put back to an old backup, at real nodes.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::{Api, Cluster, SOON, copy_folder, quarantined, until};
use serde_json::Value;

const FLAGS: &[&str] = &["--repair-interval", "200ms", "--forget-deletes", "on"];

fn forgetting(api: Api) -> Result<Value, String> {
    Ok(api.fetch("/v1/cluster")?.json()["forgetting"].clone())
}

/// Until every member knows every write up to now, and no tombstone is in any tree.
fn wait_forgotten(cluster: &Cluster) {
    let now = jiff::Timestamp::now();
    // The watermark of an idle cluster stops once it has passed the last write.
    cluster.api(0).put("marker", "");
    cluster.api(0).delete("marker");
    for api in cluster.apis() {
        until("the watermark has passed", 2 * SOON, || {
            let told = forgetting(api)?;
            let at = told["watermark"].as_str().and_then(|at| at.parse::<jiff::Timestamp>().ok());
            let is_past = at.is_some_and(|at| at > now) && told["waiting"]["tombstones"] == 0;
            if is_past { Ok(()) } else { Err(told.to_string()) }
        });
    }
}

/// Reads keys of one node all the time until `act` is done: all codes that it answered with.
fn codes_during(api: Api, keys: &[String], act: impl FnOnce()) -> BTreeSet<u16> {
    let done = AtomicBool::new(false);
    let read = || {
        let mut codes = BTreeSet::new();
        for key in keys.iter().cycle().take_while(|_| !done.load(Ordering::Relaxed)) {
            match api.fetch(&format!("/v1/kv/{key}")) {
                Ok(answer) => drop(codes.insert(answer.status)),
                Err(_) => std::thread::sleep(Duration::from_millis(2)),
            }
        }
        codes
    };
    std::thread::scope(|scope| {
        let reader = scope.spawn(read);
        act();
        done.store(true, Ordering::Relaxed);
        reader.join().unwrap()
    })
}

/// Keys that n1 deleted while a backup of n3 lay aside, and n3 put back to that: how it went, and the answers of n3 meanwhile.
fn put_back(flags: &[&str], wait: impl Fn(&Cluster)) -> (Cluster, Vec<String>, BTreeSet<u16>) {
    let mut cluster = Cluster::start(3, flags);
    let (one, three) = (cluster.api(0), cluster.api(2));
    let gone: Vec<String> = (0..20).map(|number| format!("gone/{number:02}")).collect();
    gone.iter().for_each(|key| drop(one.put(key, "deleted since")));
    one.put("kept", "old");
    cluster.wait_equal_roots();
    wait_forgotten(&cluster);
    let (dir, backup) = (cluster.nodes[2].data_dir.clone(), cluster.home().join("backup"));
    cluster.nodes[2].stop();
    copy_folder(&dir, &backup);
    cluster.start_all();
    gone.iter().for_each(|key| drop(one.delete(key)));
    let context = one.get("kept").header("mangrove-context").unwrap().to_owned();
    one.put_over("kept", "new", &context);
    for number in 0..2_000 {
        one.put(&format!("later/{number:04}"), "x".repeat(1_000));
    }
    cluster.wait_equal_roots();
    wait_forgotten(&cluster);
    wait(&cluster);

    cluster.nodes[2].kill9();
    fs::remove_dir_all(&dir).unwrap();
    copy_folder(&backup, &dir);
    let codes = codes_during(three, &gone, || {
        cluster.nodes[2].start();
        let log = |text: &str| cluster.nodes[2].log().contains(text);
        until("it knows that its disk is an old one", SOON, || {
            if log("as after a restored backup") { Ok(()) } else { Err("it does not".to_owned()) }
        });
        cluster.nodes[2].wait_ready();
    });
    (cluster, gone, codes)
}

/// Nobody reads, anywhere, what was deleted, and all is there that was written since.
fn assert_healed(cluster: &Cluster, gone: &[String]) {
    cluster.wait_everywhere("kept", Some("new"));
    cluster.wait_equal_roots();
    wait_forgotten(cluster);
    for key in gone {
        cluster.wait_everywhere(key, None);
    }
    assert!(cluster.apis().into_iter().all(|api| api.keys("").len() == 2_001));
}

#[test]
fn an_old_backup_is_noticed_refused_to_clients_and_healed() {
    let (cluster, gone, codes) = put_back(FLAGS, |_| {});
    // Until it met the others it could not know; from then on it answered nobody, and from when it was healed as they do.
    assert!(codes.contains(&503), "{codes:?}");
    assert_healed(&cluster, &gone);
}

/// As above, once no disk has the tombstones any more: then only the watermark tells. Takes the grace: more than six minutes.
#[test]
#[ignore = "takes seven minutes"]
fn what_nobody_remembers_to_have_deleted_goes_to_the_quarantine_file() {
    let mut flags = FLAGS.to_vec();
    flags.extend(["--forget-grace", "6m"]);
    let (cluster, gone, codes) = put_back(&flags, |cluster| {
        for api in cluster.apis() {
            until("the tombstones have left the disk", Duration::from_secs(480), || {
                let waiting = forgetting(api)?["waiting"].clone();
                if waiting["purged"] == 0 { Ok(()) } else { Err(waiting.to_string()) }
            });
        }
    });
    assert!(codes.contains(&503), "{codes:?}");
    assert_healed(&cluster, &gone);
    let told = forgetting(cluster.api(2)).unwrap();
    assert_eq!(told["quarantined"], 20, "{told}");
    assert_eq!(quarantined(&cluster.nodes[2].data_dir), gone.into_iter().collect());
}
