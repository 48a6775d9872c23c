//! Tests of leaving and eviction, including the quarantine of values that only the removed node had.

mod lost_response;
mod quarantine_import;
mod quarantine_recovery;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::support::{
    Api, Cluster, CommandOutput, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, quarantined_keys, run,
    run_cli, run_quarantine, wait_until,
};
use hyper::Method;
use jiff::Timestamp;

const FLAGS: &[&str] = &["--repair-interval", "200ms", "--allow-drills"];

/// Retries `mangrove evict` until the member has been down for long enough to be evicted.
fn evict_once_down(api: Api, name: &str) -> CommandOutput {
    wait_until(format!("{name} is removed"), WAIT_TIMEOUT, || {
        let output = run_cli(api, &["evict", name, "--json"]);
        if output.code() == Some(0) { Ok(output) } else { Err(output.stderr) }
    })
}

#[test]
fn leave_under_load_loses_no_writes() {
    let mut cluster = Cluster::start_for_faults(3, FLAGS);
    let apis = cluster.apis();
    let workload = cluster.start_workload(2, "leave");
    workload.wait_more_writes(&apis, 30);
    let report = parse_json(&run_cli(cluster.api(2), &["leave", "--yes", "--json"]).expect_code(0));
    assert_eq!((&report["state"], &report["node"]), (&"left".into(), &"n3".into()));
    assert_eq!(cluster.nodes[2].wait_exit().code(), Some(0), "the process should exit after leaving");
    let others = cluster.apis();
    workload.wait_more_writes(&others, 30);
    let ledger = workload.finish();
    cluster.wait_equal_roots();
    ledger.assert_no_violations(&others);
    for node in &cluster.nodes[..2] {
        node.wait_view("two members", |view| view.members.len() == 2 && view.member("n3").is_none());
    }
    // A restart with the same data directory does not undo the leave, so the process exits again.
    cluster.nodes[2].start();
    assert_eq!(cluster.nodes[2].wait_exit().code(), Some(0));
}

#[test]
fn member_that_stays_down_is_evicted_automatically() {
    let mut cluster = Cluster::start_for_faults(3, FLAGS);
    cluster.api(2).put("k", "v");
    cluster.wait_equal_roots();
    // Only n1 gets the setting, and only now, so that a slow start cannot evict anyone.
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.extend(["--evict-after", "10s"].map(str::to_owned));
    cluster.nodes[0].start_and_wait();
    // Votes for an automatic eviction count only once n1 has been in sync with every member since its
    // restart. The restart's timestamp comes from the clock reservation, up to three seconds in the future.
    cluster.wait_in_sync(Timestamp::now() + Duration::from_secs(5));
    cluster.nodes[2].kill9();
    cluster.nodes[0].wait_log("the member has been down for longer than evict_after", 1);
    for node in &cluster.nodes[..2] {
        node.wait_view("n3 is evicted", |view| view.members.len() == 2 && view.member("n3").is_none());
    }
    assert!(cluster.api(1).send(Method::PUT, "/v1/kv/after?w=all", &[], "v").unwrap().is_success());
    assert_eq!(cluster.api(0).get_text("k").as_deref(), Some("v"));
    cluster.nodes[2].start();
    cluster.nodes[2].wait_log("this node was removed from the cluster", 1);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn rejects_unsafe_evict_and_leave_requests() {
    let mut cluster = Cluster::start_for_faults(2, FLAGS);
    let (api1, api2) = (cluster.api(0), cluster.api(1));
    let evict_live = run_cli(api1, &["evict", "n2"]);
    assert!(evict_live.stderr.contains("may then be lost to the others"), "{}", evict_live.stderr);
    assert_fails(evict_live, 1, "n2 is reachable");
    let evict_self = run_cli(api1, &["evict", "n1"]);
    assert!(
        evict_self.stderr.contains("--force") && evict_self.stderr.contains("quarantine file"),
        "{}",
        evict_self.stderr
    );
    assert_fails(evict_self, 1, "mangrove leave");
    assert_fails(run_cli(api1, &["evict", "n9"]), 1, "no member is called n9; the members are: n1, n2");
    // Without a terminal to prompt on, `--force` also requires `--yes`.
    api1.put("k", "v");
    cluster.wait_equal_roots();
    let unconfirmed = run_cli(api1, &["evict", "n2", "--force"]);
    assert!(unconfirmed.stderr.contains("n2 (alive) will be permanently removed"), "{}", unconfirmed.stderr);
    assert!(unconfirmed.stderr.contains("it was last verified in sync with n1"), "{}", unconfirmed.stderr);
    assert_fails(unconfirmed, 2, "pass --yes");
    let unconfirmed = run_cli(api1, &["leave", "--force"]);
    assert!(unconfirmed.stderr.contains("without handing over its data"), "{}", unconfirmed.stderr);
    assert_fails(unconfirmed, 2, "pass --yes");
    let send = |target: &str, body: &str| {
        api1.send(Method::POST, target, &[("content-type", "application/json")], body.to_owned()).unwrap()
    };
    for (target, body, problem) in [
        ("/v1/cluster/evict", r#"{"member": "n2"}"#, "member-answers"),
        ("/v1/cluster/evict", r#"{"member": "n1"}"#, "oneself"),
        ("/v1/cluster/evict", r#"{"member": "n9"}"#, "no-such-member"),
        ("/v1/cluster/evict", "{}", "bad-field"),
        ("/v1/cluster/leave", r#"{"force": "yes"}"#, "bad-field"),
        ("/v1/cluster/leave", r#"{"farce": true}"#, "unknown-field"),
    ] {
        assert_eq!(send(target, body).problem_type().as_deref(), Some(problem), "{target} {body}");
    }
    let leave_state = api1.fetch("/v1/cluster/leave").unwrap();
    assert_eq!(
        (leave_state.status, &leave_state.json()["state"]),
        (200, &"member".into()),
        "a GET must not start a leave"
    );
    assert_eq!(cluster.nodes[0].view().members.len(), 2);
    // One of two members is not a majority, and the last member has no peer to hand its data over to.
    cluster.nodes[1].kill9();
    wait_until("the eviction fails for lack of a majority", WAIT_TIMEOUT, || {
        let output = run_cli(api1, &["evict", "n2"]);
        let has_message = output.stderr.contains("1 of 2 could promise the removal, 2 are needed")
            && output.stderr.contains("--force");
        if has_message && output.code() == Some(1) { Ok(()) } else { Err(output.stderr) }
    });
    let forced = parse_json(&run_cli(api1, &["evict", "n2", "--force", "--yes", "--json"]).expect_code(0));
    assert_eq!((&forced["forced"], &forced["promised"]), (&true.into(), &serde_json::Value::Null));
    assert_fails(run_cli(api1, &["leave"]), 1, "the last member of its cluster");
    assert_fails(run_cli(api1, &["evict", "n1"]), 1, "the last member of its cluster");
    assert_eq!(api1.get_text("k").as_deref(), Some("v"));
    // The evicted node learns of its removal when it restarts.
    cluster.nodes[1].start();
    wait_until("n2 reports its removal", WAIT_TIMEOUT, || {
        let response = api2.fetch("/readyz")?;
        if response.text().contains("was removed from the cluster") { Ok(()) } else { Err(response.text()) }
    });
}

/// While no peer is reachable, a leaving node reports the members that it is waiting for and rejects writes.
/// The leave continues after a restart.
#[test]
fn leaving_node_waits_for_peer_to_hand_over_data() {
    let mut cluster = Cluster::start_for_faults(2, FLAGS);
    let (api1, api2) = (cluster.api(0), cluster.api(1));
    cluster.nodes[1].kill9();
    cluster.nodes[0].wait_view("n2 is down", |view| view.all_peers_are("down"));
    api1.put("k", "handed over");
    let post_leave = |force: &str| {
        let body = format!(r#"{{"force": {force}}}"#);
        api1.send(Method::POST, "/v1/cluster/leave", &[("content-type", "application/json")], body).unwrap()
    };
    let response = post_leave("false");
    let state = response.json();
    assert_eq!((response.status, &state["state"]), (202, &"leaving".into()), "{state}");
    assert_eq!(state["waits_for"], serde_json::json!(["n2"]));
    assert_eq!(state["keys_alone"], 1, "{state}");
    // A repeated POST and a GET both return the same state.
    let repeated = post_leave("false");
    assert_eq!((repeated.status, repeated.json()), (202, state.clone()));
    assert_eq!(api1.fetch("/v1/cluster/leave").unwrap().json(), state);
    let unconfirmed = run_cli(api1, &["leave", "--force"]);
    assert_fails(unconfirmed, 2, "up to 1 of its keys have values that may exist on no other member");
    assert_eq!(api1.try_put("k", "no").unwrap().problem_type().as_deref(), Some("not-ready"));
    assert_eq!(api1.get_text("k").as_deref(), Some("handed over"), "a leaving node still serves reads");
    cluster.nodes[0].kill9();
    cluster.nodes[0].start();
    wait_until("n1 is still leaving after the restart", WAIT_TIMEOUT, || {
        let response = api1.fetch("/readyz")?;
        if response.text().contains("is leaving the cluster") { Ok(()) } else { Err(response.text()) }
    });
    cluster.nodes[1].start();
    assert_eq!(cluster.nodes[0].wait_exit().code(), Some(0));
    cluster.nodes[1].wait_ready();
    assert_eq!(api2.get_text("k").as_deref(), Some("handed over"));
    cluster.nodes[1].wait_view("a single member", |view| view.members.len() == 1);
}

#[test]
fn leaving_node_exits_once_it_learns_of_its_eviction() {
    for has_unreplicated_write in [false, true] {
        let mut cluster = Cluster::start_for_faults(2, FLAGS);
        let api = cluster.api(1);
        api.isolate("5m");
        if has_unreplicated_write {
            api.put("only/there", "precious");
        }
        let leave = std::thread::spawn(move || run_cli(api, &["leave", "--yes"]));
        wait_until("n2 is leaving", WAIT_TIMEOUT, || match api.fetch("/readyz")?.text() {
            text if text.contains("is leaving") => Ok(()),
            text => Err(text),
        });
        run_cli(cluster.api(0), &["evict", "n2", "--force", "--yes"]).expect_code(0);
        api.isolate("1s");
        let node = &mut cluster.nodes[1];
        assert_eq!(node.wait_exit().code(), Some(has_unreplicated_write.into()), "{}", node.log());
        assert_eq!(node.log().contains("Keep its data directory"), has_unreplicated_write);
        let output = leave.join().unwrap().expect_code(1);
        assert!(!output.stderr.contains("is not leaving"), "{}", output.stderr);
    }
}

/// Returns a cluster in which n3 accepted writes while it was isolated, was evicted, and has restarted.
fn cluster_with_evicted_node() -> Cluster {
    let mut cluster = Cluster::start_for_faults(3, FLAGS);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    for number in 0..50 {
        api1.put(&format!("known/{number}"), "known to all");
    }
    // n2's promise to evict n3 only counts once n3 is known to have n2 in its membership.
    cluster.wait_in_sync(Timestamp::now());
    run_cli(api3, &["drill", "isolate", "--node", "n3", "--for", "5m"]).expect_code(0);
    api3.put("only/there", "precious");
    api3.put("both", "theirs");
    api1.put("both", "ours");
    // The other members delete this key while n3 is isolated. Only a manual import may bring it back.
    api3.put("known/0", "changed there");
    api1.delete("known/0");
    cluster.nodes[2].kill9();
    let eviction = parse_json(&evict_once_down(api1, "n3"));
    assert_eq!((&eviction["promised"], &eviction["needed"]), (&2.into(), &2.into()));
    cluster.nodes[2].start();
    wait_until("n3 rejects reads and reports its removal", WAIT_TIMEOUT, || {
        let response = api3.fetch("/v1/kv/only/there")?;
        let has_message =
            response.text().contains("was removed") && response.text().contains("mangrove quarantine list");
        if response.status == 503 && has_message { Ok(()) } else { Err(response.text()) }
    });
    cluster
}

#[test]
fn evicted_node_reports_its_removal_everywhere() {
    let mut cluster = cluster_with_evicted_node();
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    // The evicted node's view of the other members is stale, so its status must not claim that they are in
    // sync.
    let cluster_status = parse_json(&run_cli(api3, &["status", "--json"]).expect_code(0));
    assert_eq!(cluster_status["identical"], false, "{cluster_status}");
    let own_row = cluster_status["members"]
        .as_array()
        .unwrap()
        .iter()
        .find(|row| row["name"] == "n3")
        .cloned()
        .unwrap();
    assert_eq!(
        (&own_row["liveness"], &own_row["asked"], &own_row["ready"]),
        (&"removed".into(), &true.into(), &false.into())
    );
    let text = run_cli(api3, &["status"]).expect_code(0).stdout_text();
    assert!(text.contains("n3 is no longer a member") && text.contains("was removed"), "{text}");
    assert!(!text.contains("mangrove evict"), "a stale view must not suggest an eviction: {text}");
    assert!(run_cli(api3, &["members"]).expect_code(0).stdout_text().contains("removed"));
    let send = |body: &str| {
        api3.send(Method::POST, "/v1/cluster/leave", &[("content-type", "application/json")], body.to_owned())
    };
    let rejection = send("{}").unwrap();
    assert_eq!(
        (rejection.status, rejection.problem_type().as_deref()),
        (409, Some("not-a-member")),
        "an evicted node cannot leave"
    );
    assert_fails(run_cli(api3, &["leave", "--yes"]), 1, "This node was removed from the cluster");
    let evict = |api: Api, member: &str| {
        let body = format!(r#"{{"member": "{member}", "force": true}}"#);
        let headers = [("content-type", "application/json")];
        api.send(Method::POST, "/v1/cluster/evict", &headers, body).unwrap()
    };
    assert_eq!(
        evict(api3, "n1").problem_type().as_deref(),
        Some("not-a-member"),
        "an evicted node cannot evict a member"
    );
    let members = parse_json(&run_cli(api1, &["members", "--json"]).expect_code(0));
    assert_eq!(members["removed"][0]["name"], "n3", "{members}");
    // A second eviction fails with an error that names the member that performed the first one.
    assert_fails(run_cli(api1, &["evict", "n3"]), 1, "is no longer a member: n1 removed it at 20");
    let repeated = evict(api1, "n3").json();
    assert!(
        repeated["detail"].as_str().unwrap().contains("is no longer a member: n1 removed it at 20"),
        "{repeated}"
    );
    // The node still reports its quarantine file after a restart.
    cluster.nodes[2].kill9();
    cluster.nodes[2].start();
    wait_until("n3 reports its quarantine file again", WAIT_TIMEOUT, || {
        let response = api3.fetch("/readyz")?;
        if response.text().contains("mangrove quarantine list") { Ok(()) } else { Err(response.text()) }
    });
    let restart_log = wait_until("n3 logs its removal again", WAIT_TIMEOUT, || {
        let restart_log = cluster.nodes[2].log().rsplit(" starting ").next().unwrap_or_default().to_owned();
        let has_message =
            restart_log.contains("was removed from the cluster") && restart_log.contains("by=n1");
        if has_message { Ok(restart_log) } else { Err(restart_log) }
    });
    assert!(!restart_log.contains("addresses could not be announced"), "{restart_log}");
    let metrics = api3.fetch("/metrics").unwrap().text();
    assert!(
        metrics.contains("\nmangrove_quarantine_bytes ")
            && !metrics.contains("\nmangrove_quarantine_bytes 0\n"),
        "{metrics}"
    );
}

/// An operator can import the values that only the evicted node had. They become siblings of any values that
/// were written in the meantime.
#[test]
fn quarantined_values_of_evicted_node_can_be_imported() {
    let cluster = cluster_with_evicted_node();
    let api1 = cluster.api(0);
    let data_dir = cluster.nodes[2].data_dir.clone();
    let listing = parse_json(&run_quarantine(&["list", "--json"], &data_dir).expect_code(0));
    let keys: Vec<&str> =
        listing.as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap()).collect();
    assert!(["only/there", "both", "known/0"].iter().all(|key| keys.contains(key)), "{keys:?}");
    let show_output =
        run(mangrove().args(["quarantine", "show"]).arg(&data_dir).arg("only/there"), WAIT_TIMEOUT)
            .expect_code(0);
    assert_eq!(show_output.stdout_text(), "precious");

    // A dry run lists the changes, and an unconfirmed import writes nothing.
    let import = |extra_args: &[&str]| {
        let mut command = mangrove();
        command.args(["quarantine", "import"]).arg(&data_dir).args(extra_args);
        run(command.args(["--endpoint", &format!("http://{}", api1.address)]), WAIT_TIMEOUT)
    };
    assert!(
        import(&["--dry-run"]).expect_code(0).stdout_text().contains("added: the key has no other value")
    );
    import(&[]).expect_code(2);
    assert_eq!((api1.get_text("only/there"), api1.get_text("known/0")), (None, None));
    let report = parse_json(&import(&["--yes", "--json"]).expect_code(0));
    assert!(report["brought"].as_u64().unwrap() >= 2, "{report}");
    assert_eq!(api1.get_text("only/there").as_deref(), Some("precious"));
    assert_eq!(api1.get_text("known/0").as_deref(), Some("changed there"));
    let mut siblings: Vec<String> = api1.siblings("both").values.into_iter().collect();
    siblings.sort();
    assert_eq!(siblings, ["ours", "theirs"], "the import must not replace values");
    let repeated = parse_json(&import(&["--yes", "--json"]).expect_code(0));
    assert_eq!(
        (&repeated["brought"], &repeated["there"]),
        (&0.into(), &report["values"].as_array().unwrap().len().into())
    );

    // A truncated or corrupt file is rejected as a whole, and the error gives the offset of the damage.
    let file = data_dir.join("quarantine");
    let original = std::fs::read(&file).unwrap();
    let damaged_file = cluster.temp_dir().join("bad");
    std::fs::write(&damaged_file, &original[..original.len() - 1]).unwrap();
    let truncated = run_quarantine(&["list"], &damaged_file);
    assert!(
        truncated.stderr.contains("is damaged at byte ") && truncated.stderr.contains("it is cut short"),
        "{}",
        truncated.stderr
    );
    assert_fails(truncated, 2, "pass --up-to-damage");
    let readable_rows =
        parse_json(&run_quarantine(&["list", "--json", "--up-to-damage"], &damaged_file).expect_code(0));
    assert_eq!(readable_rows, listing, "only the end of the last append is missing");
    let mut altered = original;
    altered[100] ^= 1;
    std::fs::write(&damaged_file, altered).unwrap();
    let rejection = run(mangrove().args(["quarantine", "import", "--yes"]).arg(&damaged_file), WAIT_TIMEOUT);
    assert_fails(rejection, 2, "is damaged at byte 56");
    let no_quarantine = run_quarantine(&["list"], &cluster.nodes[0].data_dir).expect_code(0);
    assert_eq!(no_quarantine.stdout_text(), "no values are quarantined\n");
    let empty_dir = cluster.temp_dir().join("empty");
    std::fs::create_dir(&empty_dir).unwrap();
    assert_fails(run_quarantine(&["list"], &empty_dir), 2, "is not a data directory");
}

/// If the quarantine file cannot be written, the node must report that the file is incomplete. Otherwise an
/// operator might delete the data directory and lose the values.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn failed_quarantine_write_is_reported() {
    let mut cluster = Cluster::start_for_faults(3, FLAGS);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    let data_dir = cluster.nodes[2].data_dir.clone();
    run_cli(api3, &["drill", "isolate", "--node", "n3", "--for", "5m"]).expect_code(0);
    api3.put("only/there", "precious");
    let file = data_dir.join("quarantine");
    std::fs::create_dir(&file).unwrap();
    run_cli(api1, &["evict", "n3", "--force", "--yes"]).expect_code(0);
    cluster.nodes[2].kill9();
    cluster.nodes[2].start();
    let has_warning = |text: &str| {
        ["not all in its quarantine file", "restart the node", "Do not delete"]
            .iter()
            .all(|fragment| text.contains(fragment))
    };
    wait_until("n3 reports that the quarantine file is incomplete", WAIT_TIMEOUT, || {
        let text = api3.fetch("/readyz")?.text();
        if has_warning(&text) { Ok(()) } else { Err(text) }
    });
    let status = run_cli(api3, &["status"]).expect_code(0).stdout_text();
    assert!(has_warning(&status.replace('\n', " ")), "{status}");
    let rejection = run_cli(api3, &["leave", "--yes"]);
    assert!(rejection.code() == Some(1) && has_warning(&rejection.stderr), "{}", rejection.stderr);
    let metrics = api3.fetch("/metrics").unwrap().text();
    assert!(
        metrics.contains("\nmangrove_quarantine_bytes 0\n"),
        "the size of a directory must not be counted"
    );
    // Following the advice in the warning (fix the error and restart) completes the file.
    std::fs::remove_dir(&file).unwrap();
    cluster.nodes[2].kill9();
    cluster.nodes[2].start();
    wait_quarantine_scan(api3);
    assert_eq!(quarantined_keys(&data_dir), BTreeSet::from(["only/there".to_owned()]));
}

/// Waits until a removed node has finished scanning its store for values to quarantine.
fn wait_quarantine_scan(api: Api) {
    wait_until("the quarantine scan has finished", WAIT_TIMEOUT, || {
        let text = api.fetch("/readyz")?.text();
        if text.contains("Its data directory is kept") { Ok(()) } else { Err(text) }
    });
}

/// Writes unique keys to a node continuously, and runs `action` once some writes have been acknowledged.
/// Returns the keys of all acknowledged writes.
fn acknowledged_during(api: Api, action: impl FnOnce()) -> BTreeSet<String> {
    let (stop, count, started_at) = (AtomicBool::new(false), AtomicUsize::new(0), Instant::now());
    // The time limit stops the writers if the test panics before it sets `stop`.
    let should_continue = || !stop.load(Ordering::Relaxed) && started_at.elapsed() < 5 * WAIT_TIMEOUT;
    let write = |writer: u32| {
        let keys = (0..).map(|number| format!("w/{writer}/{number}"));
        let pending_keys = keys.take_while(|_| should_continue());
        pending_keys
            .filter(|key| match api.try_put(key, "v") {
                Ok(response) if response.is_success() => {
                    count.fetch_add(1, Ordering::Relaxed);
                    true
                }
                // The node has stopped accepting writes. Back off briefly and keep trying.
                _ => {
                    std::thread::sleep(Duration::from_millis(5));
                    false
                }
            })
            .collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..4).map(|writer| scope.spawn(move || write(writer))).collect();
        wait_until("some writes are acknowledged", WAIT_TIMEOUT, || match count.load(Ordering::Relaxed) {
            acknowledged @ 0..=50 => Err(acknowledged.to_string()),
            _ => Ok(()),
        });
        action();
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    })
}

/// Each acknowledged write must reach the store before the removed node scans it for unreplicated values.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn writes_acknowledged_during_removal_are_replicated_or_quarantined() {
    for method in ["evict", "leave"] {
        let mut cluster = Cluster::start_for_faults(3, FLAGS);
        let (api1, api2, api3) = (cluster.api(0), cluster.api(1), cluster.api(2));
        let acknowledged = acknowledged_during(api3, || match method {
            "evict" => drop(run_cli(api1, &["evict", "n3", "--force", "--yes"]).expect_code(0)),
            _ => drop(run_cli(api3, &["leave", "--force", "--yes"]).expect_code(0)),
        });
        match method {
            "evict" => wait_quarantine_scan(api3),
            _ => assert_eq!(cluster.nodes[2].wait_exit().code(), Some(0)),
        }
        let mut surviving: BTreeSet<String> =
            api1.list_keys("w/").into_iter().chain(api2.list_keys("w/")).collect();
        surviving.extend(quarantined_keys(&cluster.nodes[2].data_dir));
        assert!(acknowledged.len() > 50, "{method}: {} writes were acknowledged", acknowledged.len());
        let lost: Vec<_> = acknowledged.difference(&surviving).collect();
        assert!(
            lost.is_empty(),
            "{method}: of {} acknowledged writes, these were lost: {lost:?}",
            acknowledged.len()
        );
    }
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn tombstone_gc_waits_for_down_member_until_evicted() {
    let mut flags = FLAGS.to_vec();
    flags.extend(["--forget-deletes", "on"]);
    let started_at = Timestamp::now();
    let mut cluster = Cluster::start_for_faults(3, &flags);
    let api1 = cluster.api(0);
    cluster.wait_in_sync(Timestamp::now());
    cluster.nodes[2].kill9();
    let killed_at = Timestamp::now();
    cluster.nodes[0]
        .wait_view("n3 is down", |view| view.member("n3").is_some_and(|member| member.liveness == "down"));
    api1.put("k", "v");
    api1.delete("k");
    // The watermark only lags this far if a member is blocking garbage collection.
    let gc_status = wait_until("garbage collection is blocked by n3", 2 * WAIT_TIMEOUT, || {
        let status = parse_json(&run_cli(api1, &["status", "--json"]));
        let member_row =
            status["members"].as_array().unwrap().iter().find(|row| row["asked"] == true).unwrap();
        let waits_for = &member_row["forgetting"]["waits_for"];
        let is_n3 = waits_for["name"] == "n3" && waits_for["why"] == "down";
        let is_stuck = member_row["forgetting"]["watermark_lag_ms"].as_u64().is_some_and(|lag| lag > 50_000);
        if is_n3 && is_stuck { Ok(member_row["forgetting"].clone()) } else { Err(member_row.to_string()) }
    });
    assert_eq!(gc_status["waiting"]["tombstones"], 1, "{gc_status}");
    assert!(gc_status["waiting"]["tombstone_bytes"].as_u64().unwrap() > 0, "{gc_status}");
    let since: Timestamp = gc_status["waits_for"]["since"].as_str().unwrap().parse().unwrap();
    assert!(
        since > started_at && since < killed_at + Duration::from_secs(2),
        "{started_at} {since} {killed_at}"
    );
    wait_until("status names the blocking member and the fix", 2 * WAIT_TIMEOUT, || {
        let text = run_cli(api1, &["status"]).expect_code(0).stdout_text().replace('\n', " ");
        let parts = ["1 tombstone (", ") is waiting for n3, last update ", "mangrove evict n3"];
        if parts.iter().all(|part| text.contains(part)) { Ok(()) } else { Err(text) }
    });
    let metrics = api1.fetch("/metrics").unwrap().text();
    assert!(metrics.contains("mangrove_members{state=\"down\"} 1\n"), "{metrics}");
    let gc_backlog = || api1.fetch("/v1/cluster").unwrap().json()["forgetting"]["waiting"].clone();
    evict_once_down(api1, "n3");
    wait_until("the tombstone is collected", WAIT_TIMEOUT, || {
        let backlog = gc_backlog();
        if backlog["tombstones"] == 0 { Ok(()) } else { Err(backlog.to_string()) }
    });
}
