//! Applies each fault to each kind of node, and checks one contract:
//!
//! 1. The node keeps serving its intact data. A read may fail, but it is never wrong.
//! 2. While the node lacks a write, its `/readyz`, its log and a metric give the cause, and the roster names a follower.
//! 3. Once the fault has ended, the node becomes identical to the others without a command.
//!
//! `TEST_CASES` selects a part of the whole table. For example, `DiskFull Member,Link sled AtStart` runs the cases whose
//! names contain all words before the comma, or all words after it.

#![cfg(target_os = "linux")]

mod agent;
mod alone;
mod cache_files;
mod history;
mod setup;

use std::fmt::Debug;
use std::panic::RefUnwindSafe;
use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use hyper::Method;
use jiff::Timestamp;
use serde_json::Value;

use self::setup::Setup;
use crate::support::{Api, WAIT_TIMEOUT, build_fault_shim, random_bytes, wait_until};

const KEY_COUNT: u64 = 40;
const LOGGED_KEY_COUNT: u64 = 5;
const VALUE_BYTES: usize = 20_000;
/// The prefixes of all keys that a follower's case writes, except `outside`.
const SCOPE: &str = "afterwards,deleted,large/,last,new/,old/";
const CONCURRENT_CASES: usize = 10;
/// Each poll reads all keys, so faster polling would starve the nodes.
const POLL_PAUSE: Duration = Duration::from_millis(300);
/// How long a node with a stopped store is watched. This exceeds the first backoff before a store is reopened.
const STOPPED_DURATION: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    DiskFull,
    DiskNearlyFull,
    DiskHung,
    /// Every sync fails with an I/O error.
    DiskFailing,
    /// Only the syncs of the store's files fail, as if they were on another disk.
    StoreFailing,
    DiskReadOnly,
    /// Every large read fails with an I/O error.
    DiskUnreadable,
    FlippedBit,
    /// Every read of one block of the store fails with an I/O error. This fault never ends.
    BadSector,
    LinkThin,
    LinkFlaky,
    LinkSilent,
    ClockAhead,
    /// The node's peer gets a certificate from a new authority. The fault ends when the node's CA file is renewed.
    CertificateRenewed,
    /// Large values are overwritten at full speed. The test measures the peak instead of enforcing a limit.
    MemoryLimit,
}

const ALL_FAULTS: [Fault; 15] = [
    Fault::DiskFull,
    Fault::DiskNearlyFull,
    Fault::DiskHung,
    Fault::DiskFailing,
    Fault::StoreFailing,
    Fault::DiskReadOnly,
    Fault::DiskUnreadable,
    Fault::FlippedBit,
    Fault::BadSector,
    Fault::LinkThin,
    Fault::LinkFlaky,
    Fault::LinkSilent,
    Fault::ClockAhead,
    Fault::CertificateRenewed,
    Fault::MemoryLimit,
];

impl Fault {
    /// Returns the texts and the metrics that name this fault. A node must report one of each.
    fn signs(self) -> (&'static [&'static str], &'static [&'static str]) {
        const STOPPED: &str = "mangrove_writes_stopped";
        const NO_UPSTREAM: &str = r#"mangrove_follower_warning{type="no-upstream""#;
        const UNSAVED: &str = r#"mangrove_follower_warning{type="no-upstream",cause="disk""#;
        const TOO_SLOW: &str = r#"mangrove_follower_warning{type="stale",cause="too-slow""#;
        const ISOLATED: &str = r#"mangrove_warning{type="isolated""#;
        const STALLED: &str = r#"mangrove_warning{type="repair-stalled""#;
        match self {
            Self::DiskFull | Self::DiskNearlyFull => {
                (&["disk is nearly full", "No space left"], &["mangrove_disk_nearly_full", STOPPED, UNSAVED])
            }
            Self::DiskHung => (&[" hangs: "], &["mangrove_disk_hung"]),
            Self::DiskFailing | Self::StoreFailing | Self::DiskUnreadable => {
                (&["Input/output error"], &[STOPPED, UNSAVED])
            }
            Self::DiskReadOnly => (&["Read-only file system"], &[STOPPED, UNSAVED]),
            Self::BadSector => (&["Input/output error", "damaged"], &[STOPPED, "mangrove_behind"]),
            Self::FlippedBit => (&["damaged"], &[STOPPED, "mangrove_behind"]),
            Self::LinkThin | Self::LinkFlaky | Self::LinkSilent | Self::MemoryLimit => (
                &["receives no updates", "too slow", "is exchanged with", "repair with a majority"],
                &[NO_UPSTREAM, TOO_SLOW, ISOLATED, STALLED],
            ),
            Self::ClockAhead => (&["check both clocks"], &[r#"mangrove_warning{type="clock-differs""#]),
            Self::CertificateRenewed => (&["certificate"], &[NO_UPSTREAM, ISOLATED]),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Member,
    Relay,
    Leaf,
    /// These followers hold only `SCOPE`.
    ScopedRelay,
    ScopedLeaf,
}

impl Role {
    fn is_scoped(self) -> bool {
        matches!(self, Self::ScopedRelay | Self::ScopedLeaf)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Moment {
    WhileRunning,
    AtStart,
    /// Like `AtStart`, but the member was killed with writes in its commit log.
    AfterKill,
}

#[derive(Clone, Copy, Debug)]
struct Case(Fault, Role, &'static str, Moment);

fn value(number: u64) -> Vec<u8> {
    random_bytes(number, VALUE_BYTES)
}

/// Reads the keys from before the fault, and returns how many of the reads succeed. Panics if a result is wrong.
#[track_caller]
fn count_served(api: Api) -> u64 {
    let read = |key: &str| {
        api.send(Method::GET, &format!("/v1/kv/{key}"), &[], "").ok().filter(|read| read.status < 500)
    };
    assert!(read("deleted").is_none_or(|response| response.status == 404), "a deleted value has returned");
    let is_served = |number: &u64| {
        let Some(response) = read(&format!("old/{number}")) else { return false };
        assert!(
            response.status == 200 && response.body == value(*number),
            "old/{number}: {}",
            response.status
        );
        true
    };
    (0..KEY_COUNT).filter(is_served).count() as u64
}

/// Returns whether a node has the member's data. A scoped follower's root differs, so its keys and ETags are compared.
fn is_identical(api: Api, member: Api, role: Role) -> Result<bool, String> {
    if !role.is_scoped() {
        return Ok(api.view()?.root == member.view()?.root);
    }
    for prefix in SCOPE.split(',') {
        let target = format!("/v1/kv?prefix={prefix}&limit=1000");
        let listing = api.fetch(&target)?;
        if listing.status != 200
            || list_versions(&listing.json()) != list_versions(&member.fetch(&target)?.json())
        {
            return Ok(false);
        }
    }
    Ok(api.view()?.keys + 1 == member.view()?.keys)
}

fn list_versions(listing: &Value) -> Vec<[&str; 2]> {
    let items = listing["items"].as_array().unwrap().iter();
    items.map(|item| ["key", "etag"].map(|field| item[field].as_str().unwrap())).collect()
}

fn wait_identical(setup: &Setup, role: Role) {
    if !role.is_scoped() {
        setup.cluster.wait_equal_roots();
        return;
    }
    for api in setup.cluster.apis_except(0) {
        wait_until("the follower has its scope", WAIT_TIMEOUT, || {
            is_identical(api, setup.cluster.api(0), role)?
                .then_some(())
                .ok_or_else(|| "it differs".to_owned())
        });
    }
}

/// Checks that `/readyz`, the log since the start of the fault, and a metric name the fault.
/// If a background thread of fjall meets a fault first, fjall only logs the cause.
const CAUSE_IN_LOG: &str = "see the log for the cause";

fn check_report(setup: &Setup, fault: Fault) -> Result<(), String> {
    let (subject, (texts, metrics)) = (setup.cluster.api(1), fault.signs());
    let (readiness, log) = (subject.fetch("/readyz")?.text(), setup.log_since_fault());
    assert!(!readiness.contains("Os {"), "an error appears as debug text: {readiness}");
    let refers_to_log = readiness.contains(CAUSE_IN_LOG);
    if !texts.iter().any(|text| (refers_to_log || readiness.contains(text)) && log.contains(text)) {
        return Err(format!("/readyz or the log lacks {texts:?}: {readiness}"));
    }
    let is_raised =
        |line: &str| line.ends_with(" 1") && metrics.iter().any(|metric| line.starts_with(metric));
    let has_metric = subject.fetch("/metrics")?.text().lines().any(is_raised);
    has_metric.then_some(()).ok_or_else(|| format!("none of {metrics:?} is 1: {readiness}"))
}

/// Checks that the member names a follower that has the fault, with the cause if the follower can reach it.
fn check_roster(member: Api, Case(fault, role, ..): Case) -> Result<(), String> {
    let roster = member.fetch("/v1/followers/roster?name=subject")?.json();
    let (state, warnings) =
        (&roster["followers"][0]["state"], roster["followers"][0]["warnings"].to_string());
    let has_cause = fault.signs().0.iter().chain([&CAUSE_IN_LOG]).any(|text| warnings.contains(text));
    let is_cut_off = matches!(fault, Fault::LinkSilent | Fault::CertificateRenewed)
        && state.is_string()
        && state != "connected";
    (role == Role::Member || has_cause || is_cut_off)
        .then_some(())
        .ok_or_else(|| format!("the roster lacks the cause: {roster}"))
}

fn check_during_fault(setup: &Setup, case @ Case(fault, role, _, moment): Case) {
    let (member, subject) = (setup.cluster.api(0), setup.cluster.api(1));
    let stops_store = matches!(fault, Fault::DiskFailing | Fault::StoreFailing | Fault::DiskReadOnly);
    // An engine opens only on a disk that completes writes.
    let can_open = !stops_store && fault != Fault::DiskHung;
    let can_serve = fault != Fault::DiskUnreadable && (can_open || moment == Moment::WhileRunning);
    let intact_count =
        if matches!(fault, Fault::FlippedBit | Fault::BadSector) { KEY_COUNT * 3 / 4 } else { KEY_COUNT };
    // A member expires values by its own clock, however wrong that is.
    let ttl = if role == Role::Member { "3h" } else { "1h" };
    (0..8).for_each(|number| drop(member.put(&format!("new/{number}"), value(number))));
    member.put(&format!("last?ttl={ttl}"), "v");
    // A write can be visible before the disk has refused it, so some faults must be reported in any case.
    let must_report = !can_open
        || fault == Fault::CertificateRenewed
        || (fault == Fault::ClockAhead && role != Role::Member);
    wait_until(format!("{case:?}: the node has all writes, or reports the cause"), 2 * WAIT_TIMEOUT, || {
        thread::sleep(POLL_PAUSE);
        let served = count_served(subject);
        if can_serve && served < intact_count {
            return Err(format!("it serves {served} keys: {}", subject.fetch("/readyz")?.text()));
        }
        if fault == Fault::ClockAhead && subject.fetch("/v1/kv/last")?.status != 200 {
            return Err("it hides a value that has not expired".into());
        }
        let is_current = !must_report && served == KEY_COUNT && is_identical(subject, member, role)?;
        if is_current { Ok(()) } else { check_report(setup, fault).and_then(|()| check_roster(member, case)) }
    });
    if stops_store && can_serve {
        thread::sleep(STOPPED_DURATION);
        assert_eq!(count_served(subject), KEY_COUNT, "{case:?}: the stopped store no longer serves");
    }
    if fault == Fault::ClockAhead && role != Role::Member {
        let as_of: Timestamp = wait_until("the follower has synced", WAIT_TIMEOUT, || {
            Ok(subject.get("last").header("mangrove-as-of").ok_or("no header")?.parse().unwrap())
        });
        assert!(as_of < Timestamp::now() + WAIT_TIMEOUT, "{case:?}: it claims the writes up to {as_of}");
    }
    if fault == Fault::DiskNearlyFull {
        wait_until(format!("{case:?}: a quorum read returns a new value"), WAIT_TIMEOUT, || {
            let response = subject.fetch("/v1/kv/new/7?r=quorum")?;
            if response.status >= 500 {
                return Err(response.text());
            }
            assert!(response.body == value(7), "{case:?}: a quorum read has missed a write");
            Ok(())
        });
    }
}

fn check_recovered(api: Api, member: Api, role: Role) -> Result<(), String> {
    let (served, readiness) = (count_served(api), api.fetch("/readyz")?.text());
    let is_identical = is_identical(api, member, role)?;
    // A member that has moved a damaged store aside keeps reminding its operator of that directory.
    let has_warnings =
        readiness.matches(r#""type""#).count() > readiness.matches("store-moved-aside").count();
    let is_ready = readiness.starts_with(r#"{"ready":true"#) && !has_warnings;
    let has_recovered = served == KEY_COUNT && is_identical && is_ready;
    has_recovered
        .then_some(())
        .ok_or_else(|| format!("{served} keys, identical: {is_identical}, {readiness}"))
}

fn check(case @ Case(_, role, _, moment): Case, shim: &Path) {
    let Some(mut setup) = Setup::new(case, shim) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let member = setup.cluster.api(0);
    member.put("deleted", "v");
    (0..KEY_COUNT).for_each(|number| drop(member.put(&format!("old/{number}"), value(number))));
    member.put("outside", "v");
    wait_identical(&setup, role);
    member.delete("deleted");
    wait_identical(&setup, role);
    // The restart puts all data on the disk, and takes it out of the caches.
    setup.cluster.nodes[1].stop();
    if moment != Moment::AtStart {
        setup.start_subject();
        setup.cluster.nodes[1].wait_ready();
    }
    let logged_count = if moment == Moment::AfterKill { LOGGED_KEY_COUNT } else { 0 };
    let logged_keys: Vec<_> = (0..logged_count).map(|number| format!("logged/{number}")).collect();
    logged_keys.iter().for_each(|key| drop(setup.cluster.api(1).put(key, "v")));
    if moment == Moment::AfterKill {
        setup.cluster.nodes[1].kill9();
    }
    setup.set_fault(true);
    if moment != Moment::WhileRunning {
        setup.start_subject();
    }
    check_during_fault(&setup, case);

    setup.set_fault(false);
    let ended_at = Instant::now();
    member.put("afterwards", "v");
    wait_until(format!("{case:?}: all nodes recover"), 2 * WAIT_TIMEOUT, || {
        thread::sleep(POLL_PAUSE);
        assert!(setup.cluster.nodes[1].is_alive(), "{case:?}: the node has exited");
        setup.cluster.apis_except(0).into_iter().try_for_each(|api| check_recovered(api, member, role))
    });
    println!("{case:?}: identical {:.1} s after the end of the fault", ended_at.elapsed().as_secs_f64());
    logged_keys.iter().for_each(|key| setup.cluster.assert_everywhere(key, Some("v")));
    setup.check_memory();
    wait_until(format!("{case:?}: the roster reports no problem"), WAIT_TIMEOUT, || {
        let roster = member.fetch("/v1/followers/roster")?.json();
        let is_clear = ["disconnected", "missing", "stopped", "with_warnings"]
            .iter()
            .all(|count| roster["counts"][count] == 0);
        is_clear.then_some(()).ok_or_else(|| roster.to_string())
    });
}

fn check_all<C: Copy + Debug + RefUnwindSafe + Send>(cases: Vec<C>, check: fn(C, &Path)) {
    let shim_dir = tempfile::tempdir().unwrap();
    let shim = build_fault_shim(shim_dir.path());
    let (pending, failed) = (Mutex::new(cases), Mutex::new(Vec::new()));
    let next_case = || pending.lock().unwrap().pop();
    thread::scope(|scope| {
        for _ in 0..CONCURRENT_CASES {
            scope.spawn(|| {
                while let Some(case) = next_case() {
                    if std::panic::catch_unwind(|| check(case, &shim)).is_err() {
                        failed.lock().unwrap().push(case);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "these cases have failed: {failed:?}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn nodes_recover_from_a_sample_of_the_faults() {
    use {Fault::*, Moment::*, Role::*};
    let cases = vec![
        Case(StoreFailing, Member, "sled", WhileRunning),
        Case(DiskUnreadable, Member, "sled", AfterKill),
        Case(DiskNearlyFull, Member, "fjall", WhileRunning),
        Case(DiskHung, Member, "fjall", WhileRunning),
        Case(DiskHung, Leaf, "sled", WhileRunning),
        Case(DiskReadOnly, Relay, "fjall", WhileRunning),
        Case(DiskFull, Leaf, "fjall", AtStart),
        Case(FlippedBit, Leaf, "sled", WhileRunning),
        Case(BadSector, Member, "sled", AtStart),
        Case(BadSector, Member, "fjall", AtStart),
        Case(DiskUnreadable, Leaf, "sled", AtStart),
        Case(DiskUnreadable, Leaf, "fjall", AtStart),
        Case(LinkFlaky, Leaf, "fjall", WhileRunning),
        Case(LinkFlaky, Member, "sled", AtStart),
        Case(ClockAhead, Relay, "fjall", AtStart),
        Case(DiskNearlyFull, ScopedRelay, "fjall", WhileRunning),
        Case(FlippedBit, ScopedLeaf, "fjall", WhileRunning),
    ];
    check_all(cases, check);
}

#[test]
#[ignore = "takes several minutes: .ci/run recovery runs it"]
fn nodes_recover_from_every_fault() {
    let mut cases = Vec::new();
    for role in [Role::Leaf, Role::Relay, Role::ScopedLeaf, Role::ScopedRelay, Role::Member] {
        for engine in ["sled", "fjall"] {
            let after_kill = (role == Role::Member).then_some(Moment::AfterKill);
            for moment in [Moment::WhileRunning, Moment::AtStart].into_iter().chain(after_kill) {
                cases.extend(ALL_FAULTS.map(|fault| Case(fault, role, engine, moment)));
            }
        }
    }
    let selection = std::env::var("TEST_CASES").unwrap_or_default();
    cases.retain(|case| {
        let name = format!("{case:?}");
        selection.split(',').any(|words| words.split_whitespace().all(|word| name.contains(word)))
    });
    assert!(!cases.is_empty(), "TEST_CASES matches no case");
    check_all(cases, check);
}
