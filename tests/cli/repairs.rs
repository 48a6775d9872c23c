//! Tests of the `repair` and `repairs` commands, and of isolation drills.

use std::thread;

use crate::support::{
    Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, random_bytes, run_cli,
    wait_until,
};
use serde_json::Value;

/// Disables rumors and anti-entropy, so that only the repairs that a test requests move data.
const NO_AUTO_REPLICATION: &[&str] = &["--rumors", "off", "--anti-entropy", "off", "--consistency", "local"];

/// Writes `count` keys under `prefix` from several threads.
fn write_keys(api: Api, prefix: &str, count: usize, value: &[u8]) {
    thread::scope(|scope| {
        for client in 0..4 {
            let numbers = (0..count).skip(client).step_by(4);
            scope.spawn(move || {
                numbers.for_each(|number| drop(api.put(&format!("{prefix}/{number}"), value.to_vec())))
            });
        }
    });
}

fn list_sessions(api: Api) -> Result<Vec<Value>, String> {
    Ok(api.fetch("/v1/repairs")?.json()["repairs"].as_array().unwrap().clone())
}

fn u64_field(session: &Value, field: &str) -> u64 {
    session[field].as_u64().unwrap_or_else(|| panic!("no {field} in {session:#}"))
}

/// Returns whether the session received entries and ended with both nodes verified in sync.
fn is_successful_transfer(session: &Value) -> bool {
    session["outcome"] == "identical" && u64_field(session, "received") > 0
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn repairs_command_reports_catch_up_and_its_cost() {
    let mut cluster = Cluster::start_for_faults(3, FAST_REPAIR);
    cluster.nodes[2].kill9();
    // Until n3 is marked down, rumors for it are queued and would deliver the writes without a repair.
    for node in &cluster.nodes[..2] {
        node.wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    }
    write_keys(cluster.api(0), "missed", 2_000, &random_bytes(9, 100));
    cluster.nodes[2].start_and_wait();
    cluster.wait_equal_roots();
    let api = cluster.api(2);
    // The roots can be equal before the session that transferred the data has finished.
    let sessions = wait_until("a successful repair session", WAIT_TIMEOUT, || {
        let document = parse_json(&run_cli(api, &["repairs", "--json"]).expect_code(0));
        assert_eq!(document["node"], "n3");
        let sessions = document["repairs"].as_array().unwrap().clone();
        if sessions.iter().any(is_successful_transfer) { Ok(sessions) } else { Err(format!("{document:#}")) }
    });
    let received: u64 = sessions.iter().map(|session| u64_field(session, "received")).sum();
    assert!(received >= 2_000, "{received} received: {sessions:#?}");
    let session = sessions.iter().find(|session| is_successful_transfer(session)).unwrap();
    let text_field = |field: &str| session[field].as_str().unwrap_or_default().to_owned();
    assert!(["n1", "n2"].contains(&text_field("peer").as_str()), "{session:#}");
    assert!(["tree", "sketch", "bulk"].contains(&text_field("method").as_str()), "{session:#}");
    assert!(text_field("phase") == "ended" && text_field("reason").len() > 5, "{session:#}");
    assert!(u64_field(session, "found") >= u64_field(session, "received"), "{session:#}");
    let bytes = u64_field(session, "bytes_sent") + u64_field(session, "bytes_received");
    let ideal = u64_field(session, "bytes_ideal");
    assert!(ideal >= 100 * u64_field(session, "received") && bytes >= ideal, "{session:#}");
    assert!(bytes >= u64_field(session, "bytes_find") + u64_field(session, "bytes_names"), "{session:#}");
    assert!(u64_field(session, "round_trips") >= 1 && u64_field(session, "frames") >= 4, "{session:#}");
    assert!(session["failure"].is_null() && session["remaining_ms"].is_null(), "{session:#}");

    let text = run_cli(api, &["repairs"]).expect_code(0).stdout_text();
    for fragment in [
        &text_field("peer"),
        "ended",
        "identical",
        &text_field("method"),
        "found equal roots",
        "repair is not throttled",
    ] {
        assert!(text.contains(fragment), "no {fragment} in {text}");
    }
    // Sessions that find no differences are counted but not listed.
    wait_until("sessions without differences", WAIT_TIMEOUT, || {
        let document = api.fetch("/v1/repairs")?.json();
        if u64_field(&document, "checks") > 2 { Ok(()) } else { Err(document["checks"].to_string()) }
    });
}

#[test]
fn manual_repair_runs_to_completion() {
    let mut cluster = Cluster::start_for_faults(3, NO_AUTO_REPLICATION);
    let (api1, api2, api3) = (cluster.api(0), cluster.api(1), cluster.api(2));
    write_keys(api1, "of-one", 300, b"one");
    write_keys(api2, "of-two", 200, b"two");
    assert_ne!(api1.view().unwrap().root, api2.view().unwrap().root);
    assert_eq!(parse_json(&run_cli(api1, &["status", "--json"]).expect_code(0))["identical"], false);

    let stdout = run_cli(api1, &["repair", "--peer", "n2"]).expect_code(0).stdout_text();
    assert_eq!(stdout.lines().count(), 1, "{stdout}");
    for fragment in ["repaired with n2", "500 keys differed", "300 sent", "200 received", "verified in sync"]
    {
        assert!(stdout.contains(fragment), "no {fragment} in {stdout}");
    }
    assert_eq!(api1.view().unwrap().root, api2.view().unwrap().root);
    assert_eq!(api2.view().unwrap().keys, 500);
    assert_eq!(api3.view().unwrap().keys, 0, "n3 was not part of the repair");

    // The next command would attach to the previous session if that were still running on n2.
    wait_until("the session has ended at n2, too", WAIT_TIMEOUT, || match list_sessions(api2)? {
        sessions if sessions.iter().all(|session| !session["outcome"].is_null()) => Ok(()),
        sessions => Err(format!("{sessions:?}")),
    });
    // A second repair reports that there are no differences.
    let stdout = run_cli(api2, &["repair", "--peer", "n1"]).expect_code(0).stdout_text();
    assert!(stdout.contains("no differences from n1"), "{stdout}");
    let id = cluster.nodes[2].view().node.id;
    let report = parse_json(&run_cli(api2, &["repair", "--json", "--peer", &id]).expect_code(0));
    assert_eq!(
        (&report["peer"], &report["peer_id"], &report["outcome"]),
        (&"n3".into(), &id.into(), &"identical".into())
    );
    assert_eq!(
        (u64_field(&report, "found"), u64_field(&report, "sent"), u64_field(&report, "received")),
        (500, 500, 0)
    );
    assert!(report["failure"].is_null() && report["sessions"].as_array().unwrap().len() == 1, "{report:#}");
    assert_eq!(cluster.wait_equal_roots(), api1.view().unwrap().root);
    assert_eq!(parse_json(&run_cli(api1, &["status", "--json"]).expect_code(0))["identical"], true);
    // Both sides list the session under the same id.
    let ids = |api| -> Vec<String> {
        list_sessions(api).unwrap().iter().map(|session| session["id"].as_str().unwrap().to_owned()).collect()
    };
    assert!(ids(api2).contains(&ids(api3)[0]), "{:?} {:?}", ids(api2), ids(api3));

    assert_fails(
        run_cli(api1, &["repair", "--peer", "nobody"]),
        1,
        "No member is called 'nobody'. The members are: n1, n2, n3.",
    );
    assert_fails(run_cli(api1, &["repair", "--peer", "n1"]), 1, "n1 is this node itself");
    cluster.nodes[2].kill9();
    cluster.nodes[0].wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    assert_fails(run_cli(api1, &["repair", "--peer", "n3"]), 1, "n3 is unreachable");
    assert_fails(run_cli(api3, &["repair", "--peer", "n1"]), 1, &api3.address.to_string());
}

#[test]
fn isolation_drill_partitions_node_and_ends_automatically() {
    let mut cluster = Cluster::new_for_faults(3, FAST_REPAIR);
    // Only n3 allows drills.
    cluster.nodes[2].flags.push("--allow-drills".to_owned());
    cluster.start_all();
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    api1.put("before", "1");
    cluster.wait_everywhere("before", Some("1"));
    let isolate =
        |node: &str, duration: &str| run_cli(api1, &["drill", "isolate", "--node", node, "--for", duration]);
    assert_fails(isolate("n2", "30s"), 1, "--allow-drills");
    assert_fails(isolate("n4", "30s"), 1, "no member is called n4; the members are: n1, n2, n3");
    assert_fails(isolate("n3", "11m"), 2, "between 1s and 10m");
    isolate("n3", "30").expect_code(2);
    assert!(api3.fetch("/v1/drills").unwrap().json()["isolated_until_ms"].is_null());

    let stdout = isolate("n3", "5m").expect_code(0).stdout_text();
    assert!(stdout.contains("n3 is isolated from the other members for 5m"), "{stdout}");
    assert!(api3.fetch("/v1/drills").unwrap().json()["remaining_ms"].as_u64().unwrap() > 0);
    cluster.nodes[0].wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    assert_fails(run_cli(api1, &["repair", "--peer", "n3"]), 1, "n3 is unreachable");
    // Both sides of the partition keep serving clients.
    assert_eq!(api3.get_text("before").as_deref(), Some("1"));
    api1.put("of-most", "m");
    api3.put("of-n3", "t");
    api1.put("both", "m");
    api3.put("both", "t");
    assert_eq!(api3.get_text("of-most"), None);
    assert_eq!(api1.get_text("of-n3"), None);
    let during_drill = api3.fetch("/v1/drills").unwrap().json();
    assert!(
        during_drill["remaining_ms"].is_u64(),
        "the drill ended before the checks were complete: {during_drill}"
    );

    // A new drill replaces the running one, and ends by itself.
    api3.isolate("1s");
    cluster.nodes[0].wait_view("n3 back", |view| view.all_peers_are("alive"));
    cluster.wait_everywhere("of-n3", Some("t"));
    cluster.wait_everywhere("of-most", Some("m"));
    cluster.wait_equal_roots();
    assert_eq!(api1.siblings("both").values.len(), 2, "concurrent writes are both kept");
    let after_drill = api3.fetch("/v1/drills").unwrap().json();
    assert!(after_drill["isolated_until_ms"].is_null() && after_drill["allowed"] == true, "{after_drill}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn interrupted_repair_resumes_without_resending_data() {
    let mut cluster = Cluster::start_for_faults(2, FAST_REPAIR);
    cluster.nodes[1].kill9();
    cluster.nodes[0].wait_view("n2 down", |view| view.all_peers_are("down"));
    write_keys(cluster.api(0), "big", 4_000, &random_bytes(4, 4_096));
    // Throttle the repair, so that the test can interrupt it halfway.
    cluster.nodes[1].flags.extend(["--repair-max-bytes-per-second", "2MiB"].map(str::to_owned));
    cluster.nodes[1].start();
    let api = cluster.api(1);
    let first = wait_until("the repair is half complete", WAIT_TIMEOUT, || {
        let sessions = list_sessions(api)?;
        let running = sessions.iter().find(|session| session["outcome"].is_null());
        let Some(session) = running.filter(|session| u64_field(session, "received") >= 2_000) else {
            let has_ended = sessions.iter().any(|session| session["outcome"] == "identical");
            assert!(!has_ended, "the repair finished before it could be interrupted: {sessions:#?}");
            return Err(format!("{sessions:?}"));
        };
        Ok(session.clone())
    });
    cluster.nodes[1].kill9();
    cluster.nodes[1].flags.truncate(FAST_REPAIR.len());
    cluster.nodes[1].start_and_wait();
    cluster.wait_equal_roots();
    let second = wait_until("a second repair", WAIT_TIMEOUT, || {
        let sessions = list_sessions(api)?;
        let completed = sessions.iter().find(|session| session["outcome"] == "identical");
        completed.cloned().ok_or_else(|| format!("{sessions:?}"))
    });
    let (differences, received) = (u64_field(&second, "found"), u64_field(&first, "received"));
    println!("{received} received; then {differences} found");
    assert!(differences > 0 && differences < 3_500, "{received} were received before, of 4,000: {second:#}");
    assert_eq!(cluster.nodes[1].view().keys, 4_000);
}

#[test]
fn repairs_watch_prints_one_line_per_change_when_piped() {
    let cluster = Cluster::start(2, NO_AUTO_REPLICATION);
    let (api1, api2) = (cluster.api(0), cluster.api(1));
    write_keys(api1, "k", 50, b"value");
    let poll_counter = || {
        let series = r#"mangrove_http_requests_total{call="cluster",status="2xx"}"#;
        let metrics = api2.fetch("/metrics").unwrap().text();
        metrics.lines().find(|line| line.starts_with(series)).unwrap().to_owned()
    };
    let before = poll_counter();
    let mut watch = mangrove();
    watch.args(["repairs", "--watch", "--endpoint", &format!("http://{}", api2.address)]);
    let output_file = cluster.temp_dir().join("watched");
    let mut child = crate::support::ChildGuard(
        watch.stdout(std::fs::File::create(&output_file).unwrap()).spawn().unwrap(),
    );
    // The command prints only the changes after its first poll, so the repair must start after that poll.
    wait_until("the command has polled once", WAIT_TIMEOUT, || {
        if poll_counter() == before { Err(before.clone()) } else { Ok(()) }
    });
    run_cli(api1, &["repair", "--peer", "n2"]).expect_code(0);
    wait_until("a line for the session that ended", WAIT_TIMEOUT, || {
        let text = std::fs::read_to_string(&output_file).unwrap();
        let is_reported =
            text.lines().any(|line| line.contains(" n1 identical ") && line.contains(" found=50 "));
        if is_reported { Ok(()) } else { Err(text) }
    });
    assert!(child.0.try_wait().unwrap().is_none(), "the command should run until it is stopped");
}

#[test]
fn refill_is_compressed_unless_a_member_turns_that_off() {
    const VALUE_BYTES: usize = 200_000;
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let value = "a compressible value".repeat(VALUE_BYTES / 20);
    cluster.api(0).put("key", value.clone());
    for (name, setting, is_compressed) in [("n2", "on", true), ("n3", "off", false)] {
        let node = cluster.add_node(name, &[FAST_REPAIR, &["--repair-compression", setting]].concat());
        node.start_and_wait();
        assert!(node.api().get_text("key").unwrap() == value);
        let metrics = node.api().fetch("/metrics").unwrap().text();
        let received =
            metrics.lines().find_map(|line| line.strip_prefix("mangrove_peer_received_bytes_total "));
        let received: usize = received.unwrap().parse().unwrap();
        assert_eq!(received < VALUE_BYTES / 2, is_compressed, "{received} bytes with compression {setting}");
    }
}
