//! Tests writes with default settings: they wait for a majority while there is one, and proceed without it otherwise.

use std::io::Write;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use hyper::Method;
use serde_json::json;

use crate::support::{Api, Cluster, Response, SmallDisk, WAIT_TIMEOUT, build_fault_shim, run, wait_until};

/// Writes reach other members only as part of a client's request.
pub(crate) const FLAGS: &[&str] =
    &["--rumors", "off", "--anti-entropy", "off", "--allow-drills", "--followers-max", "2"];
const DEGRADED_WRITES: &str = "mangrove_degraded_writes_total";

#[track_caller]
fn send(api: Api, method: Method, target: &str, body: &str) -> Response {
    api.send(method, target, &[("content-type", "application/json")], body.to_owned()).unwrap()
}

fn shortfall(response: &Response) -> (Option<&str>, Option<&str>) {
    assert!(response.is_success(), "{}", response.text());
    (response.header("mangrove-degraded"), response.header("mangrove-copies"))
}

/// Waits until the members answer each other, which a busy machine can delay.
fn wait_for_majority(api: Api) {
    wait_until("a write reaches a majority", WAIT_TIMEOUT, || match shortfall(&api.put("probe", "v")) {
        (None, None) => Ok(()),
        shortfall => Err(format!("{shortfall:?}")),
    });
}

/// Returns what `run` observes in a round in which no write of the `members` is degraded. A stall of the machine looks like a
/// partition. `run` receives the number of the round.
pub(crate) fn observe_with_majority<T>(members: &[Api], mut run: impl FnMut(usize) -> T) -> T {
    let degraded_count = || members.iter().map(|api| api.metric(DEGRADED_WRITES)).sum::<f64>();
    for round in 1..=5 {
        members.iter().copied().for_each(wait_for_majority);
        let before = degraded_count();
        let observation = run(round);
        if degraded_count() == before {
            return observation;
        }
    }
    panic!("every round had a degraded write");
}

#[test]
fn delete_at_another_member_removes_an_acknowledged_write() {
    let cluster = Cluster::start(2, FLAGS);
    let (first, second) = (cluster.api(0), cluster.api(1));
    let values = observe_with_majority(&cluster.apis(), |round| {
        let (key, local) = (format!("k{round}"), format!("local{round}"));
        first.put(&key, "v");
        first.put(&format!("{local}?w=1"), "v");
        let before = [second.get_text(&key), second.get_text(&local), first.get_text(&local)];
        second.delete(&local);
        (before.map(|value| value.is_some()), first.get_text(&local))
    });
    assert_eq!(values, ([true, false, true], None));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn stall_of_the_own_disk_delays_a_write_but_keeps_its_copies() {
    let mut cluster = Cluster::new(2, &[]);
    let (hang_file, mut command) = (cluster.temp_dir().join("hang"), cluster.nodes[0].command());
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir())).env("HANG", &hang_file);
    cluster.nodes[0].start_with(command);
    cluster.start_all();
    let (stalled, other) = (cluster.api(0), cluster.api(1));
    let value = observe_with_majority(&[stalled], |round| {
        fs::write(&hang_file, "").unwrap();
        // The acknowledgement of this write blocks the requests behind it.
        other.put("blocker", "v");
        thread::scope(|scope| {
            scope.spawn(|| stalled.put(&format!("k{round}"), "v"));
            thread::sleep(Duration::from_secs(2));
            fs::remove_file(&hang_file).unwrap();
        });
        other.get_text(&format!("k{round}"))
    });
    assert_eq!(value.as_deref(), Some("v"));
}

#[test]
fn member_with_a_full_disk_refuses_only_the_deletes_that_would_miss_a_value() {
    let Some(disk) = SmallDisk::with_size(100) else {
        println!("SKIPPED: mounting is not allowed here");
        return;
    };
    let mut cluster = Cluster::new(3, &[]);
    cluster.nodes[2].data_dir = disk.path().join("n3");
    cluster.start_all();
    let (healthy, full) = (cluster.api(0), cluster.api(2));
    healthy.put("held?w=all", "v");
    let mut filler = fs::File::create(disk.path().join("filler")).unwrap();
    while filler.write_all(&[7; 1 << 16]).is_ok() {}
    // This leaves room for tombstones, but not for the values of other members.
    filler.set_len(filler.metadata().unwrap().len() - (2 << 20)).unwrap();
    wait_until("the member has no room", WAIT_TIMEOUT, || {
        let readiness = send(full, Method::GET, "/readyz", "").text();
        if readiness.contains("replica-differs") { Ok(()) } else { Err(readiness.to_string()) }
    });
    healthy.put("missed?w=quorum", "v");
    for target in ["/v1/kv/missed", "/v1/kv?prefix=missed", "/v1/kv/missed?w=quorum"] {
        let response = send(full, Method::DELETE, target, "");
        assert!(
            response.status == 503 && response.text().contains("too full"),
            "{target}: {}",
            response.text()
        );
    }
    full.delete("held");
    cluster.wait_everywhere("held", None);
}

#[test]
fn every_kind_of_write_proceeds_in_a_minority_and_says_so() {
    let cluster = Cluster::start(3, &["--allow-drills"]);
    let api = cluster.api(2);
    wait_for_majority(api);
    let before = api.metric(DEGRADED_WRITES);
    api.isolate("10m");
    let batch = json!({"operations": [{"op": "put", "key": "batched", "text": "v"}]}).to_string();
    let large = "v".repeat(100_000);
    let writes = [
        (Method::PUT, "/v1/kv/k", "v"),
        (Method::PUT, "/v1/kv/large", &large),
        (Method::PATCH, "/v1/kv/count?incr=1", ""),
        (Method::POST, "/v1/batch", &batch),
        (Method::DELETE, "/v1/kv/probe", ""),
        (Method::DELETE, "/v1/kv?prefix=large", ""),
    ];
    for (method, target, body) in writes {
        assert_eq!(shortfall(&send(api, method, target, body)), (Some("read, write"), Some("1")), "{target}");
    }
    assert_eq!(api.metric(DEGRADED_WRITES), before + 6.0);
    assert_eq!(shortfall(&send(api, Method::PUT, "/v1/kv/local?w=1", "v")), (None, None));
    wait_for_majority(cluster.api(0));

    cluster.heal(2);
    cluster.wait_everywhere("batched", Some("v"));
    wait_for_majority(api);
}

#[test]
#[cfg(target_os = "linux")]
fn command_warns_at_a_terminal_if_its_write_has_no_majority() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.nodes[1].stop();
    for (flags, warning_count) in [("", 1), ("--w 1", 0)] {
        let program = env!("CARGO_BIN_EXE_mangrove");
        let line = format!("'{program}' put k v {flags} --endpoint {}", cluster.nodes[0].url());
        let output =
            run(Command::new("sh").args(["-c", r#"script -qec "$0" /dev/null"#, &line]), WAIT_TIMEOUT);
        if output.code() == Some(127) {
            return println!("SKIPPED: script is not installed");
        }
        assert_eq!(output.expect_code(0).stdout_text().matches("no majority").count(), warning_count);
    }
}

#[test]
fn write_proceeds_beside_a_frozen_majority() {
    let cluster = Cluster::start(3, &[]);
    wait_for_majority(cluster.api(0));
    cluster.nodes[1].pause();
    wait_for_majority(cluster.api(0));
    cluster.nodes[2].pause();
    let response = cluster.api(0).put("k", "v");
    cluster.nodes[1].resume();
    cluster.nodes[2].resume();
    assert_eq!(shortfall(&response), (Some("read, write"), Some("1")));
    cluster.wait_everywhere("k", Some("v"));
}

#[test]
fn setting_keeps_the_writes_of_a_member_or_a_follower_local() {
    let mut cluster = Cluster::start(2, FLAGS);
    let local = cluster.add_follower("local", &[0], &["--consistency", "local"]);
    let ordinary = cluster.add_follower("ordinary", &[0], &[]);
    [local, ordinary].into_iter().for_each(|index| cluster.nodes[index].start_and_wait());
    let are_copied = observe_with_majority(&[cluster.api(0)], |round| {
        [(local, "a", ""), (ordinary, "b", ""), (local, "c", "?w=2")].map(|(follower, name, query)| {
            cluster.api(follower).put(&format!("{name}{round}{query}"), "v");
            cluster.api(1).get_text(&format!("{name}{round}")).is_some()
        })
    });
    assert_eq!(are_copied, [false, true, true]);

    let cluster = Cluster::start(2, &[FLAGS, &["--consistency", "local"]].concat());
    assert_eq!(shortfall(&cluster.api(0).put("a", "v")), (None, None));
    send(cluster.api(0), Method::PUT, "/v1/kv/b?w=2", "v");
    assert_eq!(cluster.api(1).list_keys(""), ["b"]);
}

#[test]
fn quota_is_removed_at_a_member_that_has_missed_it() {
    let cluster = Cluster::start(3, FLAGS);
    let statuses = observe_with_majority(&cluster.apis(), |round| {
        let target = format!("/v1/quotas?prefix=app{round}");
        let set = send(cluster.api(0), Method::PUT, &target, r#"{"limit_bytes": 1000000}"#);
        [set.is_success(), send(cluster.api(2), Method::DELETE, &target, "").is_success()]
    });
    assert_eq!(statuses, [true, true]);
}
