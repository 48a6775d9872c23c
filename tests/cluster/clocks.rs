//! Tests the hybrid logical clock in real processes. A dot (the unique ID of a write) must never be reused,
//! and clock skew must be reported.
//!
//! Most tests simulate clock changes by editing the `clock` file. It holds the reservation, which is a
//! persisted upper bound on the timestamps that the node has issued.

use std::collections::BTreeSet;
use std::fs;

use crate::support::{
    Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, build_fault_shim, copy_dir, parse_json, run_cli, wait_until,
};
use gossip::meta::Meta;
use hyper::Method;
use jiff::Timestamp;
use model::Hlc;
use storage::small_file;

/// The format version of the node's `clock` and `member` files.
const FILE_FORMAT_VERSION: u32 = 1;

/// Returns the dot of a key's current value.
fn current_dot(api: Api, key: &str) -> String {
    let listing = api.fetch(&format!("/v1/kv?prefix={key}&limit=1")).unwrap().json();
    listing["items"][0]["dot"].as_str().unwrap().to_owned()
}

fn dot_writer(dot: &str) -> &str {
    dot.split_once('@').unwrap().1
}

/// Returns the milliseconds and the logical counter of a dot.
fn dot_time(dot: &str) -> (u64, u16) {
    let (time, counter) = dot.split_once('@').unwrap().0.split_once('.').unwrap();
    (time.parse().unwrap(), counter.parse().unwrap())
}

/// Writes one key `count` times and returns the dot of each write.
fn write_and_get_dots(api: Api, count: usize) -> Vec<String> {
    (0..count)
        .map(|number| {
            api.put("k", number.to_string());
            current_dot(api, "k")
        })
        .collect()
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn dots_are_never_reused_after_disk_or_clock_rollback() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let (api, dir) = (cluster.api(0), cluster.nodes[0].data_dir.clone());
    let (clock_file, backup) = (dir.join("clock"), cluster.temp_dir().join("backup"));
    let mut seen_dots = BTreeSet::new();
    let mut writers = BTreeSet::new();
    let mut check_dots = |dots: Vec<String>| {
        assert_eq!(dots.iter().map(|dot| dot_writer(dot)).collect::<BTreeSet<_>>().len(), 1, "{dots:?}");
        assert!(
            writers.insert(dot_writer(&dots[0]).to_owned()),
            "each incarnation must have a new writer ID: {dots:?}"
        );
        assert!(
            dots.is_sorted_by(|previous, next| dot_time(previous) < dot_time(next)),
            "timestamps must increase: {dots:?}"
        );
        dots.into_iter().for_each(|dot| assert!(seen_dots.insert(dot.clone()), "{dot} was reused"));
    };
    check_dots(write_and_get_dots(api, 20));
    // The node is killed, so that it cannot persist anything at shutdown.
    cluster.nodes[0].kill9();
    copy_dir(&dir, &backup);
    for _ in 0..3 {
        cluster.nodes[0].start_and_wait();
        check_dots(write_and_get_dots(api, 20));
        cluster.nodes[0].kill9();
    }
    // Restore a backup of the data directory, which has no record of the later incarnations.
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&backup, &dir);
    cluster.nodes[0].start_and_wait();
    check_dots(write_and_get_dots(api, 20));
    cluster.nodes[0].kill9();
    // Restore only the old reservation, and then start without any reservation.
    fs::copy(backup.join("clock"), &clock_file).unwrap();
    cluster.nodes[0].start_and_wait();
    check_dots(write_and_get_dots(api, 20));
    cluster.nodes[0].kill9();
    fs::remove_file(&clock_file).unwrap();
    cluster.nodes[0].start_and_wait();
    check_dots(write_and_get_dots(api, 20));
    cluster.nodes[0].stop();
}

/// A reservation one hour in the future simulates a system clock that was set back by an hour.
#[test]
fn clock_rollback_keeps_timestamps_monotonic_and_is_reported() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    cluster.api(2).put("before", "x");
    cluster.nodes[2].stop();
    let reserved_ms = u64::try_from(Timestamp::now().as_millisecond()).unwrap() + 3_600_000;
    let clock_file = cluster.nodes[2].data_dir.join("clock");
    small_file::save(&clock_file, FILE_FORMAT_VERSION, &(reserved_ms << 16).to_be_bytes()).unwrap();
    cluster.nodes[2].start_and_wait();
    cluster.api(2).put("k", "from the past");
    cluster.wait_everywhere("k", Some("from the past"));
    let listing = cluster.api(2).fetch("/v1/kv?prefix=k").unwrap().json();
    let time: Timestamp = listing["items"][0]["time"].as_str().unwrap().parse().unwrap();
    assert!(time.as_millisecond() >= i64::try_from(reserved_ms).unwrap(), "{time}");
    // The other nodes accept n3's writes and report its skew, but do not advance their own clocks.
    let skew_ms = wait_until("the skew is reported", WAIT_TIMEOUT, || {
        let members = parse_json(&run_cli(cluster.api(0), &["members", "--json"]).expect_code(0));
        let n3 = members["members"].as_array().unwrap().iter().find(|member| member["name"] == "n3").unwrap();
        let skew_ms = n3["clock_ahead_ms"].as_u64().unwrap();
        (skew_ms > 0).then_some(skew_ms).ok_or(members.to_string())
    });
    assert!((3_000_000..=3_600_000).contains(&skew_ms), "{skew_ms}");
    let metrics = cluster.api(0).fetch("/metrics").unwrap().text();
    assert!(metrics.contains("mangrove_member_clock_ahead_seconds{member=\"n3\"} 3"), "{metrics}");
    assert!(
        run_cli(cluster.api(0), &["status"]).expect_code(0).stdout_text().contains("timestamps from n3 were")
    );
    cluster.api(0).put("own", "x");
    let listing = cluster.api(0).fetch("/v1/kv?prefix=own").unwrap().json();
    let written_at: Timestamp = listing["items"][0]["time"].as_str().unwrap().parse().unwrap();
    assert!(
        written_at < Timestamp::now() + jiff::SignedDuration::from_secs(10),
        "n1 must not follow the skewed clock: {written_at}"
    );
    // Replication continues despite the skew.
    cluster.wait_equal_roots();
    cluster.api(1).put("k", "later");
    cluster.wait_everywhere("k", Some("later"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn member_whose_clock_differs_from_the_majority_serves_again_once_it_is_corrected() {
    let mut cluster = Cluster::start(3, &[]);
    let (switch, mut command) = (cluster.temp_dir().join("ahead"), cluster.nodes[2].command());
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir())).env("CLOCK_AHEAD", &switch);
    cluster.nodes[2].stop();
    cluster.nodes[2].start_with(command);
    cluster.nodes[2].wait_ready();
    let api = cluster.api(2);
    cluster.api(0).put("session?ttl=30m&w=all", "ada");

    fs::write(&switch, "").unwrap();
    wait_until("the member is not ready", WAIT_TIMEOUT, || {
        let response = api.fetch("/readyz")?;
        let is_reported =
            response.status == 503 && response.text().contains("ahead of those of most members");
        if is_reported { Ok(()) } else { Err(response.text()) }
    });
    for response in [api.fetch("/v1/kv/session").unwrap(), api.try_put("code?ttl=60s&w=1", "1234").unwrap()] {
        assert_eq!((response.status, response.problem_type().as_deref()), (503, Some("not-ready")));
    }
    cluster.api(0).put("meanwhile?w=all", "v");
    assert_eq!(cluster.api(1).fetch("/readyz").unwrap().status, 200);

    fs::remove_file(&switch).unwrap();
    cluster.nodes[2].wait_ready();
    let values = ["session", "meanwhile", "code"].map(|key| api.get_text(key));
    assert_eq!(values, [Some("ada".into()), Some("v".into()), None]);
}

/// Simulates a node that ran while the system clock was a year ahead, and restarts after the clock was
/// corrected.
#[test]
fn ttl_is_honored_after_clock_was_a_year_ahead() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    cluster.nodes[0].stop();
    let (member_file, clock_file) =
        (cluster.nodes[0].data_dir.join("member"), cluster.nodes[0].data_dir.join("clock"));
    let now_ms = u64::try_from(Timestamp::now().as_millisecond()).unwrap();
    let future_time = Hlc::new(now_ms + 31_536_000_000, 0);
    // A marker precedes the metadata.
    let mut meta = Meta::decode(&small_file::load(&member_file).unwrap().unwrap().bytes[1..]).unwrap();
    (meta.stability.horizon, meta.stability.published_at) = (future_time, future_time);
    small_file::save(&member_file, FILE_FORMAT_VERSION, &meta.encode()).unwrap();
    small_file::save(&clock_file, FILE_FORMAT_VERSION, &future_time.as_u64().to_be_bytes()).unwrap();
    cluster.nodes[0].start_and_wait();
    let api = cluster.api(0);
    let response = api.send(Method::PUT, "/v1/kv/session?ttl=3s", &[], "v").unwrap();
    let expires: Timestamp = response.header("mangrove-expires").unwrap().parse().unwrap();
    assert!(expires <= Timestamp::now() + jiff::SignedDuration::from_secs(3), "{expires}");
    wait_until("the value expires", WAIT_TIMEOUT, || {
        (api.fetch("/v1/kv/session")?.status == 404).then_some(()).ok_or("still visible".into())
    });
    assert!(Timestamp::now() >= expires, "{expires}");
}
