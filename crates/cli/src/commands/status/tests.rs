//! Tests of the text that `mangrove status` prints.

use client::{AgreementView, Forgetting, PairView, WaitsFor, WaitsWhy};
use command::output::Screen;
use jiff::Timestamp;

use super::gc_warning::gc_warning;
use super::report::StatusReport;
use super::watch::render_sync_matrix;
use crate::views::member_row::{LIVENESS_REMOVED, MemberRow};

/// Returns a garbage collection status (`Forgetting` in the public API) in which n3 has blocked the watermark
/// for 20 minutes. The watermark is the time up to which every member has every write. `WaitsFor` identifies
/// the blocking member, and `WaitsWhy` is the reason.
fn blocked_gc(reason: WaitsWhy) -> Forgetting {
    let waits_for = WaitsFor {
        id: "0000000000000003".parse().unwrap(),
        name: "n3".into(),
        since: Some("2026-01-02T02:44:05Z".into()),
        why: Some(reason),
    };
    let waiting = client::WaitingTombstones {
        tombstones: 7,
        tombstone_bytes: 1_536,
        ..client::WaitingTombstones::default()
    };
    Forgetting {
        on: true,
        watermark: Some("2026-01-02T02:44:00Z".into()),
        watermark_lag_ms: Some(1_208_000),
        waits_for: Some(waits_for),
        waiting,
        ..Forgetting::default()
    }
}

/// Returns the garbage collection warning for the queried node n1. `peer_liveness` lists the states of the
/// other members, starting with n2.
fn gc_warning_for(gc: Forgetting, peer_liveness: &[&str]) -> Option<String> {
    let mut rows = vec![MemberRow { gc: Some(gc), ..row("n1", ROOT) }];
    for (n, liveness) in peer_liveness.iter().enumerate() {
        let id = format!("{:016x}", n + 2);
        let responded = *liveness != "down";
        rows.push(MemberRow {
            id,
            liveness: (*liveness).into(),
            responded,
            ..row(&format!("n{}", n + 2), ROOT)
        });
    }
    gc_warning(&rows, now())
}

#[test]
fn cut_off_member_names_its_lost_majority_and_suggests_no_eviction_of_running_members() {
    let own = MemberRow { gc: Some(blocked_gc(WaitsWhy::Down)), is_queried_node: true, ..row("n1", ROOT) };
    let [n2, n3] = ["n2", "n3"].map(|name| MemberRow { liveness: "down".into(), ..row(name, ROOT) });
    let text = StatusReport::new(Some("cluster".into()), vec![own, n2, n3]).render(Screen::PLAIN, now());
    assert!(text.contains("n1 reaches no majority") && text.contains("it is running, but"), "{text}");
    assert!(!text.contains("evict"), "{text}");
}

#[test]
fn warns_about_long_gc_lag_and_suggests_eviction() {
    let down = || blocked_gc(WaitsWhy::Down);
    insta::assert_snapshot!(gc_warning_for(down(), &["alive", "down"]).unwrap(), @"only tombstones from before 20 min ago (2026-01-02T02:44:00Z) are collected; 7 tombstones (1.5 KiB) are waiting for n3, last update 20 min ago (2026-01-02T02:44:05Z); it is down: start it or, if it will not return, remove it with: mangrove evict n3");
    let short_lag = Forgetting { watermark_lag_ms: Some(40_000), ..down() };
    assert_eq!(gc_warning_for(short_lag, &["alive", "down"]), None);
    // The suggested command must work, so it needs `--force` if no majority is up. That is the case with two
    // of three members down, or one of two.
    for peer_liveness in [&["down", "down"][..], &["down"]] {
        let text = gc_warning_for(down(), peer_liveness).unwrap();
        assert!(text.contains("mangrove evict n3 --force (too few members"), "{text}");
    }
}

#[test]
fn warning_explains_why_a_live_member_blocks_gc() {
    // `Wire`: incompatible versions. `Behind`: may lack data. `Silent`: does not report its progress.
    // `Started`: has restarted. `Slow`: its last report is old. `Apart`: not verified in sync with another
    // member.
    for (reason, expected) in [
        (WaitsWhy::Wire, "no protocol version in common"),
        (WaitsWhy::Behind, "it is behind"),
        (WaitsWhy::Silent, "--forget-deletes off"),
        (WaitsWhy::Started, "it has restarted"),
        (WaitsWhy::Slow, "their clocks differ"),
        (WaitsWhy::Apart, "mangrove repairs"),
    ] {
        let text = gc_warning_for(blocked_gc(reason), &["alive", "alive"]).unwrap();
        assert!(text.contains(expected) && !text.contains("evict"), "{text}");
    }
}

/// The command cannot tell whether the blocking member's clock or the queried node's clock is wrong.
#[test]
fn clock_skew_message_blames_neither_clock() {
    let mut skewed_gc = blocked_gc(WaitsWhy::Slow);
    skewed_gc.waits_for.as_mut().unwrap().since = Some("2026-01-02T04:04:05Z".into());
    let text = gc_warning_for(skewed_gc, &["alive", "alive"]).unwrap();
    assert!(text.contains("last update 2026-01-02T04:04:05Z, which is in the future"), "{text}");
    assert!(text.contains("older than that of n1") && text.contains("check both clocks"), "{text}");
}

#[test]
fn gc_warning_handles_one_tombstone_and_missing_watermark() {
    let mut gc = blocked_gc(WaitsWhy::Silent);
    gc.waiting.tombstones = 1;
    (gc.watermark, gc.watermark_lag_ms) = (None, None);
    let text = gc_warning_for(gc.clone(), &["alive", "alive"]).unwrap();
    assert!(
        text.starts_with(
            "no tombstones have been collected yet; 1 tombstone (1.5 KiB) is waiting for n3, last"
        ),
        "{text}"
    );
    gc.waits_for.as_mut().unwrap().since = Some("2026-01-02T03:04:05Z".into());
    assert_eq!(gc_warning_for(gc, &["alive", "alive"]), None);
}

#[test]
fn sync_matrix_has_cell_for_each_pair() {
    let pair = |first: &str, second: &str, at: Option<&str>| PairView {
        ids: [first.into(), second.into()],
        names: [first.into(), second.into()],
        last_identical: at.map(str::to_owned),
    };
    let (fresh, old) = (Some("2026-01-02T03:04:05Z"), Some("2026-01-02T02:50:05Z"));
    // `AgreementView` lists when each pair of members was last verified in sync.
    let mut agreement = AgreementView {
        node: "n1".into(),
        converged_at: None,
        difference_age_ms: None,
        pairs: vec![pair("n1", "n2", fresh), pair("n1", "n3", old), pair("n2", "n3", None)],
    };
    let now = "2026-01-02T03:04:08Z".parse().unwrap();
    let table = render_sync_matrix(Screen::PLAIN, &agreement, now).unwrap();
    let lines: Vec<&str> = table.lines().collect();
    assert_eq!(
        lines,
        [
            "    n1          n2       n3",
            "n1  -           3 s ago  14 min ago",
            "n2  3 s ago     -        never",
            "n3  14 min ago  never    -",
        ]
    );
    agreement.pairs.truncate(1);
    assert_eq!(render_sync_matrix(Screen::PLAIN, &agreement, now), None, "one pair needs no matrix");
}

fn row(name: &str, root: &str) -> MemberRow {
    MemberRow {
        zone: None,
        id: format!("id-{name}"),
        name: name.to_owned(),
        liveness: "alive".to_owned(),
        leaving: false,
        responded: true,
        tls_error: None,
        ready: Some(true),
        not_ready_reason: None,
        warnings: Vec::new(),
        is_queried_node: name == "n1",
        keys: Some(1204),
        tombstones: Some(0),
        scrub: None,
        damage: None,
        disk_nearly_full: false,
        quarantine_bytes: 0,
        root: Some(root.to_owned()),
        last_verified_in_sync: (name != "n1").then(|| "2026-01-02T03:04:05.678Z".to_owned()),
        clock_ahead_ms: 0,
        repair_state: None,
        repair_progress: None,
        http: Some("127.0.0.1:7710".to_owned()),
        gossip: None,
        gc: None,
        refused_by: Vec::new(),
        version: None,
        ..MemberRow::default()
    }
}

fn now() -> Timestamp {
    "2026-01-02T03:04:08Z".parse().unwrap()
}

const ROOT: &str = "5f3a9c21d4e0aabbccddeeff00112233";

#[test]
fn reports_equal_roots() {
    let report = StatusReport::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT)]);
    assert!(report.all_in_sync);
    insta::assert_snapshot!(report.render(Screen::PLAIN, now()), @r"
name  liveness  keys  root            last verified in sync           repair  http
n1    alive     1204  5f3a9c21d4e0 =  (queried node)                  -       127.0.0.1:7710
n2    alive     1204  5f3a9c21d4e0 =  3 s ago (2026-01-02T03:04:05Z)  -       127.0.0.1:7710

all 2 roots are equal: the members hold the same data
");
}

#[test]
fn mentions_followers_only_if_there_are_some() {
    let mut report = StatusReport::new(Some("c".into()), vec![row("n1", ROOT)]);
    let json = serde_json::to_value(&report).unwrap();
    assert!(json.get("fleet").is_none() && json.get("follower").is_none(), "{json}");
    let without_followers = report.render(Screen::PLAIN, now());
    report.fleet = Some(client::FleetView { followers: 2, ..client::FleetView::default() });
    assert_eq!(
        report.render(Screen::PLAIN, now()),
        without_followers + "2 followers, 0 % fresher than 5 s\n"
    );
    assert_eq!(serde_json::to_value(&report).unwrap()["fleet"]["followers"], 2);
}

#[test]
fn fits_80_column_terminal() {
    let screen = Screen { width: Some(80), ..Screen::PLAIN };
    let not_ready = MemberRow {
        ready: Some(false),
        not_ready_reason: Some("no space is left on the device. ".repeat(5)),
        ..row("n2", ROOT)
    };
    insta::assert_snapshot!(StatusReport::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT)]).render(screen, now()), @r"
name  liveness  keys  root            verified in sync  repair  http
n1    alive     1204  5f3a9c21d4e0 =  (queried node)    -       127.0.0.1:7710
n2    alive     1204  5f3a9c21d4e0 =  3 s ago           -       127.0.0.1:7710

all 2 roots are equal: the members hold the same data
");
    let repairing_member = MemberRow {
        repair_state: Some("running".into()),
        repair_progress: Some("bulk 25 %".into()),
        ..row("n3", "77")
    };
    let text = StatusReport::new(Some("c".into()), vec![row("n1", ROOT), not_ready, repairing_member])
        .render(screen, now());
    assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    assert!(text.contains("\n    http: 127.0.0.1:7710\n") && text.contains("running, bulk 25 %"), "{text}");
}

#[test]
fn reports_differing_and_unreachable_members() {
    let unreachable = MemberRow {
        responded: false,
        ready: None,
        liveness: "down".into(),
        keys: None,
        last_verified_in_sync: None,
        ..row("n4", "00ff00ff00ff00ff00ff00ff00ff00ff")
    };
    let repairing_member = MemberRow {
        repair_state: Some("running".into()),
        repair_progress: Some("bulk 25 %".into()),
        ..row("n3", "77")
    };
    let report = StatusReport::new(
        Some("c".into()),
        vec![row("n1", ROOT), row("n2", ROOT), repairing_member, unreachable],
    );
    assert!(!report.all_in_sync);
    insta::assert_snapshot!(report.render(Screen::PLAIN, now()), @r"
name  liveness  keys  root                    last verified in sync           repair              http
n1    alive     1204  5f3a9c21d4e0 =          (queried node)                  -                   127.0.0.1:7710
n2    alive     1204  5f3a9c21d4e0 =          3 s ago (2026-01-02T03:04:05Z)  -                   127.0.0.1:7710
n3    alive     1204  77 ≠                    3 s ago (2026-01-02T03:04:05Z)  running, bulk 25 %  127.0.0.1:7710
n4    down      ?     00ff00ff00ff ≠ (stale)  never                           -                   127.0.0.1:7710

n4 is unreachable: its key count is unknown and its root may be stale; 2 of 4 roots are equal
n4 is down. If a member is permanently gone, as after scaling down, and not merely cut off, remove it with `mangrove evict n4`; members that run with --evict-after do that by themselves
");
}

#[test]
fn status_from_a_removed_node_is_never_in_sync() {
    let removed = MemberRow {
        liveness: LIVENESS_REMOVED.into(),
        ready: Some(false),
        not_ready_reason: Some("it was removed.".into()),
        ..row("n1", ROOT)
    };
    let report = StatusReport::new(Some("c".into()), vec![row("n2", ROOT), row("n3", ROOT), removed]);
    assert!(!report.all_in_sync);
    let text = report.render(Screen::PLAIN, now());
    let expected = "n1 is no longer a member, so its view of the cluster is stale: query a current member with \
                    --endpoint\nn1 is not ready: it was removed.\n";
    assert!(text.ends_with(expected), "{text}");
}

#[test]
fn reports_leaving_member() {
    let leaving = MemberRow {
        leaving: true,
        ready: Some(false),
        not_ready_reason: Some("n2 is leaving.".into()),
        ..row("n2", ROOT)
    };
    let text =
        StatusReport::new(Some("c".into()), vec![row("n1", ROOT), leaving]).render(Screen::PLAIN, now());
    assert!(text.contains("alive, leaving") && text.ends_with("n2 is not ready: n2 is leaving.\n"), "{text}");
}

#[test]
fn reports_damage_and_recovery() {
    // `held_again` counts recovered records, and `held_by_none` counts unrecoverable ones.
    let damage = client::DamageView {
        found_at: Some("2026-01-02T03:03:08Z".into()),
        what: "2 records were damaged, among them k: it does not match its digest".into(),
        records: 2,
        held_again: 2,
        held_by_none: 0,
        healed: true,
        kept_in: Some("/var/lib/mangrove/damaged".into()),
    };
    let last_line = |damage: client::DamageView| {
        let row = MemberRow { damage: Some(damage), ..row("n1", ROOT) };
        StatusReport::new(Some("c".into()), vec![row])
            .render(Screen::PLAIN, now())
            .lines()
            .last()
            .unwrap()
            .to_owned()
    };
    insta::assert_snapshot!(last_line(damage.clone()), @"n1 detected lost records 60 s ago (2026-01-02T03:03:08Z): 2 records were damaged, among them k: it does not match its digest; all records were recovered from other members; the damaged bytes are saved in /var/lib/mangrove/damaged on that node");
    let partial = client::DamageView { held_again: 1, held_by_none: 1, kept_in: None, ..damage.clone() };
    assert!(
        last_line(partial).ends_with("; 1 recovered from other members, 1 not found on any other member")
    );
    assert!(
        last_line(client::DamageView { healed: false, kept_in: None, ..damage }).ends_with("not healed yet")
    );
}

#[test]
fn reports_nearly_full_disk() {
    let member_with_full_disk = MemberRow { disk_nearly_full: true, ..row("n2", ROOT) };
    let text = StatusReport::new(Some("c".into()), vec![row("n1", ROOT), member_with_full_disk])
        .render(Screen::PLAIN, now());
    assert!(
        text.ends_with(
            "\nthe disk of n2 is nearly full: it refuses new values, and accepts only deletes and repair \
             traffic\n"
        ),
        "{text}"
    );
}

#[test]
fn reports_clock_skew() {
    let fast_clock_member = MemberRow { clock_ahead_ms: 3_599_001, ..row("n2", ROOT) };
    let text = StatusReport::new(Some("c".into()), vec![row("n1", ROOT), fast_clock_member])
        .render(Screen::PLAIN, now());
    // The "asked node" is the queried node. The runbook quotes this wording.
    assert!(
        text.ends_with("timestamps from n2 were 3600 s ahead of the asked node's clock; check both clocks\n")
    );
    assert_eq!(text.matches("clock").count(), 2);
}

#[test]
fn reports_incompatible_wire_versions() {
    let refused_by =
        vec![("n2".to_owned(), "wire versions 2 to 2 were offered, this node speaks 3 to 4".to_owned())];
    let rows = vec![MemberRow { refused_by, ..row("n1", ROOT) }, row("n2", ROOT)];
    let text = StatusReport::new(Some("c".into()), rows).render(Screen::PLAIN, now());
    let expected = "n1 cannot connect to n2, which blocks tombstone collection: wire versions 2 to 2 were offered, this node \
                    speaks 3 to 4; run the same version on both\n";
    assert!(text.ends_with(expected), "{text}");
}

#[test]
fn stale_roots_do_not_count_as_equal() {
    let stale = || MemberRow { responded: false, ..row("n3", ROOT) };
    for (rows, expected) in [
        (vec![row("n1", ROOT), row("n2", ROOT), stale()], "; 2 of 3 roots are equal"),
        (vec![row("n1", ROOT), row("n2", "77"), stale()], "; the other 2 roots differ"),
        (vec![row("n1", ROOT), stale()], "; no roots can be compared"),
    ] {
        let (_, summary) = StatusReport::new(Some("c".into()), rows).summarize();
        assert!(summary.ends_with(expected), "{summary}");
    }
}

#[test]
fn advises_eviction_only_after_five_minutes_by_the_clock_of_the_node() {
    let render = |last_identical: Option<&str>, uptime_ms: u64| {
        let member = |id: u8, liveness: &str, time: Option<&str>| {
            let (id, name) = (format!("{id:016x}"), format!("n{id}"));
            serde_json::json!({"id": id, "name": name, "liveness": liveness, "last_identical": time})
        };
        let view = serde_json::json!({
            "cluster": null, "root": ROOT, "keys": 0, "tombstones": 0,
            "node": {"id": "0000000000000001", "name": "n1", "version": "", "http": "", "gossip": "", "uptime_ms": uptime_ms},
            "members": [
                member(1, "alive", Some("2020-01-01T12:06:00Z")),
                member(2, "down", last_identical),
                member(3, "down", last_identical),
            ],
        });
        let rows = MemberRow::from_cluster_view(&serde_json::from_str(&view.to_string()).unwrap());
        StatusReport::new(Some("c".into()), rows).render(Screen::PLAIN, now())
    };
    for text in [render(Some("2020-01-01T12:02:00Z"), 900_000), render(None, 9_000)] {
        assert!(text.contains("n2, n3 are down") && !text.contains("evict"), "{text}");
    }
    for text in [render(Some("2020-01-01T12:00:00Z"), 900_000), render(None, 900_000)] {
        assert!(text.contains("n2, n3 are down") && text.contains("`mangrove evict NAME --force`"), "{text}");
    }
}
