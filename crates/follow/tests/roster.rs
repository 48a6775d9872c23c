//! Tests the reports on their way up the tree, and the members' rosters under lost messages, restarts and wrong clocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use follow::frames::{ChildFrame, Control};
use follow::roster::{
    Activity, DIRECT_LIFETIME, Received, Report, ReportBatch, ReportedWarning, Roster, RunId, State,
};
use follow::{FollowerConfig, Refusal};
use gossip::clock::Now;
use model::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::*;

const DAY: Duration = Duration::from_secs(86_400);

fn report(name: &str, run: u64, number: u64) -> Report {
    let config = FollowerConfig { name: name.into(), run: RunId(run), ..leaf_config() };
    Report { number, activity: Activity::Connected, ..config.initial_report() }
}

fn states(roster: &Roster, now: Now) -> Vec<(String, State)> {
    roster.list(now).iter().map(|listed| (listed.report.name.to_string(), listed.state)).collect()
}

/// Three members, whose clocks are hours apart.
struct Members {
    rosters: Vec<Roster>,
    retention: Duration,
    now: Duration,
    rng: StdRng,
    loss: f64,
    isolated: Option<usize>,
    /// Whether members 0 and 1 cannot reach each other.
    is_link_cut: bool,
    /// A member that sends, but receives nothing.
    deaf: Option<usize>,
    bytes_sent: usize,
}

impl Members {
    fn new(seed: u64, retention: Duration) -> Self {
        let (rosters, rng) =
            ((0..3).map(|id| Roster::new(id, retention)).collect(), StdRng::seed_from_u64(seed));
        Self {
            rosters,
            retention,
            now: Duration::ZERO,
            rng,
            loss: 0.0,
            isolated: None,
            is_link_cut: false,
            deaf: None,
            bytes_sent: 0,
        }
    }

    fn time(&self, member: usize) -> Now {
        Now { mono: self.now, wall_ms: self.now.as_millis() as u64 + 7_200_000 * member as u64 }
    }

    fn report(&mut self, member: usize, account: &str, report: Report) {
        let (run, now) = (report.run, self.time(member));
        self.rosters[member].handle_change(
            (run, Some(Received { report: Arc::new(report), account: account.into(), at: now.mono })),
            now,
        );
    }

    fn lose(&mut self, member: usize, run: RunId) {
        let now = self.time(member);
        self.rosters[member].handle_change((run, None), now);
    }

    fn restart(&mut self, member: usize) {
        let (now, mut roster) = (self.time(member), Roster::new(self.rng.random(), self.retention));
        roster.restore(&self.rosters[member].encode(now), now).unwrap();
        self.rosters[member] = roster;
    }

    fn run_for(&mut self, seconds: u64) {
        for step in 0..12 * seconds as usize {
            self.now += Duration::from_millis(84);
            let (from, now) = (step % 3, self.time(step % 3));
            let others: Vec<NodeId> = (0..3).filter(|other| *other != from as u64).map(NodeId).collect();
            for (NodeId(to), message) in self.rosters[from].poll(&others, now) {
                let (to, now) = (to as usize, self.time(to as usize));
                self.bytes_sent += message.len();
                let is_cut =
                    (self.is_link_cut && from + to == 1) || [Some(from), Some(to)].contains(&self.isolated);
                if !self.rng.random_bool(self.loss) && !is_cut && self.deaf != Some(to) {
                    self.rosters[to].handle_message(NodeId(from as u64), &message, now).unwrap();
                }
            }
        }
    }

    #[track_caller]
    fn assert_all_list(&self, expected: &[(&str, State)]) {
        let expected: Vec<_> = expected.iter().map(|(name, state)| (name.to_string(), *state)).collect();
        for member in 0..3 {
            assert_eq!(states(&self.rosters[member], self.time(member)), expected, "at member {member}");
        }
    }
}

#[test]
fn rosters_agree_with_the_truth_after_random_faults() {
    for seed in 0..300 {
        println!("seed {seed}");
        let mut members = Members::new(seed, DAY);
        // Each follower has its last report, its member while it runs, and its true state.
        let mut followers: BTreeMap<&str, (Report, Option<usize>, State)> = BTreeMap::new();
        members.loss = 0.2;
        for step in 0..60 {
            let (name, member) = (
                ["a", "b", "c", "d", "e", "f"][members.rng.random_range(0..6)],
                members.rng.random_range(0..3),
            );
            match (members.rng.random_range(0..7), followers.get(name).cloned()) {
                (0, _) => members.isolated = members.isolated.xor(Some(member)),
                (1, _) => {
                    members.restart(member);
                    for (report, ..) in followers.values().filter(|(_, holder, _)| *holder == Some(member)) {
                        members.report(member, "", report.clone());
                    }
                }
                (2, Some((last, Some(holder), _))) => {
                    members.lose(holder, last.run);
                    followers.insert(name, (last, None, State::Missing));
                }
                (3, Some((last, Some(holder), _))) => {
                    members.report(holder, "", last.clone().stopped());
                    followers.insert(name, (last, None, State::Stopped));
                }
                (_, Some((last, holder, State::Connected | State::Missing))) => {
                    // A relay that moves passes on the same report again.
                    let moved = Report { number: last.number + members.rng.random_range(0..2), ..last };
                    members.report(member, "", moved.clone());
                    members.run_for(step % 3);
                    holder
                        .filter(|holder| *holder != member)
                        .into_iter()
                        .for_each(|old| members.lose(old, moved.run));
                    followers.insert(name, (moved, Some(member), State::Connected));
                }
                (_, None) => {
                    members.report(member, "", report(name, step, 0));
                    followers.insert(name, (report(name, step, 0), Some(member), State::Connected));
                }
                _ => {}
            }
            let seconds = members.rng.random_range(0..6);
            members.run_for(seconds);
        }
        (members.loss, members.isolated) = (0.0, None);
        members.run_for(30);
        members.assert_all_list(
            &followers.iter().map(|(name, (.., state))| (*name, *state)).collect::<Vec<_>>(),
        );
    }
}

#[test]
fn member_that_was_away_learns_of_stops_restarts_and_forgotten_followers() {
    let mut members = Members::new(1, DAY);
    for (run, name) in (0..).zip(["dead", "forgotten", "restarted", "stopped"]) {
        members.report(0, "", report(name, run, 0));
    }
    members.run_for(5);
    members.isolated = Some(2);
    (0..3).for_each(|run| members.lose(0, RunId(run)));
    members.report(0, "", report("stopped", 3, 0).stopped());
    members.report(1, "", report("restarted", 9, 0).stopped());
    members.run_for(30);
    let now = members.time(1);
    assert_eq!(members.rosters[1].forget(|listed| &*listed.report.name == "forgotten", now).len(), 1);
    members.run_for(300);
    members.restart(2);
    members.isolated = None;
    members.run_for(10);
    members.assert_all_list(&[
        ("dead", State::Missing),
        ("restarted", State::Stopped),
        ("stopped", State::Stopped),
    ]);
}

#[test]
fn idle_rosters_send_only_heartbeats_and_expired_ones_nothing() {
    let mut members = Members::new(1, secs(60));
    let bytes_in_ten_seconds = |members: &mut Members| {
        members.bytes_sent = 0;
        members.run_for(10);
        members.bytes_sent
    };
    (0..1_000).for_each(|run| members.report(0, "", report(&format!("f{run}"), run, 0)));
    assert!(bytes_in_ten_seconds(&mut members) > 50_000);
    assert!(bytes_in_ten_seconds(&mut members) < 3_000);
    (0..1_000).for_each(|run| members.lose(0, RunId(run)));
    members.run_for(70);
    assert_eq!(members.rosters[2].list(members.time(2)).len(), 1_000);
    members.run_for(10);
    members.assert_all_list(&[]);
    members.run_for(620);
    assert_eq!(bytes_in_ten_seconds(&mut members), 0);
}

#[test]
fn flood_of_names_displaces_only_its_own_token() {
    let mut members = Members::new(1, DAY);
    members.report(0, "shops", report("honest", 0, 0));
    members.lose(0, RunId(0));
    (1..100_000).for_each(|run| members.report(0, "stolen", report(&format!("x{run}"), run, 0)));
    let list = members.rosters[0].list(members.time(0));
    assert!((50_000..70_000).contains(&list.len()), "{}", list.len());
    assert_eq!(&*list[0].report.name, "honest");
}

#[test]
fn followers_with_one_name_are_both_listed() {
    let mut members = Members::new(1, DAY);
    (0..2).for_each(|member| members.report(member, "", report("twin", member as u64, 0)));
    members.run_for(5);
    members.assert_all_list(&[("twin", State::Connected); 2]);
    assert!(members.rosters[2].list(members.time(2)).iter().all(|listed| listed.is_duplicate));
}

#[test]
fn namesake_hides_neither_a_later_death_nor_a_follower_that_is_cut_off() {
    let mut members = Members::new(1, DAY);
    members.report(0, "", report("replaced", 1, 0));
    members.report(1, "", report("replaced", 2, 0).stopped());
    members.report(
        0,
        "",
        Report { activity: Activity::Disconnected, ..report("twin", 3, 0) }.direct(None, Vec::new()),
    );
    members.report(0, "", report("twin", 4, 0));
    members.run_for(5);
    members.lose(0, RunId(1));
    members.run_for(200);
    members.assert_all_list(&[
        ("replaced", State::Missing),
        ("twin", State::Disconnected),
        ("twin", State::Connected),
    ]);
}

#[test]
fn member_knows_that_it_lacks_the_followers_of_a_member_that_only_others_hear() {
    let mut members = Members::new(1, DAY);
    members.report(1, "", report("a", 1, 0));
    for is_link_cut in [true, false] {
        members.is_link_cut = is_link_cut;
        members.run_for(10);
        assert_eq!(members.rosters[0].has_caught_up_with(NodeId(2)), Some(!is_link_cut));
    }
}

#[test]
fn member_that_only_sends_neither_vouches_for_followers_nor_blocks_waits() {
    let mut members = Members::new(1, DAY);
    members.report(0, "", report("a", 1, 0));
    members.run_for(5);
    members.deaf = Some(0);
    members.run_for(40);
    assert_eq!(states(&members.rosters[1], members.time(1)), [("a".to_owned(), State::Missing)]);
    assert_eq!(members.rosters[1].has_caught_up_with(NodeId(0)), None);
    members.deaf = None;
    members.run_for(10);
    members.assert_all_list(&[("a", State::Connected)]);
}

#[test]
fn restart_with_a_fast_clock_expires_no_follower() {
    let mut members = Members::new(1, DAY);
    members.report(0, "", report("a", 1, 0));
    members.lose(0, RunId(1));
    members.run_for(30);
    let now = members.time(0);
    let saved = std::mem::replace(&mut members.rosters[0], Roster::new(9, DAY)).encode(now);
    members.rosters[0].restore(&saved, Now { wall_ms: now.wall_ms + 86_400_000, ..now }).unwrap();
    members.run_for(10);
    members.assert_all_list(&[("a", State::Missing)]);
}

/// Runs a fleet whose member has this roster, and returns the member's time.
fn run(fleet: &mut Fleet, roster: &mut Roster, seconds: u64) -> Now {
    let time = |fleet: &Fleet| Now { mono: fleet.now, wall_ms: 0 };
    for _ in 0..seconds {
        fleet.member.upstream.set_roster_notice(roster.notice("n0", fleet.now));
        fleet.run_for(secs(1));
        fleet
            .member
            .upstream
            .take_roster_changes()
            .into_iter()
            .for_each(|change| roster.handle_change(change, time(fleet)));
    }
    time(fleet)
}

#[test]
fn follower_passes_a_barrier_only_with_the_earlier_writes() {
    let (mut fleet, mut roster) = (Fleet::new(1), Roster::new(1, DAY));
    fleet.start_relay(1, None);
    let leaf = fleet
        .start(FollowerConfig { name: "leaf".into(), run: RunId(2), ..leaf_config() }, MemoryDisk::default());
    let now = run(&mut fleet, &mut roster, 5);
    let upstreams: Vec<_> =
        roster.list(now).iter().map(|listed| listed.report.upstream.clone().unwrap()).collect();
    assert_eq!(upstreams, ["n0".into(), "follower".into()]);
    fleet.run_for(secs(100));
    assert!(fleet.member.upstream.take_roster_changes().is_empty(), "an idle fleet has reported");

    fleet.store(leaf).set_peer_budget(0);
    fill(fleet.store(MEMBER), keys(0..1), 1, "v");
    let barrier = roster.start_barrier(DAY);
    let now = run(&mut fleet, &mut roster, 25);
    let progress = |roster: &Roster, now| -> Vec<_> {
        roster
            .list(now)
            .iter()
            .map(|listed| (listed.holds_up(barrier), listed.report.staleness_ms.unwrap()))
            .collect()
    };
    assert_eq!(progress(&roster, now), [(false, 10_000), (true, 40_000)]);
    fleet.store(leaf).set_peer_budget(u64::MAX);
    // Later barriers must not keep the follower from passing one.
    let now = (0..15)
        .map(|_| (roster.start_barrier(DAY), run(&mut fleet, &mut roster, 1)).1)
        .max_by_key(|now| now.mono);
    assert_eq!(progress(&roster, now.unwrap()), [(false, 10_000); 2]);
    fleet.assert_replicated(leaf);
}

#[test]
fn direct_report_needs_a_token_and_expires() {
    let (mut fleet, mut roster) = (Fleet::new(1), Roster::new(1, DAY));
    fleet.member.tokens.revoked.insert("revoked".into());
    run(&mut fleet, &mut roster, 1);
    for (run, name, response) in
        [(1, "valid", Control::ReportsReceived), (2, "revoked", Control::Refuse(Refusal::Token))]
    {
        let caller = fleet.accept(Some(name));
        let report =
            Report { activity: Activity::Disconnected, ..report(name, run, 0) }.direct(None, Vec::new());
        fleet.send(caller, &ChildFrame::DirectReport(Arc::new(report)));
        assert_eq!(fleet.transcripts[&caller].controls, [response]);
    }
    for (seconds, state) in [(DIRECT_LIFETIME.as_secs(), State::Disconnected), (50, State::Missing)] {
        let now = run(&mut fleet, &mut roster, seconds);
        assert_eq!(states(&roster, now), [("valid".to_owned(), state)]);
    }
}

#[test]
fn child_with_an_invalid_report_is_disconnected() {
    let with_warning = |warning| Report { warnings: [warning].into(), ..report("a", 1, 0) };
    for (report, refusal) in [
        (with_warning(ReportedWarning::new("stale", &"\u{1b}\u{20ac}".repeat(500))), None),
        (
            with_warning(ReportedWarning { kind: "stale".into(), detail: "a\nb".into() }),
            Some(Refusal::Protocol),
        ),
        (report("a\u{1b}", 1, 0), Some(Refusal::Protocol)),
        (report(&"a".repeat(64), 1, 0), Some(Refusal::Protocol)),
        (Report { heartbeat_interval_ms: u32::MAX, ..report("a", 1, 0) }, Some(Refusal::Protocol)),
    ] {
        let mut fleet = Fleet::new(1);
        let child = fleet.connect(None, hello());
        fleet.send(
            child,
            &ChildFrame::Reports(ReportBatch { changed: vec![Arc::new(report)], gone: Vec::new() }),
        );
        assert_eq!(fleet.transcripts[&child].refusal(), refusal);
    }
}
