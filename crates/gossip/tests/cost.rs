//! Measures the exact cost of anti-entropy sessions in frames, round trips and bytes, for several kinds of
//! divergence.

use std::fmt::Write;
use std::time::Duration;

use api::{RepairOutcome, RepairSession};
use bytes::Bytes;
use gossip::core::CoreConfig;
use model::{Context, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};

use crate::support::{TestCluster, Traffic, id, key, sessions_only};

const KEY_COUNT: usize = 20_000;
const START_MS: u64 = 1_699_990_000_000;

fn nth_key(i: usize) -> Key {
    key(&format!("key/{i:016}"))
}

/// Returns entries with 20-byte keys, all written by one incarnation within an hour.
pub fn sample_entries(count: usize, value: &str) -> Vec<(Key, Entry)> {
    let build_entry = |i: usize| {
        let dot = Dot { hlc: Hlc::new(START_MS + i as u64 * 37_337 % 3_600_000, 0), writer: WriterId(77) };
        let mut entry = Entry::default();
        let sibling = Sibling::new(dot, Bytes::from(value.to_owned()), None, Expiry::NEVER);
        entry.write(&Context::default(), dot, Some(sibling));
        (nth_key(i), entry)
    };
    (0..count).map(build_entry).collect()
}

/// Starts two members. The first has all of `entries`, and the second has the first `second_count` of them.
pub fn two_member_cluster(entries: &[(Key, Entry)], second_count: usize) -> TestCluster {
    let mut cluster = TestCluster::new(2, 7, sessions_only());
    cluster.run_for(Duration::from_secs(6));
    for (member, member_entries) in [(1, entries), (2, &entries[..second_count])] {
        cluster.nodes[&id(member)].store.merge(member_entries).unwrap();
        cluster.nodes[&id(member)].store.flush().unwrap();
    }
    cluster
}

/// Runs the cluster until the first session completes, and returns the initiator's report. Asserts that both
/// sides report the same cost.
fn run_session(cluster: &mut TestCluster) -> RepairSession {
    cluster.traffic = Traffic::default();
    let finished_report = |cluster: &TestCluster, member: u64| {
        let status = cluster.nodes[&id(member)].status.clone().unwrap();
        status.repairs.into_iter().find(|report| report.outcome == Some(RepairOutcome::Identical))
    };
    let reports = loop {
        cluster.run_for(Duration::from_millis(1));
        if let (Some(first), Some(second)) = (finished_report(cluster, 1), finished_report(cluster, 2)) {
            break [first, second];
        }
        assert!(cluster.now < Duration::from_secs(20), "no session completed");
    };
    cluster.assert_converged();
    let [first, second] = reports.clone();
    assert_eq!((first.bytes_sent, first.bytes_received), (second.bytes_received, second.bytes_sent));
    assert_eq!((first.bytes_find, first.bytes_names), (second.bytes_find, second.bytes_names));
    assert_eq!(
        (first.bytes_ideal, first.round_trips, first.found),
        (second.bytes_ideal, second.round_trips, second.found)
    );
    assert_eq!((first.sent, first.received, first.frames), (second.received, second.sent, second.frames));
    reports.into_iter().find(|report| report.initiated).unwrap()
}

fn total_bytes(report: &RepairSession) -> u64 {
    report.bytes_sent + report.bytes_received
}

/// The way in which the keys of two members differ.
#[derive(Clone, Copy, Debug)]
enum Divergence {
    /// Half of the differing keys are updated, and half are missing on one side.
    Mixed,
    /// Evenly spaced keys are overwritten on one side.
    Updated,
    /// The differing keys exist on only one side.
    Missing,
    /// Consecutive keys are overwritten on one side.
    Cluster,
}

/// Returns the report of a session that repairs `differing` keys among [`KEY_COUNT`] keys with 128-byte
/// values.
fn measure_repair(differing: usize, divergence: Divergence) -> RepairSession {
    let value = "v".repeat(128);
    let mut cluster = two_member_cluster(&sample_entries(KEY_COUNT, &value), KEY_COUNT);
    for i in 0..differing {
        let step = if matches!(divergence, Divergence::Cluster) { 1 } else { KEY_COUNT / differing };
        let updated = match divergence {
            Divergence::Mixed => i % 2 == 0,
            Divergence::Updated | Divergence::Cluster => true,
            Divergence::Missing => false,
        };
        let node = id(1 + i as u64 / 2 % 2);
        let key = nth_key(if updated { i * step } else { KEY_COUNT + i });
        cluster.put(node, &key, &"w".repeat(128), None);
    }
    run_session(&mut cluster)
}

#[test]
fn check_of_equal_members_takes_one_round_trip_under_200_bytes() {
    for key_count in [10, 1_000, KEY_COUNT] {
        let entries = sample_entries(key_count, "v");
        let mut cluster = two_member_cluster(&entries, key_count);
        cluster.traffic = Traffic::default();
        cluster.step_until(Duration::from_millis(1), |cluster| cluster.traffic.session_frames > 0);
        cluster.run_for(Duration::from_millis(20));
        let traffic = cluster.traffic;
        assert_eq!(traffic.session_frames, 2, "expected one request and one response");
        assert!(traffic.session_bytes < 200, "{} bytes at {key_count} keys", traffic.session_bytes);
    }
}

/// Records the traffic and the number of core events in an idle three-member cluster over one minute.
#[test]
fn idle_cluster_cost() {
    let mut cluster = TestCluster::new(3, 7, CoreConfig::default());
    cluster.run_for(Duration::from_secs(5));
    for i in 0..100 {
        cluster.put(id(1 + i as u64 % 3), &nth_key(i), "v", None);
    }
    cluster.run_for(Duration::from_secs(60));
    cluster.assert_converged();
    (cluster.traffic, cluster.event_count) = (Traffic::default(), 0);
    cluster.run_for(Duration::from_secs(60));
    let Traffic { frames, bytes, session_frames, heartbeats, heartbeat_bytes, .. } = cluster.traffic;
    assert_eq!(frames, session_frames, "an idle cluster must send only session frames");
    insta::assert_snapshot!(format!(
        "in 60 s between three members: {frames} frames of {bytes} bytes, {heartbeats} heartbeats of \
         {heartbeat_bytes} bytes, {} events",
        cluster.event_count
    ));
}

#[test]
fn repair_cost_by_divergence() {
    let mut table = String::from(
        "keys differ: method, round trips, frames, bytes to find, names, in all, ideal, ratio\n",
    );
    for (differing, divergence) in [
        (1, Divergence::Updated),
        (10, Divergence::Mixed),
        (100, Divergence::Mixed),
        (1_000, Divergence::Mixed),
        (1_000, Divergence::Updated),
        (1_000, Divergence::Missing),
        (1_000, Divergence::Cluster),
    ] {
        let report = measure_repair(differing, divergence);
        let ratio = total_bytes(&report) as f64 / report.bytes_ideal as f64;
        writeln!(
            table,
            "{differing} {divergence:?}: {}, {} trips, {} frames, {} {} {} {} {ratio:.2}",
            report.method.unwrap(),
            report.round_trips,
            report.frames,
            report.bytes_find,
            report.bytes_names,
            total_bytes(&report),
            report.bytes_ideal,
        )
        .unwrap();
        assert_eq!(report.sent + report.received, differing as u64);
        // The fixed cost of opening and closing a session dominates when few keys differ.
        assert!(differing < 100 || ratio <= 1.3, "{ratio} times the ideal");
        // The sketch identifies small groups of keys, so a few identical keys are offered along with the
        // differing ones.
        assert!(
            (differing..=differing + differing / 100).contains(&(report.found as usize)),
            "{} keys were found",
            report.found
        );
    }
    insta::assert_snapshot!(table);
}

#[test]
fn bulk_fill_costs_under_150_bytes_per_row() {
    let entries = sample_entries(KEY_COUNT, &"v".repeat(64));
    let mut table = String::from("held: method, round trips, frames, bytes to find, names, in all, a row\n");
    for initial_count in [0, 100] {
        let report = run_session(&mut two_member_cluster(&entries, initial_count));
        let bytes_per_row = total_bytes(&report) as f64 / (KEY_COUNT - initial_count) as f64;
        writeln!(
            table,
            "{initial_count}: {}, {} trips, {} frames, {} {} {} {bytes_per_row:.1}",
            report.method.unwrap(),
            report.round_trips,
            report.frames,
            report.bytes_find,
            report.bytes_names,
            total_bytes(&report),
        )
        .unwrap();
        assert!(bytes_per_row < 150.0, "{bytes_per_row} bytes per row");
        assert_eq!(report.sent + report.received, (KEY_COUNT - initial_count) as u64);
    }
    insta::assert_snapshot!(table);
}

/// The receiving side stores more entries than its snapshot can track as changes.
#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn bulk_fill_beyond_snapshot_change_limit_takes_one_session() {
    let entries = sample_entries(storage::SNAPSHOT_CHANGES_MAX + 1_000, "v");
    let mut cluster = two_member_cluster(&entries, 100);
    // The check for failures below proves that this was the first session, and not a retry.
    let report = run_session(&mut cluster);
    assert_eq!(report.received + report.sent, entries.len() as u64 - 100);
    let failures = &cluster.nodes[&id(2)].status.as_ref().unwrap().session_failures;
    assert!(failures.is_empty(), "{failures:?}");
}
